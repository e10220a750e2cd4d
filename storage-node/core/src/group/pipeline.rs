//! The primary's replication state: the numbered operations, and the streams that carry them to the members.
//!
//! ```text
//! append ──▶ pending ──record_local_result, record_ack from each counted member──▶ commit ──▶ acknowledged
//! ```
//!
//! *Counted* members are the in-sync ones, and each syncing one from its promotion request until a map decides.
//! An operation's *number* is its epoch and its *count*. An *era* lasts as long as one set of streams (`base.rs`).
//!
//! Durability rests on these invariants. Only this file changes the state that they describe, and [`Pipeline::check`]
//! asserts them after each step of a simulation.
//! * Every operation of this era up to `committed` is durable here and on every counted member. Only then is it
//!   acknowledged: by [`Pipeline::commit`], or by [`Pipeline::begin_serving`] once the members are identical.
//! * While the primary serves, each stream carries every pending operation that its member lacks, in order.
//! * `settled` follows `committed`, but enters a new epoch only once everything pending from older epochs is durable
//!   everywhere again (`hold`). Otherwise a successor would skip chunks in which members may still differ.
//! * A count is assigned once per epoch, and counts rise across epochs. A primary's first count leaps by a random number,
//!   so that a cluster that is installed again, or rolled back as a whole, does not repeat the numbers in disk caches.
//! * A fence passes only once the operations that it waits for are committed, or left to the next primary.
//! * The member with the greatest number holds everything. Marks (operations that change nothing) keep that true when
//!   no client writes: one follows each reconciliation, one begins each epoch that takes no writes, and one precedes
//!   each promotion. The metadata leader relies on this to tell a restored copy of a disk from the members that kept
//!   their data.

use crate::api::Awaited;
use crate::group::base::{Base, Tag};
use crate::group::query::Query;
use crate::group::stream::{Ack, StreamOut};
use crate::local::{Change, KeyRange, LocalError, LocalOp, Origin};
use crate::low_mark::Leeway;
use crate::node_state::{Ctx, Fence, NodeState};
use crate::pace::Permit;
use crate::span::Span;
use holdfast_types::prng::mix;
use holdfast_types::{
    ChunkKey, InjectedBug, InjectedBugs, Instant, MemberId, NodeId, OpCount, OpNumber, Sequence, SessionId, VolumeId,
    check,
};
use holdfast_wire::chunk::{ChunkAnswer, Refusal};
use holdfast_wire::metadata::Request;
use holdfast_wire::quorum;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The primary's phase. `primary.rs` has the diagram.
#[derive(Debug)]
enum Phase {
    /// Waits for this disk's changes of older eras.
    Draining,
    /// Asks the members in sync what may differ.
    Querying(Query),
    /// Makes them identical.
    Repairing,
    /// Serves clients.
    Serving,
}

/// An operation that is ready for its number.
#[derive(Debug)]
pub(crate) struct NewOp {
    pub(crate) origin: Origin,
    pub(crate) change: Change,
    /// The request to answer, if there is one.
    pub(crate) request: Option<u64>,
    /// It may create or delete a version of a chunk.
    pub(crate) reshapes: bool,
    /// It is a leading piece of a write, so it neither completes the request nor stands in for a retry.
    pub(crate) is_piece: bool,
}

/// A numbered operation that is not committed yet.
#[derive(Debug)]
struct PendingOp {
    number: OpNumber,
    origin: Origin,
    change: Change,
    span: Span,
    /// The request to answer, if one is still waiting.
    request: Option<u64>,
    reshapes: bool,
    is_piece: bool,
    /// Durable on this disk.
    local_done: bool,
    /// A counted member lacked it when this disk had finished.
    awaits_members: bool,
    /// It was numbered in an older epoch as well, so it may be on the disk already.
    is_renumbered: bool,
    /// The local disk refused it. The refusal is sent only after reconciliation has undone it on the other members.
    failed: Option<Refusal>,
}

