//! Reads the index for the versions of chunks: which one a member reads, and which blocks they share.

use super::keys;
use super::lookup::{Miss, chunk_row, stored_sums};
use super::rows::{ChunkRow, ZERO_SUM};
use super::shares::Counts;
use super::space::Run;
use holdfast_storage_core::local::{Composition, Cover, KeyRange, LocalOutcome, Version};
use holdfast_store::View;
use holdfast_types::checksum::crc32;
use holdfast_types::fault::DiskFault;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, GroupId, SnapshotNumber as Layer};
use holdfast_wire::family::Ancestry;
use holdfast_wire::group::SharedBlocks;
use std::ops::{Bound, Range};

/// The versions in other branches that a copy considers as its base. By eye: a fraction of a millisecond.
const BASES_MAX: usize = 64;

/// A chunk's key and row.
pub(super) type Found = (ChunkKey, ChunkRow);

/// The index keys of the chunk rows in a range.
pub(super) fn index_range(group: GroupId, range: KeyRange) -> holdfast_store::KeyRange {
    holdfast_store::KeyRange {
        start: Bound::Included(keys::chunk(group, &range.first)),
        end: Bound::Included(keys::chunk(group, &range.last)),
    }
}

/// The chunk rows of a range. With a path, only the versions in its layers.
pub(super) fn rows<'a>(
    view: &dyn View,
    range: holdfast_store::KeyRange,
    path: Option<&'a Ancestry>,
) -> impl DoubleEndedIterator<Item = Result<Found, Miss>> + use<'a> {
    let decode = move |pair: Result<holdfast_store::Pair, holdfast_store::StoreError>| -> Result<Option<Found>, Miss> {
        let (key, value) = pair?;
        let (_, chunk) =
            keys::parse_chunk(&key).ok_or_else(|| Miss::Fatal(DiskFault::other(format!("index key {key:02x?}"))))?;
        if path.is_some_and(|path| !path.contains(chunk.born)) {
            return Ok(None);
        }
        Ok(Some((chunk, ChunkRow::decode(&key, &value)?)))
    };
    view.range(range).filter_map(move |pair| decode(pair).transpose())
}

/// The version of each chunk that a path reads, from the last chunk to the first.
pub(super) fn nearest_backwards(
    rows: impl DoubleEndedIterator<Item = Result<Found, Miss>>,
) -> impl Iterator<Item = Result<Found, Miss>> {
    let mut last = None;
    rows.rev().filter(move |row| row.as_ref().map_or(true, |(chunk, _)| last.replace(chunk.index) != Some(chunk.index)))
}

/// The version of a chunk that a path reads.
pub(super) fn resolve(
    view: &dyn View,
    group: GroupId,
    chunk: ChunkKey,
    path: &Ancestry,
) -> Result<Option<Found>, Miss> {
    let range = KeyRange { first: chunk.at(Layer(0)), last: chunk.at(path.tip()) };
    rows(view, index_range(group, range), Some(path)).next_back().transpose()
}

/// See [`holdfast_storage_core::local::LocalCommand::Versions`].
pub(super) fn list(
    view: &dyn View,
    group: GroupId,
    range: KeyRange,
    limit: usize,
    measures: bool,
) -> Result<LocalOutcome, Miss> {
    let mut versions = Vec::new();
    let mut open = Vec::<Found>::new();
    let mut through = range.last;
    for found in rows(view, index_range(group, range), None) {
        let found = found?;
        if let Some(last) = open.last().map(|last| KeyRange::versions(last.0).last).filter(|last| *last < found.0) {
            describe(&std::mem::take(&mut open), measures, &mut versions);
            if versions.len() >= limit {
                through = last;
                break;
            }
        }
        open.push(found);
    }
    describe(&open, measures, &mut versions);
    Ok(LocalOutcome::Versions { versions, through })
}

/// See [`holdfast_storage_core::local::LocalCommand::Stored`]. The space that a chunk has taken in advance does not
/// count, because the volume's limit does not count it either.
pub(super) fn stored(
    view: &dyn View,
    group: GroupId,
    range: KeyRange,
    path: Option<&Ancestry>,
    limit: u32,
) -> Result<LocalOutcome, Miss> {
    let mut nearest = Vec::<Found>::new();
    let mut through = range.last;
    for found in rows(view, index_range(group, range), path) {
        let found = found?;
        match nearest.last().map(|last| KeyRange::versions(last.0).last) {
            Some(end) if found.0 <= end => drop(nearest.pop()),
            Some(end) if nearest.len() >= limit as usize => {
                through = end;
                break;
            }
            Some(_) | None => {}
        }
        nearest.push(found);
    }
    let mut blocks = 0;
    for (chunk, row) in &nearest {
        let sums = stored_sums(view, group, chunk, 0..row.blocks())?;
        blocks += (0..).zip(sums).filter(|(block, sum)| sum.is_some() && !row.reserved.contains(*block)).count();
        blocks += row.reserved.ranges().iter().map(Range::len).sum::<usize>();
    }
    Ok(LocalOutcome::Stored { bytes: blocks as u64 * BLOCK_BYTES, through })
}

