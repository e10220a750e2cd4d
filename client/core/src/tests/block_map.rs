//! The fake service's count of one file's blocks.

use holdfast_wire::allocation::Allocation;
use holdfast_wire::blocks::{Count, RangeSet, whole_blocks};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Attributes;

/// The used blocks and the tail, or `None` while the file counts with its size.
#[derive(Clone, Default)]
pub struct BlockMap(Option<(RangeSet, u64)>);

impl BlockMap {
    pub fn used(&self, size: u64) -> RangeSet {
        self.0
            .as_ref()
            .map_or_else(|| RangeSet::from_iter([ByteRange::new(0, whole_blocks(size))]), |map| map.0.clone())
    }

    pub fn tail(&self, size: u64) -> u64 {
        self.0.as_ref().map_or(0, |map| map.1).max(whole_blocks(size))
    }

    /// What the file costs with a reservation up to `bound`.
    pub fn cost(&self, size: u64, bound: u64) -> u64 {
        self.used(size).bytes() + whole_blocks(bound).saturating_sub(self.tail(size))
    }

    /// Returns the blocks that it adds.
    pub fn count(&mut self, file: &mut Attributes, count: &Count, bound: u64) -> Vec<ByteRange> {
        assert!(count.is_valid(), "{count:?}");
        let mut used = self.used(file.size);
        let tail = self.tail(file.size);
        let written = whole_blocks(count.written.min(bound));
        used.insert(ByteRange::new(tail, written));
        let added = count.used.iter().flat_map(|range| used.gaps(*range)).collect();
        used.extend(count.used.iter().copied());
        for range in &count.freed {
            used.remove(*range);
        }
        file.sparse = true;
        self.set(file, used, count.used.last().map_or(0, |last| last.end).max(tail).max(written));
        added
    }

    /// Sets the size. The tail is written up to `written`.
    pub fn resize(&mut self, file: &mut Attributes, size: u64, written: u64, is_cut: bool) {
        let mut used = self.used(file.size);
        let tail = self.tail(file.size);
        let end = whole_blocks(size);
        used.insert(ByteRange::new(tail, whole_blocks(written).min(end)));
        if is_cut {
            used.remove(ByteRange::new(end, u64::MAX));
        }
        file.size = size;
        self.set(file, used, if is_cut { end } else { tail.max(end) });
    }

    fn set(&mut self, file: &mut Attributes, used: RangeSet, tail: u64) {
        let is_full = used.bytes() == tail && tail == whole_blocks(file.size);
        let full = if file.sparse { Allocation::Full } else { Allocation::Plain };
        file.parent = if is_full { full } else { Allocation::Mapped(used.bytes()) }.encode();
        self.0 = (!is_full).then_some((used, tail));
    }
}
