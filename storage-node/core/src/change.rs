//! Converts a change between its three forms: client request, replication message and store command.

use crate::contenders::Contenders;
use crate::local::{BadBlock, BlockSet, Change, Run};
use bytes::{Bytes, BytesMut};
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_wire::chunk::{ChunkOp, Refusal};
use holdfast_wire::group::{CopyRun, GroupChange, SharedBlocks};
use holdfast_wire::patch;

/// Whether a range lies within a chunk.
pub(crate) fn within_chunk(offset: u32, length: u64) -> bool {
    u64::from(offset) + length <= CHUNK_BYTES
}

/// Validates a client's change and its payload.
///
/// # Errors
/// `Malformed` if the range is invalid, `Damaged` if the payload does not match its checksums.
pub(crate) fn from_client(op: &ChunkOp, payload: &Bytes) -> Result<Change, Refusal> {
    let change = match *op {
        ChunkOp::Write { .. } if payload.is_empty() => return Err(Refusal::Malformed),
        ChunkOp::Write { chunk, offset, ref sums } | ChunkOp::TakeBack { chunk, offset, ref sums } => {
            if !within_chunk(offset, payload.len() as u64) {
                return Err(Refusal::Malformed);
            }
            if piece_sums(offset, payload) != *sums {
                return Err(Refusal::Damaged);
            }
            return Ok(Change::Write { chunk, offset, sums: sums.clone(), bytes: payload.clone() });
        }
        ChunkOp::Patch { chunk, ref runs } => {
            return Ok(Change::Patch { chunk, runs: patch_runs(runs, payload.clone())? });
        }
        ChunkOp::Zero { chunk, offset, length } => {
            if length == 0 || !within_chunk(offset, u64::from(length)) {
                return Err(Refusal::Malformed);
            }
            Change::Zero { chunk, offset, length }
        }
        ChunkOp::Allocate { chunk, offset, length } => {
            if length == 0 || !within_chunk(offset, u64::from(length)) {
                return Err(Refusal::Malformed);
            }
            Change::Allocate { chunk, offset, length }
        }
        ChunkOp::Cut { chunk, length } => {
            if !within_chunk(length, 0) {
                return Err(Refusal::Malformed);
            }
            Change::Cut { chunk, length }
        }
        ChunkOp::Delete { volume, inode, generation, from } => Change::Delete { volume, inode, generation, from },
        ChunkOp::DeleteVolume { volume } => Change::DeleteVolume { volume },
        ChunkOp::MarkLost { chunk, ref marks } => Change::MarkLost { chunk, marks: marks.clone() },
        // The primary numbers the deletions that it finds before this mark.
        ChunkOp::Collect { .. } => Change::Mark,
        ChunkOp::Survey { .. }
        | ChunkOp::List { .. }
        | ChunkOp::Copy { .. }
        | ChunkOp::Read { .. }
        | ChunkOp::ReadUnless { .. }
        | ChunkOp::Made { .. }
        | ChunkOp::Highest { .. }
        | ChunkOp::Allocated { .. }
        | ChunkOp::LastChange { .. }
        | ChunkOp::End { .. } => return Err(Refusal::Malformed),
    };
    if payload.is_empty() { Ok(change) } else { Err(Refusal::Malformed) }
}

/// Validates the ranges of a patch, and gives each its bytes.
fn patch_runs(runs: &[CopyRun], payload: Bytes) -> Result<Vec<Run>, Refusal> {
    if !patch::is_valid(runs, payload.len()) {
        return Err(Refusal::Malformed);
    }
    let verify = |(run, bytes): (&CopyRun, Bytes)| {
        let sums = piece_sums(run.offset, &bytes);
        if sums == run.sums { Ok(Run { offset: run.offset, sums, bytes }) } else { Err(Refusal::Damaged) }
    };
    patch::parts(runs, payload).map(verify).collect()
}

