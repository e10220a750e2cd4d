//! One group on one disk. It takes part in at most one view at a time, in the role that the map gives it.
//!
//! ```text
//! Outside ──listed──▶ Member ──made primary──▶ Primary        any ──disk failed──▶ Failed
//!    ▲                  │  ▲───another primary───┘  │
//!    └──not listed──────┴───────────────────────────┘
//! ```
//! * It acts only as the incarnation that its view lists, and ignores messages for another epoch or incarnation.
//! * It enters each epoch at most once, in ascending order.
//! * After a failed assertion it stays outside for the rest of the epoch (`halt.rs`).

pub(crate) mod adopt;
mod asker;
pub(crate) mod base;
mod brake;
mod checks;
pub(crate) mod compare;
mod copies;
pub(crate) mod discard;
mod edges;
mod halt;
mod inspection;
pub(crate) mod member;
mod member_read;
pub(crate) mod pipeline;
pub(crate) mod primary;
mod probes;
mod query;
pub(crate) mod queue;
pub(crate) mod read;
pub(crate) mod reconcile;
pub(crate) mod repair;
mod rounds;
mod salvage;
pub(crate) mod scrub;
mod space_check;
pub(crate) mod stream;
mod take_back;
pub(crate) mod verification;
mod versions;
mod waiting;
pub(crate) mod watch;

use crate::local::{CommandTicket, LocalError, LocalOutcome};
use crate::low_mark::Leeway;
use crate::node_state::Ctx;
use crate::pace::CopyTicket;
use base::{Base, Tag};
use bytes::Bytes;
use checks::{CheckedBatch, Checks};
use compare::CompareId;
use holdfast_types::{
    DiskId, Epoch, GroupId, InjectedBug, Instant, MemberId, NodeId, OpNumber, SessionId, VolumeId, check,
};
use holdfast_wire::chunk::{ChunkRequest, Refusal};
use holdfast_wire::group::{GroupBody, GroupMessage, INSPECTION, ScrubResult};
use holdfast_wire::map::View;
use member::Member;
use primary::Primary;
use query::Report;
use salvage::Release;
use std::collections::BTreeMap;
use stream::Ack;
use verification::{Fetched, Verified};

/// This disk's role in the group, according to the map.
#[derive(Debug)]
pub(crate) enum Role {
    /// Not in the view, or halted.
    Outside,
    /// In the view, under another primary.
    Member(Box<Member>),
    Primary(Box<Primary>),
    /// The disk failed. The group sends no more messages.
    Failed,
}

/// The state machine of one group on one disk.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) base: Base,
    pub(crate) role: Role,
    checks: Checks,
    /// Members seen in sync. Only an injected bug uses this.
    known: Vec<MemberId>,
    /// In `Role::Outside`: the local replica is fully discarded.
    discarded: bool,
    /// In `Role::Outside`: whether the primary still needs the local replica.
    release: Release,
    halt: Option<Halt>,
}

/// The state of a halted replica.
#[derive(Debug)]
struct Halt {
    since: Instant,
    /// When it last asked for its eviction, or for the restart.
    asked: Option<Instant>,
}

impl Group {
    /// A group that is in no view yet.
    pub(crate) fn new(group: GroupId, me: MemberId, last: OpNumber, settled: OpNumber) -> Self {
        Self {
            base: Base::new(group, me, last, settled),
            role: Role::Outside,
            checks: Checks::default(),
            known: Vec::new(),
            discarded: false,
            release: Release::default(),
            halt: None,
        }
    }

