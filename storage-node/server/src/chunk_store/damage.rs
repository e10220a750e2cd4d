//! Tracks damaged blocks until they are fully overwritten, and falsifies their reported checksums meanwhile.
//!
//! The list is only a hint, and is not durable: a block is damaged if its bytes do not match its checksum.
//! Given-up blocks are kept apart: their rows name them, and no repair concerns them.

use super::given_up::GivenUp;
use holdfast_storage_core::blocks::given_up_bytes;
use holdfast_storage_core::local::{BlockSet, Change, KeyRange, LocalOp, Origin};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, GroupId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct Damage {
    blocks: BTreeMap<(GroupId, ChunkKey), BTreeSet<u32>>,
    totals: DamageTotals,
    given_up: GivenUp,
}

/// A block of one version of a chunk.
pub type BlockKey = (GroupId, ChunkKey, u32);

/// Counts of damaged blocks since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DamageTotals {
    /// Blocks that failed their checksum or could not be read.
    pub found: u64,
    /// Damaged blocks that a change between members has replaced.
    pub repaired: u64,
}

impl Damage {
    pub fn given_up(&self) -> &GivenUp {
        &self.given_up
    }

    /// Follows the marks in a row. A read may have met them first.
    pub fn set_given_up(&mut self, group: GroupId, chunk: ChunkKey, blocks: BlockSet) {
        if self.blocks.contains_key(&(group, chunk)) {
            blocks.blocks().for_each(|block| self.remove((group, chunk, block)));
        }
        self.given_up.set(group, chunk, blocks);
    }

    pub fn add(&mut self, group: GroupId, chunk: ChunkKey, block: u32) {
        if self.given_up.of(group, chunk).is_some_and(|blocks| blocks.contains(block)) {
            return;
        }
        self.totals.found += u64::from(self.blocks.entry((group, chunk)).or_default().insert(block));
    }

    /// Keeps only the blocks that a full check found `bad`. The others had transient read errors.
    pub fn only(&mut self, group: GroupId, chunk: ChunkKey, bad: &[(u32, u32)]) {
        if let Some(blocks) = self.blocks.get_mut(&(group, chunk)) {
            blocks.retain(|block| bad.iter().any(|(found, _)| found == block));
            if blocks.is_empty() {
                self.blocks.remove(&(group, chunk));
            }
        }
    }

    pub fn remove(&mut self, (group, chunk, block): BlockKey) {
        if let Some(blocks) = self.blocks.get_mut(&(group, chunk)) {
            blocks.remove(&block);
            if blocks.is_empty() {
                self.blocks.remove(&(group, chunk));
            }
        }
    }

    pub fn contains(&self, (group, chunk, block): BlockKey) -> bool {
        self.blocks.get(&(group, chunk)).is_some_and(|blocks| blocks.contains(&block))
    }

    /// The damaged chunks of a group.
    pub fn chunks(&self, group: GroupId) -> Vec<ChunkKey> {
        let of_group = self.blocks.range((group, KeyRange::ALL.first)..=(group, KeyRange::ALL.last));
        of_group.map(|((_, chunk), _)| *chunk).collect()
    }

