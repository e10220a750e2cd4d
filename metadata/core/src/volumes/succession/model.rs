//! Every order of a pause, another host's changes, leases, a fence and a return, with the real [`Takings`], [`Sharers`]
//! and [`decide`].
//!
//! The *old* host holds one file in one of four roles, and pauses once. The *new* host opens the file and makes up to
//! three changes, and the old one up to two. The leader may grant either a lease at any time, and a reader may recall it.
//! Nothing says that a fence happens: it takes a request that waits for the silent host. The model keeps what has
//! happened apart from what the leader knows.
//!
//! Safety: a host that was replaced changes nothing. Progress: each request ends, and a host from which nothing was taken
//! returns.

use super::{Change, ClaimedInode, Facts, Involvement, decide};
use crate::command::Act;
use crate::volumes::leases::Place;
use crate::volumes::leases::takings::{Effect, Take, TakingVerdict, Takings};
use crate::volumes::sharers::Sharers;
use holdfast_checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_types::{InodeId, Instant, SessionId, VolumeId};
use holdfast_wire::open::OpenRule;

const FILE: Place = Place { volume: VolumeId(1), inode: InodeId(2) };
const OLD: SessionId = SessionId(1);
const NEW: SessionId = SessionId(2);

const APPEND: Effect = Effect::Bytes(Act::Append);
const OVERWRITE: Effect = Effect::Bytes(Act::Change);
const RENAME: Effect = Effect::Inode;

/// How the old host uses the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    Appender,
    Overwriter,
    LockHolder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Awake,
    Paused,
    /// It has been paused for 10 s.
    Silent,
    Fenced,
    /// It has woken or resumed.
    Back,
    Out,
}

/// What has really happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Truth {
    /// The new host has changed bytes since the old one last did.
    has_taken: bool,
    has_new_appended: bool,
    /// The old host has appended after the new one, and neither has overwritten the file since.
    is_shared: bool,
    /// The old host has not been heard since the new host's request arrived.
    is_unheard: bool,
    /// The new host has taken the file without the old one's answer.
    is_replaced: bool,
    /// A change, or the wait for one, has met the fenced host.
    has_lost_file: bool,
    has_zombie_written: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    role: Role,
    phase: Phase,
    lease: Option<SessionId>,
    is_new_open: bool,
    /// The new host's request.
    request: Option<Effect>,
    /// A reader waits for the old host's lease.
    is_reading: bool,
    /// The changes that the old and the new host may still make.
    changes_left: [u8; 2],
    takings: Takings,
    sharers: Sharers,
    /// The most that the log has recorded since the fence.
    recorded: Option<Act>,
    truth: Truth,
}

/// One part of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A change waits for the holders, and not only for leases.
    AskHolders,
    /// The command that ends a session records what others wait to take from it.
    RecordAtFence,
    /// A taking ends when the holder changes the file.
    EndTakings,
    /// A fenced host's file gets no lease.
    SpareHolds,
    /// The log records who has appended after whom.
    RecordSharing,
}

impl State {
    fn is_heard(&self) -> bool {
        matches!(self.phase, Phase::Awake | Phase::Back)
    }

    fn is_attached(&self) -> bool {
        !matches!(self.phase, Phase::Fenced | Phase::Out)
    }

    fn old_writes(&self) -> bool {
        matches!(self.role, Role::Appender | Role::Overwriter)
    }

    fn writers(&self) -> Vec<SessionId> {
        let old = (self.is_attached() && self.old_writes()).then_some(OLD);
        old.into_iter().chain(self.is_new_open.then_some(NEW)).collect()
    }

    /// Whether the new host's change takes nothing from the old one.
    fn is_harmless(&self, effect: Effect) -> bool {
        self.role == Role::Follower || (effect == APPEND && self.truth.is_shared)
    }

    fn hear_old(&mut self) {
        self.takings.hear(OLD);
        self.truth.is_unheard = false;
    }

    /// The new host gets a lease, under which it could change the file without asking.
    fn grant_to_new(&mut self) {
        self.lease = Some(NEW);
        self.record(NEW, Act::Extend);
    }