    /// Enters the view's epoch if it is newer. `me` is this disk's entry in the view, if it has one.
    pub(crate) fn adopt(&mut self, ctx: &mut Ctx<'_>, view: &View, me: Option<MemberId>) {
        if view.epoch <= self.base.view.epoch || matches!(self.role, Role::Failed) {
            return;
        }
        self.end_halt(ctx);
        let before = std::mem::replace(&mut self.base.view, view.clone());
        let primary_before = self.base.me;
        if let Some(me) = me {
            self.base.me = me;
        }
        self.base.end_era();
        self.checks.clear();
        self.discarded = false;
        self.release = Release::default();
        let is_unmarked = ctx.map.is_unmarked(self.base.group);
        ctx.node_state.kept.doubt(self.base.group, |member| is_unmarked || view.in_sync.contains(member));
        ctx.node_state.discarding.remove(&self.replica());
        self.known.extend(&before.in_sync);
        ctx.node_state.active.insert(self.base.group);
        let leads = me.is_some_and(|me| view.primary == me && view.in_sync.contains(&me));
        let refusal = Refusal::WrongEpoch { asked: before.epoch, current: view.epoch, version: ctx.map.version };
        if let Role::Member(member) = &mut self.role {
            member.reads.refuse_all(ctx, &refusal);
        }
        let role = std::mem::replace(&mut self.role, Role::Outside);
        self.role = match role {
            Role::Primary(mut primary) if leads => {
                let next = before.epoch.next() == view.epoch && before.primary == primary_before;
                if next && primary.is_serving() {
                    primary.known_before.clone_from(&self.known);
                    primary.carry_on(&mut self.base, ctx);
                    Role::Primary(primary)
                } else {
                    primary.resign(&self.base, ctx, &refusal);
                    let mut fresh = self.fresh(ctx);
                    fresh.queue = primary.queue;
                    Role::Primary(fresh)
                }
            }
            Role::Primary(mut primary) => {
                primary.resign(&self.base, ctx, &refusal);
                self.follower(ctx, me)
            }
            Role::Member(_) | Role::Outside if leads => Role::Primary(self.fresh(ctx)),
            Role::Member(_) | Role::Outside | Role::Failed => self.follower(ctx, me),
        };
    }

    fn fresh(&mut self, ctx: &mut Ctx<'_>) -> Box<Primary> {
        let mut primary = Box::new(Primary::new(&self.base));
        primary.known_before.clone_from(&self.known);
        primary.reconcile(&mut self.base, &mut self.checks, ctx);
        primary
    }

    fn follower(&mut self, ctx: &mut Ctx<'_>, me: Option<MemberId>) -> Role {
        if me.is_none() {
            return Role::Outside;
        }
        let mut member = Box::new(Member::new(ctx.now));
        member.announce(&self.base, ctx);
        Role::Member(member)
    }

