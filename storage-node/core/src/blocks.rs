//! Sets of a chunk's blocks.
//!
//! [`BlockSet`] is a vector, because each chunk row that is decoded builds two sets, and most have few ranges or none.
//! With the tree of `rangemap`, decoding, copying and changing such a set takes two to three times the instructions.

use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BLOCKS};
use std::ops::Range;

/// CRC-32 of a block of zeros, and so of a hole.
pub const ZERO_SUM: u32 = 0xc71c_0011;
/// The checksum of a block that an operator has given up. Any constant but [`ZERO_SUM`] would do.
pub const GIVEN_UP_SUM: u32 = u32::from_be_bytes(*b"gone");

/// The checksum of a given-up block of which a cut has left the first `bytes`.
pub fn given_up_sum(bytes: u32) -> u32 {
    GIVEN_UP_SUM + bytes % BLOCK_BYTES as u32
}

/// The inverse of [`given_up_sum`]. One in a million ordinary checksums has a value too, so only a chunk's row says for
/// certain which blocks are given up.
pub fn given_up_bytes(sum: u32) -> Option<u32> {
    match sum.wrapping_sub(GIVEN_UP_SUM) {
        0 => Some(BLOCK_BYTES as u32),
        bytes => (bytes < BLOCK_BYTES as u32).then_some(bytes),
    }
}

/// The blocks that a range of bytes touches.
pub fn touched(offset: u32, length: u32) -> Range<u32> {
    offset / BLOCK_BYTES as u32..offset.saturating_add(length).div_ceil(BLOCK_BYTES as u32)
}

/// Block numbers, as sorted ranges with gaps between them. Equal sets therefore have equal ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockSet(Vec<Range<u32>>);

impl BlockSet {
    /// Validates stored or received ranges. `None` if they are out of order or bounds.
    pub fn from_ranges(ranges: Vec<Range<u32>>) -> Option<Self> {
        let is_bounded = ranges.iter().all(|range| range.start < range.end && range.end <= CHUNK_BLOCKS as u32);
        (is_bounded && ranges.array_windows().all(|[first, next]| first.end < next.start)).then_some(Self(ranges))
    }

    /// The ranges, in order.
    pub fn ranges(&self) -> &[Range<u32>] {
        &self.0
    }

    /// The blocks, in order.
    pub fn blocks(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().flat_map(Range::clone)
    }

    /// Whether it has no block.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has a block.
    pub fn contains(&self, block: u32) -> bool {
        self.0.get(self.0.partition_point(|range| range.end <= block)).is_some_and(|range| range.start <= block)
    }

    /// Adds a range.
    pub fn insert(&mut self, blocks: Range<u32>) {
        if blocks.is_empty() {
            return;
        }
        let first = self.0.partition_point(|range| range.end < blocks.start);
        let end = self.0.partition_point(|range| range.start <= blocks.end);
        let join = |all: Range<u32>, range: Range<u32>| all.start.min(range.start)..all.end.max(range.end);
        let joined = self.0.drain(first..end).fold(blocks, join);
        self.0.insert(first, joined);
    }

    /// Removes a range.
    pub fn remove(&mut self, blocks: Range<u32>) {
        if blocks.is_empty() {
            return;
        }
        let rest =
            |range: &Range<u32>| [range.start..range.end.min(blocks.start), range.start.max(blocks.end)..range.end];
        self.0 = self.0.iter().flat_map(rest).filter(|range| !range.is_empty()).collect();
    }

    /// The blocks that `other` lacks.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        self.blocks().filter(|block| !other.contains(*block)).collect()
    }

    /// The bytes that go into the chunk's digest, if this is its reservation.
    pub fn summed(&self) -> impl Iterator<Item = u8> + '_ {
        self.0.iter().flat_map(|range| [range.start, range.end]).flat_map(u32::to_le_bytes)
    }
}

impl FromIterator<u32> for BlockSet {
    fn from_iter<I: IntoIterator<Item = u32>>(blocks: I) -> Self {
        let mut set = Self::default();
        for block in blocks {
            match set.0.last_mut().filter(|last| last.end == block) {
                Some(last) => last.end += 1,
                None => set.insert(block..block + 1),
            }
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn a_set_matches_one_flag_for_each_block() {
        let mut prng = Prng::new(3);
        let mut set = BlockSet::default();
        let mut flags = [false; 40];
        for _ in 0..2000 {
            let start = prng.below(32) as u32;
            let is_added = prng.chance(1, 2);
            let blocks = start..start + prng.below(8) as u32;
            for block in blocks.clone() {
                flags[block as usize] = is_added;
            }
            if is_added {
                set.insert(blocks)
            } else {
                set.remove(blocks)
            }
            assert_eq!(set, (0..40).filter(|block| flags[*block as usize]).collect());
            assert!((0..40).all(|block| set.contains(block) == flags[block as usize]));
            assert_eq!(BlockSet::from_ranges(set.ranges().to_vec()).as_ref(), Some(&set));
        }
        for ranges in [vec![0..2, 2..3], vec![4..5, 0..1], vec![0..1, 3..3], vec![0..1, 1024..1025]] {
            assert_eq!(BlockSet::from_ranges(ranges), None);
        }
    }
}
