//! Answers what the mount may do without a message, from its leases of all scopes.
//!
//! Expiry guards only reads from the caches. Fences guard writes.

use super::demand::Demand;
use super::read::ReadLeases;
use super::table::{LeaseTable, Scope, State};
use super::uses::Uses;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::{LEASE_RENEWAL, LEASE_TTL, SESSION_RENEWAL, SESSION_TTL};
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, Instant, LogIndex, Term};
use holdfast_wire::lease::{Leased, Rights};
use holdfast_wire::metadata::{Answer, Request};
use holdfast_wire::resume::Use;
use std::time::Duration;

/// With this many write leases, the mount takes no more. More than its fastest creates need within [`IDLE`].
pub(crate) const WRITE_LEASES_MAX: usize = 1 << 17;
/// A write lease that is unused for this long is released. Longer than a closed file needs to be flushed.
const IDLE: Duration = Duration::from_secs(3);
/// The interval between two searches for idle leases.
const SWEEP: Duration = Duration::from_secs(1);

/// The unexpired lease under which the caches may answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cover {
    None,
    Volume,
    /// Each cached inode has a read lease.
    Read,
}

/// Calls that were answered from the caches on a shared volume.
#[derive(Clone, Copy, Default)]
pub(crate) struct Hits {
    pub names: u64,
    pub reads: u64,
}

#[derive(Default)]
pub(crate) struct Leases {
    pub hits: Hits,
    pub table: LeaseTable,
    pub read: ReadLeases,
    pub demand: Demand,
    pub uses: Uses,
    /// The session is attached and not unmounting. No lease is used otherwise.
    is_active: bool,
    /// The session cannot have been ended for silence before this time.
    session_until: Instant,
    /// Rises with each grant and recall of the volume lease. An answer from another epoch is not cached.
    cache_epoch: u64,
    /// The recall of the volume lease for which the kernel cache has yet to be invalidated.
    invalidating: Option<u64>,
    /// The service has granted the volume lease again, and the answer to its release is still in flight.
    is_regranted: bool,
    volume_released_at: Instant,
    is_sweep_set: bool,
    bugs: InjectedBugs,
}

impl Leases {
    pub fn new(bugs: InjectedBugs) -> Self {
        Self { cache_epoch: 1, bugs, ..Self::default() }
    }

    // ---- questions ----

    /// The rights that the volume lease or the inode's own lease gives now.
    pub fn rights(&self, inode: InodeId) -> Rights {
        let scope = if self.is_shared() { Scope::Inode(inode) } else { Scope::Volume };
        if self.is_active { self.table.rights(scope) } else { Rights::NONE }
    }

    /// Whether the mount has `rights` on an inode, and has renewed lately enough to answer from its caches.
    pub fn may(&self, inode: InodeId, rights: Rights, now: Instant) -> bool {
        self.rights(inode).has(rights) && self.cover(now) != Cover::None
    }

    pub fn cover(&self, now: Instant) -> Cover {
        let lasts = || !self.read.left(now).is_zero() || self.bugs.has(InjectedBug::ServedAfterLease);
        match self.volume() {
            Some(State::Held) if !self.session_left(now).is_zero() => Cover::Volume,
            None if self.is_active && lasts() => Cover::Read,
            _ => Cover::None,
        }
    }

    /// The state of the volume lease.
    pub fn volume(&self) -> Option<State> {
        self.table.get(Scope::Volume).map(|lease| lease.state)
    }

    /// Whether the volume lease is in use, expired or not.
    pub fn has_volume(&self) -> bool {
        self.is_active && self.volume() == Some(State::Held)
    }

    /// Whether other sessions may be using the volume.
    pub fn is_shared(&self) -> bool {
        self.volume().is_none()
    }

    /// Whether other sessions may be writing to a file.
    pub fn is_contended(&self, inode: InodeId) -> bool {
        self.is_shared() && !self.is_delegated(inode)
    }

    /// Whether the inode's own lease keeps other sessions out of its data.
    pub fn is_delegated(&self, inode: InodeId) -> bool {
        self.table.rights(Scope::Inode(inode)).has(Rights::BUFFER_DATA)
    }

    /// Whether other sessions cannot have seen what the mount did to an inode under `rights`, though the lease may
    /// drain.
    pub fn covered(&self, inode: InodeId, rights: Rights) -> bool {
        !self.is_shared() || self.table.excluding(inode, rights).is_some()
    }

    /// How long the session is certain to stay live.
    pub fn session_left(&self, now: Instant) -> Duration {
        if self.is_active { self.session_until.since(now) } else { Duration::ZERO }
    }

    pub fn cache_epoch(&self) -> u64 {
        self.cache_epoch
    }

    /// What may be cached of the answer to a request that began in `cache_epoch` and was last sent at `sent_at`.
    pub fn cacheable(
        &self,
        (request, cache_epoch, sent_at): (&Request, u64, Instant),
        answer: &Answer,
        now: Instant,
    ) -> Option<Leased> {
        if cache_epoch != self.cache_epoch {
            return None;
        }
        if self.has_volume() {
            return Some(Leased::default());
        }
        let is_of_leader = answer.term == self.read.term() || self.bugs.has(InjectedBug::DeposedLeaderTrusted);
        let holds = self.cover(now) == Cover::Read && is_of_leader && !self.read.is_outdated(request, sent_at, answer);
        answer.leased.as_ref().filter(|_| holds).cloned()
    }

    // ---- the session ----

    pub fn activate(&mut self, term: Term, sent_at: Instant, now: Instant) {
        self.read.follow(term);
        self.is_active = true;
        self.extend_session(sent_at, now);
    }

