//! A member other than the primary: applies the stream in order and acknowledges what is durable.
//!
//! The primary sends each member a *stream* of *items* (`stream.rs`), whose positions count from 1.
//!
//! * Items go to the disk in position order, without gaps. Items after a gap wait in a bounded buffer.
//! * `durable` in its acknowledgements covers only what the disk reported durable.
//! * It reports to a new primary only after its disk has finished all changes from earlier eras.

use crate::change;
use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::compare::{CompareId, Comparison};
use crate::group::member_read::MemberReads;
use crate::group::probes::{PROBE_AFTER, PROBE_ROUND, Probes};
use crate::group::verification::Verified;
use crate::local::{Change, KeyRange, LocalCommand, LocalError, LocalOp, LocalOutcome};
use crate::low_mark::Leeway;
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, InjectedBug, Instant, MemberId, OpNumber, SessionId, check};
use holdfast_wire::chunk::{ChunkRequest, Refusal};
use holdfast_wire::group::{CHANGED_RANGES_MAX, ChunkDigest, GroupBody, Origin};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::Request;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// An intact item of the stream: an operation, or a part of a copy.
#[derive(Debug)]
struct Item {
    number: OpNumber,
    origin: Origin,
    change: Change,
}

/// An item that was submitted to the disk.
#[derive(Debug)]
struct Submitted {
    position: u64,
    is_durable: bool,
    /// The chunk that it changes.
    chunk: Option<ChunkKey>,
}

/// An item as it arrives.
pub(crate) struct Arrived {
    pub(crate) stream: u64,
    pub(crate) position: u64,
    pub(crate) number: OpNumber,
    pub(crate) origin: Origin,
    /// `None` if it was damaged in transit.
    pub(crate) change: Option<Change>,
}

/// State of a member other than the primary.
#[derive(Debug, Default)]
pub(crate) struct Member {
    pub(crate) reads: MemberReads,
    /// When this epoch's primary last sent anything other than a request to wait. `here_at` is when this member last
    /// sent `Here`.
    heard: Option<Instant>,
    here_at: Option<Instant>,
    /// The primary knows that this member is here, and has no stream for it yet.
    told_to_wait: bool,
    /// When it entered the epoch.
    entered: Instant,
    /// When it last requested the primary's eviction.
    reported_at: Option<Instant>,
    probes: Probes,
    /// A client waits for the primary, which has sent nothing since the client said so.
    is_prompted: bool,
    /// The current stream, or 0 if there is none yet.
    stream: u64,
    /// Every position up to here was submitted to the disk.
    received: u64,
    /// Every position up to here is durable.
    durable: u64,
    /// Items submitted but not counted in `durable`.
    submitted: VecDeque<Submitted>,
    /// Items beyond a gap, by position.
    held: BTreeMap<u64, Item>,
    /// The disk refused a change: this member cannot go on in this epoch.
    stuck: bool,
    /// A query that is to be answered.
    query: Option<u64>,
    comparison: Option<Comparison>,
    /// Damaged local blocks that no member could supply.
    hopeless: BTreeSet<(ChunkKey, u32)>,
}

/// Most entries in `hopeless`. Further blocks are found again later.
const HOPELESS_MAX: usize = 1024;

impl Member {
    /// A member that enters an epoch now.
    pub(crate) fn new(now: Instant) -> Self {
        Self { entered: now, ..Self::default() }
    }

    /// Announces this member to the primary until it responds. Returns whether the next tick is needed.
    pub(crate) fn tick(&mut self, base: &Base, ctx: &mut Ctx<'_>, slept: bool) -> bool {
        if slept {
            // The answers may be waiting to be read.
            self.probes = Probes::default();
        }
        let limits = &ctx.config.limits;
        let syncing = base.view.syncing.contains(&base.me);
        let lost = match self.heard {
            None => true,
            // The primary sends nothing to a syncing member that it dropped, so announce again.
            Some(heard) => syncing && ctx.now.since(heard) >= limits.ask_again,
        };
        let pause = if self.told_to_wait { limits.ask_again } else { limits.resend };
        if lost && self.here_at.is_none_or(|at| ctx.now.since(at) >= pause) {
            self.announce(base, ctx);
        }
        let cut_off = self.report_primary(base, ctx);
        let waits = self.probe_primary(base, ctx);
        let reads = self.reads.tick(base, ctx);
        lost || syncing || cut_off || waits || reads
    }

    /// Handles a client's request. One that only the primary answers is a *prompt*: the client finds the primary late.
    pub(crate) fn request(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, id: u64, request: &ChunkRequest) {
        if request.op.read_range().is_none() {
            self.is_prompted = true;
            self.probe_primary(base, ctx);
        }
        self.reads.start(base, ctx, id, request);
    }