/// Decides when an operation is durable enough to be acknowledged.
#[derive(Debug)]
pub(crate) struct Pipeline {
    phase: Phase,
    next_count: OpCount,
    /// Whether this primary has numbered an operation.
    has_numbered: bool,
    /// Every operation up to this count is durable here and on every counted member.
    committed: OpCount,
    /// `settled` does not advance until this count is committed.
    hold: OpCount,
    /// The mark that began this era, if one did.
    era_mark: Option<OpCount>,
    /// The pending operations.
    ops: BTreeMap<OpCount, PendingOp>,
    /// Pending operations by session and sequence, for matching retries.
    index: BTreeMap<(SessionId, Sequence), OpCount>,
    /// Bytes of `ops`.
    window_bytes: usize,
    streams: BTreeMap<MemberId, StreamOut>,
    next_stream: u64,
    /// Members whose promotion was requested, and the time of the last request.
    promoting: BTreeMap<MemberId, Instant>,
    /// Fences, and the count up to which each waits for operations.
    fences: Vec<(Fence, OpCount)>,
    /// The local replica is damaged and could not be repaired, so this primary should step down.
    steps_down: bool,
}

// The phase, and what it allows.
impl Pipeline {
    /// A pipeline that knows nothing of the group's last operations yet.
    pub(crate) fn new(base: &Base) -> Self {
        Self {
            phase: Phase::Draining,
            next_count: base.last.count.next(),
            has_numbered: false,
            committed: base.last.count,
            hold: base.last.count,
            era_mark: None,
            ops: BTreeMap::new(),
            index: BTreeMap::new(),
            window_bytes: 0,
            streams: BTreeMap::new(),
            next_stream: 1,
            promoting: BTreeMap::new(),
            fences: Vec::new(),
            steps_down: false,
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining)
    }

    pub(crate) fn is_repairing(&self) -> bool {
        matches!(self.phase, Phase::Repairing)
    }

