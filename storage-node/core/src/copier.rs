//! Turns a session's copy request into an ordinary read and an ordinary write of that session.
//!
//! ```text
//! Copy ──▶ the target's primary reads the source: its node's replica, or else the source's primary ──▶ Write
//! ```
//! * Both requests pass every check in the name of the caller, so a copy gives a session no new right. The write is
//!   checked when the bytes have arrived, so a fence or a new view meanwhile refuses it.
//! * A copy has no effect before it becomes a write, and holds nothing that a read waits for. Nodes that copy from each
//!   other therefore cannot deadlock.

use crate::api::{Effect, Input};
use crate::node_state::Ctx;
use bytes::{Bytes, BytesMut};
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{GroupId, Instant, MemberId, NodeId, OpNumber, Sequence, Term};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::copy::SourceMessage;
use holdfast_wire::credential::Caller;
use holdfast_wire::group::{GroupBody, GroupMessage};
use std::collections::{BTreeMap, BTreeSet};

/// The copies that may wait for their sources on a node. Their bytes fit half of the queue between two nodes.
const WAITING_MAX: usize = 128;
/// The ids of the reads for copies begin here, far above those that a shell chooses.
const READ_IDS: u64 = 1 << 63;

/// A request as [`Input::Request`] has it, without the payload.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) id: u64,
    pub(crate) from: Caller,
    pub(crate) request: ChunkRequest,
    pub(crate) deadline: Instant,
}

/// A copy that waits for its source.
#[derive(Debug)]
struct WaitingCopy {
    copy: Asked,
    /// The read, as it was sent.
    read: GroupMessage,
    is_at_primary: bool,
    sent_at: Instant,
    expires: Instant,
}

/// Where the answer to a read for a copy goes.
#[derive(Debug)]
struct Reader {
    token: u64,
    target: GroupId,
    member: MemberId,
    me: MemberId,
}

/// One slice's copies, and the reads that it serves for copies.
#[derive(Debug, Default)]
pub(crate) struct Copier {
    last_number: u64,
    /// By token.
    waiting: BTreeMap<u64, WaitingCopy>,
    /// By the id of the read.
    readers: BTreeMap<u64, Reader>,
    /// The nodes that have answered. The first message each way to any other only opens the stream, and is lost.
    answering: BTreeSet<NodeId>,
}

impl Copier {
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Starts a copy that has passed the checks of its session.
    pub(crate) fn begin(&mut self, ctx: &mut Ctx<'_>, copy: Asked) {
        if self.waiting.len() >= WAITING_MAX / ctx.node_state.slice.among.count() {
            return ctx.refuse(copy.id, Refusal::NotServing { reason: "too many copies are in flight".into() });
        }
        self.read_source(ctx, copy, true);
    }

    /// `prefers_own`: the node's own replica is asked if it is in sync.
    fn read_source(&mut self, ctx: &mut Ctx<'_>, copy: Asked, prefers_own: bool) {
        let ChunkOp::Copy { source, source_offset, length, .. } = copy.request.op else { return };
        let group = GroupId::of(source.volume, source.inode, source.index, ctx.map.formed());
        let (Some(target), Some(view)) = (ctx.map.view(copy.request.group), ctx.map.view(group)) else {
            return ctx.refuse(copy.id, Refusal::Malformed);
        };
        if target.epoch != copy.request.epoch {
            let refusal =
                Refusal::WrongEpoch { asked: copy.request.epoch, current: target.epoch, version: ctx.map.version };
            return ctx.refuse(copy.id, refusal);
        }
        if target.primary.node != ctx.config.node {
            return ctx.refuse(copy.id, Refusal::NotPrimary);
        }
        let own = view.in_sync.iter().find(|member| prefers_own && member.node == ctx.config.node);
        let to = own.copied().unwrap_or(view.primary);
        let request = ChunkRequest {
            sequence: Sequence(0),
            // The floor of the copy holds only for its own group.
            floor: Sequence(0),
            // The member confirms its epoch, so it has every write that was acknowledged before.
            term: Term(0),
            group,
            epoch: view.epoch,
            tracking: Tracking::Untracked,
            ends: false,
            repeated: false,
            op: ChunkOp::Read { chunk: source, offset: source_offset, length },
            ..copy.request
        };
        // An answer for an earlier process of this node must not match.
        self.last_number += 1;
        let token = holdfast_types::prng::mix(ctx.config.seed ^ target.primary.incarnation.0) ^ self.last_number;
        let message = SourceMessage::Read { token, target: copy.request.group, caller: copy.from, request };
        let read = message_to(ctx, group, target.primary, to, message);
        ctx.effects.push(deliver(read.clone(), Bytes::new()));
        let expires = copy.deadline.min(ctx.now + ctx.config.limits.request_wait);
        self.waiting
            .insert(token, WaitingCopy { copy, read, is_at_primary: to == view.primary, sent_at: ctx.now, expires });
    }

