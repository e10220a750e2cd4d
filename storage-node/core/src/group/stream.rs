//! The outgoing stream to one member: the items that were sent but are not yet durable there.
//!
//! * Positions start at 1 and have no gaps. An item stays here until the member reports it durable.
//! * `acked_count` is the count up to which the member holds every operation of this era.

use crate::api::Limits;
use crate::change;
use crate::group::base::Base;
use crate::local::Change;
use crate::low_mark::Leeway;
use crate::node_state::Ctx;
use crate::pace::Permit;
use bytes::Bytes;
use holdfast_types::{Instant, MemberId, OpCount, OpNumber};
use holdfast_wire::group::{GroupBody, GroupChange, Origin};
use std::collections::VecDeque;
use std::sync::Arc;

/// A nearly full member with an empty stream is polled at this multiple of the resend interval.
const LOW_ASKED: u32 = 4;

#[derive(Debug)]
struct Item {
    position: u64,
    number: OpNumber,
    origin: Origin,
    change: GroupChange,
    payload: Bytes,
    /// For a copy to this member, its permit and send time. `None` for a group operation.
    copy: Option<(Arc<Permit>, Instant)>,
    /// The request that asked for the operation.
    request: Option<u64>,
}

impl Item {
    fn send(&self, base: &Base, ctx: &mut Ctx<'_>, to: MemberId, stream: u64) {
        let body = GroupBody::Operation {
            stream,
            position: self.position,
            number: self.number,
            origin: self.origin,
            change: self.change.clone(),
        };
        base.send_for(ctx, self.request, to, body, self.payload.clone());
    }
}

/// A member's acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack {
    pub(crate) durable: u64,
    pub(crate) received: u64,
    pub(crate) gap: bool,
    pub(crate) leeway: Leeway,
    pub(crate) stuck: bool,
}

/// The sending state of one stream.
#[derive(Debug)]
pub(crate) struct StreamOut {
    pub(crate) member: MemberId,
    pub(crate) id: u64,
    /// The last position given.
    position: u64,
    /// Not known to be durable there, in order.
    items: VecDeque<Item>,
    /// Payload bytes of operations among them.
    pub(crate) operation_bytes: usize,
    /// How many of them are copies.
    pub(crate) copies: usize,
    /// Every operation up to here is durable there.
    pub(crate) acked_count: OpCount,
    /// Last progress, or when the stream stopped being empty.
    pub(crate) silent_since: Instant,
    /// The member has made an item durable.
    pub(crate) has_progressed: bool,
    /// When the member was last polled, or the stream stopped being empty.
    asked_at: Instant,
    /// When, and up to which position, items were last sent again.
    resent: Option<(Instant, u64)>,
    /// What the member's disk takes.
    pub(crate) leeway: Leeway,
    /// Since when the member's disk has been refusing a change.
    pub(crate) stuck: Option<Instant>,
    /// The settled number last sent to the member.
    pub(crate) told: OpNumber,
}

