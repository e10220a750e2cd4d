//! The queues of chunks to remove: whole generations of inodes, and the tails of truncated files.

use super::{Key, Row, number_at};
use holdfast_types::{Generation, InodeId, SnapshotNumber, VolumeId};
use serde::{Deserialize, Serialize};

/// Generations to be purged.
pub(crate) const PURGE: u8 = 0x0a;
/// Files to be trimmed.
pub(crate) const TRIM: u8 = 0x0b;

/// One generation of a file. The log holds it, so its fields keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Content {
    /// The volume in its chunks' keys.
    pub(crate) family: VolumeId,
    pub(crate) inode: InodeId,
    pub(crate) generation: Generation,
}

/// An inode generation that is no longer in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgeRow {
    /// No byte was written at or above it.
    pub(crate) end: u64,
}

impl Row for PurgeRow {}

/// A byte range to remove from a file. Matches the inode's `trim`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrimRow {
    pub(crate) generation: Generation,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl Row for TrimRow {}

/// Key of a generation to be purged.
pub(crate) fn purge(volume: VolumeId, inode: InodeId, generation: Generation) -> Vec<u8> {
    Key::of(PURGE).number(volume.0).number(inode.0).number(generation.0).done()
}

/// Key of a generation of a family's file, which was deleted in a layer.
pub(crate) fn purge_in(content: Content, layer: SnapshotNumber) -> Vec<u8> {
    let mut key = purge(content.family, content.inode, content.generation);
    key.extend(layer.0.to_be_bytes().into_iter().filter(|_| layer.0 > 0));
    key
}

/// The layer in a purge key.
pub(crate) fn layer_of(key: &[u8]) -> SnapshotNumber {
    SnapshotNumber(if key.len() > 1 + 3 * 8 { number_at(key, 3) } else { 0 })
}

/// Decodes a purge key.
pub(crate) fn purge_of(key: &[u8]) -> Content {
    Content {
        family: VolumeId(number_at(key, 0)),
        inode: InodeId(number_at(key, 1)),
        generation: Generation(number_at(key, 2)),
    }
}

/// Key of a file to be trimmed.
pub(crate) fn trim(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(TRIM).number(volume.0).number(inode.0).done()
}

/// Decodes a trim key.
pub(crate) fn trim_of(key: &[u8]) -> (VolumeId, InodeId) {
    (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        super::super::assert_round_trip(PurgeRow { end: 77 });
        super::super::assert_round_trip(TrimRow { generation: Generation(2), from: 1, to: 9 });
        let named = (VolumeId(1), InodeId(2), Generation(3));
        assert_eq!(
            purge_of(&purge(named.0, named.1, named.2)),
            Content { family: named.0, inode: named.1, generation: named.2 }
        );
        assert_eq!(trim_of(&trim(named.0, named.1)), (named.0, named.1));
    }
}
