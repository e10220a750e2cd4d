//! Keeps changes that would preserve a part of a lost block out of the pipeline.
//!
//! Every member's disk would refuse such a change, and each refusal makes the group reconcile and restart its resyncs.
//! The primary therefore remembers the lost blocks that it has met. That is only a hint: its disk decides, by reading the
//! block. A write or a punch is then refused. A cut goes on, because the truncation that it completes is committed.

use crate::group::asker::Asker;
use crate::group::base::{Base, Tag};
use crate::group::verification::Verified;
use crate::local::{BlockSet, Change, KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use holdfast_types::ChunkKey;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::chunk::Refusal;
use std::collections::BTreeMap;
use std::ops::Range;

/// The most versions that a group remembers. Others are found again when a disk refuses a change.
const VERSIONS_MAX: usize = 4096;
const BLOCK: u32 = BLOCK_BYTES as u32;

/// The lost blocks of each version, as of its last verification.
#[derive(Debug, Default)]
pub(crate) struct LostBlocks(BTreeMap<ChunkKey, Loss>);

#[derive(Debug)]
struct Loss {
    blocks: BlockSet,
    /// The version's length.
    length: u32,
    /// No absent member is worth waiting for.
    is_final: bool,
}

impl LostBlocks {
    /// Takes the result of a verification.
    pub(crate) fn note(&mut self, verified: &Verified, is_final: bool) {
        self.0.remove(&verified.chunk);
        let Some(found) = verified.found.as_ref().filter(|_| verified.is_lost) else { return };
        if self.0.len() >= VERSIONS_MAX {
            self.0.pop_first();
        }
        let blocks = verified.left.iter().map(|(block, _)| *block).collect();
        self.0.insert(verified.chunk, Loss { blocks, length: found.length, is_final });
    }

    /// Requires a new verification before any block is given up, because a member may have brought good bytes.
    pub(crate) fn doubt_all(&mut self) {
        for loss in self.0.values_mut() {
            loss.is_final = false;
        }
    }

    /// The same for the blocks that a change replaces. Damage that is found there later is new.
    pub(crate) fn doubt_replaced(&mut self, change: &Change) {
        let Some((chunk, from, to)) = changed_bytes(change) else { return };
        let keys = KeyRange::versions(chunk);
        let is_replaced = |blocks: &Range<u32>| blocks.start < to.div_ceil(BLOCK) && from / BLOCK < blocks.end;
        for (_, loss) in self.0.range_mut(keys.first..=keys.last) {
            loss.is_final &= !loss.blocks.ranges().iter().any(is_replaced);
        }
    }

    /// The first block from `first` on that a change keeps a part of, and that is lost in some version of its chunk.
    fn next_split(&self, change: &Change, first: u32) -> Option<(ChunkKey, u32)> {
        let (chunk, ..) = changed_bytes(change)?;
        let keys = KeyRange::versions(chunk);
        let split = self.0.range(keys.first..=keys.last).flat_map(|(_, loss)| {
            split_blocks(change, loss.length).filter(|block| *block >= first && loss.blocks.contains(*block))
        });
        Some((chunk, split.min()?))
    }
}

/// What is known about the blocks at the two ends of a queued change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Edges {
    #[default]
    Unknown,
    /// The disk reads this block.
    Asked(u32),
    /// The blocks up to this one do not stand in the way.
    SoundThrough(u32),
    /// It splits a damaged block of this version.
    Damaged(ChunkKey),
    /// It is a cut within a lost block.
    CutsLost,
}

impl Edges {
    /// Whether a change may go on. Asks the disk if that is not known yet.
    ///
    /// # Errors
    /// The refusal of a change that splits a damaged block.
    pub(crate) fn admit(
        &mut self,
        lost: &LostBlocks,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        asker: Asker,
        change: &Change,
    ) -> Result<bool, Refusal> {
        let first = match *self {
            Self::Unknown => 0,
            Self::SoundThrough(block) => block + 1,
            Self::Asked(_) => return Ok(false),
            Self::CutsLost => return Ok(true),
            Self::Damaged(_) => return Err(Refusal::BadBlock),
        };
        let Some((chunk, block)) = lost.next_split(change, first) else { return Ok(true) };
        *self = Self::Asked(block);
        let command = LocalCommand::Read { group: base.group, chunk, offset: block * BLOCK, length: 1 };
        let tag = Tag::Edge(asker.origin.session, asker.origin.sequence, block);
        asker.look_up(base, ctx, chunk.volume, command, tag);
        Ok(false)
    }

    /// Takes the disk's answer, if it was asked.
    pub(crate) fn on_read(
        &mut self,
        lost: &LostBlocks,
        ctx: &Ctx<'_>,
        change: &Change,
        block: u32,
        result: &Result<LocalOutcome, LocalError>,
    ) {
        if *self != Self::Asked(block) {
            return;
        }
        *self = Self::SoundThrough(block);
        let version = match (result, changed_bytes(change)) {
            (Ok(LocalOutcome::Damaged { chunk }), Some(_)) => *chunk,
            (Err(LocalError::BadBlock), Some((chunk, ..))) => chunk,
            _ => return,
        };
        let may_cut = matches!(change, Change::Cut { .. }) && ctx.handles_lost_blocks();
        *self = match lost.0.get(&version).filter(|loss| loss.blocks.contains(block)) {
            // The hint came from a longer version.
            Some(loss) if split_blocks(change, loss.length).all(|split| split != block) => Self::SoundThrough(block),
            Some(loss) if may_cut && loss.is_final => Self::CutsLost,
            Some(_) | None => Self::Damaged(version),
        };
    }

    /// The change to number in place of an admitted one.
    pub(crate) fn adapt(self, change: Change) -> Change {
        match change {
            Change::Cut { chunk, length } if self == Self::CutsLost => Change::CutLost { chunk, length },
            other => other,
        }
    }
}

/// The chunk, and the first and the end of the bytes that a client's change replaces. A patch leaves gaps in between.
fn changed_bytes(change: &Change) -> Option<(ChunkKey, u32, u32)> {
    match *change {
        Change::Write { chunk, offset, ref bytes, .. } => Some((chunk, offset, offset + bytes.len() as u32)),
        Change::Patch { chunk, ref runs } => Some((chunk, runs.first()?.offset, runs.last()?.end())),
        Change::Zero { chunk, offset, length } => Some((chunk, offset, offset + length)),
        Change::Cut { chunk, length } => Some((chunk, length, u32::MAX)),
        _ => None,
    }
}

/// The blocks that a change keeps a part of, in a chunk of some length. Beyond the length there is nothing to keep.
fn split_blocks(change: &Change, length: u32) -> impl Iterator<Item = u32> + use<> {
    let is_write = matches!(change, Change::Write { .. });
    let ranges: Vec<(u32, u32)> = match (change, changed_bytes(change)) {
        (Change::Patch { runs, .. }, _) => runs.iter().map(|run| (run.offset, run.end())).collect(),
        (_, Some((_, from, to))) if is_write || from < length => vec![(from, to)],
        _ => Vec::new(),
    };
    ranges.into_iter().flat_map(move |(from, to)| {
        let start = (!from.is_multiple_of(BLOCK)).then_some(from / BLOCK);
        let end = (!to.is_multiple_of(BLOCK) && to < length).then_some(to / BLOCK);
        start.into_iter().chain(end)
    })
}
