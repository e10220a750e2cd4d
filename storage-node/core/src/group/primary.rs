//! The primary of a group in one epoch: numbers operations, and acknowledges those durable on every counted member.
//!
//! ```text
//! Draining ──own changes finished──▶ Querying ──all reported──▶ Repairing ──members identical──▶ Serving
//!     ▲                                                                                            │
//!     └─────────────────────────────────own disk refused a change──────────────────────────────────┘
//! ```
//!
//! A change passes [`Primary::request`], which queues it, and [`Primary::start_queued`], which numbers it. Then
//! [`Primary::on_own_result`] and [`Primary::on_ack`] each call [`Primary::advance`], which commits and answers it.
//!
//! The primary only orders the work of its parts, each of which owns its state. `pipeline.rs` has the invariants.

use crate::group::adopt::Adoptions;
use crate::group::base::{Base, Tag};
use crate::group::checks::{CheckedBatch, Checks};
use crate::group::inspection::Inspections;
use crate::group::pipeline::Pipeline;
use crate::group::probes::Probes;
use crate::group::queue::RequestQueue;
use crate::group::read::Reads;
use crate::group::repair::{CopyId, CopyProgress, Repairs};
use crate::group::salvage::Salvage;
use crate::group::scrub::Scrub;
use crate::group::stream::Ack;
use crate::group::verification::Verified;
use crate::local::{LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::pace::CopyTicket;
use bytes::Bytes;
use holdfast_types::{Instant, MemberId, OpCount, SessionId, VolumeId, check};
use holdfast_wire::chunk::{ChunkRequest, Refusal};
use std::collections::{BTreeMap, BTreeSet};

/// State of a group's primary.
#[derive(Debug)]
pub(crate) struct Primary {
    pub(crate) pipeline: Pipeline,
    pub(crate) queue: RequestQueue,
    pub(crate) reads: Reads,
    pub(crate) repairs: Repairs,
    /// Chunks adopted from other members during reconciliation.
    pub(crate) adoptions: Adoptions,
    pub(crate) scrub: Scrub,
    pub(crate) salvage: Salvage,
    pub(crate) inspections: Inspections,
    pub(crate) probes: Probes,
    /// Members whose eviction was requested, and the time of the last request.
    pub(crate) evictions: BTreeMap<MemberId, Instant>,
    /// Members that have announced themselves in this epoch.
    pub(crate) here: BTreeSet<MemberId>,
    /// Listed members that have not announced themselves, and when they were last told of the epoch.
    pub(crate) nudged: BTreeMap<MemberId, Instant>,
    /// Members that were in sync in earlier views. Only an injected bug uses this.
    pub(crate) known_before: Vec<MemberId>,
}

impl Primary {
    /// A primary that knows nothing of the group's last operations yet.
    pub(crate) fn new(base: &Base) -> Self {
        Self {
            pipeline: Pipeline::new(base),
            queue: RequestQueue::default(),
            reads: Reads::default(),
            repairs: Repairs::default(),
            adoptions: Adoptions::default(),
            scrub: Scrub::default(),
            salvage: Salvage::default(),
            inspections: Inspections::default(),
            probes: Probes::default(),
            evictions: BTreeMap::new(),
            here: BTreeSet::new(),
            nudged: BTreeMap::new(),
            known_before: Vec::new(),
        }
    }

    /// Whether reconciliation is over.
    pub(crate) fn is_serving(&self) -> bool {
        self.pipeline.is_serving()
    }

    /// Admits a request whose session, epoch and group are already checked.
    pub(crate) fn request(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        id: u64,
        request: ChunkRequest,
        payload: &Bytes,
        deadline: Instant,
    ) {
        let queued = match self.queue.examine(&mut self.pipeline, ctx, id, request, payload, deadline) {
            Ok(Some(waiting)) => self.queue.enqueue(ctx, waiting, self.reads.in_flight()),
            Ok(None) => return,
            Err(refusal) => Err(refusal),
        };
        match queued {
            Ok(()) => {
                self.start_queued(base, ctx);
                self.queue.begin_wait(id);
            }
            Err(refusal) => ctx.refuse(id, refusal),
        }
    }

    /// Starts the queued requests that can proceed.
    pub(crate) fn start_queued(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let pipeline = &mut self.pipeline;
        if self.queue.is_empty() || check!("changes wait for a group to serve", !pipeline.is_serving()) {
            return;
        }
        // A view that takes no writes answers no read either, until its mark is durable.
        let awaits_mark = pipeline.is_unmarked() && pipeline.too_few(base, ctx).is_some();
        if check!("a lone primary waits for contact with the leader", pipeline.awaits_contact(base, ctx))
            || check!("a view without writes waits for its mark", awaits_mark)
        {
            return;
        }
        while let Some(waiting) = self.queue.next_read() {
            self.reads.start(pipeline, base, ctx, waiting);
        }
        self.queue.number_changes(pipeline, &mut self.repairs, base, ctx);
    }

    /// Continues in the next view under the same serving primary, by renumbering the pending operations in order.
    ///
    /// This makes the members identical, because each holds all committed operations and some pending ones, and changes
    /// are positional.
    pub(crate) fn carry_on(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        assert!(self.pipeline.is_serving(), "only a serving primary advances");
        self.refuse_unnumbered(base, ctx);
        self.forget_members(base, ctx);
        self.adoptions = Adoptions::default();
        self.queue.lost.doubt_all();
        self.pipeline.renumber(base, ctx);
        self.advance(base, ctx);
    }

    /// Drops the streams, repairs and timers of all members at the end of an era.
    pub(crate) fn forget_members(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        if self.pipeline.is_serving() {
            // Members that are in sync in the new view were promoted, not interrupted.
            let open = self.repairs.of.iter().filter(|(member, _)| !base.view.in_sync.contains(member));
            ctx.node_state.counters.resyncs_interrupted += open.count() as u64;
        }
        for stream in self.pipeline.streams().filter(|stream| self.evictions.contains_key(&stream.member)) {
            stream.give_up(ctx);
        }
        self.pipeline.close_streams();
        self.repairs = Repairs::default();
        self.evictions.clear();
        self.probes = Probes::default();
        self.here.clear();
        self.nudged.clear();
        self.adoptions.end();
        self.scrub = Scrub::default();
        self.salvage = Salvage::default();
        self.inspections = Inspections::default();
        ctx.node_state.fairness.forget(base.group);
        ctx.node_state.shared.release_resync_slot(base.group);
    }

    /// This disk finished one of its own operations.
    pub(crate) fn on_own_result(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        count: OpCount,
        result: Result<(), LocalError>,
    ) {
        if !self.pipeline.record_local_result(base, count, result) {
            return;
        }
        if result.is_err() {
            // Other members may have applied it. Reconcile them with this disk, in the same epoch.
            return self.reconcile(base, checks, ctx);
        }
        self.repairs.poll_copies(&self.pipeline, base, ctx);
        self.advance(base, ctx);
    }

    /// Handles a member's acknowledgement.
    pub(crate) fn on_ack(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, from: MemberId, stream: u64, ack: Ack) {
        if self.pipeline.record_ack(base, ctx, from, stream, ack) {
            self.advance(base, ctx);
            self.step_repair(base, ctx, from);
        }
    }

    /// Commits the operations that all counted members hold, and resumes the work that waited for them.
    pub(crate) fn advance(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        if !self.pipeline.is_serving() {
            return;
        }
        let limit = self.repairs.commit_limit(&self.pipeline, base, ctx);
        let before = self.pipeline.committed();
        self.pipeline.commit(base, ctx, limit, |origin| self.queue.acknowledged(origin));
        if self.pipeline.committed() > before {
            ctx.node_state.fairness.on_committed(base.group, self.pipeline.committed(), ctx.now);
        }
        self.reads.poll(&self.pipeline, base, ctx);
        self.start_queued(base, ctx);
    }

    /// Steps down. The next primary decides the pending operations, and clients retry there.
    pub(crate) fn resign(&mut self, base: &Base, ctx: &mut Ctx<'_>, refusal: &Refusal) {
        self.pipeline.abandon(ctx, refusal);
        self.refuse_all_unnumbered(ctx, refusal);
        self.forget_members(base, ctx);
    }

    /// Refuses the waiting requests of ended sessions, and fences their pending operations.
    pub(crate) fn sessions_ended(&mut self, ctx: &mut Ctx<'_>, ended: &BTreeMap<SessionId, VolumeId>) {
        let map = ctx.map;
        let is_over = |_, session: SessionId, _| {
            check!("a fence ends a waiting request", !session.is_service() && map.session(session).is_none())
        };
        for id in self.take_unnumbered(ctx, is_over) {
            ctx.refuse(id, Refusal::SessionEnded);
        }
        self.pipeline.fence(ctx, ended);
        self.queue.forget_ended(ctx);
    }

    /// Refuses requests that waited too long.
    pub(crate) fn expire(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let now = ctx.now;
        for id in self.take_unnumbered(ctx, |_, _, expires| expires <= now) {
            ctx.refuse(id, Refusal::NotServing { reason: self.pipeline.reason(base, ctx) });
        }
    }

    /// Handles a cancellation. The request is dropped unless it already has a number.
    pub(crate) fn cancelled(&mut self, ctx: &mut Ctx<'_>, id: u64) {
        self.take_unnumbered(ctx, |other, _, _| other == id);
        self.pipeline.forget_request(id);
    }

    /// Drops the queued requests and the reads that `which` selects by id, session and deadline, and returns their ids.
    fn take_unnumbered(&mut self, ctx: &mut Ctx<'_>, which: impl Fn(u64, SessionId, Instant) -> bool) -> Vec<u64> {
        let mut ids = self.queue.take_where(ctx, &which);
        ids.extend(self.reads.take_where(which));
        ids
    }

    /// Refuses all unnumbered requests because their epoch has ended.
    fn refuse_unnumbered(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let asked = holdfast_types::Epoch(base.view.epoch.0.saturating_sub(1));
        let refusal = Refusal::WrongEpoch { asked, current: base.view.epoch, version: ctx.map.version };
        self.refuse_all_unnumbered(ctx, &refusal);
    }

    /// Refuses all unnumbered requests with `refusal`.
    fn refuse_all_unnumbered(&mut self, ctx: &mut Ctx<'_>, refusal: &Refusal) {
        for id in self.queue.take_where(ctx, |_, _, _| true) {
            ctx.refuse(id, refusal.clone());
        }
        self.reads.refuse_all(ctx, refusal);
    }

    /// Advances a member's repair, and acts on its end.
    pub(crate) fn step_repair(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) {
        if self.repairs.step(&self.pipeline, base, ctx, member) {
            self.repaired(base, ctx);
            self.maybe_promote(base, ctx, member);
            if self.is_serving() && base.view.in_sync.contains(&member) {
                self.repairs.of.remove(&member);
            }
        }
    }

    /// Resends what the repairs wait for, and advances them all.
    pub(crate) fn tick_repairs(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        self.repairs.tick(base, ctx);
        for member in self.repairs.of.keys().copied().collect::<Vec<_>>() {
            self.step_repair(base, ctx, member);
        }
    }

    /// Uses this group's ticket to start the next chunk that can be copied now.
    pub(crate) fn begin_copy(&mut self, base: &mut Base, checks: &Checks, ctx: &mut Ctx<'_>, ticket: CopyTicket) {
        self.repairs.begin_copy(&self.pipeline, base, checks, ctx, ticket, |chunk| self.queue.changes(chunk));
    }

    /// Handles a former member's wish to discard its replica.
    pub(crate) fn on_leaving(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, former: MemberId) {
        // A reconciliation may still change the marks.
        if self.is_serving() || !base.has_marks {
            let is_cleared = self.inspections.clears(base, ctx, former);
            let may_go = is_cleared && ctx.map.may_discard(base.group, (former.node, former.disk));
            self.salvage.on_leaving(base, ctx, former, may_go);
        }
    }

    /// Ends a member's repair and stream, and releases the chunks held for it.
    pub(crate) fn drop_member(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) {
        self.pipeline.drop_stream(base, ctx, member);
        self.here.remove(&member);
        ctx.node_state.counters.resyncs_interrupted += u64::from(self.repairs.abandon(member));
        if self.repairs.of.is_empty() {
            ctx.node_state.shared.release_resync_slot(base.group);
        }
        self.start_queued(base, ctx);
    }

    /// Routes the result of a disk command to the part that gave it.
    pub(crate) fn local_done(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        tag: Tag,
        result: Result<LocalOutcome, LocalError>,
    ) {
        let pipeline = &mut self.pipeline;
        match tag {
            Tag::Own(count) => self.on_own_result(base, checks, ctx, count, result.map(drop)),
            Tag::Read(key) => self.reads.done(pipeline, base, checks, ctx, key, result),
            Tag::Contended(session, sequence) => {
                if self.queue.looked_up(ctx, session, sequence, result) {
                    self.start_queued(base, ctx);
                }
            }
            Tag::Cover(session, sequence) => {
                self.queue.covered(ctx, session, sequence, &result);
                self.start_queued(base, ctx);
            }
            Tag::Edge(session, sequence, block) => {
                self.queue.edge_read(ctx, session, sequence, block, &result);
                self.start_queued(base, ctx);
            }
            Tag::Versions(number) => {
                self.queue.versions_listed(number, result);
                self.start_queued(base, ctx);
            }
            Tag::OwnChanges => self.own_changes(base, ctx, result),
            Tag::Adopt(chunk) => {
                if result.is_err() {
                    pipeline.step_down();
                }
                if self.adoptions.finish(chunk) && result.is_ok() {
                    self.reconcile(base, checks, ctx);
                }
            }
            Tag::RepairList(member) => self.repairs.listed(pipeline, base, ctx, member, result),
            Tag::CopySums(member, chunk) => {
                let copy = CopyId { member, chunk };
                let progress = self.repairs.summed(pipeline, base, ctx, copy, result);
                self.copy_progressed(base, checks, ctx, copy, progress);
            }
            Tag::CopyRead(member, chunk, from) => {
                let copy = CopyId { member, chunk };
                let progress = self.repairs.copied(pipeline, base, ctx, copy, from, result);
                self.copy_progressed(base, checks, ctx, copy, progress);
            }
            Tag::Salvage(former) => self.salvage.on_listed(base, &mut checks.verifications, ctx, former, result),
            Tag::Inspect(member) => self.inspections.on_listed(base, ctx, member, result),
            Tag::TakeBack(id) => {
                self.queue.marks_listed(id, result);
                self.start_queued(base, ctx);
            }
            Tag::Old => {}
            other => unreachable!("a primary gave no {other:?}"),
        }
        self.drained(base, ctx);
    }

    fn copy_progressed(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        copy: CopyId,
        progress: CopyProgress,
    ) {
        let CopyId { member, chunk } = copy;
        match progress {
            CopyProgress::Waiting => {}
            CopyProgress::Streamed => {
                self.start_queued(base, ctx);
                self.step_repair(base, ctx, member);
            }
            CopyProgress::Unreadable => {
                checks.verifications.check(base, ctx, chunk);
                self.repairs.requeue(ctx, member, chunk);
                self.start_queued(base, ctx);
            }
        }
    }

    /// Handles a finished verification. A chunk that is still damaged and must be copied is adopted from a member if
    /// one offers it.
    pub(crate) fn verified(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, verified: &Verified) {
        let pipeline = &mut self.pipeline;
        let chunk = verified.chunk;
        let was_held = self.repairs.release_damaged(chunk);
        let is_awaited = self.reads.verified(pipeline, base, ctx, verified);
        self.queue.lost.note(verified, !is_awaited);
        let copied = self.repairs.of.values().any(|repair| repair.wanted(chunk).is_some());
        let blocks_copy = !verified.left.is_empty() && copied;
        if blocks_copy && !self.adoptions.adopt(pipeline, &self.repairs, base, checks, ctx, verified) {
            self.cannot_copy(base, ctx, verified);
        }
        // In a scrub, each member repairs and counts its own blocks.
        if verified.bad as usize > verified.left.len() && self.scrub.result().is_none() {
            self.repairs.pass_on(&self.pipeline, verified);
        }
        self.salvage.on_verified(base, &mut checks.verifications, ctx, verified);
        self.tick_repairs(base, ctx);
        if was_held {
            self.start_queued(base, ctx);
        }
    }

    /// Steps down if another primary may be able to read a chunk. If none can, or the view cannot spare this one, the
    /// chunk is copied without its damaged blocks.
    fn cannot_copy(&mut self, base: &Base, ctx: &Ctx<'_>, verified: &Verified) {
        let knows_lost_blocks = ctx.handles_lost_blocks();
        let cannot_be_spared = base.view.in_sync.len() <= ctx.min_in_sync(base.group);
        if knows_lost_blocks && (verified.is_lost || (cannot_be_spared && verified.silent.is_empty())) {
            self.repairs.copy_as_lost(verified);
        }
        if !(knows_lost_blocks && verified.is_lost) {
            self.pipeline.step_down();
        }
    }

    /// Handles a member's results of a scrub check, and starts the repairs that the complete check calls for.
    pub(crate) fn member_checked(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        from: MemberId,
        batch: CheckedBatch,
    ) {
        let Some(found) = self.scrub.member_checked(&mut self.pipeline, base, ctx, from, batch) else { return };
        for (member, repair) in found {
            if self.pipeline.stream(member).is_some() && !self.repairs.of.contains_key(&member) {
                self.repairs.of.insert(member, repair);
                self.step_repair(base, ctx, member);
            }
        }
        self.scrub.tick(&self.pipeline, &self.repairs, base, checks, ctx);
    }
}
