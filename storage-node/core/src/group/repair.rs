//! Makes one member's chunks equal to the primary's: a few after a view change, all of them in a resync.
//!
//! ```text
//! list a batch here ──▶ Compare ──▶ Differences ──▶ for each chunk: hold it, wait for its local changes, get its
//!       ▲                                           checksums, read the differing blocks, stream them, release it
//!       └───────────────── batch done ◀───────────────────────────────────────────────────┘
//! ```
//! * No operation on a chunk is numbered while its copy is read and put on the stream, so an old block never overwrites
//!   a newer one.
//! * The member's digests and checksums may be older or newer than the primary's. This is safe because the operations
//!   in between are also on the stream, and changes are positional: replaying them has no further effect.
//! * A fork is the exception, because its result depends on the member's older version. Unless that version is known
//!   to be equal, the new one is compared after this disk has created it.
//! * A version above layer 0 is replaced atomically, because a part of it would hide the older one. It shares blocks with
//!   the older one, which is therefore copied first.
//! * Blocks that no member can supply are copied as lost. The chunk is checked again while it is held, because they may
//!   have been overwritten or repaired since.
//! * A copy starts on this group's ticket ([`crate::pace`]), which bounds the bytes in flight to a node across all
//!   groups.
//! * Under continuous writes, a slower member would never hold all committed operations. A [`Brake`] therefore slows
//!   commits down until it does.