    pub(crate) fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Serving)
    }

    /// The query, while it is in progress.
    pub(crate) fn query(&self) -> Option<&Query> {
        if let Phase::Querying(query) = &self.phase { Some(query) } else { None }
    }

    pub(crate) fn query_mut(&mut self) -> Option<&mut Query> {
        if let Phase::Querying(query) = &mut self.phase { Some(query) } else { None }
    }

    /// Starts or restarts reconciliation. The epoch continues, so a requested promotion may still be granted, and its
    /// member stays counted.
    pub(crate) fn begin_draining(&mut self, bugs: InjectedBugs) {
        if bugs.has(InjectedBug::PromotionNotCounted) {
            self.promoting.clear();
        }
        self.phase = Phase::Draining;
    }

    /// Starts the query. Returns the id of the streams that follow it.
    pub(crate) fn begin_query(&mut self, now: Instant) -> u64 {
        let stream = self.take_stream_id();
        self.phase = Phase::Querying(Query::new(stream, now));
        stream
    }

    /// Ends the query, and opens its stream to each counted member. `highest` is the greatest count on any disk.
    pub(crate) fn begin_repairs(&mut self, base: &Base, ctx: &Ctx<'_>, stream: u64, highest: OpCount) {
        if ctx.config.bugs.has(InjectedBug::CountsReused) && self.ops.is_empty() {
            self.next_count = base.settled.count.next();
        } else {
            self.next_count = self.next_count.max(highest.next());
        }
        self.committed = self.last_count();
        self.phase = Phase::Repairing;
        for member in self.counted(base, ctx.config.bugs) {
            self.streams.insert(member, StreamOut::new(member, stream, self.committed, ctx.now));
        }
    }

    /// Ends reconciliation, which has made the members durably identical, and answers the operations from before it.
    /// `acknowledged` gets those that succeeded.
    pub(crate) fn begin_serving(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, mut acknowledged: impl FnMut(Origin)) {
        self.phase = Phase::Serving;
        self.hold = self.committed;
        base.settled = base.settled.max(base.number(self.committed));
        let too_few = self.too_few(base, ctx);
        for mut op in std::mem::take(&mut self.ops).into_values() {
            let refusal = op.failed.take().or_else(|| too_few.clone());
            if refusal.is_none() && !op.is_piece {
                acknowledged(op.origin);
            }
            self.finish_op(ctx, op, refusal);
        }
        // The mark would use up the count that the injected bug assigns twice.
        if !ctx.config.bugs.has(InjectedBug::CountsReused) {
            self.mark_era(base, ctx);
        }
    }

    /// Continues in the next epoch: opens new streams, and numbers the pending operations again, in order.
    pub(crate) fn renumber(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        let open = std::mem::take(&mut self.ops);
        self.index.clear();
        self.window_bytes = 0;
        self.promoting.clear();
        for member in base.others_in_sync() {
            self.open_stream(base, ctx, member);
        }
        if self.too_few(base, ctx).is_some() {
            self.mark_era(base, ctx);
        }
        for PendingOp { origin, change, request, is_piece, .. } in open.into_values() {
            self.append(base, ctx, NewOp { origin, change, request, reshapes: true, is_piece });
        }
        for op in self.ops.values_mut() {
            op.is_renumbered = true;
        }
        self.hold = self.last_count();
        for (_, count) in &mut self.fences {
            *count = self.hold;
        }
    }

    /// Refuses the pending operations and passes their fences, because the next primary decides them.
    pub(crate) fn abandon(&mut self, ctx: &mut Ctx<'_>, refusal: &Refusal) {
        for op in std::mem::take(&mut self.ops).into_values() {
            self.finish_op(ctx, op, Some(refusal.clone()));
        }
        self.promoting.clear();
        for (fence, _) in std::mem::take(&mut self.fences) {
            ctx.fence_passed(fence);
        }
    }

    /// Makes this primary ask for its own eviction, because its replica is damaged.
    pub(crate) fn step_down(&mut self) {
        self.steps_down = true;
    }

    pub(crate) fn is_stepping_down(&self) -> bool {
        self.steps_down
    }

    /// Returns the refusal for clients if too few members are in sync to acknowledge anything.
    pub(crate) fn too_few(&self, base: &Base, ctx: &Ctx<'_>) -> Option<Refusal> {
        let few = base.view.in_sync.len() < ctx.min_in_sync(base.group);
        few.then(|| Refusal::NotServing { reason: self.reason(base, ctx) })
    }

    /// Whether the window and the view allow another operation.
    pub(crate) fn may_number(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        base.view.in_sync.len() >= ctx.min_in_sync(base.group) && self.has_room(ctx)
    }

    /// Whether the window allows another operation.
    pub(crate) fn has_room(&self, ctx: &Ctx<'_>) -> bool {
        let limits = &ctx.config.limits;
        self.ops.len() < limits.window_ops && self.window_bytes < limits.window_bytes
    }

    /// Whether this primary must pause, because the leader may have completed a fence without it.
    pub(crate) fn awaits_contact(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        let has_peers = || !self.counted(base, ctx.config.bugs).is_empty();
        !ctx.has_contact() && quorum::needs_contact(ctx.map.min_in_sync_of(base.group), has_peers(), ctx.config.bugs)
    }

    /// A human-readable reason why requests are waiting.
    pub(crate) fn reason(&self, base: &Base, ctx: &Ctx<'_>) -> String {
        let have = base.view.in_sync.len();
        let need = ctx.min_in_sync(base.group);
        match self.phase {
            Phase::Draining | Phase::Querying(_) | Phase::Repairing => "reconciling after a view change".into(),
            Phase::Serving if have < need => format!("{have} members in sync, writes need {need}"),
            Phase::Serving if self.awaits_contact(base, ctx) => "no recent contact with the metadata leader".into(),
            Phase::Serving => "waiting for members".into(),
        }
    }

    /// Whether clients are blocked until this group's repairs finish.
    pub(crate) fn is_urgent(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        !self.is_serving() || base.view.in_sync.len() < ctx.min_in_sync(base.group)
    }

    /// Whether nothing is pending and every member knows the settled number.
    pub(crate) fn at_rest(&self, base: &Base) -> bool {
        self.is_serving()
            && self.ops.is_empty()
            && self.promoting.is_empty()
            && !self.steps_down
            && self.streams.values().all(|stream| stream.at_rest(base.settled))
    }
}