/// Appends all versions of one chunk.
fn describe(found: &[Found], measures: bool, versions: &mut Vec<Version>) {
    let mut counts = Counts::default();
    let used = |row: &ChunkRow| row.runs(0..if measures { row.blocks() } else { 0 }).collect::<Vec<_>>();
    for (_, run) in found.iter().flat_map(|(_, row)| used(row)) {
        counts.add(run, 1);
    }
    for (chunk, row) in found {
        let parts = used(row).into_iter().flat_map(|(_, run)| counts.parts(run));
        let unshared_blocks = parts.filter(|(_, count)| *count == 1).map(|(part, _)| part.blocks).sum();
        let has_contenders = !row.contenders.is_empty();
        let reserved_end = row.reserved.ranges().last().map_or(0, |last| last.end * BLOCK_BYTES as u32);
        let is_cut = row.contenders.is_cut_to(row.length);
        versions.push(Version {
            chunk: *chunk,
            length: row.length,
            has_contenders,
            reserved_end,
            is_cut,
            unshared_blocks,
        });
    }
}

/// See [`holdfast_storage_core::local::LocalCommand::Composition`].
pub(super) fn composition(
    view: &dyn View,
    group: GroupId,
    chunk: ChunkKey,
    path: Option<&Ancestry>,
) -> Result<Option<Composition>, Miss> {
    let Some(row) = chunk_row(view, group, &chunk)? else { return Ok(None) };
    let base = path.map(|path| base_of(view, group, chunk, &row, path)).transpose()?.flatten();
    let sums = stored_sums(view, group, &chunk, 0..row.blocks())?;
    let base_sums = match &base {
        Some((key, _)) => stored_sums(view, group, key, 0..row.blocks())?,
        None => Vec::new(),
    };
    let place = |row: &ChunkRow, block: u32| row.runs(block..block + 1).next();
    let mut blocks = Vec::new();
    let mut own = Vec::new();
    for (block, sum) in (0..).zip(&sums).filter(|(_, sum)| sum.is_some()) {
        let is_shared = base.as_ref().is_some_and(|(_, base)| place(base, block) == place(&row, block))
            && base_sums[block as usize] == *sum;
        let ranges: &mut Vec<Range<u32>> = if is_shared { &mut blocks } else { &mut own };
        match ranges.last_mut().filter(|last| last.end == block) {
            Some(last) => last.end += 1,
            None => ranges.push(block..block + 1),
        }
    }
    let digest = digest(blocks.iter().flat_map(Range::clone).map(|block| sums[block as usize]));
    let shared = base.filter(|_| !blocks.is_empty()).map(|(key, _)| SharedBlocks { from: key.born, blocks, digest });
    Ok(Some(Composition { length: row.length, shared, own, reserved: row.reserved, contenders: row.contenders }))
}

/// The older version that shares the most blocks with this one. That is the nearest one on its path, unless their common
/// ancestor was deleted and lives on in another branch.
fn base_of(
    view: &dyn View,
    group: GroupId,
    chunk: ChunkKey,
    row: &ChunkRow,
    path: &Ancestry,
) -> Result<Option<Found>, Miss> {
    let Some(last) = chunk.born.0.checked_sub(1) else { return Ok(None) };
    let older = index_range(group, KeyRange { first: chunk.at(Layer(0)), last: chunk.at(Layer(last)) });
    let nearest = rows(view, older.clone(), Some(path)).next_back();
    let candidates = rows(view, older, None).rev().take(BASES_MAX).chain(nearest).collect::<Result<Vec<_>, _>>()?;
    let shared = |base: &ChunkRow, (at, run): (u32, Run)| -> u32 {
        let is_same = |(from, other): &(u32, Run)| (other.file, other.start) == (run.file, run.start + (from - at));
        base.runs(at..at + run.blocks).filter(is_same).map(|(_, other)| other.blocks).sum()
    };
    // Among equals, the last one wins.
    Ok(candidates
        .into_iter()
        .max_by_key(|(_, base)| row.runs(0..row.blocks()).map(|run| shared(base, run)).sum::<u32>()))
}

/// See [`holdfast_storage_core::local::LocalCommand::Cover`].
pub(super) fn cover(
    view: &dyn View,
    group: GroupId,
    chunk: ChunkKey,
    path: Option<&Ancestry>,
    blocks: Range<u32>,
) -> Result<LocalOutcome, Miss> {
    let all = rows(view, index_range(group, KeyRange::versions(chunk)), None).collect::<Result<Vec<_>, _>>()?;
    let mut versions = Vec::new();
    describe(&all, false, &mut versions);
    let is_read = |(key, _): &&Found| path.map_or(*key == chunk, |path| path.contains(key.born));
    let Some((key, row)) = all.iter().rfind(is_read) else {
        return Ok(LocalOutcome::Cover { cover: Cover::Lacking, versions });
    };
    let mut counts = Counts::default();
    for (_, run) in all.iter().flat_map(|(_, row)| row.runs(blocks.clone())) {
        counts.add(run, 1);
    }
    let is_shared = row.runs(blocks.clone()).flat_map(|(_, run)| counts.parts(run)).any(|(_, count)| count > 1);
    let sums = stored_sums(view, group, key, blocks.clone())?;
    let cover = if is_shared || blocks.zip(&sums).any(|(block, sum)| sum.is_none() && !row.reserved.contains(block)) {
        Cover::Lacking
    } else if sums.iter().all(Option::is_none) {
        Cover::Unused
    } else {
        Cover::Own
    };
    Ok(LocalOutcome::Cover { cover, versions })
}

/// See [`SharedBlocks::digest`].
pub(super) fn digest(sums: impl Iterator<Item = Option<u32>>) -> u32 {
    crc32(&sums.flat_map(|sum| sum.unwrap_or(ZERO_SUM).to_le_bytes()).collect::<Vec<u8>>())
}
