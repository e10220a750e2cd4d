//! The primary of a group in one epoch: numbers operations, and acknowledges those durable on every counted member.
//!
//! ```text
//! Draining ──own changes finished──▶ Querying ──all reported──▶ Repairing ──members identical──▶ Serving
//!     ▲                                                                                            │
//!     └─────────────────────────────────own disk refused a change──────────────────────────────────┘
//! ```
//!
//! The primary only orders the work of its parts, each of which owns its state. `pipeline.rs` has the invariants.

use crate::group::admit::Admission;
use crate::group::adopt::Adoptions;
use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::pipeline::{PendingOp, Pipeline, refusal};
use crate::group::probes::Probes;
use crate::group::read::Reads;
use crate::group::repair::{CopyProgress, Repairs};
use crate::group::salvage::Salvage;
use crate::group::scrub::Scrub;
use crate::group::stream::Ack;
use crate::group::verification::Verified;
use crate::local::{LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::pace::Turn;
use bytes::Bytes;
use holdfast_types::{ChunkKey, Instant, MemberId, OpCount, SessionId, VolumeId};
use holdfast_wire::chunk::{ChunkRequest, Refusal};
use holdfast_wire::group::CheckedChunk;
use holdfast_wire::level::Level;
use std::collections::{BTreeMap, BTreeSet};

/// State of a group's primary.
#[derive(Debug)]
pub(crate) struct Primary {
    pub(crate) pipeline: Pipeline,
    pub(crate) admission: Admission,
    pub(crate) reads: Reads,
    pub(crate) repairs: Repairs,
    /// Chunks adopted from other members during reconciliation.
    pub(crate) adoptions: Adoptions,
    pub(crate) scrub: Scrub,
    pub(crate) salvage: Salvage,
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
            admission: Admission::default(),
            reads: Reads::default(),
            repairs: Repairs::default(),
            adoptions: Adoptions::default(),
            scrub: Scrub::default(),
            salvage: Salvage::default(),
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
        let queued = match self.admission.examine(&mut self.pipeline, ctx, id, request, payload, deadline) {
            Ok(Some(waiting)) => self.admission.enqueue(ctx, waiting, self.reads.in_flight()),
            Ok(None) => return,
            Err(refusal) => Err(refusal),
        };
        match queued {
            Ok(()) => self.pump(base, ctx),
            Err(refusal) => ctx.refuse(id, refusal),
        }
    }

    /// Starts the queued requests that can proceed.
    pub(crate) fn pump(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let pipeline = &mut self.pipeline;
        if !pipeline.is_serving() || self.admission.is_empty() {
            return;
        }
        if pipeline.solo_stopped(base, ctx) || (pipeline.is_unmarked() && pipeline.too_few(base, ctx).is_some()) {
            return;
        }
        while let Some(waiting) = self.admission.next_read() {
            self.reads.start(pipeline, base, ctx, waiting);
        }
        self.admission.number_changes(pipeline, &mut self.repairs, base, ctx);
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
        self.admission.lost.doubt_all();
        let open = std::mem::take(&mut self.pipeline.ops);
        self.pipeline.index.clear();
        self.pipeline.window_bytes = 0;
        for member in Pipeline::others(base).collect::<Vec<_>>() {
            self.pipeline.open_stream(member, ctx.now);
        }
        if self.pipeline.too_few(base, ctx).is_some() {
            self.pipeline.mark_era(base, ctx);
        }
        for op in open.into_values() {
            self.pipeline.sequence(base, ctx, op.origin, op.change, op.request);
        }
        self.pipeline.ops.values_mut().for_each(|op| op.again = true);
        self.pipeline.hold = OpCount(self.pipeline.next_count.0 - 1);
        for fence in &mut self.pipeline.fences {
            fence.1 = self.pipeline.hold;
        }
        self.advance(base, ctx);
    }

    /// Drops all per-member state at the end of an era.
    pub(crate) fn forget_members(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        if self.pipeline.is_serving() {
            // Members that are in sync in the new view were promoted, not interrupted.
            let open = self.repairs.of.iter().filter(|(member, _)| !base.view.in_sync.contains(member));
            ctx.node_state.counters.resyncs_interrupted += open.count() as u64;
        }
        for stream in self.pipeline.streams.values().filter(|stream| self.evictions.contains_key(&stream.member)) {
            stream.give_up(ctx);
        }
        self.pipeline.streams.clear();
        self.repairs = Repairs::default();
        self.pipeline.promoting.clear();
        self.evictions.clear();
        self.probes = Probes::default();
        self.here.clear();
        self.nudged.clear();
        self.adoptions.end();
        self.scrub = Scrub::default();
        self.salvage = Salvage::default();
        ctx.node_state.shared.release_resync_slot(base.group);
    }

    /// This disk finished one of its own operations.
    pub(crate) fn own_done(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        count: OpCount,
        result: Result<(), LocalError>,
    ) {
        let Some(op) = self.pipeline.ops.get_mut(&count) else { return };
        match result {
            Ok(()) => op.local_done = true,
            Err(error) => {
                let uncertain = || Refusal::NotServing { reason: format!("outcome unknown: {error}") };
                // Reservations in flight can overshoot the low mark of a small disk. A purge will make room.
                let may_pass = error == LocalError::NoSpace && ctx.node_state.reclaimable;
                op.failed = Some(if op.again || may_pass { uncertain() } else { refusal(error) });
                // Other members may have applied it. Reconcile them with this disk, in the same epoch.
                self.reconcile(base, checks, ctx);
                return;
            }
        }
        self.repairs.poll_copies(&self.pipeline, base, ctx);
        self.advance(base, ctx);
    }

    /// Handles a member's acknowledgement.
    pub(crate) fn persisted(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, from: MemberId, stream: u64, ack: Ack) {
        let Some(out) = self.pipeline.streams.get_mut(&from).filter(|out| out.id == stream) else { return };
        out.acknowledge(base, ctx, ack);
        self.advance(base, ctx);
        self.step_repair(base, ctx, from);
    }

    /// Commits the operations that all counted members hold, and resumes the work that waited for them.
    pub(crate) fn advance(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        if !self.pipeline.is_serving() {
            return;
        }
        let counted = self.pipeline.counted(base, ctx.config.bugs);
        let braked = self.repairs.commit_limit(&self.pipeline, base, ctx);
        let held_by = |member| self.pipeline.streams.get(member).map_or(OpCount(0), |stream| stream.acked_count);
        let through = counted.iter().map(held_by).chain(braked).min().unwrap_or(OpCount(u64::MAX));
        // Operations carried over from a larger view stay applied, but their clients must retry.
        let too_few = self.pipeline.too_few(base, ctx);
        while let Some(first) = self.pipeline.ops.first_entry() {
            if *first.key() > through || !first.get().local_done {
                break;
            }
            let (count, op) = first.remove_entry();
            assert!(count > self.pipeline.committed, "{count} was committed before");
            self.pipeline.committed = count;
            self.finish_op(ctx, op, too_few.clone());
        }
        if self.pipeline.ops.is_empty() {
            // Nothing is pending, so unassigned counts are committed too.
            self.pipeline.committed = OpCount(self.pipeline.next_count.0 - 1);
        }
        if self.pipeline.committed >= self.pipeline.hold {
            base.settled = base.settled.max(base.number(self.pipeline.committed));
        }
        self.pipeline.pass_fences(ctx);
        self.reads.poll(&self.pipeline, base, ctx);
        self.pump(base, ctx);
    }

    /// Steps down. The next primary decides the pending operations, and clients retry there.
    pub(crate) fn resign(&mut self, base: &Base, ctx: &mut Ctx<'_>, refusal: &Refusal) {
        for (_, op) in std::mem::take(&mut self.pipeline.ops) {
            self.finish_op(ctx, op, Some(refusal.clone()));
        }
        self.refuse_all_unnumbered(ctx, refusal);
        self.forget_members(base, ctx);
        for (fence, _) in std::mem::take(&mut self.pipeline.fences) {
            ctx.fence_passed(fence);
        }
    }

    /// Answers an operation's request, and remembers a success for its retries.
    pub(crate) fn finish_op(&mut self, ctx: &mut Ctx<'_>, op: PendingOp, refusal: Option<Refusal>) {
        if refusal.is_none() {
            self.admission.acknowledged(op.origin);
        }
        self.pipeline.finish_op(ctx, op, refusal);
    }

    /// Refuses the waiting requests of ended sessions, and fences their pending operations.
    pub(crate) fn sessions_ended(&mut self, ctx: &mut Ctx<'_>, ended: &BTreeMap<SessionId, VolumeId>) {
        let map = ctx.map;
        let is_over = |_, session, _| session != SessionId::SERVICE && map.session(session).is_none();
        for id in self.take_unnumbered(ctx, is_over) {
            ctx.refuse(id, Refusal::SessionEnded);
        }
        self.pipeline.fence(ctx, ended);
        self.admission.forget_ended(ctx);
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
        for op in self.pipeline.ops.values_mut().filter(|op| op.request == Some(id)) {
            op.request = None;
        }
    }

    /// Drops the queued requests and the reads that `which` selects by id, session and deadline, and returns their ids.
    fn take_unnumbered(&mut self, ctx: &mut Ctx<'_>, which: impl Fn(u64, SessionId, Instant) -> bool) -> Vec<u64> {
        let mut ids = self.admission.take_where(ctx, &which);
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
        for id in self.admission.take_where(ctx, |_, _, _| true) {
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

    /// Uses this group's turn to start the next chunk that can be copied now.
    pub(crate) fn begin_copy(&mut self, base: &mut Base, checks: &Checks, ctx: &mut Ctx<'_>, turn: Turn) {
        self.repairs.begin_copy(&self.pipeline, base, checks, ctx, turn, |chunk| self.admission.changes(chunk));
    }

    /// Ends a member's repair and stream, and releases the chunks held for it.
    pub(crate) fn drop_member(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) {
        assert!(!base.view.in_sync.contains(&member), "a member in sync is never dropped by the primary");
        assert!(!self.pipeline.promoting.contains_key(&member), "a member whose promotion was asked for counts");
        if let Some(stream) = self.pipeline.streams.remove(&member) {
            stream.give_up(ctx);
        }
        self.here.remove(&member);
        ctx.node_state.counters.resyncs_interrupted += u64::from(self.repairs.abandon(member));
        if self.repairs.of.is_empty() {
            ctx.node_state.shared.release_resync_slot(base.group);
        }
        self.pump(base, ctx);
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
            Tag::Own(count) => self.own_done(base, checks, ctx, count, result.map(drop)),
            Tag::Read(key) => self.reads.done(pipeline, base, checks, ctx, key, result),
            Tag::Contended(session, sequence) => {
                if self.admission.looked_up(ctx, (session, sequence), result) {
                    self.pump(base, ctx);
                }
            }
            Tag::Cover(session, sequence) => {
                self.admission.covered(ctx, (session, sequence), &result);
                self.pump(base, ctx);
            }
            Tag::Edge(session, sequence, block) => {
                self.admission.edge_read(ctx, (session, sequence), block, &result);
                self.pump(base, ctx);
            }
            Tag::Versions(number) => {
                self.admission.versions_listed(number, result);
                self.pump(base, ctx);
            }
            Tag::OwnChanges => self.own_changes(base, ctx, result),
            Tag::Adopt(chunk) => {
                pipeline.steps_down |= result.is_err();
                if self.adoptions.finish(chunk) && result.is_ok() {
                    self.reconcile(base, checks, ctx);
                }
            }
            Tag::RepairList(member) => self.repairs.listed(pipeline, base, ctx, member, result),
            Tag::CopySums(member, chunk) => {
                let progress = self.repairs.summed(pipeline, base, ctx, (member, chunk), result);
                self.copy_progressed(base, checks, ctx, (member, chunk), progress);
            }
            Tag::CopyRead(member, chunk, from) => {
                let progress = self.repairs.copied(pipeline, base, ctx, (member, chunk, from), result);
                self.copy_progressed(base, checks, ctx, (member, chunk), progress);
            }
            Tag::Salvage(former) => self.salvage.on_listed(base, &mut checks.verifications, ctx, former, result),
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
        (member, chunk): (MemberId, ChunkKey),
        progress: CopyProgress,
    ) {
        match progress {
            CopyProgress::Waiting => {}
            CopyProgress::Streamed => {
                self.pump(base, ctx);
                self.step_repair(base, ctx, member);
            }
            CopyProgress::Unreadable => {
                checks.verifications.check(base, ctx, chunk);
                self.repairs.requeue(ctx, member, chunk);
                self.pump(base, ctx);
            }
        }
    }

    /// Handles a finished verification. A chunk that is still damaged and must be copied is adopted from a member if
    /// one offers it.
    pub(crate) fn verified(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, verified: &Verified) {
        let (pipeline, chunk) = (&mut self.pipeline, verified.chunk);
        let was_held = self.repairs.release_damaged(chunk);
        let is_awaited = self.reads.verified(pipeline, base, ctx, verified);
        self.admission.lost.note(verified, !is_awaited);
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
            self.pump(base, ctx);
        }
    }

    /// Steps down if another primary may be able to read a chunk. If none can, or the view cannot spare this one, the
    /// chunk is copied without its damaged blocks.
    fn cannot_copy(&mut self, base: &Base, ctx: &Ctx<'_>, verified: &Verified) {
        let knows_lost_blocks = ctx.map.level() >= Level::V3;
        let cannot_be_spared = base.view.in_sync.len() <= ctx.map.min_in_sync_of(base.group);
        if knows_lost_blocks && (verified.is_lost || (cannot_be_spared && verified.silent.is_empty())) {
            self.repairs.copy_as_lost(verified);
        }
        self.pipeline.steps_down |= !(knows_lost_blocks && verified.is_lost);
    }

    /// Handles a member's results of a scrub check, and starts the repairs that the complete check calls for.
    pub(crate) fn member_checked(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        from: MemberId,
        check: (u64, ChunkKey),
        chunks: Vec<CheckedChunk>,
    ) {
        let Some(found) = self.scrub.member_checked(&mut self.pipeline, base, ctx, from, check, chunks) else { return };
        for (member, repair) in found {
            if self.pipeline.streams.contains_key(&member) && !self.repairs.of.contains_key(&member) {
                self.repairs.of.insert(member, repair);
                self.step_repair(base, ctx, member);
            }
        }
        self.scrub.tick(&self.pipeline, &self.repairs, base, checks, ctx);
    }
}