// The operations, from their numbers to their replies.
impl Pipeline {
    /// Numbers a change, and submits it to the disk and to every stream.
    pub(crate) fn append(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, new: NewOp) {
        let NewOp { origin, change, request, reshapes, is_piece } = new;
        // The leap would hide the injected bug.
        if !std::mem::replace(&mut self.has_numbered, true) && !ctx.config.bugs.has(InjectedBug::CountsReused) {
            let random = mix(ctx.config.seed ^ mix(ctx.now.0 ^ u64::from(base.group.0)));
            self.next_count.0 += random % (ctx.config.limits.count_leap_max + 1);
        }
        let count = self.next_count;
        self.next_count = count.next();
        let number = base.number(count);
        assert!(number > base.last || ctx.config.bugs.any(), "{} {number} does not follow {}", base.group, base.last);
        let op = LocalOp { group: base.group, number, settled: base.settled, origin, change: change.clone() };
        base.apply_for(ctx, request, op, Tag::Own(count));
        ctx.node_state.counters.changes_while_promoting += u64::from(!self.promoting.is_empty());
        for stream in self.streams.values_mut() {
            if ctx.config.bugs.has(InjectedBug::SyncingForgotten) && base.view.syncing.contains(&stream.member) {
                stream.acked_count = count;
                continue;
            }
            stream.push_operation(base, ctx, number, origin, &change, request);
        }
        self.window_bytes += change.bytes();
        if origin.sequence != Sequence(0) && !is_piece {
            self.index.insert(origin.key(), count);
        }
        let span = Span::of(&change);
        let pending = PendingOp {
            number,
            origin,
            change,
            span,
            request,
            reshapes,
            is_piece,
            local_done: false,
            awaits_members: false,
            is_renumbered: false,
            failed: None,
        };
        self.ops.insert(count, pending);
    }

    /// Numbers a mark, unless the group accepts writes and has never had an operation. Returns the greatest count
    /// assigned.
    pub(crate) fn mark(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) -> OpCount {
        if self.next_count > OpCount(1) || self.too_few(base, ctx).is_some() {
            let mark =
                NewOp { origin: Origin::MEMBERS, change: Change::Mark, request: None, reshapes: true, is_piece: false };
            self.append(base, ctx, mark);
        }
        self.last_count()
    }

    /// Records on the members' disks that this primary serves.
    fn mark_era(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        self.era_mark = Some(self.mark(base, ctx));
    }

    /// Whether the mark that began this era is not yet durable on this disk. Until it is, no syncing member gets a
    /// number of this era, and a view that takes no writes answers no read. Otherwise the leader could prefer a former
    /// member after a crash.
    pub(crate) fn is_unmarked(&self) -> bool {
        self.era_mark.and_then(|count| self.ops.get(&count)).is_some_and(|op| !op.local_done)
    }

    /// Records this disk's result for an operation. Returns whether the operation is pending.
    pub(crate) fn record_local_result(&mut self, base: &Base, count: OpCount, result: Result<(), LocalError>) -> bool {
        let holds = |member| self.stream(member).is_some_and(|stream| stream.acked_count >= count);
        let members_hold_it = base.others_in_sync().chain(self.promoting()).all(holds);
        let Some(op) = self.ops.get_mut(&count) else { return false };
        match result {
            Ok(()) => {
                op.local_done = true;
                op.awaits_members = !members_hold_it;
            }
            Err(error) => {
                let uncertain = || Refusal::NotServing { reason: format!("outcome unknown: {error}") };
                op.failed = Some(if op.is_renumbered { uncertain() } else { refusal(error) });
            }
        }
        true
    }

    /// Records a member's acknowledgement. Returns whether it is for the member's current stream.
    pub(crate) fn record_ack(&mut self, base: &Base, ctx: &mut Ctx<'_>, from: MemberId, stream: u64, ack: Ack) -> bool {
        let Some(out) = self
            .streams
            .get_mut(&from)
            .filter(|out| !check!("an acknowledgement is of an old stream", out.id != stream))
        else {
            return false;
        };
        out.acknowledge(base, ctx, ack);
        true
    }

    /// Commits and answers the operations up to `limit` that this disk and all counted members hold. `acknowledged`
    /// gets those that succeeded.
    pub(crate) fn commit(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        limit: Option<OpCount>,
        mut acknowledged: impl FnMut(Origin),
    ) {
        assert!(self.is_serving(), "only a serving primary commits");
        let counted = self.counted(base, ctx.config.bugs);
        let held_by = |member| self.streams.get(member).map_or(OpCount(0), |stream| stream.acked_count);
        let through = counted.iter().map(held_by).chain(limit).min().unwrap_or(OpCount(u64::MAX));
        // Operations carried over from a larger view stay applied, but their clients must retry.
        let too_few = self.too_few(base, ctx);
        while let Some(first) = self.ops.first_entry() {
            if *first.key() > through || !first.get().local_done {
                break;
            }
            let (count, op) = first.remove_entry();
            assert!(count > self.committed, "{count} was committed before");
            self.committed = count;
            let refusal = too_few.clone().filter(|_| {
                check!("a small view acknowledges no change", needs_writable_view(base, ctx, op.origin, &op.change))
            });
            if refusal.is_none() && !op.is_piece {
                acknowledged(op.origin);
            }
            self.finish_op(ctx, op, refusal);
        }
        if self.ops.is_empty() {
            // Nothing is pending, so unassigned counts are committed too.
            self.committed = self.last_count();
        }
        if !check!("a new epoch settles only after the old one", self.committed < self.hold) {
            base.settled = base.settled.max(base.number(self.committed));
        }
        self.pass_fences(ctx);
    }