    fn record(&mut self, by: SessionId, act: Act) {
        let absent = if self.phase == Phase::Fenced { &[OLD][..] } else { &[] };
        let writers = self.writers();
        self.sharers.on_change(by, act, &writers, absent);
        if self.phase == Phase::Fenced {
            self.recorded = self.recorded.max(Some(act));
        }
    }

    fn facts(&self) -> Facts {
        let involvement = match self.role {
            Role::Follower => Involvement::Reads,
            Role::Appender if self.sharers.has_partner(OLD) => Involvement::Shares,
            Role::Appender | Role::Overwriter | Role::LockHolder => Involvement::Owns,
        };
        let change = match self.recorded {
            None => Change::None,
            Some(Act::Append | Act::Extend) if involvement == Involvement::Shares => Change::Added,
            Some(_) => Change::Other,
        };
        let claimed = ClaimedInode {
            inode: FILE.inode,
            involvement,
            policy: OpenRule::Shared,
            change,
            is_moved: false,
            has_token: false,
        };
        Facts { inodes: vec![claimed], ..Facts::default() }
    }
}

/// The protocol, perhaps without one part.
struct Pause {
    without: Option<Rule>,
}

impl Pause {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The leader looks at the new host's request, and lets it pass if it can.
    fn advance(&self, state: &mut State) {
        let Some(effect) = state.request else { return };
        let take = Take { taker: NEW, place: FILE, effect };
        let involvements = state.is_attached() && state.role != Role::Follower && self.has(Rule::AskHolders);
        let holders = if involvements { &[OLD][..] } else { &[] };
        if state.takings.ask(take, holders, Instant(0), 0) != TakingVerdict::Free || state.lease == Some(OLD) {
            return;
        }
        state.takings.take(take);
        if effect != RENAME || state.phase == Phase::Fenced {
            state.record(NEW, effect.act().expect("no replay"));
        }
        state.request = None;

        let is_harmless = state.is_harmless(effect);
        let truth = &mut state.truth;
        let lasts = truth.has_taken && effect != RENAME;
        truth.is_replaced |= truth.is_unheard && !is_harmless && !lasts;
        truth.has_lost_file |= state.phase == Phase::Fenced && !is_harmless;
        if effect != RENAME {
            truth.has_taken = true;
            truth.has_new_appended = effect == APPEND;
            truth.is_shared &= effect == APPEND;
        }
    }

    /// The old host changes the file. The new one is live, and answers at once.
    fn old_changes(&self, state: &mut State) {
        state.changes_left[0] -= 1;
        state.lease = state.lease.filter(|holder| *holder == OLD);
        let act = if state.role == Role::Appender { Act::Append } else { Act::Change };
        if self.has(Rule::EndTakings) {
            state.takings.take(Take { taker: OLD, place: FILE, effect: Effect::Bytes(act) });
        }
        if self.has(Rule::RecordSharing) {
            state.record(OLD, act);
        }
        let truth = &mut state.truth;
        truth.has_zombie_written |= truth.is_replaced;
        truth.has_taken = false;
        truth.has_new_appended &= act == Act::Append;
        truth.is_shared = act == Act::Append && (truth.is_shared || truth.has_new_appended);
    }

    fn fence(&self, state: &mut State) {
        state.phase = Phase::Fenced;
        state.lease = None;
        state.is_reading = false;
        let wanted: Vec<Act> = state.takings.wanted_from(OLD).map(|(_, _, act)| act).collect();
        for act in wanted.into_iter().filter(|_| self.has(Rule::RecordAtFence)) {
            state.record(NEW, act);
        }
        // The old host's answer comes too late for a request that has waited this long.
        let waits = state.request.is_some_and(|effect| !state.is_harmless(effect));
        state.truth.has_lost_file |= waits;
        state.truth.is_replaced |= waits && state.truth.is_unheard;
        state.takings.retain(|session, _| session == NEW);
    }
}

impl Protocol for Pause {
    type State = State;

