//! Ranges of chunk keys, which both chunk requests and group messages name.

use holdfast_types::{ChunkIndex, ChunkKey, Generation, InodeId, SnapshotNumber, VolumeId};
use serde::{Deserialize, Serialize};

/// An inclusive range of chunk keys in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyRange {
    pub first: ChunkKey,
    pub last: ChunkKey,
}

impl KeyRange {
    /// Every key.
    pub const ALL: Self =
        Self { first: key(0, 0, 0, 0, 0), last: key(u64::MAX, u64::MAX, u64::MAX, u64::MAX, u64::MAX) };

    /// One chunk.
    pub fn chunk(chunk: ChunkKey) -> Self {
        Self { first: chunk, last: chunk }
    }

    /// All versions of a chunk.
    pub fn versions(chunk: ChunkKey) -> Self {
        Self::chunk(chunk).with_all_versions()
    }

    /// The range, widened to all versions of its first and its last chunk.
    #[must_use]
    pub fn with_all_versions(self) -> Self {
        Self { first: self.first.at(SnapshotNumber(0)), last: self.last.at(SnapshotNumber(u64::MAX)) }
    }

    /// Chunks of one generation of an inode from an index on.
    pub fn tail(volume: VolumeId, inode: InodeId, generation: Generation, from: ChunkIndex) -> Self {
        Self {
            first: key(volume.0, inode.0, generation.0, from.0, 0),
            last: key(volume.0, inode.0, generation.0, u64::MAX, u64::MAX),
        }
    }

    /// All chunks of a volume.
    pub fn volume(volume: VolumeId) -> Self {
        Self { first: key(volume.0, 0, 0, 0, 0), last: key(volume.0, u64::MAX, u64::MAX, u64::MAX, u64::MAX) }
    }

    /// Whether a key lies in it.
    pub fn contains(&self, chunk: ChunkKey) -> bool {
        self.first <= chunk && chunk <= self.last
    }

    /// Whether some key lies in both.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// The keys after `done`, if any are left.
    #[must_use]
    pub fn after(&self, done: ChunkKey) -> Option<Self> {
        let first = successor(done)?;
        (first <= self.last).then_some(Self { first: first.max(self.first), last: self.last })
    }
}

const fn key(volume: u64, inode: u64, generation: u64, index: u64, born: u64) -> ChunkKey {
    ChunkKey {
        volume: VolumeId(volume),
        inode: InodeId(inode),
        generation: Generation(generation),
        index: ChunkIndex(index),
        born: SnapshotNumber(born),
    }
}

/// The key just after another; none after the last.
fn successor(chunk: ChunkKey) -> Option<ChunkKey> {
    let mut parts = [chunk.volume.0, chunk.inode.0, chunk.generation.0, chunk.index.0, chunk.born.0];
    for part in parts.iter_mut().rev() {
        if let Some(more) = part.checked_add(1) {
            *part = more;
            return Some(key(parts[0], parts[1], parts[2], parts[3], parts[4]));
        }
        *part = 0;
    }
    None
}