impl StreamOut {
    /// A new, empty stream to a member that holds every operation up to `held`.
    pub(crate) fn new(member: MemberId, id: u64, held: OpCount, now: Instant) -> Self {
        Self {
            member,
            id,
            position: 0,
            items: VecDeque::new(),
            operation_bytes: 0,
            copies: 0,
            acked_count: held,
            silent_since: now,
            has_progressed: false,
            asked_at: now,
            resent: None,
            leeway: Leeway::Ample,
            stuck: None,
            told: OpNumber::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Asserts the invariants in this file's header, and that the totals match the items.
    pub(crate) fn check(&self) {
        let member = self.member;
        let first = self.position + 1 - self.items.len() as u64;
        assert!(self.items.iter().map(|item| item.position).eq(first..=self.position), "{member}: a gap in the stream");
        let bytes: usize = self.items.iter().filter(|item| item.copy.is_none()).map(|item| item.payload.len()).sum();
        assert_eq!(self.operation_bytes, bytes, "{member}: the bytes of operations are counted");
        assert_eq!(self.copies + self.counts().count(), self.items.len(), "{member}: the copies are counted");
    }

    /// The counts of the operations that the member has not acknowledged, in the order of the stream.
    pub(crate) fn counts(&self) -> impl Iterator<Item = OpCount> + '_ {
        self.items.iter().filter(|item| item.copy.is_none()).map(|item| item.number.count)
    }

    /// Whether the member keeps up with commits. `open` is the bytes of uncommitted operations, which any member may
    /// lack.
    pub(crate) fn keeps_up(&self, open: usize, limits: &Limits) -> bool {
        self.operation_bytes.saturating_sub(open) <= limits.syncing_bytes / 8
    }

    /// Tells the pacer that the stream was abandoned. Its copies may still be queued on the way to the member.
    pub(crate) fn give_up(&self, ctx: &mut Ctx<'_>) {
        if self.copies > 0 && self.stuck.is_none() {
            ctx.node_state.shared.pace(|pace| pace.gave_up(self.member, ctx.now, &ctx.config.limits));
        }
    }

    /// Appends and sends an operation of the group.
    pub(crate) fn push_operation(
        &mut self,
        base: &Base,
        ctx: &mut Ctx<'_>,
        number: OpNumber,
        origin: Origin,
        change: &Change,
        request: Option<u64>,
    ) {
        let (change, payload) = change::to_wire(change);
        self.operation_bytes += payload.len();
        let item = Item { position: self.position + 1, number, origin, change, payload, copy: None, request };
        self.push(base, ctx, item);
    }

    /// Appends and sends a part of a copy. It carries the permit, which is held until all parts are durable.
    pub(crate) fn push_copy(
        &mut self,
        base: &Base,
        ctx: &mut Ctx<'_>,
        number: OpNumber,
        part: &Change,
        permit: &Arc<Permit>,
    ) {
        let (change, payload) = change::to_wire(part);
        let bytes = payload.len() as u64;
        self.copies += 1;
        ctx.node_state.copied_bytes += bytes;
        if base.view.syncing.contains(&self.member) {
            ctx.node_state.shared.progress(|progress| progress.copied(self.member.node, bytes, ctx.now));
        }
        let copy = Some((Arc::clone(permit), ctx.now));
        let item =
            Item { position: self.position + 1, number, origin: Origin::MEMBERS, change, payload, copy, request: None };
        self.push(base, ctx, item);
    }

    fn push(&mut self, base: &Base, ctx: &mut Ctx<'_>, item: Item) {
        if self.items.is_empty() {
            self.silent_since = ctx.now;
            self.asked_at = ctx.now;
        }
        self.position = item.position;
        item.send(base, ctx, self.member, self.id);
        self.told = base.settled;
        self.items.push_back(item);
    }

    /// Applies an acknowledgement, and resends after a gap.
    pub(crate) fn acknowledge(&mut self, base: &Base, ctx: &mut Ctx<'_>, ack: Ack) {
        self.leeway = ack.leeway;
        if ack.stuck && self.stuck.is_none() {
            self.stuck = Some(ctx.now);
        }
        while self.items.front().is_some_and(|item| item.position <= ack.durable) {
            let Some(item) = self.items.pop_front() else { break };
            let bytes = item.payload.len();
            if let Some((_, left)) = item.copy {
                self.copies -= 1;
                let took = ctx.now.since(left);
                ctx.node_state.shared.pace(|pace| pace.arrived(self.member, bytes, took, ctx.now, &ctx.config.limits));
            } else {
                self.operation_bytes -= bytes;
                self.acked_count = self.acked_count.max(item.number.count);
            }
            self.silent_since = ctx.now;
            self.has_progressed = true;
        }
        if ack.gap {
            self.resend(base, ctx, ack.received);
        }
    }

    /// Resends the items after `received`, unless a resend is already in flight.
    fn resend(&mut self, base: &Base, ctx: &mut Ctx<'_>, received: u64) {
        if let Some((at, through)) = self.resent
            && received < through
            && ctx.now.since(at) < ctx.config.limits.resend
        {
            return;
        }
        self.resent = Some((ctx.now, self.position));
        for item in self.items.iter().filter(|item| item.position > received) {
            item.send(base, ctx, self.member, self.id);
        }
        self.told = base.settled;
    }

    /// Sends the stream position and the settled number. The member replies with its own position.
    pub(crate) fn ask(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        self.asked_at = ctx.now;
        self.told = base.settled;
        base.send(ctx, self.member, GroupBody::Idle { stream: self.id, position: self.position }, Bytes::new());
    }

    /// Polls a member that last reported low space. With writes refused, nothing else would prompt a new report.
    pub(crate) fn ask_whether_low(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        if self.is_low() && ctx.now.since(self.asked_at) >= ctx.config.limits.resend {
            self.ask(base, ctx);
        }
    }

    /// Polls the member if a reply is overdue or its settled number is stale. A nearly full member is polled even on an
    /// empty stream, because its report of free space may have been lost.
    pub(crate) fn tick(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let resend = ctx.config.limits.resend;
        let late = match (self.items.is_empty(), self.is_low()) {
            (false, _) => ctx.now.since(self.asked_at) >= resend,
            (true, true) => ctx.now.since(self.asked_at) >= resend * LOW_ASKED,
            (true, false) => false,
        };
        if late || self.told < base.settled {
            self.ask(base, ctx);
        }
    }

    /// Whether nothing is in flight, the member knows the settled number, and it did not last report low space.
    pub(crate) fn at_rest(&self, settled: OpNumber) -> bool {
        self.items.is_empty() && self.told >= settled && !self.is_low()
    }

    fn is_low(&self) -> bool {
        self.leeway != Leeway::Ample
    }
}
