//! Reads at an in-sync member other than the primary. The member answers only what the primary would answer. In any
//! doubt it refuses, and the client asks the primary.
//!
//! * The primary has reconciled the members in this epoch, so this disk holds every operation that was acknowledged in
//!   it or before it.
//! * Every other member of the view has confirmed the epoch after the read arrived. That includes the syncing ones,
//!   because only the primary knows whose promotion it has requested. A session with exclusive access may skip the
//!   round, as at the primary.
//! * Every operation that overlaps the range and reached the disk before its read finished is settled.
//! * The map is as new as the primary's was for any operation. An older one may lack the layer that holds a write.

use crate::families::Requester;
use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::rounds::{Rounds, skips_round};
use crate::local::{Change, KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::span::Span;
use bytes::Bytes;
use holdfast_types::{ChunkKey, InjectedBug, Instant, MapVersion, MemberId, OpNumber, SessionId, check};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::quorum;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Most entries in `unsettled`: twice the primary's default window. More are merged into one that covers every key.
const UNSETTLED_MAX: usize = 1024;
/// A round is sent again after about a tick, because the first message to a node is dropped while the connection opens.
const ROUND_RESEND: Duration = Duration::from_millis(40);

/// A read in flight.
#[derive(Debug)]
struct ReadOp {
    id: u64,
    session: SessionId,
    chunk: ChunkKey,
    span: Span,
    /// The round that must be confirmed.
    round: u64,
    /// The map from which it took the volume's layers.
    map: MapVersion,
    arrived: Instant,
    /// The answer with its payload, and the number that must be settled.
    found: Option<(ChunkAnswer, Bytes, OpNumber)>,
}

/// A member's reads in one epoch.
#[derive(Debug, Default)]
pub(crate) struct MemberReads {
    open: BTreeMap<u64, ReadOp>,
    next: u64,
    rounds: Rounds,
    /// The operations given to the disk that were not settled when last looked at, in order.
    unsettled: VecDeque<(OpNumber, Span)>,
    /// The settled number when the primary last began to reconcile. It rises when the primary has finished.
    reconciled_from: OpNumber,
    /// The newest map under which the primary has sent an operation.
    map_needed: MapVersion,
}

impl MemberReads {
    /// Starts a request whose session, epoch and group are already checked, or refuses it.
    pub(crate) fn start(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, id: u64, request: &ChunkRequest) {
        let Some((chunk, offset, length)) = request.op.read_range() else { return ctx.refuse(id, Refusal::NotPrimary) };
        if !self.may_serve(base, ctx) {
            ctx.want_map(self.map_needed);
            return ctx.refuse(id, Refusal::NotPrimary);
        }
        let span = Span::bytes(chunk, offset, length);
        // The primary's confirmation also brings its settled number, which may cover the overlapping operations.
        let is_current = skips_round(ctx, request) && self.newest_overlap(base, ctx, &span) <= base.settled;
        let skips = is_current || ctx.config.bugs.has(InjectedBug::MemberReadUnconfirmed);
        let round = if skips { 0 } else { self.rounds.want() };
        let session = request.session;
        let map = ctx.map.version;
        let arrived = ctx.now;
        self.next += 1;
        self.open.insert(self.next, ReadOp { id, session, chunk, span, round, map, arrived, found: None });
        let group = base.group;
        let command = match request.op {
            ChunkOp::ReadUnless { stamp, .. } => LocalCommand::ReadUnless { group, chunk, offset, length, stamp },
            _ => LocalCommand::Read { group, chunk, offset, length },
        };
        let requester = Requester { session, layer: request.snapshot };
        let command = requester.through(ctx.map, &ctx.node_state.families, chunk.volume, command);
        base.local_for(ctx, Some(id), command, Tag::Read(self.next));
        self.start_due_round(base, ctx);
    }

    fn may_serve(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        quorum::members_serve_reads(ctx.map.min_in_sync_of(base.group))
            && !check!("a syncing member serves no read", !base.view.in_sync.contains(&base.me))
            // Only the primary knows whether a view that takes no writes may answer reads yet.
            && base.view.in_sync.len() >= ctx.map.min_in_sync_of(base.group)
            && !check!("a member serves no read before reconciliation", base.settled.epoch != base.view.epoch || base.settled <= self.reconciled_from)
            && is_new_enough(ctx, ctx.map.version, self.map_needed)
            && self.open.len() < ctx.config.limits.waiting_requests
    }

    fn start_due_round(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        if self.rounds.is_due() && !self.open.is_empty() {
            self.rounds.start(base, ctx, base.view.members().filter(|member| *member != base.me));
        }
    }

    /// The number that must be settled before a span's bytes may be shown.
    fn newest_overlap(&self, base: &Base, ctx: &Ctx<'_>, span: &Span) -> OpNumber {
        if ctx.config.bugs.has(InjectedBug::MemberReadUnsettled) {
            return base.settled;
        }
        let mut open = self.unsettled.iter().rev().take_while(|(number, _)| *number > base.settled);
        open.find(|(_, other)| other.overlaps(span)).map_or(base.settled, |(number, _)| *number)
    }

    /// Records the version of the primary's map in a message with an operation.
    pub(crate) fn on_operation(&mut self, map: MapVersion) {
        self.map_needed = self.map_needed.max(map);
    }

    /// Records a change that is about to go to the disk.
    pub(crate) fn on_change(&mut self, base: &Base, number: OpNumber, change: &Change) {
        while self.unsettled.front().is_some_and(|(oldest, _)| *oldest <= base.settled) {
            self.unsettled.pop_front();
        }
        let mut span = Span::of(change);
        if self.unsettled.len() >= UNSETTLED_MAX {
            self.unsettled.clear();
            span = Span::Keys(KeyRange::ALL);
        }
        self.unsettled.push_back((number.max(base.last), span));
    }

    /// The primary begins to reconcile, which may undo operations that this disk has applied.
    pub(crate) fn on_query(&mut self, base: &Base) {
        self.reconciled_from = base.settled;
    }

    /// Records another member's confirmation that it is still in this epoch.
    pub(crate) fn confirm(&mut self, base: &Base, ctx: &mut Ctx<'_>, from: MemberId, round: u64) {
        if self.rounds.confirm(from, round) {
            self.poll(base, ctx);
            self.start_due_round(base, ctx);
        }
    }

    /// Handles the result of a disk read. A damaged block is repaired while the client reads from the primary.
    pub(crate) fn done(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        key: u64,
        result: Result<LocalOutcome, LocalError>,
    ) {
        let Some(read) = self.open.remove(&key) else { return };
        match result {
            Ok(LocalOutcome::Damaged { chunk }) => checks.verifications.check(base, ctx, chunk),
            Err(LocalError::BadBlock) => checks.verifications.check(base, ctx, read.chunk),
            Err(LocalError::NoSpace | LocalError::Failed) => {}
            Ok(outcome) => {
                let (answer, bytes) = outcome.into_read_answer();
                let found = Some((answer, bytes, self.newest_overlap(base, ctx, &read.span)));
                self.open.insert(key, ReadOp { found, ..read });
                return self.poll(base, ctx);
            }
        }
        ctx.refuse(read.id, Refusal::NotPrimary);
    }

    /// Answers or refuses the reads that have their bytes and their round.
    fn poll(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        self.open.retain(|_, read| {
            let Some((answer, bytes, after)) = read.found.take_if(|_| self.rounds.is_confirmed(read.round)) else {
                return true;
            };
            if !check!("a member serves no unsettled bytes", after > base.settled)
                && !check!("a member serves no read of an old map", !is_new_enough(ctx, read.map, self.map_needed))
            {
                ctx.node_state.counters.member_reads += 1;
                ctx.answer(read.id, answer, bytes);
            } else {
                ctx.node_state.counters.member_reads_overtaken += 1;
                ctx.refuse(read.id, Refusal::NotPrimary);
            }
            false
        });
    }

    /// Refuses the reads whose round is overdue, and resends it for the others. Returns whether reads are left.
    pub(crate) fn tick(&mut self, base: &Base, ctx: &mut Ctx<'_>) -> bool {
        let now = ctx.now;
        let patience = ctx.config.limits.resend;
        self.open.retain(|_, read| {
            let is_late = check!(
                "a member's read is not confirmed in time",
                !self.rounds.is_confirmed(read.round) && now.since(read.arrived) >= patience
            );
            if is_late {
                ctx.refuse(read.id, Refusal::NotServing { reason: "a member has not confirmed the view".into() });
            }
            !is_late
        });
        if self.open.values().all(|read| self.rounds.is_confirmed(read.round)) {
            self.rounds.abandon();
        }
        self.rounds.resend(base, ctx, ROUND_RESEND);
        !self.open.is_empty()
    }

    /// Drops a read that its client has cancelled.
    pub(crate) fn cancelled(&mut self, id: u64) {
        self.open.retain(|_, read| read.id != id);
    }

    /// Refuses the reads of ended sessions.
    pub(crate) fn sessions_ended(&mut self, ctx: &mut Ctx<'_>) {
        let map = ctx.map;
        self.open.retain(|_, read| {
            let has_ended = check!(
                "a fence ends a member's read",
                !read.session.is_service() && map.session(read.session).is_none()
            );
            if has_ended {
                ctx.refuse(read.id, Refusal::SessionEnded);
            }
            !has_ended
        });
    }

    /// Refuses all reads in flight, because their era has ended.
    pub(crate) fn refuse_all(&mut self, ctx: &mut Ctx<'_>, refusal: &Refusal) {
        if check!("a view change ends a member's read", !self.open.is_empty()) {
            for read in std::mem::take(&mut self.open).into_values() {
                ctx.refuse(read.id, refusal.clone());
            }
        }
        self.rounds.abandon();
    }

    /// The number of reads in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.open.len()
    }
}

/// Whether a read may take its layers from this version of the map.
fn is_new_enough(ctx: &Ctx<'_>, map: MapVersion, needed: MapVersion) -> bool {
    needed <= map || ctx.config.bugs.has(InjectedBug::MemberReadUnderOldMap)
}