/// Converts a change to its wire form and payload.
pub(crate) fn to_wire(change: &Change) -> (GroupChange, Bytes) {
    let wire = match *change {
        Change::Write { chunk, offset, ref sums, ref bytes } => {
            return (GroupChange::Write { chunk, offset, sums: sums.clone() }, bytes.clone());
        }
        Change::Patch { chunk, ref runs } => {
            let (runs, payload) = runs_to_wire(runs, &[]);
            return (GroupChange::Patch { chunk, runs }, payload);
        }
        Change::Zero { chunk, offset, length } => GroupChange::Zero { chunk, offset, length },
        Change::Cut { chunk, length } => GroupChange::Cut { chunk, length },
        Change::CutLost { chunk, length } => GroupChange::CutLost { chunk, length },
        Change::Delete { volume, inode, generation, from } => GroupChange::Delete { volume, inode, generation, from },
        Change::DeleteChunk { chunk } => GroupChange::DeleteChunk { chunk },
        Change::DeleteVolume { volume } => GroupChange::DeleteVolume { volume },
        Change::Copy { chunk, length, ref runs, ref lost, ref contenders } => {
            let (runs, payload) = runs_to_wire(runs, lost);
            let contenders = contenders.list().to_vec();
            return (GroupChange::Copy { chunk, length, runs, contenders }, payload);
        }
        Change::Fork { chunk, from, moves_reservation } => GroupChange::Fork { chunk, from, moves_reservation },
        Change::Allocate { chunk, offset, length } => GroupChange::Allocate { chunk, offset, length },
        Change::Reserve { chunk, ref blocks } => GroupChange::Reserve { chunk, blocks: blocks.ranges().to_vec() },
        Change::Replace { chunk, length, ref shared, ref runs, ref lost, ref contenders } => {
            let (runs, payload) = runs_to_wire(runs, lost);
            let contenders = contenders.list().to_vec();
            return (GroupChange::Replace { chunk, length, shared: shared.clone(), runs, contenders }, payload);
        }
        Change::MarkLost { chunk, ref marks } => GroupChange::MarkLost { chunk, marks: marks.clone() },
        Change::Mark => GroupChange::Mark,
        Change::RepairBlocks { .. } => unreachable!("a disk repairs its own blocks in place"),
    };
    (wire, Bytes::new())
}

fn runs_to_wire(runs: &[Run], lost: &[BadBlock]) -> (Vec<CopyRun>, Bytes) {
    let mut payload = BytesMut::with_capacity(runs.iter().map(|run| run.bytes.len()).sum());
    for run in runs {
        payload.extend_from_slice(&run.bytes);
    }
    let run = |run: &Run| CopyRun { offset: run.offset, length: run.bytes.len() as u32, sums: run.sums.clone() };
    let empty = |&(block, sum): &BadBlock| CopyRun { offset: block * BLOCK_BYTES as u32, length: 0, sums: vec![sum] };
    (runs.iter().map(run).chain(lost.iter().map(empty)).collect(), payload.freeze())
}

/// Whether the runs, the lost and the shared blocks of a version are whole blocks below its length, and do not overlap.
fn is_tiled(length: u32, shared: Option<&SharedBlocks>, runs: &[Run], lost: &[BadBlock]) -> bool {
    let block = BLOCK_BYTES as u32;
    let own = runs.iter().map(|run| run.offset / block..(run.offset + run.bytes.len() as u32).div_ceil(block));
    let mut all: Vec<_> = shared.iter().flat_map(|shared| shared.blocks.clone()).chain(own).collect();
    all.extend(lost.iter().map(|(block, _)| *block..block + 1));
    all.sort_unstable_by_key(|blocks| blocks.start);
    all.iter().all(|blocks| blocks.start < blocks.end && blocks.end <= length.div_ceil(block))
        && all.array_windows().all(|[first, next]| first.end <= next.start)
}