use crate::group::base::{Base, Tag};
use crate::group::brake::Brake;
use crate::group::checks::Checks;
use crate::group::compare::CompareId;
use crate::group::copies::{Read, Source};
use crate::group::pipeline::Pipeline;
use crate::group::verification::Verified;
use crate::local::{BadBlock, Change, ChunkSummary, KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::pace::{CopyTicket, Permit};
use bytes::Bytes;
use holdfast_types::{ChunkKey, InjectedBug, Instant, MemberId, OpCount, SnapshotNumber, check};
use holdfast_wire::group::{COMPARE_CHUNKS_MAX, ChunkDigest, Difference, GroupBody};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// A disk that takes longer to read a chunk is hung, or so busy that other disks should copy meanwhile.
const HANGS: Duration = Duration::from_millis(500);

/// A repair in progress.
#[derive(Debug)]
pub(crate) struct Repair {
    /// Keys not compared yet, in the order of their comparison.
    ranges: VecDeque<KeyRange>,
    step: Step,
    /// Lengths of the local chunks in the last listing.
    lengths: BTreeMap<ChunkKey, u32>,
    /// Chunks that differ and are not being copied yet.
    todo: VecDeque<Difference>,
    copying: BTreeMap<ChunkKey, Copying>,
    /// The blocks of those chunks that may be copied as lost.
    lost: BTreeMap<ChunkKey, Vec<BadBlock>>,
    next_id: u64,
    brake: Brake,
    /// In a resync: the mark that follows the last copy.
    pub(crate) end_mark: Option<OpCount>,
}

#[derive(Debug)]
enum Step {
    /// The next batch is to be listed.
    Idle,
    /// This disk lists.
    Listing,
    /// The member compares.
    Asked { question: Box<GroupBody>, asked_at: Instant, since: Instant },
}

#[derive(Debug)]
struct Copying {
    theirs: Difference,
    /// The local blocks that cannot be read.
    lost: Vec<BadBlock>,
    stage: Stage,
    permit: Permit,
    began: Instant,
}

#[derive(Debug)]
enum Stage {
    /// Waiting for local changes to the chunk that are in flight.
    Held,
    /// Checking which blocks are still lost.
    Checking,
    /// Looking up the local checksums.
    Summing,
    /// Reading the differing runs, keyed by offset.
    Reading { source: Box<Source>, runs: BTreeMap<u32, Read> },
}

impl Copying {
    fn look_up_sums(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) {
        let group = base.group;
        let chunk = self.theirs.chunk;
        self.stage = Stage::Summing;
        let command = if chunk.born.0 == 0 {
            LocalCommand::BlockSums { group, chunk }
        } else {
            // If the member's checksums are of no use, neither are its shared blocks.
            let is_whole = self.theirs.length > 0 && self.theirs.sums.is_empty();
            let readers = ctx.node_state.families.get(chunk.volume).filter(|_| !is_whole);
            let path = readers.map(|readers| readers.family().ancestry(chunk.born));
            LocalCommand::Composition { group, chunk, path }
        };
        base.local(ctx, command, Tag::CopySums(member, chunk));
    }
}

impl Repair {
    /// Creates a repair of these ranges, which must be sorted and disjoint.
    pub(crate) fn new(ranges: Vec<KeyRange>) -> Self {
        Self {
            ranges: ranges.into(),
            step: Step::Idle,
            lengths: BTreeMap::new(),
            todo: VecDeque::new(),
            copying: BTreeMap::new(),
            lost: BTreeMap::new(),
            next_id: 1,
            brake: Brake::default(),
            end_mark: None,
        }
    }

    /// Creates a repair that copies a whole chunk, whose bytes differ although its checksums match.
    pub(crate) fn whole(chunk: ChunkKey, length: u32) -> Self {
        let mut repair = Self::new(Vec::new());
        repair.lengths.insert(chunk, length);
        repair.todo.push_back(Difference { chunk, length, sums: Vec::new(), contenders: Vec::new() });
        repair
    }

    /// The member's version of a chunk that is queued for copying.
    pub(crate) fn wanted(&self, chunk: ChunkKey) -> Option<&Difference> {
        self.todo.iter().find(|difference| difference.chunk == chunk)
    }

    /// Starts to list the next range, unless a batch is in progress. The listing may miss the versions that this disk
    /// is still `forking`, so each of them is compared later.
    fn begin_listing(&mut self, forking: impl Iterator<Item = ChunkKey>) -> Option<KeyRange> {
        let at_rest = self.todo.is_empty() && self.copying.is_empty() && matches!(self.step, Step::Idle);
        let range = *self.ranges.front().filter(|_| at_rest)?;
        let missed: Vec<KeyRange> = forking.filter(|chunk| range.contains(*chunk)).map(KeyRange::chunk).collect();
        if missed.contains(&range) {
            return None;
        }
        self.ranges.extend(missed);
        self.step = Step::Listing;
        Some(range)
    }

    /// Everything was compared, and copies were put on the stream.
    pub(crate) fn is_done(&self) -> bool {
        self.ranges.is_empty() && self.todo.is_empty() && self.copying.is_empty()
    }

    /// When the member was asked, if its answer is outstanding.
    pub(crate) fn waits_since(&self) -> Option<Instant> {
        match self.step {
            Step::Asked { since, .. } => Some(since),
            Step::Idle | Step::Listing => None,
        }
    }

    /// Restarts the member's timeout after this node was paused.
    pub(crate) fn excuse(&mut self, now: Instant) {
        if let Step::Asked { since, .. } = &mut self.step {
            *since = now;
        }
    }
}

/// Identifies the copy of a chunk to a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyId {
    pub(crate) member: MemberId,
    pub(crate) chunk: ChunkKey,
}

/// What became of a copy after a disk command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CopyProgress {
    /// More reads are in flight, or the copy was abandoned.
    Waiting,
    /// It is on the member's stream, and its chunk is released.
    Streamed,
    /// This disk could not read the chunk.
    Unreadable,
}

/// The repairs of all members.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    pub(crate) of: BTreeMap<MemberId, Repair>,
    /// Chunks that are blocked for changes while they are copied, with the number of copies of each.
    held: BTreeMap<ChunkKey, u32>,
    /// Chunks in which this disk refused a change because of a damaged block. They are blocked for changes until they
    /// are verified, because a retry would overwrite the members' good copies of that block.
    damaged: BTreeSet<ChunkKey>,
}

impl Repairs {
    /// Advances a member's repair as far as possible. Returns whether it is done.
    pub(crate) fn step(&mut self, pipeline: &Pipeline, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) -> bool {
        self.want_copy(pipeline, base, ctx, member);
        self.poll_copies(pipeline, base, ctx);
        let Some(repair) = self.of.get_mut(&member) else { return false };
        let forking = pipeline.forking().filter(|_| !ctx.config.bugs.has(InjectedBug::ForkNotCompared));
        if let Some(range) = repair.begin_listing(forking) {
            let command = LocalCommand::List { group: base.group, range, limit: COMPARE_CHUNKS_MAX as u32 };
            base.local(ctx, command, Tag::RepairList(member));
        }
        repair.is_done()
    }

