//! The token, the stand-in and the handles of one directory on one host.
//!
//! ```text
//! to let programs lock more:  take the token ──granted──▶ relax the stand-in
//! to let them lock less:      tighten the stand-in ──no program's lock is in its way──▶ lower the token
//! ```
//! Invariants:
//! * `token` is never more than the service has granted, and `stand_in` never less than the kernel allows. So a change
//!   of either counts from its start in one direction, and from its end in the other.
//! * At most one request to the service and one change of the stand-in are in flight.
//! * A host with an open handle goes on asking for the token, because a program may be trying to lock unseen.

use super::events::{Action, Allowed, Open};
use super::intent::{Intent, Outcome};
use holdfast_types::Instant;
use holdfast_types::limits::SESSION_TTL;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an open waits for the token before it takes a stand-in. Enough for a hand-over between busy hosts.
const OPEN_WAIT: Duration = Duration::from_millis(500);
/// The same once it has a shared token. It has waited for the other host's hand-over by then.
const SHARED_OPEN_WAIT: Duration = Duration::from_millis(100);
/// An open that can get no stand-in fails after this long, in which a silent holder of the token is fenced.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(SESSION_TTL.as_secs() + 5);
/// A program gets this long after its open or after the token's arrival to lock or to list. By eye.
const FIRST_CALL: Duration = Duration::from_millis(50);
/// New opens delay a hand-over for at most this long.
const HAND_OVER_DELAY_MAX: Duration = Duration::from_millis(200);
/// How long the token outlasts a handle that may have locked. `rsync` opens each directory of each path.
const TOKEN_LINGER: Duration = Duration::from_millis(250);
/// A directory that is opened again within this time keeps its stand-in for as long, and with it the mount busy.
const STAND_IN_LINGER: Duration = Duration::from_millis(50);
/// The pause between two tests for the token, which doubles.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(100);
/// The pause after a hand-over, which doubles while the same handles stay open. The least lets the other host's next
/// test succeed.
const REST_MIN: Duration = POLL_MAX;
const REST_MAX: Duration = Duration::from_secs(1);
/// What each known directory adds to the pauses of old handles, so that together they make 50 requests a second.
const PAUSE_PER_DIRECTORY: Duration = Duration::from_millis(20);
/// A handle that has listed may lock too. It asks for the token after this long, and demands it after the second.
const LISTER_ASKS: Duration = Duration::from_secs(5);
const LISTER_DEMANDS: Duration = Duration::from_secs(30);
/// The pause after a failed change of the stand-in. It is also how often a busy directory has a listing observed.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) struct Handle {
    /// `None` if the previous worker has admitted it.
    pub open: Option<Open>,
    pub intent: Intent,
    /// When it was requested, and then when it was admitted.
    since: Instant,
    /// It has listed or synced, or would not show that.
    is_used: bool,
    /// A stand-in was in its way when it was admitted.
    is_hindered: bool,
}

/// The request to the service that is in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Test,
    Raise(Allowed),
    Lower(Allowed),
}

/// The change of the stand-in that is in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Relax,
    /// For an open, to what the token allows.
    Cover(Allowed),
    /// For another host.
    Yield,
}

/// How much this host wants the token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    None,
    Asks,
    Demands,
}

/// The clock of one step, which notes the first deadline that has not passed.
struct Clock {
    now: Instant,
    next: Option<Instant>,
}

impl Clock {
    fn has_reached(&mut self, deadline: Instant) -> bool {
        if deadline > self.now {
            self.next = Some(self.next.map_or(deadline, |next| next.min(deadline)));
        }
        deadline <= self.now
    }
}

pub(super) struct Directory {
    pub timer: Option<Instant>,
    token: Allowed,
    /// The most that the service may have on record.
    recorded: Allowed,
    stand_in: Allowed,
    request: Option<Request>,
    change: Option<Change>,
    opening: BTreeMap<u64, Handle>,
    handles: BTreeMap<u64, Handle>,
    /// What the last test has found free, until the mount has tried to take it.
    free: Option<Allowed>,
    /// Since when another host wants the token.
    wanted: Option<Instant>,
    /// A handle may have been refused a lock, and was closed before the mount demanded the token for it.
    owes_demand: bool,
    is_sole: bool,
    /// Another host has had the token or wanted it.
    pub is_contended: bool,
    /// It was opened again within [`STAND_IN_LINGER`].
    is_busy: bool,
    poll: Duration,
    rest: Duration,
    deadlines: Deadlines,
}