    /// Removes an operation from the accounting and answers its request.
    fn finish_op(&mut self, ctx: &mut Ctx<'_>, op: PendingOp, refusal: Option<Refusal>) {
        let bytes = op.change.bytes();
        self.window_bytes -= bytes;
        ctx.node_state.shared.release_bytes(bytes);
        if self.index.get(&op.origin.key()) == Some(&op.number.count) {
            self.index.remove(&op.origin.key());
        }
        let Some(request) = op.request else { return };
        let answer = refusal.map_or(ChunkAnswer::Done { number: op.number }, ChunkAnswer::Refused);
        ctx.answer_change(request, answer, self.awaited(&op));
    }

    /// What an operation waits for, or waited for last.
    fn awaited(&self, op: &PendingOp) -> Awaited {
        if !op.awaits_members {
            return Awaited::Disk;
        }
        let lagging = self.streams.values().find(|stream| stream.acked_count < op.number.count);
        Awaited::Members { lagging: lagging.map(|stream| stream.member.node) }
    }

    /// Makes a retry the request that gets the result of its pending operation. Returns whether there is one.
    pub(crate) fn join_retry(&mut self, ctx: &mut Ctx<'_>, id: u64, origin: Origin, change: &Change) -> bool {
        let Some(&count) = self.index.get(&origin.key()) else { return false };
        let Some(op) = self
            .ops
            .get_mut(&count)
            .filter(|op| check!("a retry joins its pending operation", repeats(change, &op.change)))
        else {
            return false;
        };
        if let Some(older) = op.request.replace(id) {
            ctx.answer_change(older, ChunkAnswer::Refused(superseded()), self.awaited(&self.ops[&count]));
        }
        true
    }

    /// Forgets a cancelled request. Its operation continues.
    pub(crate) fn forget_request(&mut self, id: u64) {
        for op in self.ops.values_mut().filter(|op| op.request == Some(id)) {
            op.request = None;
        }
    }

    /// Makes the pending operations on a chunk end with a refusal, once reconciliation is over.
    pub(crate) fn fail_changes_of(&mut self, chunk: ChunkKey, refusal: &Refusal) {
        for op in self.ops.values_mut().filter(|op| op.span.touches(chunk)) {
            op.failed = Some(refusal.clone());
        }
    }

    /// Registers fences for the pending operations of the sessions that have `ended` with this map.
    pub(crate) fn fence(&mut self, ctx: &mut Ctx<'_>, ended: &BTreeMap<SessionId, VolumeId>) {
        let mut last_counts = BTreeMap::new();
        for (count, op) in &self.ops {
            if let Some(volume) = ended.get(&op.origin.session)
                && check!("a fence waits for pending operations")
            {
                last_counts.insert(Fence { version: ctx.map.version, volume: *volume }, *count);
            }
        }
        for (fence, count) in last_counts {
            self.fences.push((fence, count));
            *ctx.node_state.fences.entry(fence).or_default() += 1;
        }
    }

    /// Passes the fences whose operations are all committed.
    fn pass_fences(&mut self, ctx: &mut Ctx<'_>) {
        let committed = self.committed;
        self.fences.retain(|(fence, count)| {
            if *count <= committed {
                ctx.fence_passed(*fence);
            }
            *count > committed
        });
    }

