//! The state of a group that all roles share: its identity, its view and its disk commands in flight.
//!
//! An *era* is a period in one role with one set of streams. It ends with a new epoch or, on a member, a new stream.

use crate::api::Effect;
use crate::fair::place_of;
use crate::local::{CommandTicket, LocalCommand, LocalOp};
use crate::node_state::Ctx;
use crate::write_queue::Priority;
use bytes::Bytes;
use holdfast_types::prng::mix;
use holdfast_types::{ChunkKey, GroupId, InjectedBug, MemberId, OpCount, OpNumber, Sequence, SessionId};
use holdfast_wire::group::{GroupBody, GroupMessage};
use holdfast_wire::map::View;
use std::collections::BTreeMap;

/// With [`InjectedBug::AssertionFails`], sending one in this many messages panics.
const FAILS_ONE_IN: u64 = 1_000;

/// Why a command was given to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// An operation that this primary numbered.
    Own(OpCount),
    /// An item of the stream that this member receives.
    Item(u64),
    /// An `Apply` from an earlier era. Only its completion matters.
    Old,
    /// A client's read.
    Read(u64),
    /// A lookup: whether an earlier primary applied a session's change.
    Contended(SessionId, Sequence),
    /// A lookup: whether the blocks of a session's change have space.
    Cover(SessionId, Sequence),
    /// A read of a block that a session's change would keep a part of.
    Edge(SessionId, Sequence, u32),
    /// A listing of versions, for a queued change.
    Versions(u64),
    /// The locally changed keys, for this primary's reconciliation.
    OwnChanges,
    /// The locally changed keys, for a report to the primary.
    ReportChanges,
    /// Chunks to be compared with a member's.
    RepairList(MemberId),
    /// The lost blocks or the block sums of a chunk to be copied to a member.
    CopySums(MemberId, ChunkKey),
    /// Bytes of a chunk to be copied to a member: the run at this offset.
    CopyRead(MemberId, ChunkKey, u32),
    /// Listing chunks of a replica that is being discarded.
    DiscardList,
    /// Verifying a whole chunk.
    Check(ChunkKey),
    /// Rewriting damaged blocks.
    RepairBlocks(ChunkKey),
    /// Applying a chunk adopted from another member.
    Adopt(ChunkKey),
    /// Blocks for another member.
    Fetch(MemberId, u64, ChunkKey),
    /// The damaged chunks, whose blocks a former member may have.
    Salvage(MemberId),
    /// The next chunk with given-up blocks, which another disk may have.
    Inspect(MemberId),
    /// The blocks of a chunk, for the primary's inspection with this id.
    Inspected(u64, ChunkKey),
    /// The blocks of a chunk, for the request with this id that takes some back.
    TakeBack(u64),
    /// Chunks to be read for a scrub.
    ScrubBatchList,
    /// This member's chunks, for a comparison.
    CompareList,
    /// Block sums of this member's chunk, for a comparison.
    CompareSums(ChunkKey),
}

impl Tag {
    /// Whether the command is a change.
    pub(crate) fn is_apply(self) -> bool {
        match self {
            Self::Own(_) | Self::Item(_) | Self::RepairBlocks(_) | Self::Adopt(_) | Self::Old => true,
            Self::Read(_)
            | Self::Contended(..)
            | Self::Cover(..)
            | Self::Edge(..)
            | Self::Versions(_)
            | Self::OwnChanges
            | Self::ReportChanges
            | Self::RepairList(_)
            | Self::CopySums(..)
            | Self::CopyRead(..)
            | Self::DiscardList
            | Self::Check(_)
            | Self::Fetch(..)
            | Self::Salvage(_)
            | Self::Inspect(_)
            | Self::Inspected(..)
            | Self::TakeBack(_)
            | Self::ScrubBatchList
            | Self::CompareList
            | Self::CompareSums(_) => false,
        }
    }
}

/// Group state that does not depend on the role.
#[derive(Debug)]
pub(crate) struct Base {
    pub(crate) group: GroupId,
    /// This disk in its current incarnation.
    pub(crate) me: MemberId,
    /// The current view from the map. Its `epoch` is 0 before the first one.
    pub(crate) view: View,
    /// The greatest number given to the store.
    pub(crate) last: OpNumber,
    /// Every in-sync member is known to hold all operations up to this number.
    pub(crate) settled: OpNumber,
    /// This replica may have given-up blocks.
    pub(crate) has_marks: bool,
    tickets: BTreeMap<CommandTicket, Tag>,
    /// `Apply`s in flight, from this era and earlier ones.
    pub(crate) applying: usize,
}

impl Base {
    pub(crate) fn new(group: GroupId, me: MemberId, last: OpNumber, settled: OpNumber) -> Self {
        let view = View { epoch: 0.into(), primary: me, in_sync: Vec::new(), syncing: Vec::new() };
        Self { group, me, view, last, settled, has_marks: false, tickets: BTreeMap::new(), applying: 0 }
    }

    /// Gives a command to the disk.
    pub(crate) fn local(&mut self, ctx: &mut Ctx<'_>, command: LocalCommand, tag: Tag) {
        self.local_for(ctx, None, command, tag);
    }

