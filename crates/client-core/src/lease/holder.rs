//! Answers what the mount may do without a message, from its leases of all scopes.
//!
//! A caller names the rights that it needs, and never the kind of lease that gives them. It asks in one of three ways:
//!
//! | question | true | needed to |
//! | --- | --- | --- |
//! | [`Leases::may`] | as `has`, until the lease expires | answer from the caches |
//! | [`Leases::has`] | until a recall takes the rights | buffer a change |
//! | [`Leases::covers`] | until the lease is released | know that no other host has seen what was buffered |
//!
//! Expiry guards only reads from the caches. Fences guard writes.

use super::demand::Demand;
use super::read::ReadLeases;
use super::table::{LeaseTable, State, WhenRecalled};
use super::uses::Uses;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::{LEASE_RENEWAL, LEASE_TTL, SESSION_RENEWAL, SESSION_TTL};
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, Instant, Term};
use holdfast_wire::lease::{Grant, Leased, Rights, Scope};
use holdfast_wire::metadata::{Answer, Request};
use holdfast_wire::resume::Use;
use std::time::Duration;

/// With this many write leases, the mount takes no more. More than its fastest creates need within [`IDLE`].
pub(crate) const WRITE_LEASES_MAX: usize = 1 << 17;
/// A write lease that is unused for this long is released. Longer than a closed file needs to be flushed.
const IDLE: Duration = Duration::from_secs(3);
/// The interval between two searches for idle leases.
const SWEEP: Duration = Duration::from_secs(1);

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
    is_sweep_set: bool,
    bugs: InjectedBugs,
}

impl Leases {
    pub fn new(bugs: InjectedBugs) -> Self {
        Self { cache_epoch: 1, bugs, ..Self::default() }
    }

    // ---- questions ----

    /// The rights on a scope that the leases in the log give now.
    pub fn rights(&self, scope: impl Into<Scope>) -> Rights {
        if self.is_active { self.table.rights(scope) } else { Rights::NONE }
    }

    /// Whether the mount has `rights` on a scope.
    pub fn has(&self, scope: impl Into<Scope>, rights: Rights) -> bool {
        self.rights(scope).has(rights)
    }

    /// Whether the mount has `rights` on a scope, and has renewed lately enough to answer from its caches. Whatever
    /// is in the name cache has a read lease, which gives [`Rights::CACHE_NAMES`].
    pub fn may(&self, scope: impl Into<Scope>, rights: Rights, now: Instant) -> bool {
        let held = self.rights(scope);
        if self.read_ttl(now).is_some() {
            return held.with(Rights::CACHE_NAMES).has(rights);
        }
        held.has(rights.with(Rights::CACHE_ALL)) && !self.session_left(now).is_zero()
    }

    /// Whether other sessions cannot have seen what the mount did under `rights`, though the lease may drain. The
    /// volume lease counts until its release is answered, because no call waits for that release.
    pub fn covers(&self, scope: impl Into<Scope>, rights: Rights) -> bool {
        self.table.covering(scope).is_some_and(|lease| {
            lease.rights.has(rights) && (lease.state != State::Releasing || lease.scope == Scope::Volume)
        })
    }

    /// Whether other sessions may be writing to a file.
    pub fn is_contended(&self, inode: InodeId) -> bool {
        !self.covers(inode, Rights::BUFFER_DATA)
    }

    /// Whether the mount has a lease in the log, on any scope.
    pub fn has_any(&self) -> bool {
        self.has(Scope::Volume, Rights::WRITE) || self.table.inode_count() > 0
    }

    /// Whether the caches rest on read leases, expired or not.
    pub fn needs_read_leases(&self) -> bool {
        !self.covers(Scope::Volume, Rights::CACHE_ALL)
    }

