//! Queues requests until the primary can assign them operation numbers.
//!
//! * A change waits while fewer than `min_in_sync` members are in sync, the window is full, its chunk is being copied,
//!   or a primary without peers has not heard from the metadata leader.
//! * It may then need answers from the disk, in this order: whether an earlier primary has applied it ([`Lookup`]),
//!   whether it would keep a part of a lost block (`edges.rs`), whether it has space on a nearly full disk
//!   (`space_check.rs`), and which versions its chunk has (`versions.rs`). Most changes need none of them.
//! * Beside other volumes, it also waits for its volume's share ([`crate::fair`]). Its session's later changes then wait
//!   behind it, and those of other sessions pass.
//! * The queues are bounded. A request that waits too long is refused with the reason.

use crate::change;
use crate::fair::pieces::Cut;
use crate::fair::{Applicant, Fairness, Pass};
use crate::families::Requester;
use crate::group::asker::Asker;
use crate::group::base::{Base, Tag};
use crate::group::edges::{Edges, LostBlocks};
use crate::group::pipeline::{NewOp, Pipeline, needs_writable_view, refusal, repeats, superseded};
use crate::group::repair::Repairs;
use crate::group::rounds::skips_round;
use crate::group::take_back::{TakeBack, note_cut};
use crate::group::versions::{Goal, Intent, Step, Versions};
use crate::group::waiting::{Lookup, UnnumberedRequest, Wanted};
use crate::local::{Change, KeyRange, LocalCommand, LocalError, LocalOutcome, Made, Origin};
use crate::node_state::Ctx;
use crate::plan::is_read;
use crate::span::Span;
use bytes::Bytes;
use holdfast_types::{ChunkKey, InjectedBug, Instant, OpCount, Sequence, SessionId, check};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::level::Feature;
use holdfast_wire::loss::Marks;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// The most changes that a group remembers per session, counting those at or above the session's floor. Matches the
/// metadata reply cache.
const RECENT_MAX: usize = holdfast_types::limits::ANSWERS_PER_SESSION_MAX;

/// What a group remembers of a session in an epoch.
#[derive(Debug, Default)]
struct SessionHistory {
    /// The highest floor that the session sent to this group.
    floor: Sequence,
    /// Its changes at or above the floor.
    recent: BTreeMap<Sequence, Recent>,
}

/// A change that this primary received.
#[derive(Debug)]
struct Recent {
    span: Span,
    /// The change is durable on all counted members and was acknowledged.
    committed: bool,
}

impl SessionHistory {
    fn raise_floor(&mut self, floor: Sequence) {
        if floor > self.floor {
            self.floor = floor;
            self.recent = self.recent.split_off(&floor);
        }
    }
}

/// The requests without a number, and what the primary remembers of their sessions.
#[derive(Debug, Default)]
pub(crate) struct RequestQueue {
    /// The changes, in the order of arrival.
    waiting: VecDeque<UnnumberedRequest>,
    waiting_reads: VecDeque<UnnumberedRequest>,
    /// The floor and recent changes of each session.
    sessions: BTreeMap<SessionId, SessionHistory>,
    versions: Versions,
    pub(crate) lost: LostBlocks,
}

