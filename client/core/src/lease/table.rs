//! The table of the leases that the log records, and the expiry of the read leases. Which inodes have a read lease is
//! not in the table: the name cache has exactly those.
//!
//! The step of a call names the rights that it needs, whichever lease gives them. It asks in one of three ways:
//!
//! | question | true | needed to |
//! | --- | --- | --- |
//! | [`Leases::may`] | as `has`, until the lease expires | answer from the caches |
//! | [`Leases::has`] | until a recall takes the rights | buffer a change |
//! | [`Leases::covers`] | until the lease is released | know that no other host has seen what was buffered |
//!
//! Expiry guards only reads from the caches. Fences guard writes.
//!
//! A step that must not race with the end of a lease also asks how far that is, as with [`Leases::is_releasing`].
//!
//! Invariants:
//! * The leader's record covers every right in this table. It may list more: the leader recalls those like any other,
//!   and they pass through here without rights.
//! * A grant on an inode counts only if the log has it after the inode's last release, and no release is pending.
//! * While the table has the volume lease, no lease on an inode has rights.

use super::read::ReadLeases;
use super::state::{Cover, Lease, Released, State, WhenRecalled};
use super::uses::Uses;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::{LEASE_RENEWAL, LEASE_TTL, SESSION_RENEWAL, SESSION_TTL};
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, Instant, LogIndex, Term};
use holdfast_wire::lease::{Grant, Leased, Recall, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Request};
use holdfast_wire::resume::{Use, UseReport};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// With this many write leases, the mount takes no more. More than its fastest creates need within [`IDLE`].
pub(crate) const WRITE_LEASES_MAX: usize = 1 << 17;
/// A write lease that is unused for this long is released. Longer than a closed file needs to be flushed.
const IDLE: Duration = Duration::from_secs(3);
/// The interval between two searches for idle leases.
const SWEEP: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Leases {
    volume: Option<Lease>,
    inodes: BTreeMap<InodeId, Lease>,
    /// They begin and end together, so one entry stands for all.
    read: ReadLeases,
    draining: BTreeSet<InodeId>,
    /// The log index of each release since the last `age`, and of those in the period before.
    released: [BTreeMap<InodeId, LogIndex>; 2],
    /// The index of the newest release that is older than those.
    released_floor: LogIndex,
    uses: Uses,
    /// The session is attached and not unmounting. No lease is used otherwise.
    is_active: bool,
    /// The session cannot have been ended for silence before this time.
    session_until: Instant,
    /// Rises with each grant and recall of the volume lease. An answer from another epoch is not cached.
    cache_epoch: u64,
    is_sweep_set: bool,
    bugs: InjectedBugs,
}

impl Leases {
    pub fn new(bugs: InjectedBugs) -> Self {
        Self { cache_epoch: 1, bugs, ..Self::default() }
    }

    // ---- rights ----

    /// The rights on a scope that the leases in the log give now.
    pub fn rights(&self, scope: impl Into<Scope>) -> Rights {
        if self.is_active { self.unrecalled_rights(scope) } else { Rights::NONE }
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
        self.covering(scope).is_some_and(|lease| {
            lease.rights.has(rights) && (lease.state != State::Releasing || lease.scope == Scope::Volume)
        })
    }

    /// Whether a release in flight returns `rights` on all inodes at once.
    pub fn is_returning(&self, rights: Rights) -> bool {
        self.volume.is_some_and(|lease| lease.state == State::Releasing && lease.rights.has(rights))
    }

    /// What the write mode of a file follows.
    pub fn cover(&self, inode: InodeId) -> Cover {
        let Some(lease) = self.covering(inode).filter(|lease| lease.rights.has(Rights::BUFFER_DATA)) else {
            return Cover::None;
        };
        match (lease.scope, lease.state) {
            (_, State::Held) if self.is_active => Cover::Held,
            (Scope::Inode(_), State::Draining) => Cover::Draining,
            (Scope::Inode(_), State::Releasing) => Cover::Releasing,
            (Scope::Volume, _) | (_, State::Held) => Cover::Unusable,
        }
    }

    /// Whether other sessions may be writing to a file. For a file that is in use, its mode decides.
    pub fn is_contended(&self, inode: InodeId) -> bool {
        !self.covers(inode, Rights::BUFFER_DATA)
    }