    /// The fences that wait for operations.
    pub(crate) fn open_fences(&self) -> impl Iterator<Item = Fence> + '_ {
        self.fences.iter().map(|(fence, _)| *fence)
    }

    pub(crate) fn committed(&self) -> OpCount {
        self.committed
    }

    /// The greatest count assigned.
    pub(crate) fn last_count(&self) -> OpCount {
        OpCount(self.next_count.0 - 1)
    }

    /// The bytes of the pending operations.
    pub(crate) fn window_bytes(&self) -> usize {
        self.window_bytes
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.ops.is_empty()
    }

    /// Whether a pending operation changes a chunk.
    pub(crate) fn changes(&self, chunk: ChunkKey) -> bool {
        self.ops.values().any(|op| op.span.touches(chunk))
    }

    /// The count of the last pending operation that overlaps a span.
    pub(crate) fn last_overlapping(&self, span: &Span) -> Option<OpCount> {
        self.ops.iter().rev().find(|(_, op)| op.span.overlaps(span)).map(|(count, _)| *count)
    }

    /// The keys in which pending operations may create or delete versions.
    pub(crate) fn reshaped_keys(&self) -> impl Iterator<Item = KeyRange> + '_ {
        self.ops.values().filter(|op| op.reshapes).filter_map(|op| op.span.keys())
    }

    /// Whether this disk is still applying an operation to a chunk.
    pub(crate) fn is_applying(&self, chunk: ChunkKey) -> bool {
        self.applying().any(|op| op.span.touches(chunk))
    }

    /// The versions that this disk is still forking.
    pub(crate) fn forking(&self) -> impl Iterator<Item = ChunkKey> + '_ {
        self.applying().filter_map(|op| if let Change::Fork { chunk, .. } = op.change { Some(chunk) } else { None })
    }

    fn applying(&self) -> impl Iterator<Item = &PendingOp> {
        self.ops.values().filter(|op| !op.local_done && op.failed.is_none())
    }

    /// The chunks in which this disk refused an operation because of a damaged block.
    pub(crate) fn damaged_chunks(&self) -> impl Iterator<Item = ChunkKey> + '_ {
        let refused = self.ops.values().filter(|op| op.failed == Some(Refusal::BadBlock));
        refused.filter_map(|op| op.change.keys()).map(|keys| keys.first)
    }
}

// The members and their streams.
impl Pipeline {
    /// The other members that must hold an operation before it is acknowledged.
    pub(crate) fn counted(&self, base: &Base, bugs: InjectedBugs) -> Vec<MemberId> {
        let promoted = self.promoting().filter(|_| !bugs.has(InjectedBug::PromotionNotCounted));
        base.others_in_sync().chain(promoted).collect()
    }

    /// The members whose promotion was requested.
    pub(crate) fn promoting(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.promoting.keys().copied()
    }

    pub(crate) fn is_promoting(&self, member: MemberId) -> bool {
        self.promoting.contains_key(&member)
    }

    /// Requests the promotion of a member that holds all committed operations. From now on, commits wait for it too.
    pub(crate) fn promote(&mut self, base: &Base, ctx: &mut Ctx<'_>, member: MemberId) {
        let mut asked = ctx.now - ctx.config.limits.ask_again;
        ask_promotion(base, ctx, member, &mut asked);
        self.promoting.insert(member, asked);
    }

    /// Repeats the promotion requests. A timeout or refusal says nothing about an earlier request in flight.
    pub(crate) fn resend_promotions(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        for (member, asked) in &mut self.promoting {
            ask_promotion(base, ctx, *member, asked);
        }
    }