impl RequestQueue {
    /// Examines a request whose session, epoch and group are already checked. Returns `None` if it is a retry that has
    /// joined the original.
    pub(crate) fn examine(
        &mut self,
        pipeline: &mut Pipeline,
        ctx: &mut Ctx<'_>,
        id: u64,
        request: ChunkRequest,
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<Option<UnnumberedRequest>, Refusal> {
        let ChunkRequest { session, sequence, tracking, ends, .. } = request;
        let origin = Origin { session, sequence, tracking, ends };
        let requester = Requester { session, layer: request.snapshot };
        let asker =
            Asker { id, origin, requester, is_acknowledged: request.is_acknowledged(), awaits_admission: false };
        let history = self.sessions.entry(request.session).or_default();
        history.raise_floor(request.floor);
        let tenant = ctx.tenant(session, request.op.volume());
        if !request.op.is_change() {
            let needs_round = !skips_round(ctx, &request);
            let wanted = Wanted::Read { op: request.op, needs_round };
            return Ok(Some(UnnumberedRequest::new(ctx, asker, tenant, wanted, deadline)));
        }
        if let ChunkOp::TakeBack { chunk, .. } = request.op {
            // It needs no place in a session's order, because a duplicate finds its blocks taken back.
            let wanted =
                Wanted::Change(change::from_client(&request.op, payload)?, Span::Keys(KeyRange::versions(chunk)));
            let waiting =
                UnnumberedRequest::new(ctx, Asker { origin: Origin::MEMBERS, ..asker }, tenant, wanted, deadline);
            return Ok(Some(UnnumberedRequest { take_back: Some(TakeBack::Due), ..waiting }));
        }
        if !request.session.is_service() && request.sequence == Sequence(0) {
            return Err(Refusal::Malformed);
        }
        // This applies to the metadata service too: a delayed duplicate of a cut would remove later writes.
        if check!("a change is below its session's floor", request.sequence < history.floor)
            && !ctx.config.bugs.has(InjectedBug::FloorIgnored)
        {
            return Err(Refusal::StaleSequence);
        }
        let mut change = change::from_client(&request.op, payload)?;
        if self.joins(pipeline, ctx, id, origin, &change) {
            return Ok(None);
        }
        let mut span = if let ChunkOp::Collect { range } = request.op { Span::Keys(range) } else { Span::of(&change) };
        let recent = self.sessions.get(&origin.session).and_then(|history| history.recent.get(&origin.sequence));
        let seen = recent.is_some();
        let committed = recent.is_some_and(|recent| recent.committed);
        if request.session.is_service() {
            // An earlier request that still waits, for a listing or a copy, must not take effect after this one.
            self.refuse_stale(ctx, |other| {
                other.asker.origin.session == session && other.asker.origin.sequence < request.floor
            });
        } else {
            self.in_session_order(ctx, origin, span)?;
        }
        let mut lookup = Lookup::Done;
        if check!("a committed change is not applied again", committed) {
            // A retry after a lost reply, or a delayed duplicate. Other sessions may have written since.
            change = Change::Mark;
            span = Span::Nothing;
        } else if check!(
            "a contended retry is looked up on the disk",
            origin.tracking == Tracking::Contended && (request.repeated || seen)
        ) {
            lookup = Lookup::Due;
        }
        Ok(Some(UnnumberedRequest {
            lookup,
            ..UnnumberedRequest::new(ctx, asker, tenant, Wanted::Change(change, span), deadline)
        }))
    }

    /// Queues a request, unless the queues are full. `reading` is the number of reads in flight.
    pub(crate) fn enqueue(
        &mut self,
        ctx: &mut Ctx<'_>,
        waiting: UnnumberedRequest,
        reading: usize,
    ) -> Result<(), Refusal> {
        let limits = &ctx.config.limits;
        let busy = || Refusal::NotServing { reason: "too many requests are queued".into() };
        match &waiting.wanted {
            Wanted::Read { .. } => {
                if self.waiting_reads.len() + reading >= limits.waiting_requests {
                    return Err(busy());
                }
                self.waiting_reads.push_back(waiting);
            }
            Wanted::Change(change, _) => {
                // A flood's waiting changes leave an eighth to the other volumes.
                let is_backlogged = ctx.node_state.fairness.is_backlogged(waiting.tenant)
                    || self.waiting.iter().any(|other| other.tenant == waiting.tenant && other.pieces.has_begun());
                let share = |limit: usize| if is_backlogged { limit - limit / 8 } else { limit };
                if self.waiting.len() >= share(limits.waiting_requests)
                    || !ctx.node_state.shared.reserve_bytes(change.bytes(), share(limits.node_bytes))
                {
                    return Err(busy());
                }
                self.waiting.push_back(waiting);
            }
        }
        Ok(())
    }

    /// Records that the newest change, if it is still queued after its arrival, now waits for its turn.
    pub(crate) fn begin_wait(&mut self, id: u64) {
        if let Some(waiting) = self.waiting.back_mut().filter(|waiting| waiting.asker.id == id) {
            waiting.asker.awaits_admission = true;
        }
    }

    /// Handles the result of a lookup: whether an earlier primary applied a retried change. Returns whether the change
    /// can now proceed.
    pub(crate) fn looked_up(
        &mut self,
        ctx: &mut Ctx<'_>,
        session: SessionId,
        sequence: Sequence,
        result: Result<LocalOutcome, LocalError>,
    ) -> bool {
        let asked = |waiting: &UnnumberedRequest| waiting.is_from(session, sequence) && waiting.lookup == Lookup::Asked;
        let Some(at) = self.waiting.iter().position(asked) else { return false };
        let waiting = &mut self.waiting[at];
        let refused = match result {
            Ok(LocalOutcome::Contended { made: Made::No }) => {
                waiting.lookup = Lookup::Done;
                return true;
            }
            Ok(LocalOutcome::Contended { made: Made::Stands | Made::Cut }) => {
                // Replicate a mark instead, so the reply waits until all counted members hold what this disk holds.
                ctx.node_state.shared.release_bytes(waiting.bytes());
                waiting.wanted = Wanted::Change(Change::Mark, Span::Nothing);
                waiting.lookup = Lookup::Done;
                return true;
            }
            Ok(LocalOutcome::Contended { made: Made::Unknown }) => Refusal::Unknown,
            Ok(other) => unreachable!("{other:?} does not say whether a change was made"),
            Err(error) => refusal(error),
        };
        if let Some(waiting) = self.waiting.remove(at) {
            ctx.node_state.shared.release_bytes(waiting.bytes());
            ctx.refuse(waiting.asker.id, refused);
        }
        false
    }

    /// Schedules the lookups in flight again, after their disk commands were abandoned.
    pub(crate) fn look_up_again(&mut self) {
        self.versions.forget();
        self.lost.doubt_all();
        self.waiting.iter_mut().for_each(UnnumberedRequest::begin_again);
    }

    /// Merges a retry with the same change if it is queued or in flight. Only the newest request gets the result.
    fn joins(&mut self, pipeline: &mut Pipeline, ctx: &mut Ctx<'_>, id: u64, origin: Origin, change: &Change) -> bool {
        if pipeline.join_retry(ctx, id, origin, change) {
            return true;
        }
        let waits = |waiting: &&mut UnnumberedRequest| match &waiting.wanted {
            Wanted::Change(other, _) => waiting.asker.origin.key() == origin.key() && repeats(change, other),
            Wanted::Read { .. } => false,
        };
        if let Some(waiting) = self.waiting.iter_mut().find(waits)
            && check!("a retry replaces a waiting change")
        {
            let older = std::mem::replace(&mut waiting.asker.id, id);
            ctx.refuse(older, superseded());
            return true;
        }
        false
    }

    /// Refuses delayed duplicates. A session sends a change only after all overlapping ones were answered, so an
    /// overlapping change that arrives later with a lower sequence is a duplicate and must not undo its successor. The
    /// floor does not catch this, because a slow change to another chunk can keep it low.
    ///
    /// Remembering only this epoch suffices, because a session's requests never go back to an older epoch.
    fn in_session_order(&mut self, ctx: &mut Ctx<'_>, origin: Origin, span: Span) -> Result<(), Refusal> {
        let Origin { session, sequence, .. } = origin;
        let history = self.sessions.entry(session).or_default();
        let later = history.recent.range((Bound::Excluded(sequence), Bound::Unbounded));
        if check!("a change arrives after a later one", later.into_iter().any(|(_, other)| other.span.overlaps(&span)))
        {
            return Err(Refusal::StaleSequence);
        }
        if history.recent.len() >= RECENT_MAX && !history.recent.contains_key(&sequence) {
            return Err(Refusal::NotServing { reason: "the session has too many changes above its floor".into() });
        }
        history.recent.entry(sequence).or_insert(Recent { span, committed: false });
        self.refuse_stale(ctx, |other| {
            other.asker.origin.session == session && other.asker.origin.sequence < sequence && other.overlaps(&span)
        });
        Ok(())
    }

    fn refuse_stale(&mut self, ctx: &mut Ctx<'_>, is_stale: impl Fn(&UnnumberedRequest) -> bool) {
        self.waiting.retain(|waiting| {
            let is_stale = check!("a waiting change becomes stale", is_stale(waiting));
            if is_stale {
                ctx.node_state.shared.release_bytes(waiting.bytes());
                ctx.refuse(waiting.asker.id, Refusal::StaleSequence);
            }
            !is_stale
        });
    }

    /// Takes the oldest queued read.
    pub(crate) fn next_read(&mut self) -> Option<UnnumberedRequest> {
        self.waiting_reads.pop_front()
    }

    /// Handles a listing of versions. The store fails as a whole if it cannot list.
    pub(crate) fn versions_listed(&mut self, number: u64, result: Result<LocalOutcome, LocalError>) {
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.planning.awaits(number))
            && let Ok(LocalOutcome::Versions { versions, through }) = result
        {
            waiting.planning.on_listed(versions, through);
        }
    }