    /// Refuses the waiting requests of ended sessions, and fences their pending operations.
    pub(crate) fn sessions_ended(&mut self, ctx: &mut Ctx<'_>, ended: &BTreeMap<SessionId, VolumeId>) {
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) => member.reads.sessions_ended(ctx),
            Role::Primary(primary) => primary.sessions_ended(ctx, ended),
        }
    }

    /// Handles a request that passed the session checks.
    pub(crate) fn request(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: u64,
        request: ChunkRequest,
        payload: &Bytes,
        deadline: Instant,
    ) {
        let asked = request.epoch;
        let current = self.base.view.epoch;
        let version = ctx.map.version;
        match &mut self.role {
            Role::Failed => ctx.refuse(id, Refusal::Io),
            Role::Outside if self.halt.is_some() => ctx.refuse(id, halted()),
            Role::Outside => ctx.refuse(id, Refusal::WrongEpoch { asked, current: Epoch(0), version }),
            Role::Member(_) | Role::Primary(_) if check!("a request has another epoch", asked != current) => {
                ctx.refuse(id, Refusal::WrongEpoch { asked, current, version });
            }
            Role::Member(member) => {
                ctx.node_state.active.insert(self.base.group);
                member.request(&mut self.base, ctx, id, &request);
            }
            Role::Primary(primary) => {
                ctx.node_state.active.insert(self.base.group);
                primary.request(&mut self.base, ctx, id, request, payload, deadline);
            }
        }
    }

    /// Handles a client's cancellation of a request.
    pub(crate) fn cancelled(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) => member.reads.cancelled(id),
            Role::Primary(primary) => primary.cancelled(ctx, id),
        }
    }

    /// Handles a group message whose sending node is already verified.
    pub(crate) fn peer(&mut self, ctx: &mut Ctx<'_>, message: GroupMessage, payload: Bytes) {
        if self.is_halted() {
            return;
        }
        let GroupMessage { mut from, to, epoch, map, settled, body, .. } = message;
        let any_incarnation = ctx.config.bugs.has(InjectedBug::OtherIncarnationAccepted);
        if any_incarnation {
            let same = |listed: &MemberId| (listed.node, listed.disk) == (from.node, from.disk);
            from = self.base.view.members().find(same).unwrap_or(from);
        }
        let current = self.base.view.epoch;
        if ctx.config.bugs.has(InjectedBug::OldEpochAccepted)
            && epoch < current
            && let (Role::Member(member), GroupBody::Operation { .. }) = (&mut self.role, &body)
        {
            if let Some(item) = member::arrived(body, payload) {
                member.take_old(&mut self.base, ctx, item, from);
            }
            return;
        }
        let meant = to == self.base.me || any_incarnation;
        let is_from_former = matches!(
            body,
            GroupBody::Leaving | GroupBody::Fetched { .. } | GroupBody::Differences { stream: INSPECTION, .. }
        );
        if check!("a peer's message is from another epoch", epoch != current)
            || check!("a peer's message is for another incarnation", !meant)
            || check!("a message is from outside the view", !(self.base.view.has(from) || is_from_former))
        {
            ctx.node_state.counters.strange_messages += 1;
            return;
        }
        ctx.node_state.active.insert(self.base.group);
        let body = match (&self.role, body) {
            (Role::Outside, GroupBody::Released) if from == self.base.view.primary => {
                self.release = Release::Granted;
                return;
            }
            (Role::Outside | Role::Member(_), GroupBody::Compare { stream: INSPECTION, id, range, .. }) => {
                return inspection::look_up(&mut self.base, ctx, id, range);
            }
            (Role::Outside | Role::Member(_) | Role::Primary(_), GroupBody::Fetch { id, chunk, blocks }) => {
                return verification::fetch(&mut self.base, ctx, from, id, chunk, blocks);
            }
            (Role::Member(_) | Role::Primary(_), GroupBody::Fetched { id, chunk, blocks }) => {
                let fetched = Fetched { from, id, chunk, blocks, payload };
                if let Role::Primary(primary) = &mut self.role {
                    primary.adoptions.fetched(&mut primary.pipeline, &mut self.base, &mut self.checks, ctx, &fetched);
                }
                let verified = self.checks.verifications.fetched(&mut self.base, ctx, fetched);
                return self.verified(ctx, verified);
            }
            (Role::Member(_) | Role::Primary(_), GroupBody::Confirm { round }) if from != self.base.view.primary => {
                return self.base.send(ctx, from, GroupBody::Confirmed { round }, Bytes::new());
            }
            (_, body) => body,
        };
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) if from != self.base.view.primary => {
                if let GroupBody::Confirmed { round } = body {
                    member.reads.confirm(&self.base, ctx, from, round);
                }
            }
            Role::Member(member) => {
                if matches!(body, GroupBody::Operation { .. }) {
                    member.reads.on_operation(map);
                }
                member.heard(&mut self.base, ctx.now, settled, &body);
                to_member(member, &mut self.base, &mut self.checks, ctx, body, payload);
            }
            Role::Primary(primary) => to_primary(primary, &mut self.base, &mut self.checks, ctx, from, body),
        }
    }

    /// The disk finished a command.
    pub(crate) fn local_done(
        &mut self,
        ctx: &mut Ctx<'_>,
        ticket: CommandTicket,
        result: Result<LocalOutcome, LocalError>,
    ) {
        let Some(tag) = self.base.finished(ticket) else { return };
        ctx.node_state.active.insert(self.base.group);
        if let (Role::Outside, Tag::DiscardList) = (&self.role, tag) {
            return self.discard_listed(ctx, result);
        }
        let base = &mut self.base;
        let checks = &mut self.checks;
        match (tag, &self.role) {
            (Tag::Fetch(to, id, chunk), Role::Outside | Role::Member(_) | Role::Primary(_)) => {
                return verification::answer_fetch(base, ctx, to, id, chunk, result);
            }
            (Tag::Inspected(id, chunk), _) => return inspection::answer(base, ctx, id, chunk, result),
            (_, Role::Outside | Role::Failed) => {}
            (Tag::Check(chunk), _) => {
                let verified = checks.verifications.checked(base, ctx, chunk, result);
                return self.verified(ctx, verified);
            }
            (Tag::RepairBlocks(chunk), _) => {
                checks.verifications.placed(base, ctx, chunk);
                return self.drained(ctx);
            }
            (Tag::ScrubBatchList, _) => {
                checks.on_batch_listed(result);
                return self.step_scrub_batch(ctx);
            }
            (_, Role::Member(_) | Role::Primary(_)) => {}
        }
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) => member.local_done(base, checks, ctx, tag, result),
            Role::Primary(primary) => primary.local_done(base, checks, ctx, tag, result),
        }
    }

    /// The disk has finished a change.
    fn drained(&mut self, ctx: &mut Ctx<'_>) {
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) => member.drained(&mut self.base, ctx),
            Role::Primary(primary) => primary.drained(&mut self.base, ctx),
        }
    }

    /// Handles finished verifications, successful or not.
    fn verified(&mut self, ctx: &mut Ctx<'_>, verified: impl IntoIterator<Item = Verified>) {
        for verified in verified {
            self.checks.on_chunk_verified(&verified);
            match &mut self.role {
                Role::Outside | Role::Failed => {}
                Role::Member(member) => member.verified(&self.base, &verified),
                Role::Primary(primary) => primary.verified(&mut self.base, &mut self.checks, ctx, &verified),
            }
        }
        self.step_scrub_batch(ctx);
    }

    /// Advances the current scrub batch, and reports it when it is complete.
    fn step_scrub_batch(&mut self, ctx: &mut Ctx<'_>) {
        let Some(batch) = self.checks.step_scrub_batch(&mut self.base, ctx) else { return };
        let base = &mut self.base;
        let checks = &mut self.checks;
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(_) => {
                let CheckedBatch { id, through, chunks } = batch;
                base.send(ctx, base.view.primary, GroupBody::Checked { id, through, chunks }, Bytes::new());
            }
            Role::Primary(primary) => primary.member_checked(base, checks, ctx, base.me, batch),
        }
    }

    /// Numbers the queued changes that can proceed, if this is a primary.
    pub(crate) fn start_queued(&mut self, ctx: &mut Ctx<'_>) {
        if let Role::Primary(primary) = &mut self.role {
            primary.start_queued(&mut self.base, ctx);
        }
    }

    /// Begins a scrub, if this is a primary that serves.
    pub(crate) fn begin_scrub(&mut self, ctx: &mut Ctx<'_>) {
        if let Role::Primary(primary) = &mut self.role {
            primary.scrub.begin(ctx.now);
            ctx.node_state.active.insert(self.base.group);
        }
    }

    /// Whether a scrub could start.
    pub(crate) fn may_scrub(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.is_serving())
    }

    /// The result so far of a running scrub.
    pub(crate) fn running_scrub(&self) -> Option<ScrubResult> {
        match &self.role {
            Role::Primary(primary) => primary.scrub.result(),
            Role::Outside | Role::Member(_) | Role::Failed => None,
        }
    }

    /// Starts to copy a chunk to a member, now that this group's ticket is called.
    pub(crate) fn begin_copy(&mut self, ctx: &mut Ctx<'_>, ticket: CopyTicket) {
        if let Role::Primary(primary) = &mut self.role {
            primary.begin_copy(&mut self.base, &self.checks, ctx, ticket);
        }
    }

    /// Handles a timer tick. Returns whether the group needs the next tick as well.
    pub(crate) fn tick(&mut self, ctx: &mut Ctx<'_>, slept: bool) -> bool {
        if matches!(self.role, Role::Member(_) | Role::Primary(_)) {
            let verified = self.checks.verifications.tick(&mut self.base, ctx);
            self.verified(ctx, verified);
        }
        let reads = self.checks.is_busy();
        match &mut self.role {
            Role::Outside if self.halt.is_some() => self.tick_halted(ctx),
            Role::Outside => self.discard(ctx),
            Role::Failed => false,
            Role::Member(member) => member.tick(&self.base, ctx, slept) || reads,
            Role::Primary(primary) => primary.tick(&mut self.base, &mut self.checks, ctx, slept) || reads,
        }
    }

    /// Whether this is a member whose primary is on `node`.
    pub(crate) fn follows(&self, node: NodeId) -> bool {
        matches!(self.role, Role::Member(_)) && self.base.view.primary.node == node
    }

    /// A stream to a node is open.
    pub(crate) fn peer_connected(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) => {
                if self.base.view.primary.node == node {
                    member.announce(&self.base, ctx);
                }
            }
            Role::Primary(primary) => primary.pipeline.poll_node(&self.base, ctx, node),
        }
    }

    /// Tells the primary at once when this disk crosses the low-space threshold: it refuses writes while space is low.
    pub(crate) fn space_changed(&mut self, ctx: &mut Ctx<'_>, disk: DiskId) {
        if let Role::Member(member) = &self.role
            && self.base.me.disk == disk
        {
            member.report_space(&self.base, ctx);
        }
    }

    /// The disk failed.
    pub(crate) fn fail(&mut self, ctx: &mut Ctx<'_>) {
        match &mut self.role {
            Role::Outside | Role::Failed => {}
            Role::Member(member) => member.reads.refuse_all(ctx, &Refusal::Io),
            Role::Primary(primary) => primary.resign(&self.base, ctx, &Refusal::Io),
        }
        ctx.node_state.discarding.remove(&self.replica());
        self.end_halt(ctx);
        self.role = Role::Failed;
    }
}