    /// Takes a message. Returns the read or the write that it calls for, with the payload.
    pub(crate) fn on_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: MemberId,
        me: MemberId,
        message: SourceMessage,
        payload: Bytes,
    ) -> Option<(Asked, Bytes)> {
        match message {
            SourceMessage::Read { token, target, caller, request } => {
                if !matches!(request.op, ChunkOp::Read { .. }) || !ctx.map.nodes.contains_key(&from.node) {
                    return None;
                }
                // The answers to repetitions could overflow the stream between the nodes.
                if self.readers.values().any(|known| (known.token, known.target, known.member) == (token, target, from))
                {
                    return None;
                }
                self.last_number += 1;
                let id = READ_IDS + self.last_number;
                self.readers.insert(id, Reader { token, target, member: from, me });
                let deadline = ctx.now + ctx.config.limits.request_wait;
                Some((Asked { id, from: caller, request, deadline }, Bytes::new()))
            }
            SourceMessage::Answer { token, answer } => {
                self.waiting.get(&token).filter(|waiting| waiting.read.to == from && waiting.read.from == me)?;
                self.answering.insert(from.node);
                let waiting = self.waiting.remove(&token).filter(|waiting| ctx.node_state.owes(waiting.copy.id))?;
                self.on_answer(ctx, waiting, answer, payload)
            }
        }
    }

    fn on_answer(
        &mut self,
        ctx: &mut Ctx<'_>,
        WaitingCopy { mut copy, is_at_primary, .. }: WaitingCopy,
        answer: ChunkAnswer,
        bytes: Bytes,
    ) -> Option<(Asked, Bytes)> {
        let write =
            if let ChunkAnswer::Data { sums } = answer { write_of(&copy.request.op, sums, bytes) } else { None };
        match write {
            Some((op, payload)) => {
                // The write is registered anew, under the same id.
                ctx.node_state.answered(copy.id);
                copy.request.op = op;
                return Some((copy, payload));
            }
            None if is_at_primary => ctx.refuse(copy.id, Refusal::SourceUnread),
            None => self.read_source(ctx, copy, false),
        }
        None
    }

    /// Refuses the copies whose sources are overdue, and repeats the reads that may have met no stream.
    pub(crate) fn tick(&mut self, ctx: &mut Ctx<'_>) {
        self.waiting.retain(|_, waiting| {
            let node = waiting.read.to.node;
            if ctx.now >= waiting.expires {
                self.answering.remove(&node);
                ctx.refuse(waiting.copy.id, Refusal::SourceUnread);
                return false;
            }
            let may_be_lost = node != ctx.config.node && !self.answering.contains(&node);
            if may_be_lost && ctx.now.since(waiting.sent_at) >= ctx.config.limits.resend {
                waiting.sent_at = ctx.now;
                ctx.effects.push(deliver(waiting.read.clone(), Bytes::new()));
            }
            true
        });
    }

    /// Addresses the answers to reads for copies, among the effects from `first` on, to the nodes that have asked.
    pub(crate) fn redirect_answers(&mut self, ctx: &mut Ctx<'_>, first: usize) {
        if self.readers.is_empty() {
            return;
        }
        for at in first..ctx.effects.len() {
            if let Effect::Answer { id, answer, payload, .. } = &ctx.effects[at]
                && let Some(Reader { token, target, member, me }) = self.readers.remove(id)
            {
                let message =
                    message_to(ctx, target, me, member, SourceMessage::Answer { token, answer: answer.clone() });
                ctx.effects[at] = deliver(message, payload.clone());
            }
        }
    }
}

fn message_to(ctx: &Ctx<'_>, group: GroupId, from: MemberId, to: MemberId, message: SourceMessage) -> GroupMessage {
    let epoch = ctx.map.view(group).map(|view| view.epoch).unwrap_or_default();
    let body = GroupBody::Source(Box::new(message));
    GroupMessage { group, epoch, from, to, map: ctx.map.version, settled: OpNumber::default(), body }
}

/// The effect that brings a message to its group's slice, on this node or another.
fn deliver(message: GroupMessage, payload: Bytes) -> Effect {
    let to = message.to.node;
    if to == message.from.node {
        Effect::Relay(Box::new(Input::Peer { from: to, message, payload }))
    } else {
        Effect::SendPeer { to, message, payload, request: None }
    }
}

/// The write that stores the bytes of a copy's source. `None` if they do not match their checksums.
fn write_of(copy: &ChunkOp, sums: Vec<u32>, bytes: Bytes) -> Option<(ChunkOp, Bytes)> {
    let ChunkOp::Copy { chunk, offset, source_offset, length, .. } = *copy else { return None };
    let is_in_step = u64::from(offset.abs_diff(source_offset)).is_multiple_of(BLOCK_BYTES);
    if is_in_step && bytes.len() == length as usize {
        // The stored checksums fit the target's blocks, and the write verifies them.
        return Some((ChunkOp::Write { chunk, offset, sums }, bytes));
    }
    if bytes.len() > length as usize || piece_sums(source_offset, &bytes) != sums {
        return None;
    }
    // What lies beyond a chunk's length reads as zeros.
    let mut whole = BytesMut::zeroed(length as usize);
    whole[..bytes.len()].copy_from_slice(&bytes);
    Some((ChunkOp::Write { chunk, offset, sums: piece_sums(offset, &whole) }, whole.freeze()))
}
