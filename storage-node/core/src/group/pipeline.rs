//! The primary's replication state: the numbered operations, and the streams that carry them to the members.
//!
//! * *Counted* members are the in-sync ones, and each syncing one from its promotion request until a map decides.
//! * Every operation of this era up to `committed` is durable here and on every counted member. Only then is it
//!   acknowledged.
//! * `settled` follows `committed`, but enters a new epoch only once everything pending from older epochs is durable
//!   everywhere again (`hold`). Otherwise a successor would skip chunks in which members may still differ.
//! * A count is assigned once per epoch, and counts rise across epochs.
//! * The member with the greatest number holds everything. Marks (operations that change nothing) keep that true when
//!   no client writes: one follows each reconciliation, one begins each epoch that takes no writes, and one precedes
//!   each promotion. The metadata leader relies on this to tell a restored copy of a disk from the members that kept
//!   their data.

use crate::group::base::{Base, Tag};
use crate::group::query::Query;
use crate::group::stream::StreamOut;
use crate::local::{Change, LocalError, LocalOp, Origin};
use crate::node_state::{Ctx, Fence};
use crate::span::Span;
use bytes::Bytes;
use holdfast_types::{InjectedBug, InjectedBugs, Instant, MemberId, OpCount, OpNumber, Sequence, SessionId, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, Refusal};
use std::collections::BTreeMap;

/// The primary's phase. `primary.rs` has the diagram.
#[derive(Debug)]
pub(crate) enum Phase {
    /// Waits for this disk's changes of older eras.
    Draining,
    /// Asks the members in sync what may differ.
    Querying(Query),
    /// Makes them identical.
    Repairing,
    /// Serves clients.
    Serving,
}

/// A numbered operation that is not committed yet.
#[derive(Debug)]
pub(crate) struct PendingOp {
    pub(crate) number: OpNumber,
    pub(crate) origin: Origin,
    pub(crate) change: Change,
    pub(crate) span: Span,
    /// The request to answer, if one is still waiting.
    pub(crate) request: Option<u64>,
    /// It may create or delete a version of a chunk.
    pub(crate) reshapes: bool,
    /// Durable on this disk.
    pub(crate) local_done: bool,
    /// It was numbered in an older epoch as well, so it may be on the disk already.
    pub(crate) again: bool,
    /// The local disk refused it. The refusal is sent only after reconciliation has undone it on the other members.
    pub(crate) failed: Option<Refusal>,
}

/// What every part of a primary works on.
#[derive(Debug)]
pub(crate) struct Pipeline {
    pub(crate) phase: Phase,
    pub(crate) next_count: OpCount,
    pub(crate) committed: OpCount,
    /// `settled` does not advance until this count is committed.
    pub(crate) hold: OpCount,
    /// The mark that began this era, if one did.
    era_mark: Option<OpCount>,
    pub(crate) ops: BTreeMap<OpCount, PendingOp>,
    /// Pending operations by session and sequence, for matching retries.
    pub(crate) index: BTreeMap<(SessionId, Sequence), OpCount>,
    /// Bytes of `ops`.
    pub(crate) window_bytes: usize,
    pub(crate) streams: BTreeMap<MemberId, StreamOut>,
    pub(crate) next_stream: u64,
    /// Members whose promotion was requested, and the time of the last request.
    pub(crate) promoting: BTreeMap<MemberId, Instant>,
    /// Fences, and the count up to which each waits for operations.
    pub(crate) fences: Vec<(Fence, OpCount)>,
    /// The local replica is damaged and could not be repaired, so this primary should step down.
    pub(crate) steps_down: bool,
}