/// The answer of a halted replica. The client tries again.
fn halted() -> Refusal {
    Refusal::NotServing { reason: "the replica has halted after an internal error".into() }
}

/// Dispatches a message from the primary.
fn to_member(
    member: &mut Member,
    base: &mut Base,
    checks: &mut Checks,
    ctx: &mut Ctx<'_>,
    body: GroupBody,
    payload: Bytes,
) {
    match body {
        GroupBody::Operation { .. } => {
            if let Some(item) = member::arrived(body, payload) {
                member.on_item(base, checks, ctx, item);
            }
        }
        GroupBody::Idle { stream, position } => member.idle(base, checks, ctx, stream, position),
        GroupBody::Query { stream } => member.query(base, checks, ctx, stream),
        GroupBody::Compare { stream, id, range, chunks } => {
            member.compare(base, checks, ctx, CompareId { stream, id }, range, &chunks)
        }
        GroupBody::Confirm { round } => {
            base.send(ctx, base.view.primary, GroupBody::Confirmed { round }, Bytes::new());
        }
        GroupBody::Confirmed { round } => member.reads.confirm(base, ctx, base.view.primary, round),
        GroupBody::Check { id, range } => checks.verify(base, ctx, id, range),
        GroupBody::Scrubbed(result) => scrub::scrubbed(base, ctx, result),
        GroupBody::Here
        | GroupBody::Leaving
        | GroupBody::Released
        | GroupBody::Stale
        | GroupBody::Source(_)
        | GroupBody::DiskUse(_)
        | GroupBody::Crowded
        | GroupBody::Fetch { .. }
        | GroupBody::Fetched { .. }
        | GroupBody::Checked { .. }
        | GroupBody::Persisted { .. }
        | GroupBody::PersistedLow { .. }
        | GroupBody::Report { .. }
        | GroupBody::Differences { .. } => {}
    }
}

