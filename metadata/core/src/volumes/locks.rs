//! Lock waits. They are kept in the leader's memory, because clients repeat them to a new leader.
//!
//! * A wait is a read and uses no sequence, so a lock held for hours delays only its waiter.
//! * A silent session whose locks are wanted is fenced, which releases them without waiting for the one-day timeout.
//! * A wait that would complete a cycle of owners, on any hosts, is refused as a deadlock. Whole-file locks are exempt,
//!   as on Linux.

use super::context::VolumesContext;
use super::pending::ReadFor;
use super::takeovers::Claim;
use crate::api::ticks;
use crate::error::Applied;
use crate::ops::lock::{Owner, first_conflict, owners_in_the_way};
use crate::replies::Waiter;
use crate::tables::lock::LockScope;
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{InodeId, Instant, SessionId, VolumeId, check};
use holdfast_wire::lock::{Lock, LockSpace, closes_circle};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{NamespaceError, Query};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a refused lock request counts as wanting the lock. Longer than a session may be silent.
const WANTED_TICKS: u64 = 2 * ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);

/// How long a woken waiter has to take the lock before the next one is woken. Chosen by eye.
const COMES_TICKS: u64 = ticks(Duration::from_secs(1));

/// A request waiting for a lock.
#[derive(Clone, Copy, Debug)]
struct LockWait {
    waiter: Waiter,
    session: SessionId,
    volume: VolumeId,
    inode: InodeId,
    lock: Lock,
    since: Instant,
}

/// The waiting requests, by lock scope and in arrival order.
#[derive(Debug, Default)]
pub(super) struct LockWaits {
    waits: BTreeMap<LockScope, Vec<LockWait>>,
    /// Scopes in which unblocked waiters are queued behind a woken one. The value is the tick at which to wake them if
    /// the woken one has not taken the lock.
    look_again: BTreeMap<LockScope, u64>,
    /// For each lock holder that caused a refusal: the refused session, and the tick of the last refusal.
    locks_wanted: BTreeMap<SessionId, (SessionId, u64)>,
}

impl LockWait {
    /// Whether this waiter's lock, once granted, would conflict with the other's.
    fn comes_before(&self, other: &Self) -> bool {
        self.owner() != other.owner() && self.lock.held_by(self.session).is_some_and(|held| held.excludes(&other.lock))
    }

    fn owner(&self) -> Owner {
        Owner { session: self.session, number: self.lock.owner }
    }

    fn place(&self) -> LockScope {
        LockScope { volume: self.volume, inode: self.inode, space: self.lock.space }
    }
}