    /// Probes a primary that is silent while operations are unsettled or a client waits. Returns whether either holds.
    fn probe_primary(&mut self, base: &Base, ctx: &mut Ctx<'_>) -> bool {
        let waits = (base.settled < base.last || self.is_prompted) && base.view.in_sync.contains(&base.me);
        if waits && self.heard.is_some_and(|heard| ctx.now.since(heard) >= PROBE_AFTER) {
            self.probes.send(base, ctx, std::iter::once(base.view.primary));
        }
        waits
    }

    /// Requests the primary's eviction if the stream to it has been down too long, or if it has sent nothing in this
    /// epoch. The timeout is shorter than the primary's, so that the larger side of a partition continues. Returns
    /// whether to keep watching.
    fn report_primary(&mut self, base: &Base, ctx: &mut Ctx<'_>) -> bool {
        let silent = (self.heard.is_none() && !self.told_to_wait).then_some(self.entered);
        let lost = ctx.node_state.lost.get(&base.view.primary.node).copied();
        let Some(since) = lost.into_iter().chain(silent).min() else { return false };
        let limits = &ctx.config.limits;
        let due = self.reported_at.is_none_or(|at| ctx.now.since(at) >= limits.ask_again);
        let patience = limits.member_timeout * 3 / 4;
        if due && base.view.in_sync.contains(&base.me) && ctx.now.since(since) >= patience {
            self.reported_at = Some(ctx.now);
            ctx.ask_view(Request::Evict {
                group: base.group,
                epoch: base.view.epoch,
                member: base.view.primary,
                reporter: base.me,
                silent: Vec::new(),
            });
        }
        true
    }

    pub(crate) fn announce(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        self.here_at = Some(ctx.now);
        base.send(ctx, base.view.primary, GroupBody::Here, Bytes::new());
    }

    /// Records a message from this epoch's primary.
    pub(crate) fn heard(&mut self, base: &mut Base, now: Instant, settled: OpNumber, body: &GroupBody) {
        if matches!(body, GroupBody::Idle { stream: 0, .. } | GroupBody::Confirm { round: PROBE_ROUND }) {
            self.told_to_wait = true;
        } else {
            self.heard = Some(now);
        }
        self.probes.heard(base.view.primary);
        self.is_prompted = false;
        base.settled = base.settled.max(settled);
    }

    /// Whether `stream` is the current stream.
    pub(crate) fn takes(&self, stream: u64) -> bool {
        self.stream == stream
    }

    /// Switches to a newer stream, which ends the era.
    pub(crate) fn switch_to(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, stream: u64) {
        if stream > self.stream {
            self.stream = stream;
            self.received = 0;
            self.durable = 0;
            self.submitted.clear();
            self.held.clear();
            self.stuck = false;
            self.comparison = None;
            self.reads.refuse_all(ctx, &Refusal::NotPrimary);
            base.end_era();
            checks.clear();
        }
    }

    /// Switches to a stream that does not begin with a query. A member that had a stream before was dropped, and all
    /// its chunks will be compared. The member first zeroes its unrepairable blocks. Otherwise each partial write to
    /// such a block would abort the resync before the copy that replaces the block arrives.
    ///
    /// This is safe because a member whose promotion was requested is never dropped, so this one cannot become in sync
    /// before the comparison.
    pub(crate) fn join(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, stream: u64) {
        if stream <= self.stream {
            return;
        }
        self.switch_to(base, checks, ctx, stream);
        for (chunk, block) in std::mem::take(&mut self.hopeless) {
            let length = BLOCK_BYTES as u32;
            let change = Change::Zero { chunk, offset: block * length, length };
            let op = LocalOp {
                group: base.group,
                number: base.last,
                settled: base.settled,
                origin: Origin::MEMBERS,
                change,
            };
            base.apply(ctx, op, Tag::Old);
        }
    }