/// Dispatches a message from a member.
fn to_primary(
    primary: &mut Primary,
    base: &mut Base,
    checks: &mut Checks,
    ctx: &mut Ctx<'_>,
    from: MemberId,
    body: GroupBody,
) {
    primary.probes.heard(from);
    match body {
        GroupBody::Here => {
            primary.here.insert(from);
            let query =
                primary.pipeline.query().filter(|query| query.awaits(from) && base.view.in_sync.contains(&from));
            if let Some(query) = query {
                base.send(ctx, from, GroupBody::Query { stream: query.stream }, Bytes::new());
            } else if !primary.pipeline.poll_member(base, ctx, from) {
                base.send(ctx, from, GroupBody::Idle { stream: 0, position: 0 }, Bytes::new());
            }
        }
        GroupBody::Persisted { stream, durable, received, gap, low, stuck } => {
            let leeway = if low { Leeway::Spent } else { Leeway::Ample };
            primary.on_ack(base, ctx, from, stream, Ack { durable, received, gap, leeway, stuck });
        }
        GroupBody::PersistedLow { stream, durable, received, gap, stuck } => {
            primary.on_ack(base, ctx, from, stream, Ack { durable, received, gap, leeway: Leeway::Low, stuck });
        }
        GroupBody::Report { stream, last, settled, changed } => {
            primary.report(base, ctx, from, stream, Report { last, settled, changed });
        }
        GroupBody::Differences { stream: INSPECTION, id, through, chunks } => {
            primary.inspections.on_answer(base, ctx, from, id, through, &chunks);
        }
        GroupBody::Differences { stream, id, through, chunks } => {
            if primary.repairs.differences(&primary.pipeline, from, CompareId { stream, id }, through, chunks) {
                primary.step_repair(base, ctx, from);
            }
        }
        GroupBody::Confirmed { round } => primary.reads.confirm(&primary.pipeline, base, ctx, from, round),
        GroupBody::Checked { id, through, chunks } => {
            primary.member_checked(base, checks, ctx, from, CheckedBatch { id, through, chunks })
        }
        GroupBody::Leaving => primary.on_leaving(base, ctx, from),
        GroupBody::Stale
        | GroupBody::Source(_)
        | GroupBody::DiskUse(_)
        | GroupBody::Crowded
        | GroupBody::Released
        | GroupBody::Operation { .. }
        | GroupBody::Idle { .. }
        | GroupBody::Query { .. }
        | GroupBody::Compare { .. }
        | GroupBody::Fetch { .. }
        | GroupBody::Fetched { .. }
        | GroupBody::Check { .. }
        | GroupBody::Scrubbed(_)
        | GroupBody::Confirm { .. } => {}
    }
}
