//! What the mount knows of one file's counted blocks, and which of its buffered writes still need theirs.
//!
//! See [`holdfast_wire::blocks`]. A *claim* is the `Count` that has the blocks of buffered writes counted.
//! * Dirty bytes go to storage only if their blocks count, or continue the tail without a gap.
//! * While a claim is in flight the tail may move, so nothing relies on it.
//! * What is known holds only under a lease. Forgetting it is always safe, and costs one more claim.

use super::extents::Extents;
use holdfast_types::Generation;
use holdfast_wire::allocation::Allocation;
use holdfast_wire::blocks::{COUNT_RANGES_MAX, RangeSet, whole_blocks};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Attributes;

/// The most counted ranges that a file remembers: about 3 MiB.
const KNOWN_MAX: usize = 1 << 16;
/// The tail of a file with a block map, until the service has named it.
const UNKNOWN: u64 = u64::MAX;
const EVERYTHING: ByteRange = ByteRange { start: 0, end: u64::MAX };

/// Whether the unclaimed writes were acknowledged on the strength of a space grant.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Promise {
    #[default]
    None,
    Made,
    /// The limit has refused them all the same.
    Broken,
}

/// A request that changes the map.
struct Requested {
    /// The part of the tail that enters the map.
    written: ByteRange,
    used: Vec<ByteRange>,
    freed: Vec<ByteRange>,
}

#[derive(Default)]
pub(crate) struct Blocks {
    /// The mount has its first map.
    is_enabled: bool,
    /// Blocks that count, or were sent as part of the tail.
    known: RangeSet,
    /// The other blocks with dirty bytes.
    wanted: RangeSet,
    tail: Option<u64>,
    requested: Option<Requested>,
    is_claim_due: bool,
    promise: Promise,
    /// Bytes were written without a claim, because the file had no map yet.
    has_uncounted: bool,
    /// The kernel request of the last `fallocate`, and the file's generation and cuts when its blocks were counted.
    allocation: Option<(u64, Generation, u64)>,
    /// The kernel request of the last `fallocate` that has made the file cover its range.
    extension: Option<u64>,
}

/// The blocks of one file at one moment.
#[derive(Clone, Copy)]
pub(crate) struct BlockView<'a> {
    blocks: &'a Blocks,
    base: &'a Attributes,
    /// The end of what was sent to storage, in whole blocks.
    sent: u64,
}

impl Blocks {
    pub(super) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub(super) fn view<'a>(&'a self, base: &'a Attributes, sent: u64) -> BlockView<'a> {
        BlockView { blocks: self, base, sent: whole_blocks(sent) }
    }

    pub(super) fn on_write(&mut self, base: &Attributes, range: ByteRange) {
        if self.wanted.is_empty() {
            self.promise = Promise::None;
        }
        self.wanted.extend(self.known.gaps(beyond_implied(base, range.outer())));
    }

    pub(super) fn on_sent(&mut self, base: &Attributes, range: ByteRange) {
        self.wanted.remove(range.outer());
        self.known.insert(beyond_implied(base, range.outer()));
    }

    /// The dirty bytes of a range were dropped.
    pub(super) fn on_dropped(&mut self, base: &Attributes, dirty: &Extents, range: ByteRange) {
        self.wanted.remove(range.outer());
        self.want(base, dirty, range.outer());
    }

    fn want(&mut self, base: &Attributes, dirty: &Extents, range: ByteRange) {
        for part in dirty.ranges(range) {
            self.wanted.extend(self.known.gaps(beyond_implied(base, part.outer())));
        }
    }

    /// Other hosts may have changed the map.
    pub(super) fn forget(&mut self, base: &Attributes, dirty: &Extents) {
        self.known = RangeSet::default();
        self.wanted = RangeSet::default();
        self.tail = None;
        self.want(base, dirty, EVERYTHING);
    }

    /// Follows newer attributes. The answer to this mount's own request comes here first.
    pub(super) fn on_update(&mut self, old: &Attributes, new: &Attributes, dirty: &Extents) {
        let was_mapped = old.allocation().is_mapped();
        let is_mapped = new.allocation().is_mapped();
        if old.awaits_recount() && is_mapped {
            self.forget(new, dirty);
            // The mount has acknowledged its writes as overwrites.
            self.promise = Promise::Made;
            self.has_uncounted = true;
        } else if self.requested.is_some() {
            if is_mapped && !was_mapped {
                self.known.insert(ByteRange::new(0, whole_blocks(old.size.min(new.size))));
            }
        } else if was_mapped != is_mapped || (old.generation, old.cuts) != (new.generation, new.cuts) {
            self.forget(new, dirty);
        }
        if !is_mapped {
            self.tail = None;
            self.wanted.remove(ByteRange::new(0, whole_blocks(new.size)));
        }
    }