    /// Handles an item of the stream.
    pub(crate) fn on_item(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, item: Arrived) {
        self.join(base, checks, ctx, item.stream);
        if check!("an operation is from an old stream", item.stream < self.stream) {
            return;
        }
        // Injected bug: a restarted member joins mid-stream as if it were its previous incarnation.
        if ctx.config.bugs.has(InjectedBug::OtherIncarnationAccepted) && self.received == 0 {
            self.received = item.position - 1;
            self.durable = item.position - 1;
        }
        let Some(change) = item.change else {
            // Damaged in transit: treat it as lost.
            return self.acknowledge(base, ctx, true);
        };
        let next = self.received + 1;
        if check!("a member applies no item twice", item.position < next) {
            return self.acknowledge(base, ctx, false);
        }
        if check!("a member holds an item behind a gap", item.position > next) {
            let first_of_gap = self.held.is_empty();
            if self.held.len() < ctx.config.limits.held_items {
                let Arrived { number, origin, .. } = item;
                self.held.insert(item.position, Item { number, origin, change });
            }
            if first_of_gap {
                self.acknowledge(base, ctx, true);
            }
            return;
        }
        self.submit(base, ctx, Item { number: item.number, origin: item.origin, change });
        while let Some(held) = self.held.remove(&(self.received + 1)) {
            self.submit(base, ctx, held);
        }
        if ctx.config.bugs.has(InjectedBug::AcknowledgeBeforeDurable) {
            self.acknowledge(base, ctx, false);
        }
    }

    /// Submits the next item to the disk.
    fn submit(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, item: Item) {
        self.received += 1;
        let position = self.received;
        let Item { number, origin, change } = item;
        let bugs = ctx.config.bugs;
        if bugs.has(InjectedBug::CountsReused) && origin.session != SessionId::NONE && number.count <= base.last.count {
            // Injected bug: skip it as a duplicate, although that count belonged to another epoch.
            self.submitted.push_back(Submitted { position, is_durable: true, chunk: None });
            return self.count_durable(base, ctx);
        }
        let chunk = change.keys().map(|keys| keys.first);
        self.submitted.push_back(Submitted { position, is_durable: false, chunk });
        self.reads.on_change(base, number, &change);
        let op = LocalOp { group: base.group, number, settled: base.settled, origin, change };
        base.apply(ctx, op, Tag::Item(position));
    }

    /// The disk finished an item.
    pub(crate) fn item_done(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        position: u64,
        result: Result<(), LocalError>,
    ) {
        if let Err(error) = result {
            self.stuck = true;
            let item = self.submitted.iter().find(|item| item.position == position);
            if let (LocalError::BadBlock, Some(chunk)) = (error, item.and_then(|item| item.chunk)) {
                checks.verifications.check(base, ctx, chunk);
            }
            return self.acknowledge(base, ctx, false);
        }
        if let Some(item) = self.submitted.iter_mut().find(|item| item.position == position) {
            item.is_durable = true;
        }
        self.count_durable(base, ctx);
    }

    /// Records the blocks that a verification could not repair.
    pub(crate) fn verified(&mut self, base: &Base, verified: &Verified) {
        let chunk = verified.chunk;
        self.hopeless.retain(|(of, _)| *of != chunk);
        if self.stuck && base.view.syncing.contains(&base.me) && self.hopeless.len() < HOPELESS_MAX {
            self.hopeless.extend(verified.left.iter().map(|(block, _)| (chunk, *block)));
        }
    }

    /// Advances `durable` over the items that the disk has finished, and acknowledges them.
    fn count_durable(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let before = self.durable;
        while let Some(Submitted { position, is_durable: true, .. }) = self.submitted.front() {
            self.durable = *position;
            self.submitted.pop_front();
        }
        if self.durable > before {
            self.acknowledge(base, ctx, false);
        }
    }

    /// Answers the primary's request for this member's position.
    pub(crate) fn idle(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, stream: u64, position: u64) {
        if stream == 0 {
            return;
        }
        self.join(base, checks, ctx, stream);
        if stream == self.stream {
            self.acknowledge(base, ctx, position > self.received);
        }
    }

    /// Tells the primary that the disk crossed the low-space threshold.
    pub(crate) fn report_space(&self, base: &Base, ctx: &mut Ctx<'_>) {
        if self.stream != 0 {
            self.acknowledge(base, ctx, false);
        }
    }

    /// Tells the primary how far this member has come. `gap` asks it to resend the items after `received`.
    fn acknowledge(&self, base: &Base, ctx: &mut Ctx<'_>, gap: bool) {
        let early = ctx.config.bugs.has(InjectedBug::AcknowledgeBeforeDurable);
        let durable = if early { self.received } else { self.durable };
        assert!(durable <= self.received, "{} durable before {} was received", durable, self.received);
        let stream = self.stream;
        let received = self.received;
        let stuck = self.stuck;
        let body = match ctx.node_state.leeway(base.me.disk) {
            Leeway::Low if ctx.has(Feature::MemberReserves) => {
                GroupBody::PersistedLow { stream, durable, received, gap, stuck }
            }
            leeway => GroupBody::Persisted { stream, durable, received, gap, low: leeway == Leeway::Spent, stuck },
        };
        base.send(ctx, base.view.primary, body, Bytes::new());
    }