    /// The greatest count that the members' brakes allow to be committed, if any is on. A brake is needed if its member
    /// lags too far to be sent copies, or lacks only operations.
    pub(crate) fn commit_limit(&mut self, pipeline: &Pipeline, base: &Base, ctx: &Ctx<'_>) -> Option<OpCount> {
        let is_uncounted = |member| base.view.syncing.contains(member) && !pipeline.is_promoting(*member);
        let limits = self.of.iter_mut().filter(|(member, _)| is_uncounted(*member)).filter_map(|(member, repair)| {
            let stream = pipeline.stream(*member)?;
            let lags = !stream.keeps_up(pipeline.window_bytes(), &ctx.config.limits);
            let is_needed = lags || (repair.is_done() && stream.copies == 0);
            repair.brake.limit(stream, pipeline.committed(), is_needed, ctx.now)
        });
        limits.min()
    }

    /// Resends unanswered comparisons, and flags hung copies.
    pub(crate) fn tick(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        for (member, repair) in &mut self.of {
            for copying in repair.copying.values_mut().filter(|copying| ctx.now.since(copying.began) >= HANGS) {
                ctx.node_state.shared.pace(|pace| pace.hangs(&mut copying.permit));
            }
            if let Step::Asked { question, asked_at, .. } = &mut repair.step
                && ctx.now.since(*asked_at) >= ctx.config.limits.resend
            {
                *asked_at = ctx.now;
                base.send(ctx, *member, GroupBody::clone(question), Bytes::new());
            }
        }
    }

    /// Sends a listed batch to the member for comparison.
    pub(crate) fn listed(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        member: MemberId,
        result: Result<LocalOutcome, LocalError>,
    ) {
        let (Some(repair), Some(stream)) = (self.of.get_mut(&member), pipeline.stream(member)) else { return };
        let Some(range) = repair.ranges.front() else { return };
        let Ok(LocalOutcome::Chunks { chunks }) = result else {
            pipeline.step_down();
            repair.step = Step::Idle;
            return;
        };
        let last = match chunks.last() {
            Some(chunk) if chunks.len() >= COMPARE_CHUNKS_MAX => chunk.chunk,
            _ => range.last,
        };
        let digest = |c: &ChunkSummary| ChunkDigest { chunk: c.chunk, length: c.length, digest: c.digest };
        repair.lengths = chunks.iter().map(|chunk| (chunk.chunk, chunk.length)).collect();
        repair.next_id += 1;
        let question = GroupBody::Compare {
            stream: stream.id,
            id: repair.next_id,
            range: KeyRange { first: range.first, last },
            chunks: chunks.iter().map(digest).collect(),
        };
        base.send(ctx, member, question.clone(), Bytes::new());
        repair.step = Step::Asked { question: Box::new(question), asked_at: ctx.now, since: ctx.now };
    }

    /// Handles the result of a member's comparison. Returns whether it was the awaited one.
    pub(crate) fn differences(
        &mut self,
        pipeline: &Pipeline,
        from: MemberId,
        CompareId { stream, id }: CompareId,
        through: ChunkKey,
        chunks: Vec<Difference>,
    ) -> bool {
        let known = pipeline.stream(from).is_some_and(|out| out.id == stream);
        let Some(repair) = self.of.get_mut(&from).filter(|_| known) else { return false };
        let Step::Asked { question, .. } = &repair.step else { return false };
        let GroupBody::Compare { id: awaited, range: asked, .. } = **question else { return false };
        if awaited != id
            || !asked.contains(through)
            || !chunks.iter().all(|c| asked.contains(c.chunk) && c.chunk <= through)
        {
            return false; // The reply does not match the request, which is resent later.
        }
        repair.step = Step::Idle;
        repair.todo.extend(chunks);
        if let Some(front) = repair.ranges.pop_front()
            && let Some(rest) = front.after(through)
        {
            repair.ranges.push_front(rest);
        }
        true
    }

