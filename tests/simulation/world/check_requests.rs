//! Checks the order of a mount's requests as they are sent, and the leases in the answers.
//!
//! A broken rule harms a program only if two messages swap or a host dies just then, so the checks of histories rarely
//! see it. A mount:
//! * sends an unlock, or releases a file that it has unlocked, only after its earlier changes of all files;
//! * truncates or deletes no file while a write to it is in flight;
//! * opens for writing or truncates no file while its close is in flight, and changes a name once at a time;
//! * releases its volume only after its directory operations and creates, and creates no open file meanwhile;
//! * records each change of a chunk before it sends it, and marks each later attempt as a retry;
//! * names no lease of a term that it knows to be over.
//!
//! The leader:
//! * skips ReadIndex only for a lease of its own term, and for what cannot change without a recall;
//! * grants no lease with a cached reply, which may be outdated, and renews no session that has ended.

use crate::Sim;
use crate::client::Mount;
use holdfast_client_core::recovery_journal::{Key, Kind};
use holdfast_client_core::{Call, Reply};
use holdfast_sim::WorldTime;
use holdfast_types::{InodeId, Sequence, SessionId, Term};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use holdfast_wire::lock::Lock;
use holdfast_wire::metadata::{Answer, Envelope, Request, Response};
use holdfast_wire::namespace::{Attributes, Mutation, Outcome};
use holdfast_wire::open::Access;
use std::collections::{BTreeMap, BTreeSet};

/// What the checks have seen of one worker in one session.
#[derive(Default)]
pub(super) struct MountWitness {
    /// It has taken over from another worker or session, whose requests it repeats in an order of its own.
    is_heir: bool,
    term: Term,
    unanswered: BTreeMap<Sequence, Mutation>,
    sent_changes: BTreeSet<Sequence>,
    /// For each file, the record of its first write call since the mount last sent any of its bytes.
    unsent: BTreeMap<InodeId, usize>,
    /// No other host can see the writes of a file without a name.
    orphans: BTreeSet<InodeId>,
    /// The granted locks, without their ranges and kinds.
    locks: Vec<(InodeId, Lock)>,
    /// For each file, the record of the last call that has released all locks of an owner.
    unlocks: BTreeMap<InodeId, usize>,
    /// The recall that its last release of the volume has answered.
    released: Option<u64>,
    /// It has got the volume lease since, which covers what it has buffered under the leases of files.
    pub(super) has_volume: bool,
}

/// What the checks need to know of a request when its answer arrives.
#[derive(Clone, Copy, Default)]
pub(super) struct Sent {
    session: SessionId,
    sequence: Sequence,
    term: Term,
    at: WorldTime,
}

impl Sent {
    pub(super) fn of(envelope: &Envelope, at: WorldTime) -> Self {
        Self { session: envelope.session, sequence: envelope.sequence, term: envelope.term, at }
    }
}

/// A lock's owner, as its last unlock names it.
fn owner_of(lock: Lock) -> Lock {
    Lock { start: 0, end: i64::MAX as u64, kind: None, ..lock }
}

impl MountWitness {
    pub(super) fn of_heir() -> Self {
        Self { is_heir: true, ..Self::default() }
    }

    /// Notes a call that begins. `file` is that of its handle, if it writes.
    pub(super) fn on_call(&mut self, record: usize, call: &Call, file: Option<InodeId>) {
        match (call, file) {
            (Call::Write { .. }, Some(inode)) => _ = self.unsent.entry(inode).or_insert(record),
            (&Call::SetLock { inode, lock, .. }, _) => {
                if let Some(at) = self.locks.iter().position(|held| *held == (inode, lock)) {
                    self.locks.swap_remove(at);
                    self.unlocks.insert(inode, record);
                } else if lock.kind.is_none() {
                    // It may release all that the owner has.
                    self.locks.retain(|held| *held != (inode, owner_of(lock)));
                }
            }
            _ => {}
        }
    }

    /// Notes a call that ends, perhaps without a reply.
    pub(super) fn on_return(&mut self, call: &Call, reply: Option<&Reply>) {
        match (call, reply) {
            (&Call::SetLock { inode, lock, .. }, Some(Reply::Locked { granted: true })) if lock.kind.is_some() => {
                self.locks.retain(|held| *held != (inode, owner_of(lock)));
                self.locks.push((inode, owner_of(lock)));
            }
            (_, Some(Reply::Removed(Some(attributes)))) => self.on_shown(attributes),
            (_, Some(Reply::Opened { attributes, .. } | Reply::Created { attributes, .. })) => {
                self.on_shown(attributes)
            }
            _ if may_drop_writes(call) => self.unsent.clear(),
            _ => {}
        }
    }

