//! Widens the fetches of random reads that keep returning to the same chunks.
//!
//! A wider fetch pays only if its bytes are still cached when they are read. So the mount tracks no more chunks than
//! half of its read cache holds, and reads that are spread over more fetch single blocks.

use holdfast_types::InodeId;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::size::KIB;
use std::collections::VecDeque;

/// The width doubles after this many misses in a chunk, up to `WIDTH_BYTES_MAX`. By eye.
const MISSES_PER_DOUBLING: u32 = 4;
const WIDTH_BYTES_MAX: u64 = 256 * KIB;
const MISSES_MAX: u32 = MISSES_PER_DOUBLING * (WIDTH_BYTES_MAX / BLOCK_BYTES).ilog2();
/// Bounds the search on each miss.
const CHUNKS_MAX: u64 = 256;

#[derive(Default)]
pub(super) struct Locality {
    /// The chunks of the last misses, the newest first, each with its number of misses.
    chunks: VecDeque<((InodeId, u64), u32)>,
    chunks_max: usize,
}

impl Locality {
    pub fn new(cache_bytes: u64) -> Self {
        Self { chunks: VecDeque::new(), chunks_max: (cache_bytes / 2 / CHUNK_BYTES).clamp(1, CHUNKS_MAX) as usize }
    }

    /// Counts a miss, and returns the multiple to which its fetch is rounded, in bytes.
    pub fn on_miss(&mut self, inode: InodeId, offset: u64) -> u64 {
        let chunk = (inode, offset / CHUNK_BYTES);
        let place = self.chunks.iter().position(|(known, _)| *known == chunk);
        let before = place.and_then(|place| self.chunks.remove(place)).map_or(0, |(_, misses)| misses);
        self.chunks.push_front((chunk, MISSES_MAX.min(before + 1)));
        self.chunks.truncate(self.chunks_max);
        BLOCK_BYTES << (before / MISSES_PER_DOUBLING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_widen_only_while_the_chunks_fit_the_cache() {
        for (chunks, expected) in [(8, WIDTH_BYTES_MAX), (9, BLOCK_BYTES)] {
            let mut locality = Locality::new(16 * CHUNK_BYTES);
            let widths = (0..1000).map(|n| locality.on_miss(InodeId(2), n % chunks * CHUNK_BYTES));
            assert_eq!(widths.max(), Some(expected), "{chunks} chunks");
        }
    }
}