    /// How long the read leases last. `None` if they have expired, or the caches do not rest on them.
    pub fn read_ttl(&self, now: Instant) -> Option<Duration> {
        let left = self.read.left(now);
        let lasts = !left.is_zero() || self.bugs.has(InjectedBug::ServedAfterLease);
        (self.is_active && self.needs_read_leases() && lasts).then_some(left)
    }

    /// Whether the caches are kept current: no other host can change anything, or recalls announce it.
    pub fn are_caches_current(&self, now: Instant) -> bool {
        self.has(Scope::Volume, Rights::CACHE_ALL) || self.read_ttl(now).is_some()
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
        request: &Request,
        cache_epoch: u64,
        sent_at: Instant,
        answer: &Answer,
        now: Instant,
    ) -> Option<Leased> {
        if cache_epoch != self.cache_epoch {
            return None;
        }
        if self.has(Scope::Volume, Rights::CACHE_ALL) {
            return Some(Leased::default());
        }
        let is_of_leader = answer.term == self.read.term() || self.bugs.has(InjectedBug::DeposedLeaderTrusted);
        let holds = self.read_ttl(now).is_some() && is_of_leader && !self.read.is_outdated(request, sent_at, answer);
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
        let (left, hold) = match self.needs_read_leases() {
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

    // ---- grants, recalls and releases ----

    /// Returns whether the grant takes effect now.
    pub fn grant(&mut self, grant: Grant, now: Instant) -> bool {
        let takes_effect = self.table.grant(grant, now);
        match grant.scope {
            Scope::Volume if takes_effect => self.cache_epoch += 1,
            Scope::Volume => self.is_regranted = self.table.is(Scope::Volume, State::Releasing),
            Scope::Inode(_) => {}
        }
        takes_effect
    }

    /// Starts to drain a lease. For an inode, `seq` counts only if the table lacks it.
    pub fn recall(&mut self, scope: Scope, seq: u64) -> WhenRecalled {
        let found = self.table.recall(scope, seq);
        if scope == Scope::Volume {
            self.is_regranted = false;
            if found != WhenRecalled::Ending {
                self.invalidating = (found == WhenRecalled::InUse).then_some(seq);
                self.cache_epoch += 1;
            }
        }
        found
    }

    pub fn on_invalidated(&mut self, seq: u64) {
        self.invalidating.take_if(|awaited| *awaited == seq);
    }

    /// Whether a release must wait until the kernel cache is empty.
    pub fn awaits_invalidation(&self) -> bool {
        self.invalidating.is_some()
    }

    /// Returns whether the service has granted the volume lease again while its release was in flight.
    pub fn take_regrant(&mut self) -> bool {
        std::mem::take(&mut self.is_regranted)
    }

    /// Notes an open or a lock, unless the service will see it.
    pub fn note_use(&mut self, inode: InodeId, used: Use) {
        if self.covers(inode, Rights::TRACK_OPENS) {
            self.uses.add(inode, used);
        }
    }

    /// Counts a call about names or attributes that the cache has answered.
    pub fn note_name_hit(&mut self) {
        self.hits.names += u64::from(self.needs_read_leases());
    }

    // ---- write leases ----

    /// Whether a new inode can be covered by a write lease.
    pub fn can_inherit(&self) -> bool {
        self.covers(Scope::Volume, Rights::CHANGE) || self.table.inode_count() < WRITE_LEASES_MAX
    }

    /// The inodes to request write leases for, if a request is due.
    pub fn next_request(&mut self, may_acquire: bool) -> Option<Vec<InodeId>> {
        let may = may_acquire && self.table.inode_count() < WRITE_LEASES_MAX;
        self.demand.next_request(|inode| {
            let lease = self.table.get(*inode);
            may && lease.is_none_or(|lease| lease.state == State::Held && lease.rights != Rights::WRITE)
        })
    }

    /// Whether a child's lease may go with its directory's. A subdirectory that was just used may still be in use.
    pub fn is_spare(&self, inode: InodeId, is_directory: bool, now: Instant) -> bool {
        let lease = self.table.get(inode);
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
