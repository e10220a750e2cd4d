//! Waits for conflicting opens. They are kept in the leader's memory, because clients repeat them to a new leader.
//!
//! ```text
//! Open ──OpenElsewhere──▶ AwaitOpen ──closed, or its holder fenced──▶ Done: Open again
//!                             └──a holder has proved alive, and the policy's wait is over──▶ Busy
//! ```
//! * The leader probes each holder by answering its pending renewal at once, so that it renews. A live holder therefore
//!   costs the opener two round trips. A dead one is fenced when its session times out.
//! * As with locks, a wait is a read and uses no sequence, however long it takes.
//! * `AwaitAccess` waits in the same way for a truncation, an `exec`, a lock or a page, and tells `TextBusy` from `Busy`.

use super::context::VolumesContext;
use super::pending::ReadFor;
use super::takeovers::Claim;
use crate::api::ticks;
use crate::error::Applied;
use crate::ops::{Obstacle, find_inode, guard_wait, obstacles, policy};
use crate::replies::Waiter;
use crate::tables::session::Phase;
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::{InodeId, Instant, SessionId, VolumeId, check};
use holdfast_wire::guard::{GUARD_WAIT_MIN, Intent};
use holdfast_wire::namespace::{NamespaceError, Query};
use holdfast_wire::open::Access;
use std::collections::BTreeSet;
use std::time::Duration;

/// A request waiting until a file can be opened.
#[derive(Clone, Debug)]
struct OpenWait {
    waiter: Waiter,
    session: SessionId,
    volume: VolumeId,
    inode: InodeId,
    intent: Intent,
    /// It came as `AwaitAccess`, so its sender can decode `TextBusy`.
    knows_guards: bool,
    since: Instant,
    /// The tick until which it waits for live holders because of the open policy.
    until: u64,
    /// The same because of a guard.
    until_guarded: u64,
    /// The sessions heard from since the wait began.
    heard: BTreeSet<SessionId>,
    /// Its holders must show once more that they live, when the wait is over. A refused page kills its program, which could
    /// have gone on after the fence of a holder that has died meanwhile.
    needs_last_probe: bool,
}

impl OpenWait {
    /// The error with which a live holder ends the wait at this tick, if it does.
    fn refusal(&self, obstacle: Obstacle, now: u64) -> Option<NamespaceError> {
        let (until, error) = match obstacle {
            Obstacle::Policy => (self.until, NamespaceError::Busy),
            Obstacle::Program if self.knows_guards => (self.until_guarded, NamespaceError::TextBusy),
            Obstacle::Program | Obstacle::SharedMemory | Obstacle::Stores => (self.until_guarded, NamespaceError::Busy),
        };
        (now >= until && !self.needs_last_probe).then_some(error)
    }

    /// The query that reports the current conflict.
    fn query(&self) -> Query {
        match self.intent {
            Intent::Open(access) if !self.knows_guards => Query::AwaitOpen { inode: self.inode, access, waited_ms: 0 },
            intent => Query::AwaitAccess { inode: self.inode, intent, waited_ms: 0 },
        }
    }
}

/// The waiting requests, in arrival order.
#[derive(Debug, Default)]
pub(super) struct OpenWaits {
    waits: Vec<OpenWait>,
}

