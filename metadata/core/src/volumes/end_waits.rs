//! The requests that wait for the end of a file: for its trim, or for another session's reservation to end. They are in the
//! leader's memory, because clients repeat them to a new leader.

use super::context::VolumesContext;
use super::leases::{MutationId, MutationRequest};
use super::pending::ReadFor;
use super::takeovers::Claim;
use crate::ops::{in_the_way, reserve_waits};
use crate::replies::Waiter;
use crate::tables::inode::{self, InodeRow};
use crate::tables::purge;
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::{InodeId, Instant, SessionId};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::Query;

/// A reservation or a truncation.
#[derive(Debug)]
struct HeldMutation {
    request: MutationRequest,
    since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct EndWaits {
    held: Vec<HeldMutation>,
    held_reads: Vec<(Waiter, SessionId, InodeId)>,
}

impl EndWaits {
    pub(super) fn has_mutations(&self) -> bool {
        !self.held.is_empty()
    }

    /// Queues a mutation that has to wait.
    pub(super) fn hold(&mut self, request: MutationRequest, since: Instant) {
        self.held.push(HeldMutation { request, since });
    }

    /// Queues a read until a file's trim is done.
    pub(super) fn await_trim(&mut self, waiter: Waiter, session: SessionId, inode: InodeId) {
        self.held_reads.push((waiter, session, inode));
    }

    pub(super) fn waiting_mutations(&self) -> impl Iterator<Item = MutationId> + '_ {
        self.held.iter().map(|held| held.request.key())
    }

    /// Whether a reservation of this file of a session's volume waits, or is in flight.
    pub(super) fn is_end_awaited(&self, cx: &VolumesContext<'_>, session: SessionId, inode: InodeId) -> bool {
        let volume_of = |session| cx.volumes.machine.sessions().get(&session).map(|row| row.volume);
        let mut requests = self.held.iter().map(|held| &held.request).chain(cx.pending.at_ends_of_files());
        requests.any(|request| request.reserves() == Some(inode) && volume_of(request.session) == volume_of(session))
    }

    /// The waiting reads.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.held_reads.iter().map(|(waiter, ..)| *waiter)
    }

    /// Runs the reads again whose trim has finished. Returns the mutations to submit again, in the order of their arrival.
    pub(super) fn wake(&mut self, cx: &mut VolumesContext<'_>) -> Vec<MutationRequest> {
        if self.held.is_empty() && self.held_reads.is_empty() {
            return Vec::new();
        }
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        let sessions = cx.volumes.machine.sessions();
        let trimming = |session: SessionId, inode: InodeId| {
            let volume = sessions.get(&session).map(|row| row.volume);
            volume.is_some_and(|volume| txn.get_raw(&purge::trim(volume, inode)).is_ok_and(|row| row.is_some()))
        };
        let waits = |session: SessionId, inode: InodeId| {
            let Some(row) = sessions.get(&session) else { return false };
            let file: Option<InodeRow> = txn.get(&inode::key(row.volume, inode)).unwrap_or_default();
            file.is_some_and(|file| reserve_waits(&file, session, row.lease.rights()))
        };
        let (kept, ready): (Vec<_>, Vec<_>) = std::mem::take(&mut self.held)
            .into_iter()
            .partition(|held| held.request.needs_ends_of().into_iter().any(|inode| waits(held.request.session, inode)));
        let (kept_reads, reads): (Vec<_>, Vec<_>) = std::mem::take(&mut self.held_reads)
            .into_iter()
            .partition(|(_, session, inode)| trimming(*session, *inode));
        self.held = kept;
        self.held_reads = kept_reads;
        for (waiter, session, inode) in reads {
            cx.read(ReadFor::Query(waiter, session, Query::AwaitTrim { inode }));
        }
        ready.into_iter().map(|held| held.request).collect()
    }

    /// Refuses held reads and aborts held mutations that have reached their deadline.
    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        let now = cx.now;
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.held_reads).into_iter().partition(|(waiter, ..)| waiter.is_due(now));
        self.held_reads = kept;
        for (waiter, ..) in due {
            let reason = "truncated data is still being removed".into();
            cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        let (late, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.held).into_iter().partition(|held| cx.is_due(held.request.key()));
        self.held = kept;
        for held in late {
            cx.abort(held.request.command);
        }
    }

    /// The sessions whose reservations block another session's.
    pub(super) fn holders_wanted(&self, cx: &VolumesContext<'_>) -> Vec<(SessionId, Claim)> {
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        let sessions = cx.volumes.machine.sessions();
        let waited_for = |(HeldMutation { request, since }, inode): (&HeldMutation, InodeId)| {
            let volume = sessions.get(&request.session)?.volume;
            let file: Option<InodeRow> = txn.get(&inode::key(volume, inode)).unwrap_or_default();
            let claim = (request.session, *since);
            Some(in_the_way(&file?, request.session).map(|holder| (holder, claim)).collect::<Vec<_>>())
        };
        let ends =
            self.held.iter().flat_map(|held| held.request.needs_ends_of().into_iter().map(move |inode| (held, inode)));
        ends.filter_map(waited_for).flatten().collect()
    }
}
