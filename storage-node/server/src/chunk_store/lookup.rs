//! Reads one chunk's rows from the index.

use super::error::fault_of;
use super::keys;
use super::rows::{BadRow, CHUNK_ROWS, ChunkRow, ROW_BLOCKS, SumsRow};
use holdfast_store::{StoreError, View};
use holdfast_types::fault::DiskFault;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkKey, GroupId};

/// Why one attempt did not give an answer.
pub(super) enum Miss {
    /// A block fails its checksum or cannot be read.
    Block(u32),
    /// The index failed or is corrupt, a file does not open, or the disk is dead.
    Fatal(DiskFault),
}

impl From<StoreError> for Miss {
    fn from(error: StoreError) -> Self {
        Self::Fatal(fault_of("index", &error))
    }
}

impl From<BadRow> for Miss {
    fn from(error: BadRow) -> Self {
        Self::Fatal(DiskFault::other(error.to_string()))
    }
}

/// A chunk's row.
pub(super) fn chunk_row(view: &dyn View, group: GroupId, chunk: &ChunkKey) -> Result<Option<ChunkRow>, Miss> {
    let key = keys::chunk(group, chunk);
    let row = view.get(&key)?.map(|value| ChunkRow::decode(&key, &value)).transpose()?;
    match row {
        Some(row) if u64::from(row.length) > CHUNK_BYTES => {
            Err(Miss::Fatal(DiskFault::other(format!("{chunk} is too long"))))
        }
        row => Ok(row),
    }
}

/// Sums of blocks as stored; none for those never written.
pub(super) fn stored_sums(
    view: &dyn View,
    group: GroupId,
    chunk: &ChunkKey,
    blocks: std::ops::Range<u32>,
) -> Result<Vec<Option<u32>>, Miss> {
    let mut sums = Vec::with_capacity(blocks.len());
    let last = blocks.end.div_ceil(ROW_BLOCKS).min(CHUNK_ROWS);
    for row in blocks.start / ROW_BLOCKS..last {
        let key = keys::sums(group, chunk, row);
        let content = view.get(&key)?.map_or(Ok(SumsRow::default()), |value| SumsRow::decode(&key, &value))?;
        let within = (row * ROW_BLOCKS).max(blocks.start)..((row + 1) * ROW_BLOCKS).min(blocks.end);
        sums.extend(within.map(|block| content.get(block % ROW_BLOCKS)));
    }
    Ok(sums)
}