    /// Queues for a ticket to copy a chunk to the member, if one is left.
    fn want_copy(&self, pipeline: &Pipeline, base: &Base, ctx: &mut Ctx<'_>, member: MemberId) {
        let limits = &ctx.config.limits;
        let (Some(repair), Some(stream)) = (self.of.get(&member), pipeline.stream(member)) else { return };
        // Copies would push a member that lags behind client writes further back, until it is dropped and restarts.
        let keeps_up = stream.keeps_up(pipeline.window_bytes(), limits);
        if !repair.todo.is_empty() && repair.copying.len() < limits.copies && keeps_up {
            let urgent = pipeline.is_urgent(base, ctx);
            ctx.node_state
                .shared
                .pace(|pace| pace.want(CopyTicket { group: base.group, from: base.me.disk, member, urgent }));
        }
    }

    /// Uses this group's ticket to start the next chunk that can be copied now. `is_changed` tells whether a queued
    /// change touches a chunk.
    pub(crate) fn begin_copy(
        &mut self,
        pipeline: &Pipeline,
        base: &mut Base,
        checks: &Checks,
        ctx: &mut Ctx<'_>,
        ticket: CopyTicket,
        is_changed: impl Fn(ChunkKey) -> bool,
    ) {
        let changes_go_on =
            pipeline.is_serving() && pipeline.may_number(base, ctx) && !pipeline.awaits_contact(base, ctx);
        let Some(repair) = self.of.get_mut(&ticket.member) else { return };
        let can_be_copied = |theirs: &Difference| {
            // A queued change that can proceed goes first, or copies could starve it.
            let gives_way = changes_go_on && is_changed(theirs.chunk);
            let older = theirs.chunk.at(SnapshotNumber(0))..theirs.chunk;
            let mut open = repair.todo.iter().map(|other| &other.chunk).chain(repair.copying.keys());
            !gives_way
                && !open.any(|other| older.contains(other))
                && !checks.verifications.is_open(theirs.chunk)
                && (repair.lost.contains_key(&theirs.chunk) || !checks.verifications.failed_lately(theirs.chunk, ctx))
        };
        let Some(at) = repair.todo.iter().position(can_be_copied) else { return };
        let Some(theirs) = repair.todo.remove(at) else { return };
        let chunk = theirs.chunk;
        let length = repair.lengths.get(&chunk).map_or(0, |length| *length as usize);
        let permit = ctx.node_state.shared.pace(|pace| pace.permit(ticket, length, &ctx.config.limits));
        *self.held.entry(chunk).or_default() += 1;
        repair.copying.insert(chunk, Copying { theirs, lost: Vec::new(), stage: Stage::Held, permit, began: ctx.now });
        self.poll_copies(pipeline, base, ctx);
        self.want_copy(pipeline, base, ctx, ticket.member);
    }

    /// Looks up the checksums of held chunks that have no local change in flight.
    pub(crate) fn poll_copies(&mut self, pipeline: &Pipeline, base: &mut Base, ctx: &mut Ctx<'_>) {
        let group = base.group;
        for (member, repair) in &mut self.of {
            for (chunk, copying) in &mut repair.copying {
                let busy = || {
                    !ctx.config.bugs.has(InjectedBug::CopyTooEarly)
                        && check!("a copy waits for changes in flight", pipeline.is_applying(*chunk))
                };
                if !matches!(copying.stage, Stage::Held) || busy() {
                    continue;
                }
                if repair.lost.contains_key(chunk) {
                    copying.stage = Stage::Checking;
                    base.local(ctx, LocalCommand::Check { group, chunk: *chunk }, Tag::CopySums(*member, *chunk));
                } else {
                    copying.look_up_sums(base, ctx, *member);
                }
            }
        }
    }