/// When the mount may next do each thing.
#[derive(Default)]
struct Deadlines {
    ask: Instant,
    hand_over: Instant,
    tighten: Instant,
    observe: Instant,
    release_token: Instant,
    drop_stand_in: Instant,
    forget: Instant,
}

impl Directory {
    pub fn new() -> Self {
        Self {
            timer: None,
            token: Allowed::Nothing,
            recorded: Allowed::Nothing,
            stand_in: Allowed::Exclusive,
            request: None,
            change: None,
            opening: BTreeMap::new(),
            handles: BTreeMap::new(),
            free: None,
            wanted: None,
            owes_demand: false,
            is_sole: false,
            is_contended: false,
            is_busy: false,
            poll: POLL_MIN,
            rest: REST_MIN,
            deadlines: Deadlines::default(),
        }
    }

    /// The previous worker may have been lowering the token, but only to what the stand-in allows.
    pub fn restored(now: Instant, handles: &[u64], token: Allowed, stand_in: Allowed) -> Self {
        let handle = Handle { open: None, intent: Intent::List, since: now, is_used: true, is_hindered: false };
        Self {
            token: if handles.is_empty() { Allowed::Nothing } else { token.min(stand_in) },
            recorded: Allowed::Exclusive,
            stand_in,
            handles: handles.iter().map(|number| (*number, handle)).collect(),
            ..Self::new()
        }
    }

    fn is_idle(&self) -> bool {
        self.handles.is_empty() && self.opening.is_empty()
    }

    pub fn is_unused(&self) -> bool {
        let is_bare = self.recorded == Allowed::Nothing && self.stand_in == Allowed::Exclusive;
        self.is_idle() && is_bare && self.request.is_none() && self.change.is_none()
    }

    // ---- events ----

    pub fn on_opening(&mut self, now: Instant, open: Open, intent: Intent, is_drawn: bool) {
        self.is_sole = open.is_sole;
        self.is_busy = now < self.deadlines.forget;
        if is_drawn {
            self.deadlines.observe = now;
        } else if self.is_idle() && !self.is_busy {
            self.deadlines.observe = now + RETRY;
        }
        if intent != Intent::List {
            self.deadlines.ask = self.deadlines.ask.min(now + REST_MIN);
            (self.poll, self.rest) = (POLL_MIN, REST_MIN);
        }
        let handle = Handle { open: Some(open), intent, since: now, is_used: false, is_hindered: false };
        self.opening.insert(open.handle, handle);
    }

    pub fn on_used(&mut self, handle: u64) {
        self.handles.entry(handle).and_modify(|handle| handle.is_used = true);
    }

    pub fn on_closed(&mut self, now: Instant, number: u64) -> Option<(Handle, Outcome)> {
        self.opening.remove(&number);
        let handle = self.handles.remove(&number)?;
        let outcome = match handle {
            Handle { is_used: true, .. } => Outcome::Used,
            Handle { is_hindered: true, .. } => Outcome::Hindered,
            _ => Outcome::Unused,
        };
        self.owes_demand |= outcome == Outcome::Hindered && self.token < Allowed::Exclusive;
        let linger = if self.is_busy { now + STAND_IN_LINGER } else { now };
        if outcome != Outcome::Used {
            self.deadlines.release_token = now + TOKEN_LINGER;
        } else if self.is_sole {
            self.deadlines.release_token = self.deadlines.release_token.max(linger);
        }
        self.deadlines.drop_stand_in = linger;
        self.deadlines.forget = now + STAND_IN_LINGER;
        Some((handle, outcome))
    }

    /// Returns whether it has, or is changing, a stand-in that no program needs.
    pub fn end_linger(&mut self, now: Instant) -> bool {
        self.deadlines.drop_stand_in = now;
        self.is_idle() && (self.stand_in < Allowed::Exclusive || self.change.is_some())
    }

    pub fn on_wanted(&mut self, now: Instant) {
        self.wanted.get_or_insert(now);
        self.is_contended = true;
        if self.token == Allowed::Nothing && self.request.is_none() {
            // Either this has crossed the release, or the service has a token on record that the mount does not know.
            self.recorded = Allowed::Exclusive;
        }
    }

    pub fn on_tested(&mut self, now: Instant, left: Allowed) {
        assert!(self.request.take() == Some(Request::Test), "a test is in flight");
        self.is_contended |= left < Allowed::Exclusive;
        self.free = (left > self.token).then_some(left);
        self.pause(now);
    }