    fn on_shown(&mut self, attributes: &Attributes) {
        self.orphans.extend((attributes.links == 0).then_some(attributes.inode));
    }

    /// Checks a mutation against those in flight.
    fn check_overtaking(&self, mutation: &Mutation) -> Result<(), String> {
        let reopened = match *mutation {
            Mutation::Open { inode, access: Access::Write } => Some(inode),
            _ => resized_by(mutation),
        };
        let is_passed = |earlier: &&Mutation| match earlier {
            Mutation::Close { inode, .. } => reopened == Some(*inode),
            Mutation::CommitAndClose(size) => reopened == Some(size.inode),
            _ => earlier.changed_entries().any(|entry| mutation.changed_entries().any(|own| own == entry)),
        };
        self.unanswered.values().find(is_passed).map_or(Ok(()), |earlier| Err(format!("may overtake {earlier:?}")))
    }
}

/// Whether a call can make buffered writes needless.
fn may_drop_writes(call: &Call) -> bool {
    match call {
        Call::SetAttributes { set, .. } => set.size.is_some(),
        _ => matches!(call, Call::Zero { .. } | Call::Copy { .. }),
    }
}

fn resized_by(mutation: &Mutation) -> Option<InodeId> {
    match mutation {
        Mutation::SetAttributes { inode, set } | Mutation::Resize { inode, set, .. } => set.size.map(|_| *inode),
        _ => None,
    }
}

fn creates_open_file(mutation: &Mutation) -> bool {
    matches!(mutation, Mutation::Create { open: Some(_), .. })
}

fn check_not_writing(mount: &Mount, inode: InodeId) -> Result<(), String> {
    let is_writing = mount.written_files().any(|file| file == inode);
    if is_writing { Err(format!("may overtake a write to {inode}")) } else { Ok(()) }
}

impl Sim {
    /// Checks a change of a chunk that a client sends.
    pub(super) fn check_chunk_request(&mut self, at: usize, request: &ChunkRequest) -> Result<(), String> {
        let Some(mount) = &mut self.clients[at].mount else { return Ok(()) };
        let Some(chunk) = request.op.chunk().filter(|_| request.op.is_change()) else { return Ok(()) };
        let sequence = request.sequence;
        if matches!(request.op, ChunkOp::Write { .. } | ChunkOp::Patch { .. }) {
            mount.witness.unsent.remove(&chunk.inode);
        }
        if !mount.witness.sent_changes.insert(sequence) && !request.repeated {
            Err(format!("client {at} sends its change {sequence} again, and not as a retry"))
        } else if mount.lacks_record(Key(Kind::Change, sequence.0, 0)) {
            Err(format!("client {at} sends its change {sequence} before its recovery journal has it"))
        } else {
            Ok(())
        }
    }

    /// Checks a request that a client sends to a metadata server. `is_first`: it is a mutation's first attempt.
    pub(super) fn check_request(&mut self, at: usize, envelope: &Envelope, is_first: bool) -> Result<(), String> {
        let Some(mount) = &self.clients[at].mount else { return Ok(()) };
        let witness = &mount.witness;
        let checked = match &envelope.request {
            Request::Query(_) if envelope.term > Term(0) && envelope.term < witness.term => {
                Err(format!("names a lease of {} in {}", envelope.term, witness.term))
            }
            Request::Mutate(mutation) if is_first && !witness.is_heir => self.check_mutation(mount, mutation),
            Request::ReleaseVolume { event, .. } if witness.released != Some(*event) && !witness.is_heir => {
                let is_early = mount.core.async_ops().1 > 0 || witness.unanswered.values().any(creates_open_file);
                if is_early { Err("may overtake a directory operation".into()) } else { Ok(()) }
            }
            _ => Ok(()),
        };
        checked.map_err(|reason| crate::shorten(format!("client {at} {reason} with {:?}", envelope.request)))?;
        let Some(Mount { witness, .. }) = &mut self.clients[at].mount else { return Ok(()) };
        match &envelope.request {
            Request::Mutate(mutation) if is_first => _ = witness.unanswered.insert(envelope.sequence, mutation.clone()),
            Request::ReleaseVolume { event, .. } => (witness.released, witness.has_volume) = (Some(*event), false),
            _ => {}
        }
        Ok(())
    }