    /// Reads the blocks whose local checksums differ from the member's.
    pub(crate) fn summed(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        CopyId { member, chunk }: CopyId,
        result: Result<LocalOutcome, LocalError>,
    ) -> CopyProgress {
        let Some(repair) = self.of.get_mut(&member) else { return CopyProgress::Waiting };
        let Some(copying) = repair.copying.get_mut(&chunk) else { return CopyProgress::Waiting };
        let source = match result {
            Ok(LocalOutcome::Checked { found }) => {
                let allowed = repair.lost.remove(&chunk).unwrap_or_default();
                copying.lost = found.map(|found| found.bad).unwrap_or_default();
                if !copying.lost.iter().all(|block| allowed.contains(block)) {
                    return CopyProgress::Unreadable;
                }
                copying.look_up_sums(base, ctx, member);
                return CopyProgress::Waiting;
            }
            Ok(LocalOutcome::Sums { found }) => Source::Chunk(found.unwrap_or_default()),
            Ok(LocalOutcome::Composition { found }) => Source::Version(found),
            Ok(_) | Err(_) => return CopyProgress::Unreadable,
        };
        let mut runs = BTreeMap::new();
        for (from, run) in source.runs(&copying.theirs, &copying.lost) {
            let command = LocalCommand::Read { group: base.group, chunk, offset: from, length: run };
            base.local(ctx, command, Tag::CopyRead(member, chunk, from));
            runs.insert(from, (run, None));
        }
        let bytes: usize = runs.values().map(|(run, _): &Read| *run as usize).sum();
        ctx.node_state.shared.pace(|pace| pace.measured(&mut copying.permit, bytes, &ctx.config.limits));
        copying.stage = Stage::Reading { source: Box::new(source), runs };
        self.copy_ready(pipeline, base, ctx, member, chunk)
    }

    /// This disk read a run.
    pub(crate) fn copied(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        CopyId { member, chunk }: CopyId,
        from: u32,
        result: Result<LocalOutcome, LocalError>,
    ) -> CopyProgress {
        let Some(copying) = self.of.get_mut(&member).and_then(|repair| repair.copying.get_mut(&chunk)) else {
            return CopyProgress::Waiting;
        };
        let Stage::Reading { runs, .. } = &mut copying.stage else { return CopyProgress::Waiting };
        let Some((want, read)) = runs.get_mut(&from) else { return CopyProgress::Waiting };
        match result {
            Ok(LocalOutcome::Data { bytes, sums }) if bytes.len() == *want as usize => *read = Some((bytes, sums)),
            Ok(_) | Err(_) => return CopyProgress::Unreadable,
        }
        self.copy_ready(pipeline, base, ctx, member, chunk)
    }

    /// Puts a fully read copy on the stream and releases the chunk.
    fn copy_ready(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        member: MemberId,
        chunk: ChunkKey,
    ) -> CopyProgress {
        let Some(repair) = self.of.get_mut(&member).filter(|_| pipeline.stream(member).is_some()) else {
            return CopyProgress::Waiting;
        };
        let Some(copying) = repair.copying.get(&chunk) else { return CopyProgress::Waiting };
        let Stage::Reading { source, runs } = &copying.stage else { return CopyProgress::Waiting };
        if runs.values().any(|(_, read)| read.is_none()) {
            return CopyProgress::Waiting;
        }
        let dropped = ctx.config.bugs.has(InjectedBug::RepairDropped) && base.view.in_sync.contains(&member);
        let is_older = ctx.config.bugs.has(InjectedBug::OlderVersionsSkipped)
            && repair.lengths.range(chunk..=KeyRange::versions(chunk).last).count() > 1;
        let mut copies =
            if dropped || is_older { Vec::new() } else { source.changes(runs, &copying.theirs, &copying.lost) };
        let deletes = |change: &Change| matches!(change, Change::DeleteChunk { .. });
        if ctx.config.bugs.has(InjectedBug::DeletedKept) {
            copies.retain(|change| !deletes(change));
        }
        ctx.node_state.counters.deletions_caught_up += u64::from(copies.iter().any(deletes));
        if pipeline.is_repairing() {
            ctx.node_state.counters.reconciled_copies += copies.len() as u64;
        }
        let Some(Copying { mut permit, .. }) = repair.copying.remove(&chunk) else { return CopyProgress::Waiting };
        ctx.node_state.shared.pace(|pace| pace.leaves(&mut permit, &ctx.config.limits));
        let permit = Arc::new(permit);
        for change in copies {
            pipeline.send_copy(base, ctx, member, &change, &permit);
        }
        self.let_go(chunk);
        CopyProgress::Streamed
    }

    fn let_go(&mut self, chunk: ChunkKey) {
        if let Some(holders) = self.held.get_mut(&chunk) {
            *holders -= 1;
            if *holders == 0 {
                self.held.remove(&chunk);
            }
        }
    }