impl OpenWaits {
    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.waits.iter().map(|wait| wait.waiter)
    }

    /// The sessions that wait for an inode, each with its access mode.
    pub(super) fn of(&self, volume: VolumeId, inode: InodeId) -> impl Iterator<Item = (SessionId, Access)> + '_ {
        let waits = self.waits.iter().filter(move |wait| (wait.volume, wait.inode) == (volume, inode));
        waits.map(|wait| match wait.intent {
            Intent::Open(access) => (wait.session, access),
            Intent::Execute | Intent::Lock | Intent::Pages(_) => (wait.session, Access::Read),
        })
    }

    /// Whether a session waits for guarded pages of a file of its volume.
    pub(super) fn awaits_pages(&self, session: SessionId, inode: InodeId) -> bool {
        let is_for_pages = |wait: &&OpenWait| matches!(wait.intent, Intent::Pages(_));
        self.waits.iter().filter(is_for_pages).any(|wait| (wait.session, wait.inode) == (session, inode))
    }

    /// Queues a request whose open conflicts with other sessions. Returns those, which the caller must probe.
    pub(super) fn await_open(
        &mut self,
        cx: &VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        query: &Query,
    ) -> Vec<SessionId> {
        let (inode, intent, waited_ms, knows_guards) = match *query {
            Query::AwaitOpen { inode, access, waited_ms } => (inode, Intent::Open(access), waited_ms, false),
            Query::AwaitAccess { inode, intent, waited_ms } => (inode, intent, waited_ms, true),
            _ => unreachable!("no other query waits for an opener"),
        };
        let waited = Duration::from_millis(u64::from(waited_ms));
        let Some(volume) = cx.volumes.machine.sessions().get(&session).map(|row| row.volume) else { return Vec::new() };
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        // The next read reports a table error.
        let waits = find_inode(&txn, volume, inode)
            .and_then(|row| policy(&txn, volume, &row).map(|policy| [policy.wait, guard_wait(&row, policy)]));
        let [of_policy, of_guard] = waits.unwrap_or_default().map(|seconds| Duration::from_secs(seconds.into()));
        let until = cx.ticks + ticks(of_policy.saturating_sub(waited));
        let since = cx.now - waited;
        // The caller of a lock may have asked not to wait.
        let of_guard = if intent == Intent::Lock { GUARD_WAIT_MIN } else { of_guard.max(GUARD_WAIT_MIN) };
        let until_guarded = cx.ticks + ticks(of_guard.saturating_sub(waited));
        let heard = BTreeSet::new();
        let needs_last_probe = matches!(intent, Intent::Pages(_));
        let wait = OpenWait {
            waiter,
            session,
            volume,
            inode,
            intent,
            knows_guards,
            since,
            until,
            until_guarded,
            heard,
            needs_last_probe,
        };
        let holders = holders_of(cx, &wait).unwrap_or_default();
        self.waits.push(wait);
        holders
    }

    /// The sessions whose opens block a waiting request.
    pub(super) fn openers_wanted(&self, cx: &VolumesContext<'_>) -> Vec<(SessionId, Claim)> {
        let holders = |wait: &OpenWait| {
            let claim = (wait.session, wait.since);
            holders_of(cx, wait).unwrap_or_default().into_iter().map(move |holder| (holder, claim))
        };
        self.waits.iter().flat_map(holders).collect()
    }

    /// Whether a waiting open still needs proof that this session is alive.
    pub(super) fn is_sign_wanted(&self, cx: &VolumesContext<'_>, session: SessionId) -> bool {
        let unheard = |wait: &&OpenWait| !wait.heard.contains(&session);
        let holds = |wait: &OpenWait| holders_of(cx, wait).is_ok_and(|holders| holders.contains(&session));
        self.waits.iter().filter(unheard).any(holds)
    }

    /// Records that a session is alive.
    pub(super) fn heard_of_opener(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        if self.waits.is_empty() {
            return;
        }
        let mut news = false;
        for wait in &mut self.waits {
            news |= wait.heard.insert(session);
        }
        if news {
            self.decide_open_waits(cx);
        }
    }

    /// Answers the waits that are unblocked or have timed out.
    pub(super) fn decide_open_waits(&mut self, cx: &mut VolumesContext<'_>) {
        let rows = cx.volumes.machine.sessions();
        let lives = |wait: &OpenWait, holder: &SessionId| {
            wait.heard.contains(holder) && rows.get(holder).is_some_and(|row| row.phase == Phase::Attached)
        };
        let mut free = Vec::new();
        let mut refused = Vec::new();
        let mut kept = Vec::new();
        for wait in &self.waits {
            match obstacles_of(cx, wait) {
                Ok(holders) if !holders.is_empty() => {
                    let mut alive = holders.iter().filter(|(holder, _)| lives(wait, holder));
                    match alive.find_map(|(_, obstacle)| wait.refusal(*obstacle, cx.ticks)) {
                        Some(error) => refused.push((wait.waiter, error)),
                        None => kept.push(wait.clone()),
                    }
                }
                // The repeated read reports a table error or a deleted file.
                _ => free.push(wait.clone()),
            }
        }
        self.waits = kept;
        for (waiter, error) in refused {
            cx.refuse(waiter.asker, error.into());
        }
        for wait in free {
            cx.read(ReadFor::Query(wait.waiter, wait.session, wait.query()));
        }
    }

    /// Tells waiters at their deadline to open again, which reports the current conflict. Returns the sessions to probe.
    pub(super) fn tick_open_waits(&mut self, cx: &mut VolumesContext<'_>) -> Vec<SessionId> {
        let mut probed = Vec::new();
        if self.waits.is_empty() {
            return probed;
        }
        for mut wait in std::mem::take(&mut self.waits) {
            if wait.needs_last_probe && cx.ticks >= wait.until_guarded {
                wait.needs_last_probe = false;
                wait.heard.clear();
                probed.extend(holders_of(cx, &wait).unwrap_or_default());
            }
            if let Err(error) = cx.session_state(wait.session)
                && check!("an open wait ends with its session")
            {
                cx.refuse(wait.waiter.asker, error);
            } else if !cx.is_open(wait.waiter.asker) {
                // The caller has cancelled.
            } else if wait.waiter.is_due(cx.now) {
                cx.answer_done(wait.waiter);
            } else {
                self.waits.push(wait);
            }
        }
        self.decide_open_waits(cx);
        probed
    }
}

fn holders_of(cx: &VolumesContext<'_>, wait: &OpenWait) -> Applied<Vec<SessionId>> {
    Ok(obstacles_of(cx, wait)?.into_iter().map(|(holder, _)| holder).collect())
}

fn obstacles_of(cx: &VolumesContext<'_>, wait: &OpenWait) -> Applied<Vec<(SessionId, Obstacle)>> {
    let nothing = Batch::new();
    let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
    obstacles(&txn, wait.volume, wait.inode, wait.session, wait.intent)
}
