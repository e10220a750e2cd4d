//! Says which blocks of a chunk a disk has given up, and which it can supply to a group that has given them up.

use super::layout::BLOCK;
use super::lookup::{Miss, stored_sums};
use super::read::Reader;
use super::rows::ChunkRow;
use super::versions;
use bytes::Bytes;
use holdfast_journal::disk::Disk;
use holdfast_storage_core::local::{
    BadBlock, BlockSet, KeyRange, LocalCommand, LocalError, LocalOutcome, VersionBlocks,
};
use holdfast_store::Table;
use holdfast_types::limits::CHUNK_BLOCKS;
use holdfast_types::{ChunkKey, GroupId};
use holdfast_wire::loss::{IntactVersion, TAKEN_BLOCKS_MAX};
use std::ops::Range;

/// A row's given-up blocks, with their checksums.
pub(super) fn marks(row: &ChunkRow, stored: &[Option<u32>]) -> Vec<BadBlock> {
    row.given_up.blocks().filter_map(|block| Some((block, (*stored.get(block as usize)?)?))).collect()
}

impl<D: Disk> Reader<D> {
    /// See [`LocalCommand::VersionBlocks`].
    pub(super) fn version_blocks(&self, group: GroupId, chunk: ChunkKey) -> Result<Vec<VersionBlocks>, Miss> {
        let view = self.shared.table.snapshot();
        let mut all = Vec::new();
        for found in versions::rows(view.as_ref(), versions::index_range(group, KeyRange::versions(chunk)), None) {
            let (chunk, row) = found?;
            let stored = stored_sums(view.as_ref(), group, &chunk, 0..row.blocks())?;
            let written = (0..).zip(&stored).filter_map(|(block, sum)| sum.map(|_| block));
            let damage = self.shared.damage.lock();
            let is_intact = |block: &u32| !row.given_up.contains(*block) && !damage.contains((group, chunk, *block));
            let intact: BlockSet = written.chain(row.reserved.blocks()).filter(is_intact).collect();
            let given_up = marks(&row, &stored);
            all.push(VersionBlocks { chunk, length: row.length, number: row.number, intact, given_up });
        }
        Ok(all)
    }

    /// See [`LocalCommand::FirstGivenUp`].
    pub(super) fn first_given_up(&self, group: GroupId, from: ChunkKey) -> Result<Vec<VersionBlocks>, Miss> {
        let mut rest = Some(from);
        while let Some(chunk) = rest.and_then(|from| self.shared.damage.lock().given_up().first(group, from)) {
            let versions = self.version_blocks(group, chunk)?;
            // The chunk may have been deleted just now, which must not end the search.
            if !versions.is_empty() {
                return Ok(versions);
            }
            rest = KeyRange::ALL.after(chunk).map(|after| after.first);
        }
        Ok(Vec::new())
    }

    /// What the disk can supply of each version of a chunk.
    ///
    /// # Errors
    /// [`LocalError::Failed`]
    pub fn list_intact(&self, group: GroupId, chunk: ChunkKey) -> Result<Vec<IntactVersion>, LocalError> {
        let LocalOutcome::VersionBlocks { versions } = self.serve(&LocalCommand::VersionBlocks { group, chunk })?
        else {
            unreachable!("a listing lists")
        };
        Ok(versions.iter().map(VersionBlocks::to_intact).collect())
    }

    /// Reads the first blocks of a range, as far as they are intact.
    ///
    /// # Errors
    /// [`LocalError::Failed`]
    pub fn read_intact(
        &self,
        group: GroupId,
        chunk: ChunkKey,
        blocks: Range<u32>,
    ) -> Result<Vec<(u32, Bytes)>, LocalError> {
        let mut found = Vec::new();
        for block in (blocks.start..blocks.end.min(CHUNK_BLOCKS as u32)).take(TAKEN_BLOCKS_MAX) {
            match self.serve(&LocalCommand::Read { group, chunk, offset: block * BLOCK as u32, length: BLOCK as u32 }) {
                // It is reserved, and lies beyond the length.
                Ok(LocalOutcome::Data { bytes, .. }) if bytes.is_empty() => found.push((block, vec![0; BLOCK].into())),
                Ok(LocalOutcome::Data { bytes, .. }) => found.push((block, bytes)),
                Err(error @ LocalError::Failed) => return Err(error),
                Ok(_) | Err(LocalError::BadBlock | LocalError::NoSpace) => {}
            }
        }
        // Listed last, because a version that is discarded meanwhile reads as zeros.
        let version = self.list_intact(group, chunk)?.into_iter().find(|version| version.layer == chunk.born);
        let intact = version.map(|version| version.blocks).unwrap_or_default();
        found.retain(|(block, _)| intact.iter().any(|blocks| blocks.contains(block)));
        Ok(found)
    }
}