    /// Requeues the copy of a chunk that this disk could not read, and releases the chunk.
    pub(crate) fn requeue(&mut self, ctx: &mut Ctx<'_>, member: MemberId, chunk: ChunkKey) {
        if let Some(repair) = self.of.get_mut(&member)
            && let Some(Copying { theirs, permit, .. }) = repair.copying.remove(&chunk)
        {
            repair.todo.push_back(theirs);
            ctx.node_state.shared.pace(|pace| pace.give_back(permit, &ctx.config.limits));
            self.let_go(chunk);
        }
    }

    /// Lets the queued copies of a chunk go on without the blocks that its verification has left. A member that did not
    /// answer may have them, so its copy waits for another verification.
    pub(crate) fn copy_as_lost(&mut self, verified: &Verified) {
        for (member, repair) in &mut self.of {
            if repair.wanted(verified.chunk).is_some() && !verified.silent.contains(member) {
                repair.lost.insert(verified.chunk, verified.left.clone());
            }
        }
    }

    /// Has a chunk that this disk has repaired compared with the members that lacked its blocks too. All versions are
    /// compared, because they may share the blocks.
    pub(crate) fn pass_on(&mut self, pipeline: &Pipeline, verified: &Verified) {
        for member in verified.lacking.iter().filter(|member| pipeline.stream(**member).is_some()) {
            let repair = self.of.entry(*member).or_insert_with(|| Repair::new(Vec::new()));
            repair.ranges.push_back(KeyRange::versions(verified.chunk));
        }
    }

    /// Abandons a member's repair, and releases the chunks held for it. Returns whether it had one.
    pub(crate) fn abandon(&mut self, member: MemberId) -> bool {
        let Some(repair) = self.of.remove(&member) else { return false };
        for chunk in repair.copying.keys() {
            self.let_go(*chunk);
        }
        true
    }

    /// A fork is numbered. A member whose older version is not repaired yet forks the wrong bytes, so the new version is
    /// compared afterwards.
    pub(crate) fn on_fork(&mut self, chunk: ChunkKey, from: SnapshotNumber) {
        let source = chunk.at(from);
        for repair in self.of.values_mut() {
            let is_open = repair.wanted(source).is_some() || repair.copying.contains_key(&source);
            if is_open || repair.ranges.iter().any(|range| range.contains(source)) {
                repair.ranges.push_back(KeyRange::chunk(chunk));
            }
        }
    }

    /// Holds the chunk of a change that met a damaged block. Reconciliation has undone the change on the members, but
    /// may not have read the block: a copy skips those that a version shares with an older one.
    pub(crate) fn hold_damaged(&mut self, chunk: ChunkKey) {
        self.damaged.insert(chunk);
    }

    /// Starts the verifications of the damaged chunks, unless they are in progress.
    pub(crate) fn verify_damaged(&self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>) {
        for chunk in &self.damaged {
            checks.verifications.check(base, ctx, *chunk);
        }
    }

    /// Releases a chunk whose verification has ended. Returns whether it was held as damaged.
    pub(crate) fn release_damaged(&mut self, chunk: ChunkKey) -> bool {
        self.damaged.remove(&chunk)
    }

    pub(crate) fn holds_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// Whether a chunk in the range is being copied or is damaged, and so must not be changed.
    pub(crate) fn holds_any(&self, keys: KeyRange) -> bool {
        self.held.range(keys.first..=keys.last).next().is_some()
            || self.damaged.range(keys.first..=keys.last).next().is_some()
    }

    /// Invariant: there is one hold for each copy in progress.
    pub(crate) fn holds_are_counted(&self) -> bool {
        let mut holds = BTreeMap::new();
        for chunk in self.of.values().flat_map(|repair| repair.copying.keys()) {
            *holds.entry(*chunk).or_default() += 1;
        }
        holds == self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_compared_after_this_disk_has_forked_it() {
        let version = KeyRange::ALL.first.at(SnapshotNumber(15));
        let mut repair = Repair::new(vec![KeyRange::ALL]);
        assert_eq!(repair.begin_listing([version].into_iter()), Some(KeyRange::ALL));
        repair.ranges.pop_front();
        repair.step = Step::Idle;
        assert_eq!(repair.begin_listing([version].into_iter()), None);
        assert!(!repair.is_done());
        assert_eq!(repair.begin_listing(std::iter::empty()), Some(KeyRange::chunk(version)));
    }
}
