//! What an operation or a read touches, so that overlaps can be found. All versions of a chunk count as one.

use crate::local::{Change, KeyRange};
use holdfast_types::{ChunkKey, SnapshotNumber};

/// Some bytes of one chunk, or all bytes of a range of chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// Bytes `from .. to` of a chunk.
    Bytes {
        chunk: ChunkKey,
        /// First byte.
        from: u32,
        /// Byte after the last.
        to: u32,
    },
    /// Everything about these chunks.
    Keys(KeyRange),
    Nothing,
}

impl Span {
    /// A range of a chunk.
    pub(crate) fn bytes(chunk: ChunkKey, offset: u32, length: u32) -> Self {
        Self::Bytes { chunk: chunk.at(SnapshotNumber(0)), from: offset, to: offset.saturating_add(length) }
    }

    /// What a change touches.
    pub(crate) fn of(change: &Change) -> Self {
        match *change {
            Change::Write { chunk, offset, ref bytes, .. } => Self::bytes(chunk, offset, bytes.len() as u32),
            Change::Patch { chunk, ref runs } => {
                Self::bytes(chunk, runs[0].offset, runs[runs.len() - 1].end() - runs[0].offset)
            }
            Change::Zero { chunk, offset, length } | Change::Allocate { chunk, offset, length } => {
                Self::bytes(chunk, offset, length)
            }
            Change::Cut { chunk, length } | Change::CutLost { chunk, length } => Self::bytes(chunk, length, u32::MAX),
            Change::Delete { .. }
            | Change::DeleteChunk { .. }
            | Change::DeleteVolume { .. }
            | Change::Copy { .. }
            | Change::Fork { .. }
            | Change::MarkLost { .. }
            | Change::Reserve { .. }
            | Change::Replace { .. }
            | Change::RepairBlocks { .. } => {
                change.keys().map_or(Self::Nothing, |keys| Self::Keys(keys.with_all_versions()))
            }
            Change::Mark => Self::Nothing,
        }
    }

    /// The chunks it touches.
    pub(crate) fn keys(&self) -> Option<KeyRange> {
        match *self {
            Self::Bytes { chunk, .. } => Some(KeyRange::versions(chunk)),
            Self::Keys(range) => Some(range),
            Self::Nothing => None,
        }
    }

    /// Whether it touches a chunk at all.
    pub(crate) fn touches(&self, chunk: ChunkKey) -> bool {
        self.keys().is_some_and(|keys| keys.contains(chunk))
    }

    /// Whether some byte belongs to both.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Bytes { chunk: a, from: f, to: t }, Self::Bytes { chunk: b, from: g, to: u }) => {
                a == b && f < u && g < t
            }
            _ => match (self.keys(), other.keys()) {
                (Some(a), Some(b)) => a.overlaps(&b),
                _ => false,
            },
        }
    }
}