    /// Like [`Self::local`], and names the request that waits for the command.
    pub(crate) fn local_for(&mut self, ctx: &mut Ctx<'_>, request: Option<u64>, command: LocalCommand, tag: Tag) {
        let ticket = ctx.local(self.group, self.me.disk, command, request);
        self.tickets.insert(ticket, tag);
    }

    /// Submits a change to the disk. Numbers never decrease.
    pub(crate) fn apply(&mut self, ctx: &mut Ctx<'_>, op: LocalOp, tag: Tag) {
        self.apply_for(ctx, None, op, tag);
    }

    /// Like [`Self::apply`], and names the request that waits for the change.
    pub(crate) fn apply_for(&mut self, ctx: &mut Ctx<'_>, request: Option<u64>, mut op: LocalOp, tag: Tag) {
        assert!(tag.is_apply(), "{tag:?} is not a change");
        op.number = op.number.max(self.last);
        self.last = op.number;
        self.applying += 1;
        self.has_marks |= op.change.gives_up();
        let keys = op.change.keys().filter(|_| op.origin.session != SessionId::NONE);
        let tenant = keys.map(|keys| ctx.tenant(op.origin.session, keys.first.volume));
        let disk = self.me.disk;
        let ticket = ctx.ticket(self.group, disk);
        let fairness = &mut ctx.node_state.fairness;
        let counted = tenant.filter(|tenant| fairness.note_change(place_of(self.me), *tenant, &op, ctx.now));
        let shared = &mut ctx.node_state.shared;
        let entered = counted.map(|tenant| fairness.on_queued(shared, disk, ticket, tenant, op.change.bytes()));
        let priority = entered.map_or(Priority::Prompt, |entered| entered.priority);
        ctx.effects.push(Effect::Local { disk, ticket, command: LocalCommand::Apply(op), priority, request });
        self.tickets.insert(ticket, tag);
        if entered.is_some_and(|entered| entered.is_crowded) {
            self.report_crowding(ctx);
        }
    }

    /// Tells the primary that this disk's queue is long.
    fn report_crowding(&self, ctx: &mut Ctx<'_>) {
        if self.view.primary == self.me {
            ctx.node_state.fairness.on_crowded(place_of(self.me));
        } else {
            self.send(ctx, self.view.primary, GroupBody::Crowded, Bytes::new());
        }
    }

    /// Returns the tag of a finished command, or `None` if the command was abandoned.
    pub(crate) fn finished(&mut self, ticket: CommandTicket) -> Option<Tag> {
        let tag = self.tickets.remove(&ticket)?;
        if tag.is_apply() {
            assert!(self.applying > 0, "more changes finished than were given");
            self.applying -= 1;
        }
        Some(tag)
    }

    /// Ends the era: its changes in flight become [`Tag::Old`], and its other commands are abandoned.
    pub(crate) fn end_era(&mut self) {
        self.tickets.retain(|_, tag| {
            let keep = tag.is_apply();
            *tag = Tag::Old;
            keep
        });
        assert_eq!(self.tickets.len(), self.applying, "changes in flight are counted");
    }

    /// The tags of the commands in flight.
    pub(crate) fn tags(&self) -> impl Iterator<Item = Tag> + '_ {
        self.tickets.values().copied()
    }

    /// Whether a command with this tag is in flight.
    pub(crate) fn has(&self, which: Tag) -> bool {
        self.tickets.values().any(|tag| *tag == which)
    }

    /// Abandons the matching commands, except changes.
    pub(crate) fn forget(&mut self, which: impl Fn(Tag) -> bool) {
        self.tickets.retain(|_, tag| tag.is_apply() || !which(*tag));
    }

    /// Sends a message in this epoch.
    pub(crate) fn send(&self, ctx: &mut Ctx<'_>, to: MemberId, body: GroupBody, payload: Bytes) {
        self.send_for(ctx, None, to, body, payload);
    }

    /// Like [`Self::send`], and names the request whose change the message carries.
    pub(crate) fn send_for(
        &self,
        ctx: &mut Ctx<'_>,
        request: Option<u64>,
        to: MemberId,
        body: GroupBody,
        payload: Bytes,
    ) {
        if ctx.config.bugs.has(InjectedBug::AssertionFails) {
            let drawn = mix(ctx.now.0 ^ mix(ctx.config.seed ^ ctx.effects.len() as u64));
            assert!(!drawn.is_multiple_of(FAILS_ONE_IN), "{:?}", InjectedBug::AssertionFails);
        }
        let message = GroupMessage {
            group: self.group,
            epoch: self.view.epoch,
            from: self.me,
            to,
            map: ctx.map.version,
            settled: self.settled,
            body,
        };
        ctx.send(message, payload, request);
    }

    /// The members in sync other than this one.
    pub(crate) fn others_in_sync(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.view.in_sync.iter().copied().filter(|member| *member != self.me)
    }

    /// Combines `count` with the current epoch.
    pub(crate) fn number(&self, count: OpCount) -> OpNumber {
        OpNumber { epoch: self.view.epoch, count }
    }
}
