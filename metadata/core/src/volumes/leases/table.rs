//! The leader's table of leases: who holds which rights on a scope, and their grant, recall and release.
//!
//! Callers name rights and scopes. The rights determine where a lease is recorded, and nothing else sets leases apart:
//!
//! | | in memory | in the log |
//! | --- | --- | --- |
//! | rights | at most [`Rights::READ`] | any more |
//! | the leases | `read_leases.rs` | `logged_leases.rs` |
//! | [`LeaseTable::grant`], [`LeaseTable::release`] | hold at once | hold when `ops/lease.rs` applies them |
//! | [`LeaseTable::recall`] | ends with the release, or with expiry | ends with the release, or with a fence |
//!
//! A mutation carries its own grants and releases of leases on inodes into the log, so the table only reads those.
//! Every recall reaches its holder in the answer to a renewal.

mod logged_recalls;
mod read_leases;

use super::decision::{Decision, Decisions};
use super::view::{Place, View};
use crate::replies::Waiter;
use crate::tables::session::SessionRow;
use crate::volumes::logged_leases::LoggedLease;
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL};
use holdfast_types::{FileName, InjectedBug, InodeId, Instant, SessionId, Timestamp, VolumeId};
use holdfast_wire::lease::{Grant, Recall, Release, Rights, Scope};
use logged_recalls::LoggedRecalls;
use read_leases::{Expiry, ReadLeases, Reader};
use std::collections::{BTreeMap, BTreeSet};

/// Where a lease is recorded.
#[derive(Clone, Copy, Debug)]
enum Record {
    /// In the leader's memory. The holder defers nothing, so the lease may simply expire.
    Memory,
    /// In the Raft log. The holder may defer changes, so every later leader must know the lease.
    Log,
}

impl Record {
    fn of(rights: Rights) -> Self {
        if Rights::READ.has(rights) { Self::Memory } else { Self::Log }
    }
}

/// A lease of any kind, and its holder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    pub(crate) session: SessionId,
    pub(crate) volume: VolumeId,
    pub(crate) scope: Scope,
    pub(crate) rights: Rights,
    /// As in the [`Grant`].
    pub(crate) seq: u64,
    /// `None` for a lease that the log records. It lasts until its holder releases it or is fenced.
    pub(crate) lifetime: Option<Lifetime>,
}

/// The age of a lease that expires, and the time that it has left, in ticks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lifetime {
    pub(crate) age: u64,
    pub(crate) left: u64,
}

impl Lease {
    fn logged(volume: VolumeId, scope: Scope, lease: LoggedLease) -> Self {
        let LoggedLease { session, rights, seq } = lease;
        Self { session, volume, scope, rights, seq, lifetime: None }
    }

    fn read(volume: VolumeId, scope: Scope, reader: Reader) -> Self {
        let Reader { session, rights, age, left } = reader;
        Self { session, volume, scope, rights, seq: 0, lifetime: Some(Lifetime { age, left }) }
    }
}

/// What a request takes from one holder. The fields are those of the [`Recall`].
#[derive(Clone, Debug)]
pub(super) struct RecallRequest {
    pub(super) holder: SessionId,
    pub(super) volume: VolumeId,
    pub(super) scope: Scope,
    pub(super) rights: Rights,
    pub(super) entry: Option<FileName>,
}

impl RecallRequest {
    /// Takes a whole lease.
    pub(super) fn all_of(lease: Lease) -> Self {
        let Lease { session, volume, scope, rights, .. } = lease;
        Self { holder: session, volume, scope, rights, entry: None }
    }
}

/// All leases, and their outstanding recalls. The [`View`] supplies the leases that the log records.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    read_leases: ReadLeases,
    logged_recalls: LoggedRecalls,
}

impl LeaseTable {
    // ---- who holds which rights ----