impl Pipeline {
    /// A pipeline that knows nothing of the group's last operations yet.
    pub(crate) fn new(base: &Base) -> Self {
        Self {
            phase: Phase::Draining,
            next_count: base.last.count.next(),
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

    pub(crate) fn is_serving(&self) -> bool {
        match self.phase {
            Phase::Serving => true,
            Phase::Draining | Phase::Querying(_) | Phase::Repairing => false,
        }
    }

    /// The members in sync other than this one.
    pub(crate) fn others(base: &Base) -> impl Iterator<Item = MemberId> + '_ {
        base.view.in_sync.iter().copied().filter(|member| *member != base.me)
    }

    /// The other members that must hold an operation before it is acknowledged.
    pub(crate) fn counted(&self, base: &Base, bugs: InjectedBugs) -> Vec<MemberId> {
        let promoted = self.promoting.keys().copied().filter(|_| !bugs.has(InjectedBug::PromotionNotCounted));
        Self::others(base).chain(promoted).collect()
    }

    /// Returns the refusal for clients if too few members are in sync to acknowledge anything.
    pub(crate) fn too_few(&self, base: &Base, ctx: &Ctx<'_>) -> Option<Refusal> {
        let few = base.view.in_sync.len() < ctx.map.min_in_sync_of(base.group);
        few.then(|| Refusal::NotServing { reason: self.reason(base, ctx) })
    }

    /// Whether the window and the view allow another operation.
    pub(crate) fn may_number(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        let limits = &ctx.config.limits;
        base.view.in_sync.len() >= ctx.map.min_in_sync_of(base.group)
            && self.ops.len() < limits.window_ops
            && self.window_bytes < limits.window_bytes
    }

    /// Whether this disk or a counted member is low on space.
    pub(crate) fn is_low(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        let low = |member: &MemberId| self.streams.get(member).is_some_and(|stream| stream.low);
        ctx.node_state.low.contains(&base.me.disk) || self.counted(base, ctx.config.bugs).iter().any(low)
    }

    /// Whether a primary without peers must pause. No peer can refuse it, so it needs recent contact with the leader.
    pub(crate) fn solo_stopped(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        self.counted(base, ctx.config.bugs).is_empty() && !ctx.leader_near()
    }

    /// A human-readable reason why requests are waiting.
    pub(crate) fn reason(&self, base: &Base, ctx: &Ctx<'_>) -> String {
        let (have, need) = (base.view.in_sync.len(), ctx.map.min_in_sync_of(base.group));
        match self.phase {
            Phase::Draining | Phase::Querying(_) | Phase::Repairing => "reconciling after a view change".into(),
            Phase::Serving if have < need => format!("{have} members in sync, writes need {need}"),
            Phase::Serving if self.solo_stopped(base, ctx) => "no recent contact with the metadata leader".into(),
            Phase::Serving => "waiting for members".into(),
        }
    }

    /// Whether clients are blocked until this group's repairs finish.
    pub(crate) fn is_urgent(&self, base: &Base, ctx: &Ctx<'_>) -> bool {
        !self.is_serving() || base.view.in_sync.len() < ctx.map.min_in_sync_of(base.group)
    }

    /// Numbers a mark, unless the group accepts writes and has never had an operation. Returns the greatest count
    /// assigned.
    pub(crate) fn mark(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) -> OpCount {
        if self.next_count > OpCount(1) || self.too_few(base, ctx).is_some() {
            self.sequence(base, ctx, Origin::MEMBERS, Change::Mark, None);
        }
        OpCount(self.next_count.0 - 1)
    }

    /// Records on the members' disks that this primary serves.
    pub(crate) fn mark_era(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        self.era_mark = Some(self.mark(base, ctx));
    }

    /// Whether the mark that began this era is not yet durable on this disk. Until it is, no syncing member gets a
    /// number of this era, and a view that takes no writes answers no read. Otherwise the leader could prefer a former
    /// member after a crash.
    pub(crate) fn is_unmarked(&self) -> bool {
        self.era_mark.and_then(|count| self.ops.get(&count)).is_some_and(|op| !op.local_done)
    }

    /// Opens a stream to a member that holds all committed operations.
    pub(crate) fn open_stream(&mut self, member: MemberId, now: Instant) {
        let id = self.next_stream;
        self.next_stream += 1;
        self.streams.insert(member, StreamOut::new(member, id, self.committed, now));
    }

    /// Numbers a change, and submits it to the disk and to every stream.
    pub(crate) fn sequence(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        origin: Origin,
        change: Change,
        request: Option<u64>,
    ) {
        let count = self.next_count;
        self.next_count = count.next();
        let number = base.number(count);
        assert!(number > base.last || ctx.config.bugs.any(), "{} {number} does not follow {}", base.group, base.last);
        let settled = base.settled;
        let op = LocalOp { group: base.group, number, settled, origin, change: change.clone() };
        base.apply(ctx, op, Tag::Own(count));
        ctx.node_state.counters.changes_while_promoting += u64::from(!self.promoting.is_empty());
        for stream in self.streams.values_mut() {
            if ctx.config.bugs.has(InjectedBug::SyncingForgotten) && base.view.syncing.contains(&stream.member) {
                stream.acked_count = count;
                continue;
            }
            stream.push(base, ctx, number, origin, &change, None);
        }
        self.window_bytes += change.bytes();
        if origin.sequence != Sequence(0) {
            self.index.insert(origin.key(), count);
        }
        let span = Span::of(&change);
        let pending = PendingOp {
            number,
            origin,
            change,
            span,
            request,
            reshapes: true,
            local_done: false,
            again: false,
            failed: None,
        };
        self.ops.insert(count, pending);
    }

    /// Removes an operation from the accounting and answers its request.
    pub(crate) fn finish_op(&mut self, ctx: &mut Ctx<'_>, op: PendingOp, refusal: Option<Refusal>) {
        let bytes = op.change.bytes();
        self.window_bytes -= bytes;
        ctx.node_state.shared.release_bytes(bytes);
        if self.index.get(&op.origin.key()) == Some(&op.number.count) {
            self.index.remove(&op.origin.key());
        }
        let Some(request) = op.request else { return };
        match refusal {
            None => ctx.answer(request, ChunkAnswer::Done { number: op.number }, Bytes::new()),
            Some(refusal) => ctx.refuse(request, refusal),
        }
    }

    /// Registers fences for the pending operations of the sessions that have `ended` with this map.
    pub(crate) fn fence(&mut self, ctx: &mut Ctx<'_>, ended: &BTreeMap<SessionId, VolumeId>) {
        let mut last_counts = BTreeMap::new();
        for (count, op) in &self.ops {
            if let Some(volume) = ended.get(&op.origin.session) {
                last_counts.insert(Fence { version: ctx.map.version, volume: *volume }, *count);
            }
        }
        for (fence, count) in last_counts {
            self.fences.push((fence, count));
            *ctx.node_state.fences.entry(fence).or_default() += 1;
        }
    }

    /// Passes the fences whose operations are all committed.
    pub(crate) fn pass_fences(&mut self, ctx: &mut Ctx<'_>) {
        let committed = self.committed;
        self.fences.retain(|(fence, count)| {
            if *count <= committed {
                ctx.fence_passed(*fence);
            }
            *count > committed
        });
    }
}

/// Maps a disk error to the client's refusal.
pub(crate) fn refusal(error: LocalError) -> Refusal {
    match error {
        LocalError::NoSpace => Refusal::NoSpace,
        LocalError::BadBlock => Refusal::BadBlock,
        LocalError::Failed => Refusal::Io,
    }
}