    pub fn on_token_set(&mut self, now: Instant, is_granted: Option<bool>) {
        match (self.request.take(), is_granted) {
            // The client sends an unlock even after its call has failed.
            (Some(Request::Lower(to)), _) => self.recorded = to,
            (Some(Request::Raise(to)), Some(true)) => {
                (self.token, self.recorded, self.poll) = (to, to, POLL_MIN);
                self.deadlines.hand_over = now + FIRST_CALL;
                self.deadlines.ask = if to == Allowed::Exclusive { now } else { now + REST_MIN };
            }
            (Some(Request::Raise(_)), Some(false)) => self.pause(now),
            (Some(Request::Raise(to)), None) => {
                self.recorded = self.recorded.max(to);
                self.deadlines.ask = now + RETRY;
            }
            (Some(Request::Test) | None, _) => unreachable!("a change of the token is in flight"),
        }
    }

    fn pause(&mut self, now: Instant) {
        self.deadlines.ask = now + self.poll;
        self.poll = POLL_MAX.min(self.poll * 2);
    }

    pub fn on_stand_in_set(&mut self, now: Instant, allowed: Allowed) {
        self.stand_in = allowed;
        match self.change.take().expect("a change of the stand-in is in flight") {
            Change::Relax => {}
            Change::Cover(to) if allowed <= to => {}
            Change::Cover(_) => self.deadlines.tighten = now + RETRY,
            Change::Yield if allowed < self.token => self.give_up(now, allowed),
            // A program has the lock. The other host will ask again.
            Change::Yield => {
                self.wanted = None;
                self.deadlines.hand_over = now + if allowed == Allowed::Shared { RETRY } else { Duration::ZERO };
            }
        }
    }

    pub fn on_stand_in_lost(&mut self, now: Instant) {
        (self.stand_in, self.change) = (Allowed::Exclusive, None);
        self.deadlines.tighten = self.deadlines.tighten.max(now + POLL_MAX);
    }

    /// Lowers the token for another host.
    fn give_up(&mut self, now: Instant, to: Allowed) {
        (self.token, self.wanted, self.free) = (to, None, None);
        let only_lists = !self.handles.is_empty() && self.handles.values().all(|handle| handle.is_used);
        self.deadlines.ask = now + if only_lists { LISTER_ASKS } else { self.rest };
        self.rest = REST_MAX.min(self.rest * 2);
    }

    // ---- steps ----

    /// Starts what is due. `crowd` is the number of known directories. Returns when to call it again.
    pub fn advance(&mut self, now: Instant, crowd: usize, act: &mut impl FnMut(Action)) -> Option<Instant> {
        let clock = &mut Clock { now, next: None };
        self.admit(clock, act);
        if self.is_idle() && self.token > Allowed::Nothing {
            if self.wanted.is_some() {
                self.give_up(now, Allowed::Nothing);
            } else if clock.has_reached(self.deadlines.release_token) {
                self.token = Allowed::Nothing;
            }
        }
        if self.token == Allowed::Nothing {
            self.wanted = None;
        }
        if self.change.is_none() {
            self.change_stand_in(clock, act);
        }
        if self.request.is_none() {
            self.change_token(clock, crowd, act);
        }
        if self.is_idle() {
            clock.has_reached(self.deadlines.forget);
        }
        clock.next
    }

    /// Whether an open would rather have the token than a stand-in, and has not waited for it long enough.
    fn awaits_token(&self, clock: &mut Clock, handle: &Handle) -> bool {
        let wait = if self.token == Allowed::Shared { SHARED_OPEN_WAIT } else { OPEN_WAIT };
        (handle.intent != Intent::List || self.is_sole) && !clock.has_reached(handle.since + wait)
    }

    fn admit(&mut self, clock: &mut Clock, act: &mut impl FnMut(Action)) {
        let is_covered = self.stand_in <= self.token;
        let is_free = self.stand_in == Allowed::Exclusive && self.change.is_none();
        for (number, handle) in std::mem::take(&mut self.opening) {
            if is_covered && (is_free || !self.awaits_token(clock, &handle)) {
                let is_sample = !is_free && clock.now >= self.deadlines.observe;
                if is_sample {
                    self.deadlines.observe = clock.now + RETRY;
                }
                if handle.intent != Intent::List {
                    self.deadlines.hand_over = self.deadlines.hand_over.max(clock.now + FIRST_CALL);
                }
                let is_cached = handle.open.is_some_and(|open| open.is_cached);
                let is_observed = is_cached && (handle.intent != Intent::List || is_sample);
                let is_used = is_cached && !is_observed;
                self.handles.insert(number, Handle { since: clock.now, is_used, is_hindered: !is_free, ..handle });
                act(Action::Admit { handle: number, is_observed });
            } else if self.lacks_stand_in(clock) && clock.has_reached(handle.since + OPEN_WAIT_MAX) {
                act(Action::Refuse(number));
            } else {
                self.opening.insert(number, handle);
            }
        }
    }

