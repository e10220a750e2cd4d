//! Which blocks of a file count as used, in `st_blocks`, in a volume's usage and against its limit.
//!
//! A file without holes counts with its size. From feature level 2, the metadata service keeps a *block map* for any
//! other file. The map decides below the file's *tail*. Blocks in the tail count once the size rises over them, and a
//! size reservation pays for them in advance, so appends cost no extra commit.
//! ```text
//! 0                         size     tail          reservation
//! │████░░░░░░░░████████░░░░░░░│░░████│▒▒▒▒▒▒▒▒▒▒▒▒▒▒│      █ in the map   ░ free   ▒ reserved
//! ```
//! * A mount has a block counted ([`Count`]) before it writes there, unless it continues the tail without a gap.
//! * A mount frees a block only after storage has dropped it. So a crash can only leave too much counted.
//!
//! [`RangeSet`] does not use `rangemap`, which needs a second search to keep the number of bytes. With a few ranges,
//! the set operations of a write would take 40 to 60 % more instructions.

use crate::chunk::ByteRange;
use holdfast_types::Generation;
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most ranges in each list of a [`Count`] and of its answer. Estimated to apply in a few milliseconds.
pub const COUNT_RANGES_MAX: usize = 1024;

/// Rounds a length up to whole blocks.
pub fn whole_blocks(bytes: u64) -> u64 {
    bytes.min(FILE_BYTES_MAX).next_multiple_of(BLOCK_BYTES)
}

/// A change of a file's block map. All ranges are sorted, disjoint and in whole blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// The file's generation. A mismatch is `Stale`.
    pub generation: Generation,
    /// The session has written the tail up to here, or will. As far as its reservation reaches, that enters the map.
    pub written: u64,
    /// Lowers the session's size reservation to this, so that the rest can pay for `used`.
    pub keep: Option<u64>,
    /// Blocks that count from now on. If the volume's limit does not allow all, the answer is `Quota`.
    pub used: Vec<ByteRange>,
    /// Blocks that no longer count.
    pub freed: Vec<ByteRange>,
    /// The limit does not apply: it was lowered after the mount had acknowledged these writes.
    pub overdraw: bool,
}

impl Count {
    /// Whether the lists are as they must be.
    pub fn is_valid(&self) -> bool {
        [&self.used, &self.freed].into_iter().all(|list| {
            list.len() <= COUNT_RANGES_MAX
                && list.iter().all(|range| !range.is_empty() && range.outer() == *range)
                && list.is_sorted_by(|first, second| first.end <= second.start)
        })
    }
}

impl ByteRange {
    /// The blocks that it touches.
    #[must_use]
    pub fn outer(self) -> Self {
        if self.is_empty() { self } else { Self::new(self.start - self.start % BLOCK_BYTES, whole_blocks(self.end)) }
    }

    /// The blocks that it covers entirely.
    #[must_use]
    pub fn inner(self) -> Self {
        Self::new(whole_blocks(self.start), self.end - self.end % BLOCK_BYTES)
    }
}

/// A set of a file's bytes. Its ranges neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    ends: BTreeMap<u64, u64>,
    bytes: u64,
}

impl RangeSet {
    /// The number of bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of ranges.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether it has no byte.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The ranges, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = ByteRange> + '_ {
        self.ends.iter().map(|(start, end)| ByteRange { start: *start, end: *end })
    }

    /// The parts that lie within a range, in order.
    pub fn within(&self, range: ByteRange) -> impl Iterator<Item = ByteRange> + '_ {
        let first = self.ends.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        let found = self.ends.range(first..range.end.max(first));
        found.map(move |(start, end)| ByteRange::new(*start, *end).within(range)).filter(|part| !part.is_empty())
    }

    /// The parts of a range that are not in the set, in order.
    pub fn gaps(&self, range: ByteRange) -> impl Iterator<Item = ByteRange> + '_ {
        let mut at = range.start;
        let parts = self.within(range).chain([ByteRange::new(range.end, range.end)]);
        let gaps = parts.map(move |part| ByteRange::new(std::mem::replace(&mut at, part.end), part.start));
        gaps.filter(|gap| !gap.is_empty())
    }

    /// Adds a range.
    pub fn insert(&mut self, mut range: ByteRange) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.ends.range(..=range.end).next_back().filter(|last| *last.1 >= range.start)
        {
            self.ends.remove(&start);
            self.bytes -= end - start;
            range = ByteRange::new(range.start.min(start), range.end.max(end));
        }
        self.ends.insert(range.start, range.end);
        self.bytes += range.bytes();
    }

    /// Removes a range.
    pub fn remove(&mut self, range: ByteRange) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.ends.range(..range.end).next_back().filter(|last| *last.1 > range.start) {
            self.ends.remove(&start);
            self.bytes -= ByteRange::new(start, end).within(range).bytes();
            let rest = [ByteRange::new(start, range.start), ByteRange::new(range.end, end)];
            self.ends.extend(rest.into_iter().filter(|part| !part.is_empty()).map(|part| (part.start, part.end)));
        }
    }
}

impl Extend<ByteRange> for RangeSet {
    fn extend<T: IntoIterator<Item = ByteRange>>(&mut self, ranges: T) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl FromIterator<ByteRange> for RangeSet {
    fn from_iter<T: IntoIterator<Item = ByteRange>>(ranges: T) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn a_range_set_behaves_like_a_bitmap() {
        let (mut prng, mut set, mut bits) = (Prng::new(1), RangeSet::default(), [false; 64]);
        let offsets = |ranges: Vec<ByteRange>| ranges.iter().flat_map(|of| of.start..of.end).collect::<Vec<_>>();
        for _ in 0..2000 {
            let mut any = || ByteRange::new(prng.below(64), prng.below(65));
            let (changed, asked, is_set) = (any(), any(), prng.chance(1, 2));
            if is_set {
                set.insert(changed)
            } else {
                set.remove(changed)
            }
            bits[changed.start as usize..changed.end as usize].fill(is_set);
            let expected = |bit| (asked.start..asked.end).filter(|at| bits[*at as usize] == bit).collect::<Vec<_>>();
            assert_eq!(offsets(set.within(asked).collect()), expected(true));
            assert_eq!(offsets(set.gaps(asked).collect()), expected(false));
            assert_eq!(set.bytes(), bits.iter().filter(|bit| **bit).count() as u64);
            assert!(set.iter().is_sorted_by(|first, second| first.end < second.start));
        }
    }
}