/// Decodes the runs and the lost blocks of a copy. `None` if they are out of order or bounds, or fail their checksums.
fn runs_from_wire(length: u32, mut runs: Vec<CopyRun>, mut payload: Bytes) -> Option<(Vec<Run>, Vec<BadBlock>)> {
    if !within_chunk(0, u64::from(length)) {
        return None;
    }
    let empty = runs.split_off(runs.iter().take_while(|run| run.length > 0).count());
    let lost = |run: &CopyRun| match run.sums[..] {
        [sum] if run.length == 0 => Some((run.offset / BLOCK_BYTES as u32, sum)),
        _ => None,
    };
    let lost = empty.iter().map(lost).collect::<Option<Vec<_>>>()?;
    let mut out = Vec::with_capacity(runs.len());
    let mut from = 0;
    for CopyRun { offset, length: bytes, sums } in runs {
        let end = offset.checked_add(bytes).filter(|end| offset >= from && *end <= length)?;
        if payload.len() < bytes as usize {
            return None;
        }
        let bytes = payload.split_to(bytes as usize);
        if piece_sums(offset, &bytes) != sums {
            return None;
        }
        out.push(Run { offset, sums, bytes });
        // The next run must begin in a later block.
        from = end.next_multiple_of(BLOCK_BYTES as u32);
    }
    payload.is_empty().then_some((out, lost))
}

/// Decodes the wire form. `None` if it was damaged in transit: its checksums or bounds do not match.
pub(crate) fn from_wire(change: GroupChange, payload: Bytes) -> Option<Change> {
    Some(match change {
        GroupChange::Write { chunk, offset, sums } => {
            if !within_chunk(offset, payload.len() as u64) || piece_sums(offset, &payload) != sums {
                return None;
            }
            Change::Write { chunk, offset, sums, bytes: payload }
        }
        GroupChange::Patch { chunk, runs } => Change::Patch { chunk, runs: patch_runs(&runs, payload).ok()? },
        GroupChange::Zero { chunk, offset, length } => {
            if !within_chunk(offset, u64::from(length)) {
                return None;
            }
            Change::Zero { chunk, offset, length }
        }
        GroupChange::Cut { chunk, length } => Change::Cut { chunk, length },
        GroupChange::CutLost { chunk, length } => Change::CutLost { chunk, length },
        GroupChange::Delete { volume, inode, generation, from } => Change::Delete { volume, inode, generation, from },
        GroupChange::DeleteChunk { chunk } => Change::DeleteChunk { chunk },
        GroupChange::DeleteVolume { volume } => Change::DeleteVolume { volume },
        GroupChange::Copy { chunk, length, runs, contenders } => {
            let (runs, lost) = runs_from_wire(length, runs, payload)?;
            if !is_tiled(length, None, &runs, &lost) {
                return None;
            }
            Change::Copy { chunk, length, runs, lost, contenders: Contenders::from_list(contenders)? }
        }
        GroupChange::MarkLost { chunk, marks } => marks.is_valid().then_some(Change::MarkLost { chunk, marks })?,
        GroupChange::Mark => Change::Mark,
        GroupChange::Fork { chunk, from, moves_reservation } => {
            (from < chunk.born).then_some(Change::Fork { chunk, from, moves_reservation })?
        }
        GroupChange::Allocate { chunk, offset, length } => {
            within_chunk(offset, length.into()).then_some(Change::Allocate { chunk, offset, length })?
        }
        GroupChange::Reserve { chunk, blocks } => Change::Reserve { chunk, blocks: BlockSet::from_ranges(blocks)? },
        GroupChange::Replace { chunk, length, shared, runs, contenders } => {
            let (runs, lost) = runs_from_wire(length, runs, payload)?;
            if !is_tiled(length, shared.as_ref(), &runs, &lost)
                || shared.as_ref().is_some_and(|shared| shared.from >= chunk.born)
            {
                return None;
            }
            Change::Replace { chunk, length, shared, runs, lost, contenders: Contenders::from_list(contenders)? }
        }
    })
}
