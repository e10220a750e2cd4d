//! Decides which reads bypass the page cache.
//!
//! The first large read of some blocks uses direct I/O, which saves a copy and keeps a single pass, such as a backup or
//! a resync, from evicting other data. The blocks are then *warm*, and later reads go through the page cache. So do
//! reads of blocks that were written through it. A wrong guess costs time, never correctness.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;

/// Blocks per bit: 128 KiB.
const GRANULE_BLOCKS: u32 = 32;
/// Smaller reads always use the page cache, whose read-ahead they may need.
const DIRECT_BLOCKS_MIN: u32 = 2 * GRANULE_BLOCKS;
/// All is forgotten at this many words. They describe up to 256 GiB, in about 1 MiB.
const WORDS_MAX: usize = 1 << 15;

/// A bit for each warm granule, by file and word.
#[derive(Debug, Default)]
pub(super) struct Warmth(Mutex<BTreeMap<(u32, u32), u64>>);

/// The granules that begin within some blocks. Adjacent ranges have none in common.
fn begun_in(blocks: &Range<u32>) -> Range<u32> {
    blocks.start.div_ceil(GRANULE_BLOCKS)..blocks.end.div_ceil(GRANULE_BLOCKS)
}

impl Warmth {
    /// Records a read, and returns whether it should use direct I/O.
    pub fn read(&self, file: u32, blocks: Range<u32>) -> bool {
        blocks.len() >= DIRECT_BLOCKS_MIN as usize && !self.warm(file, begun_in(&blocks))
    }

    /// Records a write through the page cache.
    pub fn written_cached(&self, file: u32, blocks: Range<u32>) {
        self.warm(file, blocks.start / GRANULE_BLOCKS..blocks.end.div_ceil(GRANULE_BLOCKS));
    }

    /// Records a write that bypassed the page cache.
    pub fn written_direct(&self, file: u32, blocks: Range<u32>) {
        let mut words = self.0.lock();
        for granule in begun_in(&blocks) {
            words.entry((file, granule / u64::BITS)).and_modify(|word| *word &= !(1 << (granule % u64::BITS)));
        }
    }

    /// Returns whether any of the granules was warm before.
    fn warm(&self, file: u32, granules: Range<u32>) -> bool {
        let mut words = self.0.lock();
        let mut was_warm = false;
        if words.len() >= WORDS_MAX {
            words.clear();
        }
        for granule in granules {
            let word = words.entry((file, granule / u64::BITS)).or_default();
            let bit = 1u64 << (granule % u64::BITS);
            was_warm |= *word & bit != 0;
            *word |= bit;
        }
        was_warm
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_large_read_of_uncached_blocks_is_direct() {
        let warmth = Warmth::default();
        assert!(!warmth.read(0, 5..6), "small");
        assert!(warmth.read(0, 5..261) && warmth.read(0, 261..517) && warmth.read(1, 5..261), "one pass");
        assert!(!warmth.read(0, 5..261), "the second");
        warmth.written_direct(0, 5..261);
        assert!(warmth.read(0, 5..261), "other data by now");
        warmth.written_cached(0, 9_100..9_101);
        assert!(!warmth.read(0, 9_000..9_256), "direct I/O would have to write that block back first");
    }
}