    pub fn deactivate(&mut self) {
        self.is_active = false;
    }

    /// How long the service may hold the next renewal, and whether it should: not if the lease is short already.
    pub fn renewal_hold(&self, now: Instant) -> (Duration, bool) {
        let (left, hold) = match self.is_shared() {
            true => (self.read.left(now), LEASE_RENEWAL),
            false => (self.session_until.since(now), SESSION_RENEWAL),
        };
        (hold, left > hold + hold / 3)
    }

    /// Takes the term of a renewal. Returns whether its leader is new, or `None` if that leader was deposed since.
    pub fn on_term(&mut self, term: Term) -> Option<bool> {
        if term < self.read.term() {
            return None;
        }
        if self.bugs.has(InjectedBug::DeposedLeaderTrusted) && self.read.term().0 > 0 {
            self.read.follow_blindly(term);
        }
        Some(self.read.follow(term))
    }

    pub fn extend_session(&mut self, sent_at: Instant, now: Instant) {
        self.session_until = self.session_until.max(self.counted_from(sent_at, now) + SESSION_TTL);
    }

    pub fn extend_read_leases(&mut self, sent_at: Instant, now: Instant) {
        self.read.extend(self.counted_from(sent_at, now) + LEASE_TTL);
    }

    /// The leader counts a lease from the renewal's arrival, which is later than this.
    fn counted_from(&self, sent_at: Instant, now: Instant) -> Instant {
        if self.bugs.has(InjectedBug::LeaseFromReceipt) { now } else { sent_at }
    }

    // ---- the volume lease ----

    /// Returns whether the grant takes effect now.
    pub fn grant_volume(&mut self, now: Instant) -> bool {
        if let Some(state) = self.volume() {
            self.is_regranted = state == State::Releasing;
            return false;
        }
        self.table.grant(Scope::Volume, Rights::WRITE, 0, now);
        self.next_epoch();
        true
    }

    /// Whether a renewal that was sent at this time, and says that the mount has the volume lease, is a new grant.
    pub fn is_new_grant(&self, sent_at: Instant) -> bool {
        self.is_shared() && sent_at > self.volume_released_at
    }

    /// Starts to drain the volume lease. Returns whether it was held, or `None` if it was recalled before.
    pub fn recall_volume(&mut self, seq: u64) -> Option<bool> {
        let is_repeated = matches!(self.volume(), Some(State::Draining | State::Releasing));
        let was_held = self.table.recall(Scope::Volume, seq);
        self.is_regranted = false;
        if is_repeated {
            return None;
        }
        self.invalidating = was_held.then_some(seq);
        self.next_epoch();
        Some(was_held)
    }

    fn next_epoch(&mut self) {
        self.cache_epoch += 1;
        self.table.supersede();
    }

    pub fn on_invalidated(&mut self, seq: u64) {
        self.invalidating.take_if(|awaited| *awaited == seq);
    }

    /// The `seq` of the volume lease, if it is draining and the kernel cache is empty.
    pub fn releasable_volume(&self) -> Option<u64> {
        let lease = self.table.get(Scope::Volume)?;
        (lease.state == State::Draining && self.invalidating.is_none()).then_some(lease.seq)
    }

    /// Whether this release of the volume lease is in flight, and no newer recall has outdated it.
    pub fn is_releasing_volume(&self, seq: u64) -> bool {
        self.table.get(Scope::Volume).is_some_and(|lease| (lease.state, lease.seq) == (State::Releasing, seq))
    }

    /// Returns whether the service has granted the lease again meanwhile.
    pub fn on_volume_released(&mut self, at: LogIndex, now: Instant) -> bool {
        self.table.released(Scope::Volume, at);
        self.volume_released_at = now;
        std::mem::take(&mut self.is_regranted)
    }

    /// Notes an open or a lock that the service does not see because of the volume lease.
    pub fn note_use(&mut self, inode: InodeId, used: Use) {
        if !self.is_shared() {
            self.uses.add(inode, used);
        }
    }

    // ---- write leases ----

    /// The inodes to request write leases for, if a request is due.
    pub fn next_request(&mut self, may_acquire: bool) -> Option<Vec<InodeId>> {
        let may = may_acquire && self.table.inode_count() < WRITE_LEASES_MAX;
        self.demand.next_request(|inode| {
            let lease = self.table.get(Scope::Inode(*inode));
            may && lease.is_none_or(|lease| lease.state == State::Held && lease.rights != Rights::WRITE)
        })
    }

    /// Whether a child's lease may go with its directory's. A subdirectory that was just used may still be in use.
    pub fn is_spare(&self, inode: InodeId, is_directory: bool, now: Instant) -> bool {
        let lease = self.table.get(Scope::Inode(inode));
        lease.is_some_and(|lease| lease.state == State::Held && (!is_directory || now.since(lease.used) >= SWEEP))
    }

    pub fn schedule_sweep(&mut self, sink: &mut Sink) {
        if !(self.is_sweep_set || (self.table.is_at_rest() && self.demand.is_at_rest())) {
            self.is_sweep_set = true;
            sink.timer_in(SWEEP, Timer::Leases);
        }
    }

    /// Returns the inodes whose write leases are idle.
    pub fn sweep(&mut self, now: Instant) -> Vec<InodeId> {
        self.is_sweep_set = false;
        self.demand.age(now);
        self.table.age();
        let leases = self.table.inodes().filter(|(_, lease)| lease.rights == Rights::WRITE);
        leases.filter(|(_, lease)| now.since(lease.used) >= IDLE).map(|(inode, _)| inode).collect()
    }
}