    /// Handles a new primary's query for the keys that may differ here.
    pub(crate) fn query(&mut self, base: &mut Base, checks: &mut Checks, ctx: &mut Ctx<'_>, stream: u64) {
        if stream > self.stream {
            // Reconciliation does not compare every chunk, so zeroing these blocks would be unsafe.
            self.hopeless.clear();
            self.reads.on_query(base);
        }
        self.switch_to(base, checks, ctx, stream);
        if stream == self.stream && self.received == 0 {
            self.query = Some(stream);
            self.drained(base, ctx);
        }
    }

    /// Continues the report once the disk has no changes in flight.
    pub(crate) fn drained(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) {
        if self.query.is_some()
            && !check!("a report waits for the disk", base.applying > 0)
            && !base.has(Tag::ReportChanges)
        {
            let command = LocalCommand::ChangesAbove { group: base.group, number: base.settled };
            base.local(ctx, command, Tag::ReportChanges);
        }
    }

    /// Reports the changed keys to the primary.
    pub(crate) fn changes(&mut self, base: &Base, ctx: &mut Ctx<'_>, result: Result<LocalOutcome, LocalError>) {
        let Some(stream) = self.query.take() else { return };
        let changed = match result {
            Ok(LocalOutcome::Changes { changed }) if changed.len() <= CHANGED_RANGES_MAX => changed,
            Ok(_) | Err(_) => vec![KeyRange::ALL],
        };
        let body = GroupBody::Report { stream, last: base.last, settled: base.settled, changed };
        base.send(ctx, base.view.primary, body, Bytes::new());
    }

    /// Starts a comparison for the primary. A newer request replaces an older one.
    ///
    /// Drops the request while the disk still applies changes from an earlier epoch or stream. The primary resends it.
    pub(crate) fn compare(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        request: CompareId,
        range: KeyRange,
        chunks: &[ChunkDigest],
    ) {
        let CompareId { stream, id } = request;
        self.join(base, checks, ctx, stream);
        let is_answering = self.comparison.as_ref().is_some_and(|comparison| comparison.answers(id));
        if self.takes(stream) && !base.has(Tag::Old) && !is_answering {
            self.comparison = Some(Comparison::start(base, ctx, request, range, chunks));
        }
    }

    /// Routes the result of a disk command.
    pub(crate) fn local_done(
        &mut self,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        tag: Tag,
        result: Result<LocalOutcome, LocalError>,
    ) {
        match tag {
            Tag::Item(position) => self.item_done(base, checks, ctx, position, result.map(drop)),
            Tag::Read(key) => self.reads.done(base, checks, ctx, key, result),
            Tag::ReportChanges => self.changes(base, ctx, result),
            Tag::CompareList => self.comparison = self.comparison.take().and_then(|it| it.listed(base, ctx, result)),
            Tag::CompareSums(chunk) => {
                self.comparison = self.comparison.take().and_then(|it| it.summed(base, ctx, chunk, result));
            }
            Tag::Old => {}
            other => unreachable!("a member gave no {other:?}"),
        }
        self.drained(base, ctx);
    }

    /// Invariant: submitted items lie between `durable` and `received`, and buffered items lie beyond a gap.
    pub(crate) fn in_order(&self) -> bool {
        let submitted =
            self.submitted.iter().all(|item| item.position > self.durable && item.position <= self.received);
        let held = self.held.keys().all(|at| *at > self.received + 1);
        self.durable <= self.received && submitted && held
    }

    /// Injected bug: applies and acknowledges an operation from an old epoch.
    pub(crate) fn take_old(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, item: Arrived, from: MemberId) {
        let Arrived { stream, position, number, origin, change } = item;
        let Some(change) = change else { return };
        let op = LocalOp { group: base.group, number, settled: base.settled, origin, change };
        base.apply(ctx, op, Tag::Old);
        let body = GroupBody::Persisted {
            stream,
            durable: position,
            received: position,
            gap: false,
            low: false,
            stuck: false,
        };
        let present = std::mem::replace(&mut base.view.epoch, number.epoch);
        base.send(ctx, from, body, Bytes::new());
        base.view.epoch = present;
    }
}

/// Decodes a message into a stream item.
pub(crate) fn arrived(body: GroupBody, payload: Bytes) -> Option<Arrived> {
    match body {
        GroupBody::Operation { stream, position, number, origin, change } => {
            let change = change::from_wire(change, payload);
            (position > 0).then_some(Arrived { stream, position, number, origin, change })
        }
        _ => None,
    }
}