    /// Whether the last try for a stand-in has failed.
    fn lacks_stand_in(&self, clock: &Clock) -> bool {
        self.stand_in > self.token && clock.now < self.deadlines.tighten
    }

    fn change_stand_in(&mut self, clock: &mut Clock, act: &mut impl FnMut(Action)) {
        let (change, to) = if self.stand_in < self.token {
            (Change::Relax, self.token)
        } else if self.is_idle() {
            if self.stand_in == Allowed::Exclusive || !clock.has_reached(self.deadlines.drop_stand_in) {
                return;
            }
            (Change::Relax, Allowed::Exclusive)
        } else if self.stand_in > self.token {
            let is_due = !self.handles.is_empty() || self.opening.values().any(|open| !self.awaits_token(clock, open));
            if !is_due || !clock.has_reached(self.deadlines.tighten) {
                return;
            }
            (Change::Cover(self.token), self.token)
        } else {
            let Some(wanted) = self.wanted else { return };
            let latest = wanted + if self.token == Allowed::Shared { RETRY } else { HAND_OVER_DELAY_MAX };
            if !clock.has_reached(self.deadlines.hand_over.min(latest)) {
                return;
            }
            (Change::Yield, Allowed::Nothing)
        };
        self.stand_in = self.stand_in.max(to);
        self.change = Some(change);
        act(Action::SetStandIn { to, is_patient: change == Change::Yield });
    }

    fn change_token(&mut self, clock: &mut Clock, crowd: usize, act: &mut impl FnMut(Action)) {
        let free = self.free.take();
        if self.recorded > self.token && (self.handles.is_empty() || self.stand_in <= self.token) {
            self.request = Some(Request::Lower(self.token));
            return act(Action::SetToken { to: self.token, is_demanded: false });
        }
        if self.token == Allowed::Exclusive {
            self.owes_demand = false;
            return;
        }
        let need = self.need(clock);
        let is_demanded = need == Need::Demands || self.owes_demand;
        let may_ask = |clock: &mut Clock| {
            let crowding = PAUSE_PER_DIRECTORY * u32::try_from(crowd - 1).unwrap_or(u32::MAX);
            let is_old = |handle: &Handle| handle.since + REST_MAX < clock.now;
            let only_old = self.opening.is_empty() && !self.owes_demand && self.handles.values().all(is_old);
            clock.has_reached(self.deadlines.ask + if only_old { crowding } else { Duration::ZERO })
        };
        if need == Need::None && !self.owes_demand || free.is_none() && !may_ask(clock) {
            return;
        }
        let is_local = self.is_sole && self.poll == POLL_MIN && !self.opening.is_empty();
        match free.or(is_local.then_some(Allowed::Exclusive)).filter(|_| need > Need::None) {
            Some(to) => {
                // A token that is taken for a program's lock keeps an absent holder out.
                let locks = self.opening.values().any(|handle| handle.intent != Intent::List);
                self.request = Some(Request::Raise(to));
                act(Action::SetToken { to, is_demanded: is_demanded || locks });
            }
            None => {
                self.owes_demand = false;
                self.request = Some(Request::Test);
                act(Action::Test { is_demanded });
            }
        }
    }

    fn need(&self, clock: &mut Clock) -> Need {
        // The worker has lost its stand-in, or cannot get one.
        if !self.handles.is_empty() && self.stand_in > self.token || !self.is_idle() && self.lacks_stand_in(clock) {
            return Need::Demands;
        }
        let mut need = Need::None;
        for handle in self.opening.values() {
            if handle.intent != Intent::List || self.is_sole || clock.has_reached(handle.since + OPEN_WAIT) {
                need = Need::Asks;
            }
        }
        for handle in self.handles.values() {
            let [asks, demands] = match handle.is_used {
                true => [LISTER_ASKS, LISTER_DEMANDS],
                false => [2 * FIRST_CALL, REST_MAX],
            };
            if clock.has_reached(handle.since + demands) {
                return Need::Demands;
            } else if clock.has_reached(handle.since + asks) {
                need = Need::Asks;
            }
        }
        need
    }
}