    /// Whether the mount has a lease in the log, on any scope.
    pub fn has_any(&self) -> bool {
        self.has(Scope::Volume, Rights::WRITE) || self.inode_count() > 0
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

    // ---- single leases ----

    /// The lease on exactly this scope.
    pub fn get(&self, scope: impl Into<Scope>) -> Option<Lease> {
        match scope.into() {
            Scope::Volume => self.volume,
            Scope::Inode(inode) => self.inodes.get(&inode).copied(),
        }
    }

    /// The lease that covers a scope: the volume's, or else its own.
    pub fn covering(&self, scope: impl Into<Scope>) -> Option<Lease> {
        self.volume.or_else(|| self.get(scope))
    }

    pub fn inodes(&self) -> impl Iterator<Item = (InodeId, Lease)> + '_ {
        self.inodes.iter().map(|(inode, lease)| (*inode, *lease))
    }

    pub fn inode_count(&self) -> usize {
        self.inodes.len()
    }

    /// The inodes whose leases are in [`State::Draining`].
    pub fn draining(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.draining.iter().copied()
    }

    /// The rights on a scope that no recall has taken yet.
    pub fn unrecalled_rights(&self, scope: impl Into<Scope>) -> Rights {
        self.covering(scope).map_or(Rights::NONE, |lease| lease.usable())
    }

    /// An inode's own lease, if it has `rights` and still keeps other hosts out.
    pub fn own(&self, inode: InodeId, rights: Rights) -> Option<Lease> {
        self.get(inode).filter(|lease| lease.rights.has(rights) && lease.state != State::Releasing)
    }

    /// Whether a file's own lease is a turn at its end, in use or ending.
    pub fn only_appends(&self, inode: InodeId) -> bool {
        self.get(inode).is_some_and(|lease| lease.rights == Rights::APPEND)
    }

    /// Whether a file's own lease is a turn at all of it, in use or ending.
    pub fn is_beside_readers(&self, inode: InodeId) -> bool {
        self.get(inode).is_some_and(|lease| lease.rights == Rights::BESIDE_READERS)
    }

    /// Whether a file's own lease is a turn of either kind, so that other hosts may have the file open.
    pub fn is_turn(&self, inode: InodeId) -> bool {
        self.only_appends(inode) || self.is_beside_readers(inode)
    }

    /// Whether an inode has a lease of its own that is neither recalled nor given up.
    pub fn is_held(&self, inode: InodeId) -> bool {
        self.is(inode, State::Held)
    }

    /// Whether the mount is committing what it has buffered under an inode's own lease.
    pub fn is_draining(&self, inode: InodeId) -> bool {
        self.is(inode, State::Draining)
    }

    /// Whether other hosts may be waiting for the requests under an inode's own lease.
    pub fn is_awaited(&self, inode: InodeId) -> bool {
        self.is_draining(inode) || (self.is_held(inode) && self.get(inode).is_some_and(|lease| lease.is_handing_over))
    }

    /// Whether the release of an inode's own lease is in flight, so that other hosts may already change the inode.
    pub fn is_releasing(&self, inode: InodeId) -> bool {
        self.is(inode, State::Releasing)
    }

    /// Whether exactly this scope has a lease with rights in this state.
    fn is(&self, scope: impl Into<Scope>, state: State) -> bool {
        self.get(scope).is_some_and(|lease| lease.state == state && lease.rights != Rights::NONE)
    }

    /// Whether exactly this scope has a lease with rights that is draining or being released.
    pub fn is_ending(&self, scope: impl Into<Scope>) -> bool {
        self.get(scope).is_some_and(|lease| lease.state != State::Held && lease.rights != Rights::NONE)
    }

    /// Whether a lease is draining, and its release waits for nothing in the kernel.
    pub fn is_releasable(&self, scope: Scope) -> bool {
        self.get(scope).is_some_and(|lease| lease.state == State::Draining && lease.invalidating.is_none())
    }