    fn starts(&self) -> Vec<State> {
        let start = |role| State {
            role,
            phase: Phase::Awake,
            lease: None,
            is_new_open: false,
            request: None,
            is_reading: false,
            changes_left: [2, 3],
            takings: Takings::default(),
            sharers: Sharers::default(),
            recorded: None,
            truth: Truth::default(),
        };
        [Role::Follower, Role::Appender, Role::Overwriter, Role::LockHolder].map(start).into()
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        let mut steps = vec![(("the leader looks at the request", 0), changed(state, |next| self.advance(next)))];
        let mut step = |label, change: &dyn Fn(&mut State)| steps.push(((label, 0), changed(state, change)));
        let is_lease_wanted = state.lease == Some(OLD) && (state.is_reading || state.request.is_some());
        if state.is_heard() {
            step("the old host renews", &|next| next.hear_old());
        }
        if state.is_heard() && is_lease_wanted {
            step("the old host releases its lease", &|next| {
                next.hear_old();
                next.lease = None;
                next.is_reading = false;
            });
        }
        if matches!(state.phase, Phase::Paused | Phase::Silent) {
            step("the old host wakes", &|next| {
                next.phase = Phase::Back;
                next.hear_old();
            });
        }
        if state.phase == Phase::Silent && (is_lease_wanted || state.takings.awaited().next().is_some()) {
            step("the leader fences", &|next| self.fence(next));
        }
        if state.phase == Phase::Fenced {
            step("the old host asks to resume", &|next| {
                next.phase = if decide(&next.facts()).is_ok() { Phase::Back } else { Phase::Out };
                next.lease = next.lease.filter(|_| next.phase == Phase::Out);
            });
        }
        steps
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let mut faults = Vec::new();
        let mut fault = |label, change: &dyn Fn(&mut State)| faults.push(((label, 0), changed(state, change)));
        match state.phase {
            Phase::Awake => fault("the old host pauses", &|next| next.phase = Phase::Paused),
            Phase::Paused => fault("10 s pass", &|next| next.phase = Phase::Silent),
            Phase::Silent => fault("a reader of another file causes a fence", &|next| self.fence(next)),
            Phase::Fenced | Phase::Back | Phase::Out => {}
        }
        if state.is_heard() && state.role != Role::Follower && state.changes_left[0] > 0 {
            fault("the old host changes the file", &|next| {
                next.hear_old();
                self.advance(next);
                self.old_changes(next);
            });
        }
        if state.lease.is_none()
            && state.is_heard()
            && state.old_writes()
            && !state.is_new_open
            && state.request.is_none()
        {
            fault("the old host gets a lease", &|next| next.lease = Some(OLD));
        }
        if state.lease == Some(OLD) {
            fault("a reader recalls the lease", &|next| next.is_reading = true);
        }
        if !state.is_new_open && state.lease.is_none() {
            fault("the new host opens the file", &|next| next.is_new_open = true);
        }
        let is_spared = state.recorded.is_none() && state.role != Role::Follower && self.has(Rule::SpareHolds);
        if state.is_new_open && state.lease.is_none() && state.phase == Phase::Fenced && !is_spared {
            fault("the new host gets a lease", &|next| next.grant_to_new());
        }
        if state.request.is_none() && state.changes_left[1] > 0 {
            let effects = if state.is_new_open { &[APPEND, OVERWRITE, RENAME][..] } else { &[RENAME] };
            for effect in effects {
                fault("the new host asks for a change", &|next| {
                    next.changes_left[1] -= 1;
                    next.request = Some(*effect);
                    next.truth.is_unheard = !next.is_heard();
                    self.advance(next);
                });
            }
        }
        faults
    }

    fn is_safe(&self, state: &State) -> bool {
        !state.truth.has_zombie_written
    }

    fn is_finished(&self, state: &State) -> bool {
        state.request.is_none() && (state.is_heard() || state.truth.has_lost_file)
    }
}

#[test]
fn a_replaced_host_changes_nothing_and_any_other_returns() {
    assert_holds(Pause { without: None }, 2000);
}

#[test]
fn a_zombie_writes_without_any_one_rule_of_taking() {
    for rule in [Rule::AskHolders, Rule::RecordAtFence, Rule::EndTakings] {
        assert!(violates(Pause { without: Some(rule) }, Violated::Safety), "{rule:?}");
    }
}

#[test]
fn a_harmless_host_stays_out_without_spared_holds_or_recorded_sharing() {
    for rule in [Rule::SpareHolds, Rule::RecordSharing] {
        assert!(violates(Pause { without: Some(rule) }, Violated::Progress), "{rule:?}");
    }
}
