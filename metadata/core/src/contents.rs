//! Compares one file of a metadata backup with the chunks that its volume reads now.
//!
//! A missing chunk reads as zeros, like a hole. So the restore must find what was removed since the backup:
//! * A file without holes has every byte below its size.
//! * Of a file with holes only the end tells, because blocks count as used before they are written. A truncation and a
//!   purge both remove the last used block, except for a truncation within it. The metadata counts only whole blocks, so
//!   the chunk says whether it was cut there.

use crate::leftovers::{by_chunk, resolve};
use crate::tables::inode::{InodeRow, blocks};
use holdfast_types::Generation;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_wire::family::Ancestry;
use holdfast_wire::inventory::StoredVersion;
use std::collections::BTreeMap;

/// Whether the group of the chunk with an index was listed.
pub(crate) type IsListed<'a> = &'a dyn Fn(u64) -> bool;

/// The chunks of one generation of a file that a member reads.
pub(crate) struct Contents {
    /// By index. None is empty.
    chunks: BTreeMap<u64, StoredVersion>,
    /// The end of the last chunk that holds nothing but a contender list.
    emptied_end: u64,
}

impl Contents {
    pub(crate) fn new(versions: &[StoredVersion], path: &Ancestry, generation: Generation) -> Self {
        let read = by_chunk(versions).filter_map(|chunk| resolve(path, chunk));
        let read = read.filter(|version| version.chunk.generation == generation && !version.is_tombstone());
        let (emptied, others): (Vec<&StoredVersion>, Vec<_>) = read.partition(|version| version.extent() == 0);
        Self {
            chunks: others.into_iter().map(|version| (version.chunk.index.0, *version)).collect(),
            emptied_end: emptied.last().map_or(0, |version| (version.chunk.index.0 + 1) * CHUNK_BYTES),
        }
    }

    pub(crate) fn emptied_end(&self) -> u64 {
        self.emptied_end
    }

    /// Whether two members have the same file, each with its row.
    pub(crate) fn is_same(&self, row: &InodeRow, other: &Self, other_row: &InodeRow) -> bool {
        // An earlier restore raises `emptied_end` in the volume's row alone.
        InodeRow { emptied_end: row.emptied_end, ..other_row.clone() } == *row && self.chunks == other.chunks
    }

    /// The offset within a chunk from which it takes no space.
    pub(crate) fn extent_of(&self, index: u64) -> u32 {
        self.chunks.get(&index).map_or(0, StoredVersion::extent)
    }

    /// Whether a truncation within a block has given a chunk its length.
    pub(crate) fn is_cut(&self, index: u64) -> bool {
        self.chunks.get(&index).is_some_and(StoredVersion::is_cut)
    }

    /// The offset just past the last written byte.
    pub(crate) fn written_end(&self) -> u64 {
        let last = self.chunks.iter().rfind(|(_, version)| version.length > 0);
        last.map_or(0, |(index, version)| index * CHUNK_BYTES + u64::from(version.length))
    }

    /// The offset just past the last byte that takes space, in the chunks that begin below `limit`.
    pub(crate) fn extent(&self, limit: u64) -> u64 {
        let last = self.chunks.range(..limit.div_ceil(CHUNK_BYTES)).next_back();
        last.map_or(0, |(index, version)| index * CHUNK_BYTES + u64::from(version.extent()))
    }

