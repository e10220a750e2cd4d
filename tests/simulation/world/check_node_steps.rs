//! Checks the rules of replication at each step of a storage node.
//!
//! A broken rule harms a client only if a crash follows within milliseconds, so the checks of histories rarely see it.
//!
//! * A node serves no request, and replies to no peer's message, that names another epoch or incarnation.
//! * A read without a lease is answered only after another member has confirmed the epoch.
//! * A read shows no write that an in-sync member lacks.
//! * A client's change is acknowledged only in a view that is large enough.
//! * A primary applies a client's write at most once in an epoch, and begins none of a session that has ended.
//! * When a session's resources are released, no member of a current view still admits that session.

use crate::Sim;
use holdfast_storage_core::local::{Change, LocalCommand, LocalOp};
use holdfast_storage_core::{Effect, Input, StorageCore, invariants};
use holdfast_types::{ChunkKey, Epoch, GroupId, MemberId, OpNumber, Sequence, SessionId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::group::GroupBody;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The finished writes that a node remembers. By eye: more than a group's window.
const WRITES_KEPT: usize = 128;

/// What the checks have seen of a node's process.
#[derive(Default)]
pub(super) struct NodeWitness {
    requests: BTreeMap<u64, Arrival>,
    /// How many confirmations of each group have arrived.
    confirmations: BTreeMap<GroupId, u64>,
    writes: VecDeque<StoredWrite>,
    /// The epoch in which each client's write was last given to the disk.
    applied: BTreeMap<(SessionId, Sequence), Epoch>,
}

/// What held when a node took a request.
struct Arrival {
    group: GroupId,
    session: SessionId,
    has_other_epoch: bool,
    /// For a read without a lease: the confirmations so far.
    confirmations: Option<u64>,
    /// For a read: the newest write on the disk that it overlaps.
    shows: Option<OpNumber>,
}

struct StoredWrite {
    group: GroupId,
    number: OpNumber,
    chunk: ChunkKey,
    bytes: Range<u32>,
}

/// The group and the sender of a message that is not meant for its receiver.
pub(super) struct Stray(GroupId, MemberId);

impl NodeWitness {
    /// Notes an input that `core` is about to take.
    pub(super) fn on_input(&mut self, core: &StorageCore, input: &Input) -> Option<Stray> {
        let place = |group| invariants::observe(core).into_iter().find(|seen| seen.group == group);
        match input {
            // A copy enters its group only once it has its bytes.
            Input::Request { id, request, .. } if !matches!(request.op, ChunkOp::Copy { .. }) => {
                let has_other_epoch = place(request.group).is_some_and(|own| own.epoch != request.epoch);
                self.requests.insert(*id, self.arrival(request, has_other_epoch));
            }
            Input::Cancelled { id } => _ = self.requests.remove(id),
            Input::Peer { message, .. } => {
                let own = place(message.group)?;
                if (own.epoch, own.member) != (message.epoch, message.to) {
                    return Some(Stray(message.group, message.from));
                }
                if matches!(message.body, GroupBody::Confirmed { .. }) {
                    *self.confirmations.entry(message.group).or_default() += 1;
                }
            }
            _ => {}
        }
        None
    }

    fn arrival(&self, request: &ChunkRequest, has_other_epoch: bool) -> Arrival {
        let ChunkRequest { group, session, .. } = *request;
        let mut arrival = Arrival { group, session, has_other_epoch, confirmations: None, shows: None };
        if let Some((chunk, offset, length)) = request.op.read_range() {
            let overlaps = |write: &&StoredWrite| {
                (write.group, write.chunk) == (group, chunk)
                    && write.bytes.start < offset + length
                    && offset < write.bytes.end
            };
            arrival.shows = self.writes.iter().rev().find(overlaps).map(|write| write.number);
            arrival.confirmations = (request.term.0 == 0).then(|| self.confirmations_of(group));
        }
        arrival
    }

    fn confirmations_of(&self, group: GroupId) -> u64 {
        self.confirmations.get(&group).copied().unwrap_or(0)
    }

    /// Notes an operation that the disk has finished.
    pub(super) fn on_stored(&mut self, op: &LocalOp) {
        if let Change::Write { chunk, offset, ref bytes, .. } = op.change {
            if self.writes.len() == WRITES_KEPT {
                self.writes.pop_front();
            }
            let bytes = offset..offset + bytes.len() as u32;
            self.writes.push_back(StoredWrite { group: op.group, number: op.number, chunk, bytes });
        }
    }
}

impl Sim {
    /// Checks an effect of the step that a slice has just made.
    pub(super) fn check_node_effect(&mut self, at: usize, slice: usize, effect: &Effect, stray: Option<&Stray>) {
        let checked = match effect {
            Effect::Answer { id, answer, .. } => {
                let arrival = self.nodes[at].process.as_mut().and_then(|process| process.witness.requests.remove(id));
                arrival.map_or(Ok(()), |arrival| self.check_served(at, slice, &arrival, answer))
            }
            Effect::Local { command: LocalCommand::Apply(op), .. } => self.check_applied(at, slice, op),
            Effect::SendPeer { message, .. } => match (stray, &message.body) {
                (
                    Some(&Stray(group, from)),
                    GroupBody::Confirmed { .. }
                    | GroupBody::Persisted { .. }
                    | GroupBody::PersistedLow { .. }
                    | GroupBody::Idle { .. }
                    | GroupBody::Query { .. },
                ) if (group, from) == (message.group, message.to) => {
                    Err(format!("replies to a message of {group} for another epoch or incarnation"))
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        };
        self.require_rule(checked.map_err(|reason| format!("{} {reason}", self.nodes[at].id)));
    }

    fn check_served(&self, at: usize, slice: usize, arrival: &Arrival, answer: &ChunkAnswer) -> Result<(), String> {
        let Arrival { group, session, .. } = *arrival;
        let Some(process) = &self.nodes[at].process else { return Ok(()) };
        let map = process.cores.all[slice].map();
        let Some(view) = map.view(group).filter(|_| !matches!(answer, ChunkAnswer::Refused(_))) else { return Ok(()) };
        if arrival.has_other_epoch {
            return Err(format!("serves a request of {session} for another epoch of {group}"));
        }
        let is_change = matches!(answer, ChunkAnswer::Done { .. });
        if is_change && !session.is_service() && view.in_sync.len() < map.min_in_sync_of(group) {
            return Err(format!("acknowledges a change of {session} in {group}: {view:?}"));
        }
        if view.in_sync.len() > 1 && arrival.confirmations == Some(process.witness.confirmations_of(group)) {
            return Err(format!("answers a read of {session} in {group} that no other member has confirmed"));
        }
        let Some(shown) = arrival.shows.filter(|shown| shown.epoch == view.epoch) else { return Ok(()) };
        let lacks = |member: &&MemberId| self.nodes[member.node.0 as usize - 1].stored.get(&group) < Some(&shown);
        match view.in_sync.iter().find(lacks) {
            Some(member) => Err(format!("shows {shown} of {group} to {session}, but {member} lacks it")),
            None => Ok(()),
        }
    }

    fn check_applied(&mut self, at: usize, slice: usize, op: &LocalOp) -> Result<(), String> {
        let (id, session, sequence) = (self.nodes[at].id, op.origin.session, op.origin.sequence);
        let Some(process) = &mut self.nodes[at].process else { return Ok(()) };
        let map = process.cores.all[slice].map();
        let is_clients_write =
            matches!(op.change, Change::Write { .. }) && !session.is_service() && sequence > Sequence(0);
        // Each piece of a large overwrite has the sequence of the whole, so it looks like a repeat.
        let may_be_piece = op.origin.tracking == Tracking::Overwrite;
        if !is_clients_write || may_be_piece || map.view(op.group).is_none_or(|view| view.primary.node != id) {
            return Ok(());
        }
        // The retry of a write that a disk has refused is applied again.
        let may_be_refused = self.stats.damaged > 0 || self.operator.is_some();
        match process.witness.applied.insert((session, sequence), op.number.epoch) {
            None if map.session(session).is_none() => Err(format!("begins a write of {session}, which has ended")),
            Some(epoch) if epoch == op.number.epoch && !may_be_refused => {
                Err(format!("applies {sequence} of {session} twice in {epoch}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks a session whose resources the leader has just begun to release.
    pub(super) fn check_fence(&self, session: SessionId) -> Result<(), String> {
        // A fence covers only the groups of its volume, and an operator adds others.
        let Some(newest) = self.leaders_map().filter(|_| self.operator.is_none()) else { return Ok(()) };
        let cores = self.nodes.iter().flat_map(|node| &node.process).flat_map(|process| &process.cores.all);
        for core in cores.filter(|core| core.map().session(session).is_some()) {
            for seen in invariants::observe(core) {
                // The lone primary of a group with one replica stops by its own clock.
                let is_current = newest.view(seen.group).is_some_and(|view| view.epoch == seen.epoch);
                if is_current && newest.min_in_sync_of(seen.group) > 1 {
                    return Err(format!("{session} is released, but {} admits it to {}", seen.member, seen.group));
                }
            }
        }
        Ok(())
    }
}
