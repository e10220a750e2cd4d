//! Patches: writes of several ranges of one chunk that take effect together. Feature level 4.
//!
//! A patch is one operation of its group, and one record in each member's journal. Its ranges are sorted, not empty and
//! disjoint, and may share a block. For the order of a session's requests, a patch also covers the gaps between them.

use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use serde::{Deserialize, Serialize};

/// One contiguous range of a copy.
///
/// From feature level 3, runs of length 0 may follow the others. Each stands for one block that no member can supply,
/// and has the checksum that the block should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRun {
    /// First byte within the chunk.
    pub offset: u32,
    /// Length in bytes.
    pub length: u32,
    /// Checksums of the range's pieces.
    pub sums: Vec<u32>,
}

/// The most ranges in a patch. A disk may have to read two blocks for each.
pub const PATCH_RUNS_MAX: usize = 64;
/// The most bytes in a patch. A primary cannot cut it into pieces, so other volumes' writes wait for all of it.
pub const PATCH_BYTES_MAX: usize = 256 << 10;

/// Whether these ranges and a payload of this length are a patch.
pub fn is_valid(runs: &[CopyRun], payload_bytes: usize) -> bool {
    let end = |run: &CopyRun| u64::from(run.offset) + u64::from(run.length);
    (1..=PATCH_RUNS_MAX).contains(&runs.len())
        && payload_bytes <= PATCH_BYTES_MAX
        && runs.iter().all(|run| run.length > 0 && end(run) <= CHUNK_BYTES)
        && runs.windows(2).all(|pair| end(&pair[0]) <= u64::from(pair[1].offset))
        && runs.iter().map(|run| run.length as usize).sum::<usize>() == payload_bytes
}

/// Each range of a patch with its part of the payload.
///
/// # Panics
/// If the payload is shorter than the ranges.
pub fn parts(runs: &[CopyRun], mut payload: Bytes) -> impl Iterator<Item = (&CopyRun, Bytes)> {
    runs.iter().map(move |run| (run, payload.split_to(run.length as usize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_must_be_sorted_within_the_chunk_and_match_the_payload() {
        let check = |ranges: &[(u32, u32)], payload_bytes| {
            let run = |&(offset, length): &(u32, u32)| CopyRun { offset, length, sums: Vec::new() };
            is_valid(&ranges.iter().map(run).collect::<Vec<_>>(), payload_bytes)
        };
        assert!(check(&[(0, 5), (5, 1), (CHUNK_BYTES as u32 - 4, 4)], 10));
        for ranges in [&[][..], &[(0, 9)], &[(0, 5), (4, 5)], &[(0, 10), (20, 0)], &[(u32::MAX, 10)]] {
            assert!(!check(ranges, 10), "{ranges:?}");
        }
        assert!(!check(&[(0, PATCH_BYTES_MAX as u32 + 1)], PATCH_BYTES_MAX + 1));
    }
}