    /// The first byte from `start` to `end` that lies beyond the end of its chunk.
    pub(crate) fn first_gap(&self, start: u64, end: u64, is_listed: IsListed<'_>) -> Option<u64> {
        let indexes = start / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES);
        indexes.filter(|index| is_listed(*index)).find_map(|index| self.gap_in(index, end))
    }

    /// The end of a chunk, if it is too short for a file without holes that ends at `end`.
    pub(crate) fn gap_in(&self, index: u64, end: u64) -> Option<u64> {
        let stored = index * CHUNK_BYTES + self.chunks.get(&index).map_or(0, |version| u64::from(version.length));
        let next = (index + 1) * CHUNK_BYTES;
        // A later write may have skipped the rest of the chunk's last block.
        let is_whole = if end > next { blocks(stored) == next } else { stored >= end };
        (!is_whole).then_some(stored)
    }

    /// The offset from which a file's bytes are gone. It had used blocks up to `used_end`.
    pub(crate) fn lost_from(&self, row: &InodeRow, used_end: u64, is_listed: IsListed<'_>) -> Option<u64> {
        let last = used_end.checked_sub(1)? / CHUNK_BYTES;
        if !row.sparse {
            return self.first_gap(0, used_end, is_listed);
        }
        if row.awaits_recount() {
            // Its holes are unknown, so only the loss of everything shows.
            return (self.chunks.is_empty() && is_listed(0) && is_listed(last)).then_some(0);
        }
        let stored = self.extent(used_end);
        let is_cut = self.is_cut(last) && stored < used_end;
        (is_listed(last) && (blocks(stored) < used_end || is_cut)).then_some(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::inode;
    use holdfast_types::{ChunkIndex, ChunkKey, InodeId, SnapshotNumber as Layer, VolumeId};
    use holdfast_wire::allocation::Allocation;
    use holdfast_wire::family::Family;

    const CHUNK: u32 = CHUNK_BYTES as u32;

    /// Each chunk is given as its index, its length and the end of its reservation. Chunk 9 is not listed.
    fn lost_from(sparse: bool, used_end: u64, chunks: &[(u64, u32, u32)]) -> Option<u64> {
        let mut row = InodeRow { sparse, ..inode::example() };
        row.set_allocation(if sparse { Allocation::Full } else { Allocation::Plain });
        let (volume, inode, generation) = (VolumeId(1), InodeId(2), row.generation);
        let version = |&(index, length, reserved_end): &(u64, u32, u32)| {
            let chunk = ChunkKey { volume, inode, generation, index: ChunkIndex(index), born: Layer(0) };
            StoredVersion { chunk, length, reserved_end, has_contenders: false }
        };
        let (versions, path): (Vec<_>, _) =
            (chunks.iter().map(version).collect(), Family::of(volume).ancestry(Layer(0)));
        Contents::new(&versions, &path, generation).lost_from(&row, used_end, &|index| index != 9)
    }

    #[test]
    fn a_file_without_holes_is_lost_from_its_first_missing_byte() {
        assert_eq!(lost_from(false, 0, &[]), None);
        assert_eq!(lost_from(false, 100, &[]), Some(0));
        assert_eq!(lost_from(false, 100, &[(0, 99, 0)]), Some(99));
        assert_eq!(lost_from(false, 100, &[(0, 5000, 0)]), None);
        assert_eq!(lost_from(false, CHUNK_BYTES + 1, &[(0, CHUNK - 10, 0), (1, 1, 0)]), None);
        assert_eq!(lost_from(false, 3 * CHUNK_BYTES, &[(0, CHUNK, 0), (2, CHUNK, 0)]), Some(CHUNK_BYTES));
    }

    #[test]
    fn a_file_with_holes_is_lost_only_if_its_last_used_block_is() {
        let end = 2 * CHUNK_BYTES + 8192;
        assert_eq!(lost_from(true, end, &[(2, 4097, 0)]), None);
        assert_eq!(lost_from(true, end, &[(2, 4097, 4097)]), Some(end - 4095), "cut within that block");
        assert_eq!(lost_from(true, end - 4095, &[(2, 4097, 4097)]), None, "cut before the backup");
        assert_eq!(lost_from(true, end, &[(2, 0, 8192)]), None, "set aside, and never written");
        assert_eq!(lost_from(true, end, &[(0, 70, 0)]), Some(70));
        assert_eq!(lost_from(true, end, &[]), Some(0));
        assert_eq!(lost_from(true, 10 * CHUNK_BYTES, &[]), None, "its group was not listed");
    }
}