    /// The damaged blocks, in order.
    pub fn iter(&self) -> impl Iterator<Item = BlockKey> + '_ {
        self.blocks.iter().flat_map(|((group, chunk), blocks)| blocks.iter().map(|block| (*group, *chunk, *block)))
    }

    /// The blocks that must be read to know whether they are damaged after a change: those that it may have stored as
    /// lost, and those that its version may share with another. Call it before [`Self::heal`].
    pub fn doubts(&self, op: &LocalOp) -> BTreeSet<BlockKey> {
        let group = op.group;
        let in_any_version = |chunk: ChunkKey| {
            let keys = KeyRange::versions(chunk);
            let versions = self.blocks.range((group, keys.first)..=(group, keys.last));
            versions.flat_map(|((_, version), blocks)| blocks.iter().map(|block| (*version, *block)))
        };
        let (chunk, lost, shares) = match &op.change {
            Change::CutLost { chunk, length } => return [(group, *chunk, length / BLOCK_BYTES as u32)].into(),
            Change::RepairBlocks { chunk, blocks } => {
                let repaired = in_any_version(*chunk).filter(|(_, at)| blocks.iter().any(|(block, _)| block == at));
                return repaired.map(|(version, block)| (group, version, block)).collect();
            }
            Change::Copy { chunk, lost, .. } => (*chunk, lost.as_slice(), false),
            Change::Replace { chunk, lost, .. } => (*chunk, lost.as_slice(), true),
            Change::Fork { chunk, .. } => (*chunk, [].as_slice(), true),
            _ => return BTreeSet::new(),
        };
        let shared = in_any_version(chunk).filter(|_| shares).map(|(_, block)| block);
        let lost = lost.iter().filter(|(_, sum)| given_up_bytes(*sum).is_none());
        lost.map(|(block, _)| *block).chain(shared).map(|block| (group, chunk, block)).collect()
    }

    /// Inverts the checksums of damaged blocks, so that they differ from every other member's.
    pub fn report(&self, group: GroupId, chunk: ChunkKey, sums: &mut [u32]) {
        for block in self.blocks.get(&(group, chunk)).into_iter().flatten() {
            if let Some(sum) = sums.get_mut(*block as usize) {
                *sum = !*sum;
            }
        }
    }

    /// Forgets the blocks that an applied change touched. A partly covered block was verified first.
    pub fn heal(&mut self, op: &LocalOp) {
        if self.blocks.is_empty() {
            return;
        }
        let Some(keys) = op.change.keys() else { return };
        let mut healed = 0;
        self.blocks.retain(|(of, chunk), blocks| {
            if *of == op.group && keys.contains(*chunk) {
                healed += blocks.len();
                blocks.retain(|block| !replaces(&op.change, *block));
                healed -= blocks.len();
            }
            !blocks.is_empty()
        });
        // Only changes between members count as repairs. A client's write heals a block by chance.
        if op.origin == Origin::MEMBERS {
            self.totals.repaired += healed as u64;
        }
    }

    pub fn totals(&self) -> DamageTotals {
        self.totals
    }

    /// The number of damaged blocks, for metrics.
    pub fn count(&self) -> usize {
        self.blocks.values().map(BTreeSet::len).sum()
    }
}

/// Whether a change fully replaces a block, or has verified the part that it keeps.
fn replaces(change: &Change, at: u32) -> bool {
    let block = BLOCK_BYTES as u32;
    let touches = |offset: u32, bytes: usize| (offset / block..(offset + bytes as u32).div_ceil(block)).contains(&at);
    match change {
        Change::Write { offset, bytes, .. } => touches(*offset, bytes.len()),
        Change::Patch { runs, .. } => runs.iter().any(|run| touches(run.offset, run.bytes.len())),
        Change::Zero { offset, length, .. } => {
            (offset / block..offset.saturating_add(*length).div_ceil(block)).contains(&at)
        }
        Change::Cut { length, .. } => at >= length / block,
        Change::CutLost { length, .. } => at > length / block,
        Change::Copy { length, runs, .. } => {
            at >= length.div_ceil(block) || runs.iter().any(|run| touches(run.offset, run.bytes.len()))
        }
        Change::RepairBlocks { blocks, .. } => blocks.iter().any(|(block, _)| *block == at),
        Change::Replace { shared, lost, .. } => {
            let is_shared = shared.iter().flat_map(|shared| &shared.blocks).any(|blocks| blocks.contains(&at));
            !is_shared && lost.iter().all(|(block, _)| *block != at)
        }
        Change::Delete { .. } | Change::DeleteChunk { .. } | Change::DeleteVolume { .. } => true,
        Change::Fork { .. }
        | Change::Allocate { .. }
        | Change::Reserve { .. }
        | Change::Mark
        | Change::MarkLost { .. } => false,
    }
}