    /// Handles the disk's answer to which blocks of a request's chunk are given up.
    pub(crate) fn marks_listed(&mut self, id: u64, result: Result<LocalOutcome, LocalError>) {
        let waiting = self.waiting.iter_mut().find(|waiting| waiting.asker.id == id);
        if let Some(take_back) = waiting.and_then(|waiting| waiting.take_back.as_mut()) {
            take_back.on_answer(result);
        }
    }

    /// Handles the answer to whether a change's blocks have space. The store fails as a whole if it cannot tell.
    pub(crate) fn covered(
        &mut self,
        ctx: &Ctx<'_>,
        session: SessionId,
        sequence: Sequence,
        result: &Result<LocalOutcome, LocalError>,
    ) {
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.is_from(session, sequence)) {
            waiting.space.on_answer(ctx, waiting.asker.requester, result);
        }
    }

    /// Handles the read of a block that a change would keep a part of.
    pub(crate) fn edge_read(
        &mut self,
        ctx: &Ctx<'_>,
        session: SessionId,
        sequence: Sequence,
        block: u32,
        result: &Result<LocalOutcome, LocalError>,
    ) {
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.is_from(session, sequence)) {
            if let Wanted::Change(change, _) = &waiting.wanted {
                waiting.edges.on_read(&self.lost, ctx, change, block, result);
            }
        }
    }

    /// Numbers the queued changes that can proceed.
    pub(crate) fn number_changes(
        &mut self,
        pipeline: &mut Pipeline,
        repairs: &mut Repairs,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
    ) {
        let mut at = 0;
        // The sessions that have a change which waits for its volume's share, or for one of its pieces.
        let mut delayed = BTreeSet::new();
        while at < self.waiting.len() && pipeline.has_room(ctx) {
            let Wanted::Change(change, span) = &self.waiting[at].wanted else { break };
            if !pipeline.may_number(base, ctx) && needs_writable_view(base, ctx, self.waiting[at].asker.origin, change)
            {
                at += 1;
                continue;
            }
            let held = span.keys().is_some_and(|keys| repairs.holds_any(keys));
            let blocked =
                check!("a change waits for its chunk's copy", held) && !ctx.config.bugs.has(InjectedBug::CopyNotHeld);
            if blocked || self.waiting[at].lookup != Lookup::Done {
                self.look_up(base, ctx, at);
                at += 1;
                continue;
            }
            let UnnumberedRequest { asker, tenant, pieces, arrived, .. } = self.waiting[at];
            let may_ask = !delayed.contains(&asker.origin.session) && !pieces.is_in_flight(pipeline.committed());
            let applicant = Applicant { tenant, group: base.group, arrived };
            let admit = || ctx.node_state.fairness.admit(applicant, base.view.members(), ctx.now);
            let Some(pass) = may_ask.then(admit).flatten() else {
                delayed.insert(asker.origin.session);
                self.waiting[at].on_delayed(ctx);
                at += 1;
                continue;
            };
            match self.plan(pipeline, base, ctx, at) {
                Ok(Some(mut step)) => {
                    note_cut(base, &mut step);
                    let ops = self.take_step(pipeline, ctx, at, step, &pass);
                    self.number(pipeline, repairs, base, ctx, ops, pass);
                }
                Ok(None) => at += 1,
                Err(refusal) => {
                    let Some(waiting) = self.waiting.remove(at) else { break };
                    if let Edges::Damaged(version) = waiting.edges {
                        repairs.hold_damaged(version);
                    }
                    ctx.node_state.shared.release_bytes(waiting.bytes());
                    ctx.refuse(waiting.asker.id, refusal);
                }
            }
        }
    }

    /// The operations that a queued change calls for now. `None` if it waits for the disk or for commits.
    fn plan(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        at: usize,
    ) -> Result<Option<Step>, Refusal> {
        let UnnumberedRequest {
            wanted: Wanted::Change(change, span), asker, planning, space, edges, take_back, ..
        } = &mut self.waiting[at]
        else {
            return Ok(None);
        };
        if let Some(take_back) = take_back {
            // Its fork may hide a version that counts as writable.
            let step = take_back.step(pipeline, base, ctx, asker.id, change)?;
            return Ok(step.inspect(|_| self.versions.forget()));
        }
        if !edges.admit(&self.lost, base, ctx, *asker, change)? {
            return Ok(None);
        }
        // Mounts before release 0.6.0 do not say which writes they have acknowledged.
        let may_be_acknowledged = !ctx.has(Feature::MemberReserves) && !matches!(change, Change::Allocate { .. });
        let may_use_reserve = asker.is_acknowledged || may_be_acknowledged;
        if change.needs(0).is_some() && !pipeline.leeway(base, ctx).takes(may_use_reserve) {
            pipeline.poll_low_members(base, ctx);
            if !space.admits(base, ctx, *asker, change)? {
                return Ok(None);
            }
        }
        // In a volume without snapshots or clones, the change is the only operation.
        let only = |change| Ok(Some(Step { leading: Vec::new(), last: Some(change), reshapes: true }));
        let family = span.keys().and_then(|keys| Some((keys, ctx.node_state.families.get(keys.first.volume)?)));
        if let Change::MarkLost { chunk, .. } = *change
            && !is_read(family.as_ref().map(|(_, readers)| &**readers), chunk.born)
        {
            return only(Change::MarkLost { chunk, marks: Marks::NONE });
        }
        if let (&Change::DeleteVolume { volume }, None) = (&*change, &family) {
            return self.versions.delete_volume(pipeline, base, ctx, volume, planning);
        }
        let Some((keys, readers)) = family else { return only(change.clone()) };
        // Otherwise it goes to the volume's newest layer, its `head`, and may need a new version of the chunk first.
        let requester = asker.requester;
        let head = requester.member(ctx.map, &readers).and_then(|member| readers.family().volumes().get(&member));
        let is_service = requester.session.is_service();
        let intent = match (&*change, head.copied()) {
            (Change::Mark, _) => Intent::Collect,
            (Change::MarkLost { chunk, .. }, _) => Intent::Change(chunk.born),
            (Change::DeleteVolume { .. }, _) => return Err(Refusal::Forbidden),
            (Change::Delete { from, .. }, _) if is_service && from.0 == 0 => {
                Intent::Erase { layer: requester.layer, keeps_contenders: false }
            }
            (Change::Delete { from, .. }, Some(layer)) => Intent::Erase { layer, keeps_contenders: from.0 > 0 },
            (_, Some(head)) => Intent::Change(head),
            // The volume was deleted or rolled back.
            (_, None) if is_service => return only(Change::Mark),
            (_, None) => return Err(Refusal::Forbidden),
        };
        let goal = Goal { request: asker.named_by_lookups(), intent, change, keys };
        Ok(self.versions.step(pipeline, base, ctx, &readers, goal, planning))
    }

    /// The operations of a step. With the last piece of its change, the request leaves the queue.
    fn take_step(&mut self, pipeline: &Pipeline, ctx: &mut Ctx<'_>, at: usize, step: Step, pass: &Pass) -> Vec<NewOp> {
        let Step { leading, last, reshapes } = step;
        let unanswered = |origin, change| NewOp { origin, change, request: None, reshapes, is_piece: false };
        let mut ops: Vec<_> = leading.into_iter().map(|change| unanswered(Origin::MEMBERS, change)).collect();
        let Some(last) = last else { return ops };
        self.lost.doubt_replaced(&last);
        let waiting = &mut self.waiting[at];
        let Asker { id, origin, .. } = waiting.asker;
        match waiting.cut(ctx, last, pass.room_bytes()) {
            Cut::Piece(piece) => {
                let count = OpCount(pipeline.last_count().0 + ops.len() as u64 + 1);
                waiting.on_piece_numbered(ctx, piece.bytes(), count);
                ctx.node_state.shared.reserve_bytes(piece.bytes(), usize::MAX);
                // It names its session, so that a fence waits for it. A piece of an overwrite is recorded too, because
                // the session may end before the rest is stored.
                let origin = match origin.tracking {
                    Tracking::Overwrite => Origin { ends: false, ..origin },
                    Tracking::Untracked | Tracking::Contended => Origin { session: origin.session, ..Origin::MEMBERS },
                };
                ops.push(NewOp { is_piece: true, ..unanswered(origin, piece) });
            }
            Cut::Rest(rest) => {
                ctx.node_state.shared.release_bytes(waiting.bytes() - rest.bytes());
                ops.push(NewOp {
                    origin,
                    change: waiting.edges.adapt(rest),
                    request: Some(id),
                    reshapes,
                    is_piece: false,
                });
                self.waiting.remove(at);
            }
        }
        ops
    }

    /// Numbers operations, and counts them against their volume's windows.
    fn number(
        &mut self,
        pipeline: &mut Pipeline,
        repairs: &mut Repairs,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        ops: Vec<NewOp>,
        pass: Pass,
    ) {
        let weight = ops.iter().map(|op| Fairness::weight(op.change.bytes())).sum();
        for op in ops {
            if let Change::Fork { chunk, from, .. } = op.change
                && !ctx.config.bugs.has(InjectedBug::ForkNotCompared)
            {
                repairs.on_fork(chunk, from);
            }
            let span = Span::of(&op.change);
            if let Some(keys) = span.keys().filter(|_| op.reshapes) {
                let near = |waiting: &&mut UnnumberedRequest| waiting.overlaps(&Span::Keys(keys));
                for waiting in self.waiting.iter_mut().filter(near) {
                    waiting.planning.disturb(keys);
                }
            }
            if let Some(keys) = span.keys().filter(|_| base.has_marks) {
                let near = self.waiting.iter_mut().filter(|waiting| waiting.overlaps(&Span::Keys(keys)));
                near.filter_map(|waiting| waiting.take_back.as_mut()).for_each(TakeBack::disturb);
            }
            pipeline.append(base, ctx, op);
        }
        ctx.node_state.fairness.charge(pass, base.group, pipeline.last_count(), weight, ctx.now);
    }

    /// Starts the disk lookup for a queued change, if one is due.
    fn look_up(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, at: usize) {
        let waiting = &mut self.waiting[at];
        let Wanted::Change(change, _) = &waiting.wanted else { return };
        let Some(keys) = change.keys().filter(|_| waiting.lookup == Lookup::Due) else { return };
        waiting.lookup = Lookup::Asked;
        let (session, sequence) = waiting.asker.origin.key();
        let command = LocalCommand::Contended { group: base.group, chunk: keys.first, session, sequence };
        waiting.asker.look_up(base, ctx, keys.first.volume, command, Tag::Contended(session, sequence));
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting.iter().map(UnnumberedRequest::bytes).sum()
    }

    /// Whether no request is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.waiting_reads.is_empty()
    }

    /// Whether a queued change touches a chunk.
    pub(crate) fn changes(&self, chunk: ChunkKey) -> bool {
        self.waiting.iter().any(|waiting| matches!(&waiting.wanted, Wanted::Change(_, span) if span.touches(chunk)))
    }

    /// Records that a change was acknowledged.
    pub(crate) fn acknowledged(&mut self, origin: Origin) {
        let recent =
            self.sessions.get_mut(&origin.session).and_then(|history| history.recent.get_mut(&origin.sequence));
        if let Some(recent) = recent {
            recent.committed = true;
        }
    }

    /// Forgets the sessions that the map no longer lists.
    pub(crate) fn forget_ended(&mut self, ctx: &Ctx<'_>) {
        let is_unlisted = |session: SessionId| session.is_service() || session == SessionId::NONE;
        self.sessions.retain(|session, _| is_unlisted(*session) || ctx.map.session(*session).is_some());
    }

    /// Drops the requests that `which` selects, changes first, and returns their ids.
    pub(crate) fn take_where(
        &mut self,
        ctx: &mut Ctx<'_>,
        which: impl Fn(u64, SessionId, Instant) -> bool,
    ) -> Vec<u64> {
        let mut taken = Vec::new();
        for queue in [&mut self.waiting, &mut self.waiting_reads] {
            queue.retain(|waiting| {
                let goes = which(waiting.asker.id, waiting.asker.origin.session, waiting.expires);
                if goes {
                    ctx.node_state.shared.release_bytes(waiting.bytes());
                    taken.push(waiting.asker.id);
                }
                !goes
            });
        }
        taken
    }
}