    /// The leases on exactly this scope that have `rights`. One that the log records comes first.
    pub(crate) fn holders(
        &self,
        view: &View<'_>,
        volume: VolumeId,
        scope: Scope,
        rights: Rights,
    ) -> impl Iterator<Item = Lease> + use<'_> {
        let logged = view.machine().logged_leases().get(volume, scope);
        let readers = match (Record::of(rights), scope) {
            (Record::Memory, Scope::Inode(inode)) => {
                Some(self.read_leases.holders(Place { volume, inode }, view.ticks))
            }
            (Record::Memory, Scope::Volume) | (Record::Log, _) => None,
        };
        let logged = logged.into_iter().map(move |lease| Lease::logged(volume, scope, lease));
        let read = readers.into_iter().flatten().map(move |reader| Lease::read(volume, scope, reader));
        logged.chain(read).filter(move |lease| lease.rights.has(rights))
    }

    /// The lease on an inode that has `rights` beyond those of a read lease. At most one session has such rights.
    pub(crate) fn holder(&self, view: &View<'_>, place: Place, rights: Rights) -> Option<Lease> {
        self.holders(view, place.volume, place.inode.into(), rights).next()
    }

    /// Whether a session has `rights` on an inode, through a lease on the inode or on its volume.
    pub(crate) fn is_covered(&self, view: &View<'_>, place: Place, rights: Rights) -> bool {
        let is_held = |scope| self.holders(view, place.volume, scope, rights).next().is_some();
        is_held(Scope::Volume) || is_held(place.inode.into())
    }

    /// A file's delegation, even if it also has a write lease.
    pub(crate) fn delegation(&self, view: &View<'_>, place: Place) -> Option<Lease> {
        let lease = view.machine().logged_leases().delegation(place.volume, place.inode)?;
        Some(Lease::logged(place.volume, place.inode.into(), lease))
    }

    /// The sessions that have `rights` beyond those of a read lease through leases on inodes of a volume.
    pub(crate) fn inode_holders(&self, view: &View<'_>, volume: VolumeId, rights: Rights) -> BTreeSet<SessionId> {
        view.machine().logged_leases().inode_holders(volume, rights)
    }

    /// Whether any inode has a write lease or a delegation.
    pub(super) fn has_writers(&self, view: &View<'_>) -> bool {
        view.machine().logged_leases().on_inodes() > 0
    }

    /// Whether a session may cache a file's data under a read lease that is not recalled.
    pub(super) fn holds_data(&self, session: SessionId, place: Place) -> bool {
        self.read_leases.holds_data(session, place)
    }

    /// Whether a session has asked nothing about a directory since an entry of its read lease was recalled.
    pub(super) fn is_unused(&self, session: SessionId, place: Place) -> bool {
        self.read_leases.is_unused(session, place)
    }

    /// The sessions that may still use the read leases of an earlier leader, which this table does not list.
    pub(super) fn unrenewed(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.read_leases.unrenewed()
    }

    /// Whether a session renews its read leases in time.
    pub(super) fn is_renewing(&self, session: SessionId) -> bool {
        self.read_leases.is_renewing(session)
    }

    /// Whether a session has had time to report the files that it opened under read leases which have expired.
    pub(super) fn has_reported_opens(&self, session: SessionId) -> bool {
        self.read_leases.is_steady(session)
    }

    // ---- what a request takes from whom ----

    /// The leases in the way of a session's request, if that conflicts with `rights` on a scope.
    pub(super) fn conflicts(
        &self,
        view: &View<'_>,
        session: SessionId,
        volume: VolumeId,
        scope: Scope,
        rights: Rights,
    ) -> impl Iterator<Item = Lease> + use<'_> {
        self.holders(view, volume, scope, rights).filter(move |lease| lease.session != session)
    }

    /// Whether another session has `rights` on an inode.
    pub(super) fn has_conflict(&self, view: &View<'_>, session: SessionId, place: Place, rights: Rights) -> bool {
        self.conflicts(view, session, place.volume, place.inode.into(), rights).next().is_some()
    }

    /// Takes all read leases in a volume.
    pub(super) fn all_read_leases(view: &View<'_>, volume: VolumeId) -> Vec<RecallRequest> {
        let rows = view.machine().sessions().of(volume).filter(|(_, row)| uses_read_leases(row));
        let request =
            |holder| RecallRequest { holder, volume, scope: Scope::Volume, rights: Rights::READ, entry: None };
        rows.map(|(session, _)| request(session)).collect()
    }

    // ---- grants ----

    /// Gives a session rights on a scope, in addition to those that it has there. The caller has checked that they
    /// conflict with no lease and no change. Returns false if a limit or a pending recall forbids the grant.
    pub(super) fn grant(
        &mut self,
        view: &View<'_>,
        session: SessionId,
        volume: VolumeId,
        grant: Grant,
        out: &mut Decisions<'_>,
    ) -> bool {
        match Record::of(grant.rights) {
            Record::Memory => self.read_leases.grant(session, volume, grant, view.ticks, &view.config.limits),
            Record::Log => {
                assert_eq!(grant.scope, Scope::Volume, "only a mutation logs the grant of a lease on an inode");
                out.push(Decision::LogGrant(session));
                true
            }
        }
    }

    /// The grant for the answer to a session's renewal. Grants on inodes come with other answers.
    pub(crate) fn grant_to_send(&self, view: &View<'_>, session: SessionId) -> Option<Grant> {
        view.machine().sessions().get(&session)?.lease.current_grant()
    }

    /// Whether an inode's write lease or delegation was recalled so recently that it gets no write lease.
    pub(super) fn is_contended(&self, place: Place) -> bool {
        self.logged_recalls.is_contended(place)
    }

    // ---- recalls ----

    /// Recalls leases of any kind. `required_by` is the session that cannot go on without their release, if any.
    ///
    /// Returns the sessions that must acknowledge a recall in a renewal, each with the number of its last one. The
    /// release of any other lease shows in [`Self::holders`].
    pub(super) fn recall(
        &mut self,
        view: &View<'_>,
        requests: impl IntoIterator<Item = RecallRequest>,
        required_by: Option<SessionId>,
        out: &mut Decisions<'_>,
    ) -> BTreeMap<SessionId, u64> {
        let mut awaited = BTreeMap::new();
        let mut to_tell = Vec::new();
        for request in requests {
            let holder = request.holder;
            let must_tell = match Record::of(request.rights) {
                Record::Memory => {
                    let RecallRequest { volume, scope, entry, .. } = request;
                    if let Some(number) = self.read_leases.recall(holder, volume, scope, entry, view.ticks) {
                        awaited.insert(holder, number);
                    }
                    true
                }
                Record::Log => {
                    self.logged_recalls.recall(view, holder, request.volume, request.scope, required_by, out)
                }
            };
            if must_tell {
                to_tell.push(holder);
            }
        }
        if !to_tell.is_empty() {
            out.push(Decision::WakeRenewals(to_tell));
        }
        awaited
    }

    /// Recalls the read leases that a session no longer uses. It cannot just release them, because a new grant could
    /// cross the release in flight.
    pub(super) fn recall_unused(&mut self, view: &View<'_>, session: SessionId, volume: VolumeId, unused: &[InodeId]) {
        self.read_leases.recall_unused(session, volume, unused, view.ticks);
    }

    /// Whether a session's renewal must be answered at once, to deliver a recall that is only in memory.
    pub(crate) fn has_recalls_to_send(&self, view: &View<'_>, session: SessionId) -> bool {
        self.read_leases.has_recalls(session) || self.logged_recalls.has_unsent(view, session)
    }

    /// The recalls for the answer to a session's renewal.
    pub(super) fn send_recalls(&mut self, view: &View<'_>, session: SessionId) -> Vec<Recall> {
        let mut recalls = self.read_leases.recalls_of(session);
        recalls.extend(self.logged_recalls.send(view, session));
        recalls
    }

    /// Whether any of a session's leases on inodes is recalled.
    pub(super) fn has_recalls(&self, view: &View<'_>, session: SessionId) -> bool {
        self.logged_recalls.has_any(view, session) || self.read_leases.has_recalls(session)
    }

    /// Whether a session has yet to acknowledge a recall or, for 0, to renew with this leader. Expiry ends both waits.
    pub(super) fn is_unacknowledged(&self, session: SessionId, number: u64) -> bool {
        self.read_leases.is_unacknowledged(session, number)
    }

    /// Whether the recall of an inode's write lease or delegation has taken longer than a query waits.
    pub(super) fn is_overdue(&self, view: &View<'_>, place: Place) -> bool {
        self.logged_recalls.is_overdue(place, view.ticks)
    }

    /// The holders whose release another session requires, each with that session and the start of the recall.
    pub(crate) fn blocking_holders(&self, view: &View<'_>) -> Vec<(SessionId, (SessionId, Instant))> {
        self.logged_recalls.blocking_holders(view)
    }

    // ---- releases and expiry ----

    /// Ends a session's lease. `waiter` is the request that carries the release. If the log records the lease, that
    /// request is answered when the release is applied.
    pub(super) fn release(&mut self, session: SessionId, release: Release, waiter: Waiter, out: &mut Decisions<'_>) {
        match Record::of(release.rights) {
            Record::Memory => self.read_leases.release(session, release.seq),
            Record::Log => out.push(Decision::LogRelease(waiter, session, release)),
        }
    }

    /// Extends the leases of a session that would expire.
    pub(super) fn renew(&mut self, view: &View<'_>, session: SessionId) {
        self.read_leases.renew(session, view.ticks);
    }

    /// Ends the recalls of the leases whose release was applied.
    pub(super) fn end_released(&mut self, view: &View<'_>, out: &mut Decisions<'_>) {
        self.logged_recalls.end_released(view, out);
    }

    /// Drops the leases on a removed inode.
    pub(super) fn remove_inode(&mut self, place: Place) {
        self.read_leases.remove_inode(place);
    }

    /// Begins a term as leader. Sessions may still use the read leases of the previous leader.
    pub(super) fn begin_term(&mut self, view: &View<'_>, wall: Timestamp) {
        // A session that was parked a moment ago may have come back, and got a lease, just before.
        let lease_nanos = (LEASE_TTL + DRIFT_MARGIN).as_nanos() as i128;
        let is_gone =
            |row: &SessionRow| row.parked.is_some_and(|since| wall.as_nanos() - since.as_nanos() > 2 * lease_nanos);
        let forgets = view.config.bugs.has(InjectedBug::OlderLeasesForgotten);
        let holders =
            view.machine().sessions().iter().filter(|(_, row)| !is_gone(row) && uses_read_leases(row) && !forgets);
        self.read_leases.begin(view.ticks, holders.map(|(session, _)| *session));
    }

    /// Drops the leases of a session that is gone.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.read_leases.remove_session(session);
    }

    /// Expires leases.
    pub(super) fn expire_leases(&mut self, now: u64) -> Expiry {
        self.read_leases.tick(now)
    }

    /// Expires contention, and the recalls that no request waits for any more.
    pub(super) fn expire_recalls(&mut self, now: u64) {
        self.logged_recalls.tick(now);
    }

    /// The number of entries in memory.
    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.read_leases.records() + self.logged_recalls.records()
    }
}

fn uses_read_leases(row: &SessionRow) -> bool {
    !row.lease.rights().has(Rights::CACHE_ALL)
}