    pub(crate) fn stream(&self, member: MemberId) -> Option<&StreamOut> {
        self.streams.get(&member)
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = &StreamOut> {
        self.streams.values()
    }

    /// Opens a stream to a member, which begins with the first uncommitted operation.
    pub(crate) fn open_stream(&mut self, base: &Base, ctx: &mut Ctx<'_>, member: MemberId) {
        let mut stream = StreamOut::new(member, self.take_stream_id(), self.committed, ctx.now);
        for op in self.ops.values() {
            stream.push_operation(base, ctx, op.number, op.origin, &op.change, op.request);
        }
        self.streams.insert(member, stream);
    }

    fn take_stream_id(&mut self) -> u64 {
        let id = self.next_stream;
        self.next_stream += 1;
        id
    }

    /// Gives up the stream of a member that is not counted.
    pub(crate) fn drop_stream(&mut self, base: &Base, ctx: &mut Ctx<'_>, member: MemberId) {
        assert!(!base.view.in_sync.contains(&member), "a member in sync is never dropped by the primary");
        assert!(!self.is_promoting(member), "a member whose promotion was asked for counts");
        if let Some(stream) = self.streams.remove(&member) {
            stream.give_up(ctx);
        }
    }

    /// Closes all streams at the end of an era.
    pub(crate) fn close_streams(&mut self) {
        self.streams.clear();
    }

    /// Puts a part of a copy on a member's stream, ordered after every operation that is already on it.
    pub(crate) fn send_copy(
        &mut self,
        base: &Base,
        ctx: &mut Ctx<'_>,
        to: MemberId,
        part: &Change,
        permit: &Arc<Permit>,
    ) {
        let number = base.number(self.last_count());
        if let Some(stream) = self.streams.get_mut(&to) {
            stream.push_copy(base, ctx, number, part, permit);
        }
    }

    /// The leeway of the fullest among this disk and the counted members.
    pub(crate) fn leeway(&self, base: &Base, ctx: &Ctx<'_>) -> Leeway {
        let counted = self.counted(base, ctx.config.bugs);
        let members = counted.iter().filter_map(|member| self.streams.get(member));
        members.map(|stream| stream.leeway).fold(ctx.node_state.leeway(base.me.disk), Leeway::max)
    }

    /// Asks the members that last reported low space whether that is still so.
    pub(crate) fn poll_low_members(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        for stream in self.streams.values_mut() {
            stream.ask_whether_low(base, ctx);
        }
    }

    /// Asks a member for its position. Returns whether it has a stream.
    pub(crate) fn poll_member(&mut self, base: &Base, ctx: &mut Ctx<'_>, member: MemberId) -> bool {
        let Some(stream) = self.streams.get_mut(&member) else { return false };
        stream.ask(base, ctx);
        true
    }

    /// Asks the members on a node for their positions, unless their streams are at rest.
    pub(crate) fn poll_node(&mut self, base: &Base, ctx: &mut Ctx<'_>, node: NodeId) {
        for stream in self.streams.values_mut() {
            if stream.member.node == node && !stream.at_rest(base.settled) {
                stream.ask(base, ctx);
            }
        }
    }

    /// Asks the members whose replies are overdue, or whose settled numbers are stale.
    pub(crate) fn tick_streams(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        for stream in self.streams.values_mut() {
            stream.tick(base, ctx);
        }
    }

    /// Since when a member has owed an acknowledgement or a report.
    pub(crate) fn owed_since(&self, member: MemberId) -> Option<Instant> {
        let stream = self.stream(member).filter(|stream| !stream.is_empty()).map(|stream| stream.silent_since);
        let query = self.query().filter(|query| query.awaits(member)).map(|query| query.since);
        stream.into_iter().chain(query).min()
    }

    /// Restarts the members' timeouts after this node was paused.
    pub(crate) fn excuse(&mut self, now: Instant) {
        for stream in self.streams.values_mut() {
            stream.silent_since = now;
        }
        if let Some(query) = self.query_mut() {
            query.since = now;
        }
    }
}

// The invariants.
impl Pipeline {
    /// Asserts the invariants in this file's header, and that the totals match the operations.
    pub(crate) fn check(&self, base: &Base, node_state: &NodeState) {
        let id = base.group;
        let window: usize = self.ops.values().map(|op| op.change.bytes()).sum();
        assert_eq!(self.window_bytes, window, "{id}: the window is counted");
        for (count, op) in &self.ops {
            assert_eq!(op.number, base.number(*count), "{id}: an operation has a number of another epoch");
            assert!(op.number <= base.last, "{id}: {} was not given to the disk", op.number);
            assert!(op.request.is_none_or(|request| node_state.owes(request)), "{id}: {count} is answered early");
        }
        for (key, count) in &self.index {
            let is_pending = self.ops.get(count).is_some_and(|op| op.origin.key() == *key);
            assert!(is_pending, "{id}: a retry of {key:?} would join {count}, which is not its operation");
        }
        for (member, stream) in &self.streams {
            assert!(base.view.has(*member) && *member != base.me, "{id}: a stream to {member}, which is no member");
            assert!(stream.acked_count < self.next_count, "{id}: {member} holds an operation without a number");
            stream.check();
        }
        assert!(self.promoting().all(|member| base.view.syncing.contains(&member)), "{id}: promotes a stranger");
        if self.is_serving() {
            self.check_serving(base);
        }
    }

