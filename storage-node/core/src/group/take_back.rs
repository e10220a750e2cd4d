//! Turns an administrator's request into a write of blocks that are still given up.
//!
//! ```text
//! Due ──no change of the chunk is in flight──▶ Asked ──▶ Known ──▶ numbered: perhaps a fork, and an ordinary write
//!  ▲──────────an operation on the chunk is numbered────────┘
//! ```
//! * The primary decides from marks that no operation has changed since, so a later write, punch, truncation or removal
//!   always stands.
//! * It needs no `min_in_sync` members, because the disks that would be the others may be kept until it is done.

use crate::blocks::given_up_bytes;
use crate::group::base::{Base, Tag};
use crate::group::pipeline::Pipeline;
use crate::group::versions::Step;
use crate::local::{Change, LocalCommand, LocalError, LocalOutcome, VersionBlocks};
use crate::node_state::Ctx;
use crate::plan::is_read;
use holdfast_types::ChunkKey;
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::chunk::Refusal;
use holdfast_wire::loss::Marks;

const BLOCK: u32 = BLOCK_BYTES as u32;

/// What a request knows of its chunk.
#[derive(Debug)]
pub(crate) enum TakeBack {
    Due,
    Asked,
    /// The answer that the disk still owes is of no use.
    Outdated,
    Known(Vec<VersionBlocks>),
}

impl TakeBack {
    /// An operation on its chunk is numbered.
    pub(crate) fn disturb(&mut self) {
        *self = match self {
            Self::Due | Self::Known(_) => Self::Due,
            Self::Asked | Self::Outdated => Self::Outdated,
        };
    }

    pub(crate) fn on_answer(&mut self, result: Result<LocalOutcome, LocalError>) {
        *self = match (&self, result) {
            (Self::Asked, Ok(LocalOutcome::VersionBlocks { versions })) => Self::Known(versions),
            _ => Self::Due,
        };
    }

    /// The operations for the request `id`, whose blocks are in `write`. `None` while it waits for the disk.
    ///
    /// # Errors
    /// The refusal, if the blocks are not given up or have no space.
    pub(crate) fn step(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        id: u64,
        write: &Change,
    ) -> Result<Option<Step>, Refusal> {
        let &Change::Write { chunk, offset, ref bytes, .. } = write else { return Err(Refusal::Malformed) };
        if !pipeline.leeway(base, ctx).takes(false) {
            pipeline.poll_low_members(base, ctx);
            return Err(Refusal::NoSpace);
        }
        if matches!(self, Self::Due) && !pipeline.is_applying(chunk) {
            *self = Self::Asked;
            base.local(ctx, LocalCommand::VersionBlocks { group: base.group, chunk }, Tag::TakeBack(id));
        }
        let Self::Known(versions) = self else { return Ok(None) };
        let read = version_read(ctx, chunk, versions).ok_or(Refusal::StaleSequence)?;
        let from = read.chunk.born;
        let fork = (from != chunk.born).then_some(Change::Fork { chunk, from, moves_reservation: false });
        let last = if bytes.is_empty() { Change::Mark } else { fill(read, chunk, offset, bytes.to_vec())? };
        Ok(Some(Step { leading: fork.into_iter().collect(), last: Some(last), reshapes: true }))
    }
}

/// The version that the layer of `chunk` reads, if it has marks.
fn version_read<'a>(ctx: &Ctx<'_>, chunk: ChunkKey, versions: &'a [VersionBlocks]) -> Option<&'a VersionBlocks> {
    let readers = ctx.node_state.families.get(chunk.volume);
    if !is_read(readers.as_deref(), chunk.born) {
        return None;
    }
    let layers: Vec<_> = versions.iter().map(|version| version.chunk.born).collect();
    let read = readers.map_or(Some(chunk.born), |readers| readers.family().ancestry(chunk.born).resolve(&layers))?;
    versions.iter().find(|version| version.chunk.born == read && !version.given_up.is_empty())
}

/// The write of whole blocks, without the bytes that cuts have removed since they were given up.
fn fill(marked: &VersionBlocks, chunk: ChunkKey, offset: u32, mut bytes: Vec<u8>) -> Result<Change, Refusal> {
    for (block, bytes) in (offset / BLOCK..).zip(bytes.chunks_mut(BLOCK as usize)) {
        let at = marked.given_up.binary_search_by_key(&block, |(block, _)| *block).ok();
        let left = at.and_then(|at| given_up_bytes(marked.given_up[at].1)).ok_or(Refusal::StaleSequence)?;
        assert!(block * BLOCK < marked.length, "{chunk} has marks beyond its length");
        // The other disk has missed an append, which must not read as zeros.
        if (bytes.len() as u32) < left.min(marked.length - block * BLOCK) {
            return Err(Refusal::BadBlock);
        }
        bytes.iter_mut().skip(left as usize).for_each(|byte| *byte = 0);
    }
    bytes.resize(bytes.len().next_multiple_of(BLOCK as usize), 0);
    bytes.truncate((marked.length - offset) as usize);
    Ok(Change::Write { chunk, offset, sums: piece_sums(offset, &bytes), bytes: bytes.into() })
}

/// Has a cut within a block recorded, in case that is given up.
pub(crate) fn note_cut(base: &Base, step: &mut Step) {
    if let Some(Change::Cut { chunk, length }) = step.last
        && !length.is_multiple_of(BLOCK)
        && base.has_marks
    {
        step.leading.push(Change::MarkLost { chunk, marks: Marks::cut(length) });
    }
}