    fn put(&mut self, lease: Lease) {
        match lease.scope {
            Scope::Volume => self.volume = Some(lease),
            Scope::Inode(inode) => {
                self.inodes.insert(inode, lease);
                if lease.state == State::Draining {
                    self.draining.insert(inode);
                } else {
                    self.draining.remove(&inode);
                }
            }
        }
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
        // Read leases must be possible as soon as the volume lease is released.
        let (left, hold) = match self.needs_read_leases() || self.is_ending(Scope::Volume) {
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

    /// The leader counts a lease from the renewal's arrival, which is later than this.
    fn counted_from(&self, sent_at: Instant, now: Instant) -> Instant {
        if self.bugs.has(InjectedBug::LeaseFromReceipt) { now } else { sent_at }
    }

    // ---- read leases ----

    /// The term of the leader that has granted them.
    pub fn term(&self) -> Term {
        self.read.term()
    }

    /// How long they last, whether or not the caches rest on them.
    pub fn read_left(&self, now: Instant) -> Duration {
        self.read.left(now)
    }

    /// The number of the last recall of one that was carried out.
    pub fn last_recall(&self) -> u64 {
        self.read.recalled()
    }

    /// Follows the leader of a term. Returns whether it is another one.
    pub fn follow(&mut self, term: Term) -> bool {
        self.read.follow(term)
    }

    /// Keeps the recalls that are new, and counts them as carried out.
    pub fn accept_recalls(&mut self, recalls: &mut Vec<Recall>) {
        self.read.accept(recalls);
    }

    /// Sets the evicted inodes that the next renewal offers to return.
    pub fn offer(&mut self, unused: &[InodeId]) {
        self.read.offer(unused);
    }

    /// Returns whether a recall only takes back an inode that was offered.
    pub fn take_offer(&mut self, inode: InodeId) -> bool {
        self.read.take_offer(inode)
    }

    /// The recalls in the answer to a renewal are carried out, and the other read leases are extended.
    pub fn extend_read_leases(&mut self, sent_at: Instant, now: Instant) {
        self.read.on_recalls_done(now);
        self.read.extend(self.counted_from(sent_at, now) + LEASE_TTL);
    }

    pub fn drop_read_leases(&mut self, now: Instant) {
        self.read.drop_all(now);
    }

    // ---- grants, recalls and releases ----

    /// Whether a grant on an inode that holds at `at` may be used.
    pub fn admits(&self, inode: InodeId, at: LogIndex) -> bool {
        let released = self.released.iter().filter_map(|period| period.get(&inode).copied());
        self.volume.is_none()
            && self.inodes.get(&inode).is_none_or(|lease| lease.state == State::Held)
            && at > released.fold(self.released_floor, LogIndex::max)
    }

    /// Adds a lease, or gives an existing one these rights. Returns false if the volume lease covers it already.
    pub fn grant(&mut self, grant: Grant, now: Instant) -> bool {
        let Grant { scope, rights, seq } = grant;
        if let Some(covering) = &mut self.volume {
            if covering.scope == scope {
                covering.is_regranted = covering.state == State::Releasing;
            }
            return false;
        }
        let lease = self.get(scope).unwrap_or(Lease::new(scope, rights, seq, State::Held));
        self.put(Lease { rights, used: now, ..lease });
        if scope == Scope::Volume {
            self.supersede();
            self.cache_epoch += 1;
        }
        true
    }

    /// Starts to drain a lease, which this table need not know. For an inode, `seq` counts only if it does not.
    pub fn recall(&mut self, scope: Scope, seq: u64) -> WhenRecalled {
        let known = self.get(scope);
        let found = match known.map(|lease| lease.state) {
            Some(State::Held) => WhenRecalled::InUse,
            Some(State::Draining | State::Releasing) => WhenRecalled::Ending,
            None => WhenRecalled::Unknown,
        };
        match (scope, known) {
            // The leader accepts only the release that names its newest recall of the volume.
            (Scope::Volume, _) => {
                let invalidating = match found {
                    WhenRecalled::InUse => Some(seq),
                    WhenRecalled::Unknown | WhenRecalled::Ending => known.and_then(|lease| lease.invalidating),
                };
                self.put(Lease { invalidating, ..Lease::new(scope, Rights::VOLUME, seq, State::Draining) });
                self.supersede();
                if found != WhenRecalled::Ending {
                    self.cache_epoch += 1;
                }
            }
            (Scope::Inode(_), None) => self.put(Lease::new(scope, Rights::NONE, seq, State::Draining)),
            (Scope::Inode(_), Some(lease)) if lease.state == State::Held => {
                self.put(Lease { state: State::Draining, ..lease });
            }
            (Scope::Inode(_), Some(_)) => {}
        }
        found
    }

    /// The volume lease covers everything from now on: no inode's lease keeps its rights, and all are to be released.
    fn supersede(&mut self) {
        for (inode, lease) in &mut self.inodes {
            lease.rights = Rights::NONE;
            if lease.state == State::Held {
                lease.state = State::Draining;
                self.draining.insert(*inode);
            }
        }
    }

    pub fn begin_hand_over(&mut self, inode: InodeId) {
        self.inodes.entry(inode).and_modify(|lease| lease.is_handing_over = true);
    }

    /// The kernel cache is empty, as the recall with this number has demanded.
    pub fn on_invalidated(&mut self, seq: u64) {
        if let Some(lease) = &mut self.volume {
            lease.invalidating.take_if(|awaited| *awaited == seq);
        }
    }

    /// Whether the recall of the volume lease waits for the kernel.
    pub fn is_invalidating(&self) -> bool {
        self.volume.is_some_and(|lease| lease.invalidating.is_some())
    }

    /// The release of a drained lease is sent. Returns the lease.
    pub fn release(&mut self, scope: Scope) -> Option<Lease> {
        let lease = self.get(scope)?;
        self.put(Lease { state: State::Releasing, ..lease });
        Some(lease)
    }

    /// A release is answered. That of an inode is a mutation, which nothing refuses or outdates.
    pub fn on_released(&mut self, release: &Release, answer: &Answer) -> Released {
        if release.scope == Scope::Volume {
            let is_named = |lease: &Lease| lease.state == State::Releasing && lease.seq == release.seq;
            let Some(lease) = self.volume.filter(is_named) else { return Released::Outdated };
            if answer.result.is_err() {
                self.put(Lease { state: State::Draining, ..lease });
                return Released::Refused;
            }
        }
        match self.remove(release.scope, answer.applied) {
            Some(lease) => Released::Done { rights: lease.rights, is_regranted: lease.is_regranted },
            None => Released::Done { rights: Rights::NONE, is_regranted: false },
        }
    }

    /// The release was committed at `at`.
    fn remove(&mut self, scope: Scope, at: LogIndex) -> Option<Lease> {
        match scope {
            Scope::Volume => self.volume.take(),
            Scope::Inode(inode) => {
                self.released[0].insert(inode, at);
                self.inodes.remove(&inode)
            }
        }
    }

    /// The last writer closes a file. Returns whether that ends a delegation.
    pub fn closed(&mut self, inode: InodeId) -> bool {
        let ends = self.unrecalled_rights(inode) == Rights::DELEGATION && self.is(inode, State::Held);
        ends && self.inodes.remove(&inode).is_some()
    }

    // ---- what the service does not see ----

    /// Notes an open or a lock, unless the service will see it.
    pub fn note_use(&mut self, inode: InodeId, used: Use) {
        if self.covers(inode, Rights::TRACK_OPENS) {
            self.uses.add(inode, used);
        }
    }

    /// Says whether a previous worker may have made uses that this one does not know.
    pub fn set_uses_unknown(&mut self, are_unknown: bool) {
        self.uses.set_unknown(are_unknown);
    }

    /// Whether the service has the uses, for the release with this number.
    pub fn are_uses_reported(&self, seq: u64) -> bool {
        self.uses.is_reported(seq)
    }

    /// The report to send, unless one is in flight.
    pub fn begin_use_report(&mut self, seq: u64) -> Option<UseReport> {
        self.uses.begin_report(seq)
    }

    pub fn on_uses_reported(&mut self) {
        self.uses.report_answered();
    }

    // ---- write leases ----

    /// Whether a new inode can be covered by a write lease.
    pub fn can_inherit(&self) -> bool {
        self.covers(Scope::Volume, Rights::CHANGE) || self.inode_count() < WRITE_LEASES_MAX
    }

    /// Gives a new inode the write lease of its directory.
    pub fn inherit(&mut self, inode: InodeId, now: Instant) {
        self.grant(Grant { scope: Scope::Inode(inode), rights: Rights::WRITE, seq: 0 }, now);
        self.inodes.entry(inode).and_modify(|lease| lease.is_inherited = true);
    }

    /// Whether no other host can have reached an inode: the mount has the volume to itself, or has had the inode's write
    /// lease since it created the inode.
    pub fn is_unseen(&self, inode: InodeId) -> bool {
        self.covers(inode, Rights::EXCLUDE_SESSIONS) || self.get(inode).is_some_and(|lease| lease.is_inherited)
    }

    /// Whether an inode's write lease would add rights, and the table has space for it.
    pub fn would_gain(&self, inode: InodeId) -> bool {
        let is_weaker = |lease: Lease| lease.state == State::Held && lease.rights == Rights::DELEGATION;
        self.inode_count() < WRITE_LEASES_MAX && self.get(inode).is_none_or(is_weaker)
    }

    /// Keeps a lease from becoming idle.
    pub fn used(&mut self, inode: InodeId, now: Instant) {
        self.inodes.entry(inode).and_modify(|lease| lease.used = now);
    }

    /// Whether a child's lease may go with its directory's. A subdirectory that was just used may still be in use.
    pub fn is_spare(&self, inode: InodeId, is_directory: bool, now: Instant) -> bool {
        let lease = self.get(inode);
        lease.is_some_and(|lease| lease.state == State::Held && (!is_directory || now.since(lease.used) >= SWEEP))
    }

    /// `has_demand`: the sweep also has to age the records of calls that have waited.
    pub fn schedule_sweep(&mut self, sink: &mut Sink, has_demand: bool) {
        if !self.is_sweep_set && (has_demand || !self.is_at_rest()) {
            self.is_sweep_set = true;
            sink.timer_in(SWEEP, Timer::Leases);
        }
    }

    /// Returns the inodes whose write leases are idle.
    pub fn sweep(&mut self, now: Instant) -> Vec<InodeId> {
        self.is_sweep_set = false;
        self.age();
        let leases = self.inodes().filter(|(_, lease)| matches!(lease.rights, Rights::WRITE | Rights::BESIDE_READERS));
        leases.filter(|(_, lease)| now.since(lease.used) >= IDLE).map(|(inode, _)| inode).collect()
    }

    /// Forgets the older releases. A grant that was in flight for so long is ignored, and recalled when it conflicts.
    fn age(&mut self) {
        self.released.swap(0, 1);
        let oldest = std::mem::take(&mut self.released[0]);
        self.released_floor = oldest.into_values().fold(self.released_floor, LogIndex::max);
    }

    /// The number of releases that are remembered.
    #[cfg(test)]
    pub fn release_count(&self) -> usize {
        self.released.iter().map(BTreeMap::len).sum()
    }

    /// Whether `age` has nothing to do, and no lease can become idle.
    fn is_at_rest(&self) -> bool {
        self.inodes.is_empty() && self.released.iter().all(BTreeMap::is_empty)
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        let draining = self.inodes().filter(|(_, lease)| lease.state == State::Draining).map(|(inode, _)| inode);
        assert!(draining.eq(self.draining()), "the draining leases are listed");
        let has_rights = self.inodes().any(|(_, lease)| lease.rights != Rights::NONE);
        assert!(self.volume.is_none() || !has_rights, "an inode's lease has rights beside the volume lease");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: InodeId = InodeId(7);
    const FILE: Scope = Scope::Inode(F);

    #[test]
    fn the_volume_lease_loses_its_rights_at_once_and_answers_the_newest_recall() {
        let mut table = Leases::default();
        table.grant(Grant { scope: Scope::Volume, rights: Rights::VOLUME, seq: 0 }, Instant(0));
        assert_eq!(table.unrecalled_rights(F), Rights::VOLUME);
        assert_eq!(table.recall(Scope::Volume, 4), WhenRecalled::InUse);
        assert_eq!(table.unrecalled_rights(F), Rights::NONE);
        table.release(Scope::Volume);
        assert_eq!(table.recall(Scope::Volume, 5), WhenRecalled::Ending);
        assert_eq!(table.get(Scope::Volume).map(|lease| (lease.state, lease.seq)), Some((State::Draining, 5)));
    }

    #[test]
    fn a_lease_loses_its_rights_in_two_steps() {
        let mut table = Leases::default();
        table.grant(Grant { scope: FILE, rights: Rights::WRITE, seq: 3 }, Instant(0));
        assert!(!table.closed(F) && table.unrecalled_rights(FILE) == Rights::WRITE);
        assert_eq!([table.recall(FILE, 3), table.recall(FILE, 3)], [WhenRecalled::InUse, WhenRecalled::Ending]);
        assert_eq!(table.unrecalled_rights(FILE), Rights::DELEGATION);
        assert!(table.own(F, Rights::LOCK).is_some());
        table.release(FILE);
        assert!(table.unrecalled_rights(FILE) == Rights::NONE && table.own(F, Rights::LOCK).is_none());
        assert_eq!(table.remove(FILE, LogIndex(9)).map(|lease| lease.rights), Some(Rights::WRITE));
    }

    #[test]
    fn a_grant_that_a_release_has_overtaken_is_never_admitted() {
        let mut table = Leases::default();
        table.recall(FILE, 3);
        assert!(!table.admits(F, LogIndex(99)), "the pending release may come later in the log");
        table.release(FILE);
        table.remove(FILE, LogIndex(9));
        assert!(table.admits(InodeId(8), LogIndex(8)));
        for _ in 0..3 {
            assert!(!table.admits(F, LogIndex(8)) && table.admits(F, LogIndex(10)));
            table.age();
        }
        assert!(table.is_at_rest());
    }
}