    fn check_serving(&self, base: &Base) {
        let id = base.group;
        let committed = self.committed;
        assert!(committed.max(self.hold) < self.next_count, "{id}: committed or held without a number");
        // A new epoch renumbers the pending operations, so the counts just above `committed` may be unused.
        let first = self.ops.keys().next().copied().unwrap_or(committed.next());
        assert!(first > committed, "{id}: {first} is committed and still pending");
        let from_first = (first.0..self.next_count.0).map(OpCount);
        assert!(self.ops.keys().copied().eq(from_first), "{id}: a count from {first} on is not pending");
        assert!(base.settled <= base.number(committed), "{id}: settled beyond committed");
        assert!(self.fences.iter().all(|(_, count)| *count > committed), "{id}: a fence waits for a committed count");
        let applying = base.tags().filter_map(|tag| if let Tag::Own(count) = tag { Some(count) } else { None });
        let unwritten = self.ops.iter().filter(|(_, op)| !op.local_done).map(|(count, _)| *count);
        assert!(unwritten.eq(applying), "{id}: the disk has other operations in flight than the pipeline waits for");
        for (member, stream) in &self.streams {
            let lacked = self.ops.keys().copied().filter(|count| *count > stream.acked_count);
            let carried = stream.counts().filter(|count| *count > committed);
            assert!(carried.eq(lacked), "{id}: {member} would miss an operation");
        }
        for member in base.others_in_sync().chain(self.promoting()) {
            let held = self.streams.get(&member).map(|stream| stream.acked_count);
            assert!(held >= Some(committed), "{id}: {committed} is committed, but {member} counts and holds {held:?}");
        }
    }

    /// Breaks an invariant, so that the next commit fails its assertion.
    #[cfg(test)]
    pub(crate) fn corrupt_committed(&mut self, count: OpCount) {
        self.committed = count;
    }
}

/// Sends a promotion request, unless the last one was `asked` recently.
fn ask_promotion(base: &Base, ctx: &mut Ctx<'_>, member: MemberId, asked: &mut Instant) {
    if ctx.now.since(*asked) >= ctx.config.limits.ask_again {
        *asked = ctx.now;
        ctx.ask_view(Request::Promote { group: base.group, epoch: base.view.epoch, member });
    }
}

/// Whether a retry asks for the same as an earlier change. A mark stands in for a change that was already applied.
pub(crate) fn repeats(retry: &Change, earlier: &Change) -> bool {
    match (retry, &earlier.as_requested()) {
        // The attempts of a copy differ in their bytes if its source has changed between them.
        (Change::Write { chunk, offset, bytes, .. }, Change::Write { chunk: of, offset: at, bytes: first, .. }) => {
            (chunk, offset, bytes.len()) == (of, at, first.len())
        }
        (_, requested) => requested == retry || *earlier == Change::Mark,
    }
}

/// Whether a change must wait for `min_in_sync` members. The marks of a group that was just given up need not: its reads
/// wait for them, and it may have no second disk. The same holds for the cuts of a comparison after a metadata restore,
/// and for a request without a session, which takes blocks back.
pub(crate) fn needs_writable_view(base: &Base, ctx: &Ctx<'_>, origin: Origin, change: &Change) -> bool {
    if origin == Origin::MEMBERS {
        return false;
    }
    let shard = match change {
        Change::MarkLost { chunk, .. }
        | Change::Cut { chunk, .. }
        | Change::CutLost { chunk, .. }
        | Change::DeleteChunk { chunk } => Some(chunk.volume.shard()),
        Change::Delete { volume, .. } => Some(volume.shard()),
        // In a volume with snapshots, a deletion may end with a tombstone, or with nothing left to do.
        Change::Replace { .. } | Change::Mark => origin.session.service_of(),
        _ => None,
    };
    shard.is_none_or(|shard| !ctx.map.unmarked.contains(&(shard, base.group)))
}

/// The refusal of a request whose retry has arrived.
pub(crate) fn superseded() -> Refusal {
    Refusal::NotServing { reason: "superseded by a retry of the same request".into() }
}

/// Maps a disk error to the client's refusal.
pub(crate) fn refusal(error: LocalError) -> Refusal {
    match error {
        LocalError::NoSpace => Refusal::NoSpace,
        LocalError::BadBlock => Refusal::BadBlock,
        LocalError::Failed => Refusal::Io,
    }
}
