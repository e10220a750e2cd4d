//! The blocks that an operator has given up ([`holdfast_wire::loss`]): their marks in a chunk's row, and an index of
//! the chunks that have any.
//!
//! Invariants:
//! * A block in [`ChunkRow::given_up`] lies below the chunk's length, and has a [`given_up_sum`]. So it counts as
//!   written: comparisons, forks and `SEEK_DATA` need no case for it.
//! * Marking takes no space, so it works on a full disk.

use super::layout::BLOCK;
use super::rows::ChunkRow;
use super::staged::StageError;
use super::sums::Sums;
use holdfast_journal::DiskFile;
use holdfast_storage_core::blocks::{GIVEN_UP_SUM, given_up_bytes, given_up_sum};
use holdfast_storage_core::local::{BadBlock, BlockSet, Change, KeyRange, LocalOp};
use holdfast_types::{ChunkKey, GroupId};
use holdfast_wire::loss::Marks;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

/// The row after a change of its marks. Changes the checksums to match.
pub(super) fn mark<F: DiskFile>(old: &ChunkRow, sums: &mut Sums<'_, F>, marks: &Marks) -> Result<ChunkRow, StageError> {
    let block = BLOCK as u32;
    let used: BlockSet = marks.used.iter().flat_map(Range::clone).collect();
    let mut intact = sums.written(old)?.without(&old.given_up);
    // An outdated copy may end within a block that was filled later. Its rest must not read as zeros.
    let last = old.length / block;
    if old.length < marks.end && (marks.is_dense || used.contains(last + 1)) {
        intact.remove(last..last + 1);
    }
    let mut row = old.clone();
    if marks.clears_others {
        for blocks in old.given_up.without(&used).ranges() {
            sums.clear(blocks.clone())?;
            row.given_up.remove(blocks.clone());
        }
        // The version may be a fork of one that was marked for a longer file.
        if intact.blocks().all(|at| at < marks.end / block) {
            row.length = row.length.min(marks.end);
        }
    }
    for blocks in used.without(&intact).ranges() {
        blocks.clone().filter(|at| !old.given_up.contains(*at)).try_for_each(|at| sums.set(at, GIVEN_UP_SUM))?;
        row.given_up.insert(blocks.clone());
        row.length = row.length.max(marks.end.min(blocks.end * block));
    }
    Ok(row)
}

/// Records a cut at `end` in the checksum of the block that it splits. Returns whether that block is given up.
pub(super) fn note_cut<F: DiskFile>(row: &ChunkRow, sums: &mut Sums<'_, F>, end: u32) -> Result<bool, StageError> {
    let block = end / BLOCK as u32;
    let Some(left) = sums.get(block)?.filter(|_| row.given_up.contains(block)).and_then(given_up_bytes) else {
        return Ok(false);
    };
    sums.set(block, given_up_sum(left.min(end % BLOCK as u32)))?;
    Ok(true)
}

/// Records which of a copy's lost blocks are given up.
pub(super) fn note_copied(row: &mut ChunkRow, lost: &[BadBlock]) {
    for (block, _) in lost.iter().filter(|(_, sum)| given_up_bytes(*sum).is_some()) {
        row.given_up.insert(*block..block + 1);
    }
}

/// The given-up blocks of a disk's rows. It takes about 150 bytes for each chunk that has any.
#[derive(Debug, Default)]
pub(crate) struct GivenUp {
    chunks: BTreeMap<(GroupId, ChunkKey), BlockSet>,
    blocks: usize,
}

impl GivenUp {
    /// Follows a row.
    pub fn set(&mut self, group: GroupId, chunk: ChunkKey, blocks: BlockSet) {
        self.blocks -= self.chunks.remove(&(group, chunk)).map_or(0, |old| old.blocks().count());
        if !blocks.is_empty() {
            self.blocks += blocks.blocks().count();
            self.chunks.insert((group, chunk), blocks);
        }
    }

    pub fn of(&self, group: GroupId, chunk: ChunkKey) -> Option<&BlockSet> {
        self.chunks.get(&(group, chunk))
    }

    /// A group's first version at or after a key.
    pub fn first(&self, group: GroupId, from: ChunkKey) -> Option<ChunkKey> {
        self.chunks.range((group, from)..=(group, KeyRange::ALL.last)).next().map(|((_, chunk), _)| *chunk)
    }

    /// The number of blocks.
    pub fn count(&self) -> usize {
        self.blocks
    }

    /// The first chunks after a key.
    pub fn page(&self, after: Option<(GroupId, ChunkKey)>, limit: usize) -> Vec<(GroupId, ChunkKey, BlockSet)> {
        let rest = self.chunks.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        rest.take(limit).map(|((group, chunk), blocks)| (*group, *chunk, blocks.clone())).collect()
    }

    /// The versions whose marks an operation may have changed.
    pub fn affected(&self, op: &LocalOp) -> BTreeSet<ChunkKey> {
        let within = |keys: KeyRange| {
            self.chunks.range((op.group, keys.first)..=(op.group, keys.last)).map(|((_, chunk), _)| *chunk)
        };
        let new = match &op.change {
            Change::MarkLost { chunk, .. } => Some(*chunk),
            Change::Copy { chunk, lost, .. } | Change::Replace { chunk, lost, .. } if !lost.is_empty() => Some(*chunk),
            Change::Fork { chunk, .. } | Change::Replace { chunk, shared: Some(_), .. } => Some(*chunk),
            _ => None,
        };
        op.change.keys().into_iter().flat_map(within).chain(new).collect()
    }
}