    /// Returns, once, whether a size commit must have the service recount the file.
    pub(super) fn take_uncounted(&mut self) -> bool {
        std::mem::take(&mut self.has_uncounted)
    }

    // ---- fallocate ----

    pub fn on_allocated(&mut self, request: u64, generation: Generation, cuts: u64) {
        self.allocation = Some((request, generation, cuts));
    }

    /// Whether a truncate has come since this kernel request had its blocks counted. The request then counts as made
    /// before the truncate. To extend the file now would count the whole gap as used.
    pub fn is_allocation_cut(&self, request: u64, base: &Attributes) -> bool {
        self.allocation
            .is_some_and(|(of, generation, cuts)| of == request && (generation, cuts) != (base.generation, base.cuts))
    }

    pub fn on_extended(&mut self, request: u64) {
        self.extension = Some(request);
    }

    pub fn was_extended_by(&self, request: u64) -> bool {
        self.extension == Some(request)
    }

    // ---- promises ----

    pub fn promise(&mut self) {
        if self.promise == Promise::None {
            self.promise = Promise::Made;
        }
    }

    pub(super) fn is_promised(&self) -> bool {
        self.promise != Promise::None
    }

    /// The limit has refused a claim for good. Returns whether to repeat it beyond the limit.
    pub fn break_promise(&mut self) -> bool {
        let was_made = self.promise == Promise::Made;
        self.promise = if was_made { Promise::Broken } else { Promise::None };
        was_made
    }

    /// Whether a claim may exceed the limit. Once one has taken all that was promised, later ones may not.
    pub(super) fn take_overdraft(&mut self, claim: &[ByteRange]) -> bool {
        let is_broken = self.promise == Promise::Broken;
        if is_broken && claim.len() < COUNT_RANGES_MAX {
            self.promise = Promise::None;
        }
        is_broken
    }

    // ---- requests ----

    /// A flush or a `close` waits for the next claim.
    pub fn request_claim(&mut self) {
        self.is_claim_due = true;
    }

    pub(super) fn begin(&mut self, written: ByteRange, used: Vec<ByteRange>, freed: Vec<ByteRange>) {
        self.requested = Some(Requested { written, used, freed });
    }

    pub(super) fn on_refused(&mut self) {
        self.requested = None;
    }

    /// A `Count` was applied. The map has the ranges `nearby`.
    pub(super) fn on_counted(&mut self, base: &Attributes, dirty: &Extents, tail: u64, nearby: &[ByteRange]) {
        let Some(Requested { written, used, freed }) = self.requested.take() else { return };
        if self.known.len() > KNOWN_MAX {
            self.known = RangeSet::default();
        }
        let written = written.within(ByteRange::new(0, tail));
        for range in used.into_iter().chain([written]).chain(nearby.iter().copied()) {
            self.known.insert(range);
            self.wanted.remove(range);
        }
        for range in freed {
            self.known.remove(range);
            self.want(base, dirty, range);
        }
        self.tail = base.allocation().is_mapped().then_some(tail);
        self.is_claim_due = false;
    }

    /// A truncate begins, which may free all blocks above `size`.
    pub(super) fn on_truncate(&mut self, base: &Attributes, dirty: &Extents, size: u64) {
        self.on_dropped(base, dirty, ByteRange::new(size, u64::MAX));
        self.known.remove(ByteRange::new(whole_blocks(size), u64::MAX));
    }

    /// A change of attributes is answered. A `Resize` has left the tail at the size if it was a cut.
    pub(super) fn on_set(&mut self, base: &Attributes, is_ok: bool) {
        let Some(Requested { written, freed, .. }) = self.requested.take().filter(|_| is_ok) else { return };
        let counted = written.within(ByteRange::new(0, whole_blocks(base.size)));
        self.known.insert(counted);
        self.wanted.remove(counted);
        let tail = if freed.is_empty() { Some(written.start).filter(|tail| *tail != UNKNOWN) } else { Some(0) };
        self.tail = tail.filter(|_| base.allocation().is_mapped());
    }
}