    fn check_mutation(&self, mount: &Mount, mutation: &Mutation) -> Result<(), String> {
        mount.witness.check_overtaking(mutation)?;
        match mutation {
            Mutation::Release { inodes } if !mount.witness.has_volume => {
                inodes.iter().try_for_each(|(inode, _)| self.check_unlock(mount, *inode, None))
            }
            Mutation::SetLock { inode, lock } if lock.kind.is_none() => self.check_unlock(mount, *inode, Some(lock)),
            _ if creates_open_file(mutation) && mount.is_releasing_volume() => {
                Err("may overtake the release of its volume".into())
            }
            _ => resized_by(mutation).map_or(Ok(()), |inode| check_not_writing(mount, inode)),
        }
    }

    /// Checks that the changes before a file's last unlock have left the mount. `sent` is the unlock that the mount
    /// sends now. Without one, it releases the file's lease.
    fn check_unlock(&self, mount: &Mount, inode: InodeId, sent: Option<&Lock>) -> Result<(), String> {
        let witness = &mount.witness;
        let Some(unlock) = witness.unlocks.get(&inode).map(|record| &self.record.calls[*record]) else { return Ok(()) };
        let is_due = match (sent, &unlock.returned, &unlock.call) {
            (Some(sent), None, Call::SetLock { lock, .. }) => sent == lock,
            (None, Some(returned), _) => returned.result.is_ok(),
            _ => false,
        };
        let mut calls = mount.calls.values().map(|(record, _)| &self.record.calls[*record].call);
        let is_removal = |call: &Call| matches!(call, Call::Unlink { .. } | Call::Rename { .. });
        if !is_due || calls.any(|call| may_drop_writes(call) || is_removal(call)) {
            return Ok(());
        }
        let (newest, uncommitted) = mount.core.async_ops();
        if uncommitted > 0 && newest - (uncommitted as u64) < unlock.early {
            return Err(format!("gives up {inode} ahead of a directory operation that preceded its unlock"));
        }
        let is_passed = |(file, write): &(&InodeId, &usize)| {
            let returned = self.record.calls[**write].returned.as_ref();
            !witness.orphans.contains(*file)
                && returned.is_some_and(|returned| returned.result.is_ok() && returned.order < unlock.invoked)
        };
        match witness.unsent.iter().find(is_passed) {
            Some((file, _)) => Err(format!("gives up {inode} ahead of a write to {file} that preceded its unlock")),
            None => Ok(()),
        }
    }

    /// Checks the answer that a client gets from a metadata server.
    pub(super) fn check_metadata_answer(&mut self, at: usize, sent: Sent, answer: &Answer) -> Result<(), String> {
        let Some(mount) = &mut self.clients[at].mount else { return Ok(()) };
        let Some(result) = crate::record::outcome(answer) else {
            let ended_at = self.truth[1].ended_at.get(&sent.session).filter(|index| **index <= answer.applied.0);
            return match (&answer.result, ended_at) {
                (Ok(Response::Renewed { .. }), Some(index)) => {
                    Err(format!("{} is renewed after {index}", sent.session))
                }
                _ => Ok(()),
            };
        };
        let witness = &mut mount.witness;
        witness.term = witness.term.max(answer.term);
        result.iter().flat_map(Outcome::attributes).for_each(|attributes| witness.on_shown(attributes));
        if let Ok(Response::LeasedOutcome(leased)) = &answer.result {
            let is_unsteady = |shown: &Attributes| shown.links == 0 || shown.trim_from.is_some();
            if sent.term != answer.term || leased.outcome.attributes().any(is_unsteady) {
                return Err(format!("a query with a lease of {} skips ReadIndex: {answer:?}", sent.term));
            }
        }
        let Some(mutation) = witness.unanswered.remove(&sent.sequence) else { return Ok(()) };
        if let Ok(Outcome::Removed { attributes, orphan: false }) = &result
            && attributes.links == 0
        {
            check_not_writing(mount, attributes.inode)
                .map_err(|reason| format!("client {at} {reason}: {mutation:?}"))?;
        }
        // The read leases that replace released ones do not depend on the reply.
        let answered_at = self.truth[1].entries.get(&answer.applied.0).and_then(|entry| entry.answered_at);
        let is_cached = answered_at.is_some_and(|at| at < sent.at);
        if is_cached && answer.leased.is_some() && !matches!(mutation, Mutation::Release { .. }) {
            return Err(format!("the cached reply to {mutation:?} grants {:?}", answer.leased));
        }
        Ok(())
    }
}