impl LockWaits {
    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.all().map(|wait| wait.waiter)
    }

    /// Records that a session was refused a lock because of `holder`.
    pub(super) fn refused(&mut self, session: SessionId, holder: SessionId, now: u64) {
        self.locks_wanted.insert(holder, (session, now));
    }

    fn all(&self) -> impl Iterator<Item = &LockWait> {
        self.waits.values().flatten()
    }

    /// The waits for an inode's locks.
    pub(super) fn of(&self, volume: VolumeId, inode: InodeId) -> impl Iterator<Item = (SessionId, Lock)> + '_ {
        let spaces = [LockSpace::Range, LockSpace::Whole].into_iter();
        let waits = spaces.filter_map(move |space| self.waits.get(&LockScope { volume, inode, space })).flatten();
        waits.map(|wait| (wait.session, wait.lock))
    }

    fn push(&mut self, wait: LockWait) {
        self.waits.entry(wait.place()).or_default().push(wait);
    }

    /// Queues a conflicting lock request, unless waiting would deadlock.
    pub(super) fn await_lock(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        inode: InodeId,
        lock: Lock,
    ) {
        let Some(volume) = cx.volumes.machine.sessions().get(&session).map(|row| row.volume) else { return };
        let wait = LockWait { waiter, session, volume, inode, lock, since: cx.now };
        self.forget_lock_waits(cx);
        match self.would_wait_for_itself(cx, &wait) {
            Ok(false) => self.push(wait),
            Ok(true) => cx.refuse(waiter.asker, NamespaceError::Deadlock.into()),
            Err(fail) => {
                let reason = crate::replica::describe(&fail);
                cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
            }
        }
    }

    /// Whether the owners that block `wait` are themselves waiting for its owner, directly or indirectly.
    fn would_wait_for_itself(&self, cx: &VolumesContext<'_>, wait: &LockWait) -> Applied<bool> {
        if wait.lock.space == LockSpace::Whole {
            return Ok(false);
        }
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        let in_the_way = |next: &LockWait| owners_in_the_way(&txn, next.place(), next.owner(), &next.lock);
        let waits = |owner| {
            let of_owner = |wait: &&LockWait| wait.owner() == owner && wait.lock.space == LockSpace::Range;
            self.all().filter(of_owner).copied().collect()
        };
        closes_circle(*wait, wait.owner(), in_the_way, waits)
    }

    /// Wakes the waiters that a lock change in `places` has unblocked. Their reads are repeated, because the first ones
    /// are stale. Among conflicting waiters only the first is woken, since only one could succeed.
    pub(super) fn wake_lock_waits(&mut self, cx: &mut VolumesContext<'_>, places: BTreeSet<LockScope>) {
        let mut ready: Vec<LockWait> = Vec::new();
        for place in places {
            let Some(waits) = self.waits.remove(&place) else { continue };
            let first = ready.len();
            for wait in waits.into_iter().filter(|wait| cx.is_open(wait.waiter.asker)).collect::<Vec<_>>() {
                if !is_free(cx, &wait) {
                    self.push(wait);
                } else if ready[first..].iter().any(|before| before.comes_before(&wait)) {
                    let at = cx.ticks + COMES_TICKS;
                    self.look_again.insert(place, at);
                    self.push(wait);
                } else {
                    ready.push(wait);
                }
            }
        }
        for wait in ready {
            let query = Query::AwaitLock { inode: wait.inode, lock: wait.lock };
            cx.read(ReadFor::Query(wait.waiter, wait.session, query));
        }
    }

    /// The sessions that hold locks which another session is waiting for or was recently refused.
    pub(super) fn holders_wanted(&mut self, cx: &VolumesContext<'_>) -> Vec<(SessionId, Claim)> {
        let now = cx.ticks;
        self.locks_wanted.retain(|_, (_, at)| now < *at + WANTED_TICKS);
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        // Contention between processes of one session is no reason to end it.
        let holders = |wait: &LockWait| {
            let owners = owners_in_the_way(&txn, wait.place(), wait.owner(), &wait.lock).unwrap_or_default();
            let claim = (wait.session, wait.since);
            owners
                .into_iter()
                .map(|owner| owner.session)
                .filter(move |session| *session != claim.0)
                .map(move |h| (h, claim))
        };
        let waited_for = self.all().flat_map(holders);
        let refused = self.locks_wanted.iter().map(|(holder, (by, _))| (*holder, (*by, cx.now)));
        refused.chain(waited_for).collect()
    }

    /// Drops the waits whose requests are no longer open.
    fn forget_lock_waits(&mut self, cx: &VolumesContext<'_>) {
        self.waits.retain(|_, waits| {
            waits.retain(|wait| cx.is_open(wait.waiter.asker));
            !waits.is_empty()
        });
    }

    /// Tells waiters at their deadline to retry, and refuses those whose session has ended.
    pub(super) fn tick_lock_waits(&mut self, cx: &mut VolumesContext<'_>) {
        self.forget_lock_waits(cx);
        let waits = std::mem::take(&mut self.waits);
        let look_again = std::mem::take(&mut self.look_again);
        for wait in waits.into_values().flatten() {
            if let Err(error) = cx.session_state(wait.session)
                && check!("a lock wait ends with its session")
            {
                cx.refuse(wait.waiter.asker, error);
            } else if wait.waiter.is_due(cx.now) {
                let reason = "another owner still holds the lock".into();
                cx.refuse(wait.waiter.asker, MetadataError::Unavailable { reason });
            } else {
                self.push(wait);
            }
        }
        let now = cx.ticks;
        let (due, later): (BTreeMap<_, _>, _) = look_again.into_iter().partition(|(_, at)| *at <= now);
        self.look_again = later;
        self.wake_lock_waits(cx, due.into_keys().collect());
    }
}

fn is_free(cx: &VolumesContext<'_>, wait: &LockWait) -> bool {
    let nothing = Batch::new();
    let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
    // The repeated read reports a table error.
    first_conflict(&txn, wait.place(), wait.owner(), &wait.lock).map_or(true, |conflict| conflict.is_none())
}