/// The part of a range that does not count by the file's size alone.
fn beyond_implied(base: &Attributes, range: ByteRange) -> ByteRange {
    let implied = if base.allocation().is_mapped() { 0 } else { whole_blocks(base.size) };
    ByteRange::new(range.start.max(implied), range.end)
}

impl BlockView<'_> {
    /// Whether holes are free. Otherwise the file counts with its size, and nothing is claimed.
    pub fn has_free_holes(self) -> bool {
        self.base.allocation().is_mapped() || (self.blocks.is_enabled && !self.base.awaits_recount())
    }

    /// From where a size reservation pays for blocks.
    pub fn tail(self) -> u64 {
        let tail = if self.base.allocation().is_mapped() { self.blocks.tail.unwrap_or(UNKNOWN) } else { 0 };
        tail.max(whole_blocks(self.base.size))
    }

    /// The part of the tail that is written without a gap.
    pub fn written_tail(self) -> ByteRange {
        let sent = self.tail().max(self.sent);
        let next = self.blocks.wanted.within(ByteRange::new(sent, u64::MAX)).next();
        ByteRange::new(self.tail(), next.filter(|next| next.start == sent).map_or(sent, |next| next.end))
    }

    /// How far a size reservation may reach for dirty bytes up to `end`. It must not pay for a gap.
    pub fn reservable(self, end: u64) -> u64 {
        match self.tail() {
            _ if !self.has_free_holes() => end,
            UNKNOWN => 0,
            _ => end.min(self.written_tail().end),
        }
    }

    /// The blocks within a range that need a claim.
    pub fn unclaimed(self, range: ByteRange) -> impl Iterator<Item = ByteRange> {
        let range = if self.has_free_holes() { range.outer() } else { ByteRange::new(0, 0) };
        let tail = self.written_tail();
        let wanted = &self.blocks.wanted;
        let below = wanted.within(ByteRange::new(range.start, range.end.min(tail.start)));
        below.chain(wanted.within(ByteRange::new(range.start.max(tail.end), range.end)))
    }

    pub fn has_unclaimed(self) -> bool {
        !self.blocks.wanted.is_empty() && self.unclaimed(EVERYTHING).next().is_some()
    }

    pub fn is_claim_due(self) -> bool {
        self.blocks.is_claim_due && self.has_unclaimed()
    }

    /// Whether dirty bytes must wait for the claim in flight, or for the next.
    pub fn holds_back(self, range: ByteRange) -> bool {
        self.blocks.wanted.within(range.outer()).next().is_some()
            && (self.blocks.requested.is_some() || self.unclaimed(range).next().is_some())
    }

    /// The blocks for the next claim. One that moves the tail takes all dirty blocks that it passes.
    pub fn claim(self) -> Vec<ByteRange> {
        let tail = self.written_tail();
        let wanted = &self.blocks.wanted;
        let moves_tail = wanted.iter().next_back().is_some_and(|last| last.end > tail.end);
        wanted
            .within(ByteRange::new(0, if moves_tail { u64::MAX } else { tail.start }))
            .take(COUNT_RANGES_MAX)
            .collect()
    }

    /// The bytes of a range's blocks that are neither known to count nor dirty.
    pub fn missing(self, range: ByteRange) -> u64 {
        let unknown = self.blocks.known.gaps(beyond_implied(self.base, range.outer()));
        unknown.flat_map(|part| self.blocks.wanted.gaps(part)).map(ByteRange::bytes).sum()
    }

    /// The bytes of the blocks that this mount has written, and the service may not count yet.
    pub fn uncounted(self) -> u64 {
        self.blocks.wanted.bytes() + self.sent.saturating_sub(self.tail())
    }

    /// Whether the file counts by its length, now and after its writes are committed.
    pub fn is_dense(self) -> bool {
        !self.base.allocation().is_mapped() && !self.has_unclaimed()
    }

    /// Adds the local writes to the service's count.
    pub fn show(self, shown: &mut Attributes) {
        if !self.is_dense() {
            let counted = self.base.allocation().bytes(self.base.size);
            // Dirty blocks that the mount knows nothing of may count already.
            let most = counted.max(whole_blocks(shown.size));
            shown.parent = Allocation::Mapped(most.min(counted + self.uncounted())).encode();
            shown.sparse = true;
        } else if self.has_free_holes() && shown.awaits_recount() {
            shown.parent = Allocation::Full.encode();
        }
    }
}
