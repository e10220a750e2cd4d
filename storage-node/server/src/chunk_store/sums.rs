//! The checksums of a chunk while an operation changes it, and the whole blocks that its partial changes leave.
//!
//! A block that is changed in part is verified first, as the batch leaves it.

use super::files::Files;
use super::keys;
use super::layout::{BLOCK, Piece};
use super::rows::{ChunkRow, ROW_BLOCKS, SumsRow};
use super::staged::{StageError, Staged};
use bytes::Bytes;
use holdfast_journal::DiskFile;
use holdfast_storage_core::blocks::{given_up_bytes, touched};
use holdfast_storage_core::local::{BadBlock, BlockSet, Run};
use holdfast_store::Table;
use holdfast_types::checksum::crc32;
use holdfast_types::{ChunkKey, GroupId};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

/// The checksum of a lost block whose right one is unknown. Any constant would do.
pub(crate) const UNKNOWN_SUM: u32 = u32::from_be_bytes(*b"lost");

/// The checksums of one chunk, read when needed.
pub(crate) struct Sums<'a, F> {
    table: &'a dyn Table,
    staged: &'a Staged,
    files: &'a Files<F>,
    group: GroupId,
    chunk: ChunkKey,
    rows: BTreeMap<u32, SumsRow>,
}

impl<'a, F: DiskFile> Sums<'a, F> {
    pub fn new(table: &'a dyn Table, staged: &'a Staged, files: &'a Files<F>, group: GroupId, chunk: ChunkKey) -> Self {
        Self { table, staged, files, group, chunk, rows: BTreeMap::new() }
    }

    fn row(&mut self, block: u32) -> Result<&mut SumsRow, StageError> {
        let row = block / ROW_BLOCKS;
        if !self.rows.contains_key(&row) {
            let key = keys::sums(self.group, &self.chunk, row);
            let found = self
                .staged
                .get(self.table, &key)?
                .map_or(Ok(SumsRow::default()), |value| SumsRow::decode(&key, &value))?;
            self.rows.insert(row, found);
        }
        Ok(self.rows.get_mut(&row).expect("just inserted"))
    }

    pub fn get(&mut self, block: u32) -> Result<Option<u32>, StageError> {
        Ok(self.row(block)?.get(block % ROW_BLOCKS))
    }

    pub fn set(&mut self, block: u32, sum: u32) -> Result<(), StageError> {
        self.row(block)?.set(block % ROW_BLOCKS, sum);
        Ok(())
    }

    pub fn clear(&mut self, blocks: Range<u32>) -> Result<(), StageError> {
        for block in blocks {
            self.row(block)?.clear(block % ROW_BLOCKS);
        }
        Ok(())
    }

    /// The blocks that are not holes.
    pub fn written(&mut self, row: &ChunkRow) -> Result<BlockSet, StageError> {
        (0..row.blocks()).filter_map(|block| self.get(block).map(|sum| sum.map(|_| block)).transpose()).collect()
    }

    /// The blocks among `lost` that keep their bytes, with their stored checksums: those that have the same checksum,
    /// and intact ones that have its complement.
    pub fn matching(&mut self, row: &ChunkRow, lost: &[BadBlock]) -> Result<Vec<BadBlock>, StageError> {
        let mut found = Vec::new();
        for (block, sum) in lost.iter().filter(|(block, _)| row.extent_of(*block).is_some()) {
            let Some(stored) = self.get(*block)? else { continue };
            if stored == *sum || (stored == !*sum && self.old_block(row, *block).is_ok()) {
                found.push((*block, stored));
            }
        }
        Ok(found)
    }

    /// Sets the checksums of the lost blocks that are not `kept`, and returns bytes for them that do not match. A
    /// given-up block needs none.
    pub fn lose(&mut self, lost: &[BadBlock], kept: &[BadBlock]) -> Result<Vec<Piece>, StageError> {
        let mut pieces = Vec::new();
        for (at, sum) in lost.iter().filter(|(block, _)| kept.iter().all(|(other, _)| other != block)) {
            self.set(*at, *sum)?;
            if given_up_bytes(*sum).is_some() {
                continue;
            }
            let mut bytes = b"lost".repeat(BLOCK / 4);
            bytes[0] ^= u8::from(crc32(&bytes) == *sum);
            pieces.push(Piece { at: *at, bytes: bytes.into() });
        }
        Ok(pieces)
    }

    pub fn into_rows(self) -> Vec<(Bytes, Option<Bytes>)> {
        let group = self.group;
        let chunk = self.chunk;
        let encode = |row: &SumsRow| (row.written != 0).then(|| row.encode());
        self.rows.iter().map(|(row, content)| (keys::sums(group, &chunk, *row), encode(content))).collect()
    }

    /// Cuts bytes into whole blocks; those that they cover in part are verified and merged. Sets the sums of all.
    pub fn whole_blocks(
        &mut self,
        row: &ChunkRow,
        offset: u32,
        bytes: &Bytes,
        piece_sums: &[u32],
    ) -> Result<Vec<Piece>, StageError> {
        let block = BLOCK as u32;
        let end = offset + bytes.len() as u32;
        let first = offset / block;
        let last = (end - 1) / block;
        let merged = |at: u32, this: &mut Self| -> Result<Piece, StageError> {
            let start = at * block;
            let from = offset.max(start);
            let to = end.min(start + block);
            // What lies beyond the chunk's length is zeros, and need not be read.
            let covered = from == start && to >= row.length.min(start + block);
            let mut whole = if covered { vec![0; BLOCK] } else { this.old_block(row, at)? };
            whole[(from - start) as usize..(to - start) as usize]
                .copy_from_slice(&bytes[(from - offset) as usize..(to - offset) as usize]);
            Ok(Piece { at, bytes: whole.into() })
        };
        let partial = |at: u32| offset > at * block || end < (at + 1) * block;
        let mut pieces = Vec::with_capacity(3);
        let mut from = first;
        let mut to = last + 1;
        if partial(first) {
            pieces.push(merged(first, self)?);
            from += 1;
        }
        let tail = (last >= from && partial(last)).then(|| merged(last, self)).transpose()?;
        to -= u32::from(tail.is_some());
        if from < to {
            let within = (from * block - offset) as usize..(to * block - offset) as usize;
            pieces.push(Piece { at: from, bytes: bytes.slice(within) });
        }
        pieces.extend(tail);
        for (block, sum) in (first..=last).zip(piece_sums) {
            self.set(block, *sum)?;
        }
        // Recompute the sums of merged blocks, because those cover more bytes than were sent.
        for piece in pieces.iter().filter(|piece| partial(piece.at)) {
            self.set(piece.at, crc32(&piece.bytes))?;
        }
        Ok(pieces)
    }

    /// The blocks that the ranges of a patch leave, each once. Sets their sums.
    pub fn patched_blocks(&mut self, row: &ChunkRow, runs: &[Run]) -> Result<Vec<Piece>, StageError> {
        let block = BLOCK as u32;
        let mut blocks = BTreeMap::new();
        for run in runs {
            for at in touched(run.offset, run.bytes.len() as u32) {
                let start = at * block;
                let from = run.offset.max(start);
                let to = run.end().min(start + block);
                let is_covered = from == start && to >= row.length.min(start + block);
                let whole = match blocks.entry(at) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) if is_covered => entry.insert(vec![0; BLOCK]),
                    Entry::Vacant(entry) => entry.insert(self.old_block(row, at)?),
                };
                whole[(from - start) as usize..(to - start) as usize]
                    .copy_from_slice(&run.bytes[(from - run.offset) as usize..(to - run.offset) as usize]);
            }
        }
        for (at, whole) in &blocks {
            self.set(*at, crc32(whole))?;
        }
        Ok(blocks.into_iter().map(|(at, whole)| Piece { at, bytes: whole.into() }).collect())
    }

    /// A block's present bytes, verified; zeros if it was never written.
    fn old_block(&mut self, row: &ChunkRow, at: u32) -> Result<Vec<u8>, StageError> {
        let mut buffer = vec![0; BLOCK];
        let Some(sum) = self.get(at)? else { return Ok(buffer) };
        if row.given_up.contains(at) {
            return Err(StageError::BadBlock { chunk: self.chunk, block: at });
        }
        let Some(extent) = row.extent_of(at) else {
            return Err(StageError::corrupt(format!("{}: block {at} was written but has no extent", self.chunk)));
        };
        let start = extent.start + (at - extent.at);
        // Search the records first: they can change a fresh extent only after it was placed, so they are newer.
        let placed = self.staged.records.iter().rev().flat_map(|record| record.places.iter().rev());
        let staged = placed.chain(self.staged.fresh.iter().rev());
        let mut staged = staged.filter(|p| p.file == extent.file && (p.start..p.start + p.blocks()).contains(&start));
        match staged.next() {
            Some(place) => {
                let from = (start - place.start) as usize * BLOCK;
                buffer.copy_from_slice(&place.bytes[from..from + BLOCK]);
            }
            // An unreadable block is treated, and repaired, like a corrupt one.
            None => {
                let file = self.files.open_to_read(extent.file).map_err(StageError::Fatal)?;
                file.read_at(&mut buffer, u64::from(start) * BLOCK as u64)
                    .map_err(|_| StageError::BadBlock { chunk: self.chunk, block: at })?;
            }
        }
        if crc32(&buffer) == sum { Ok(buffer) } else { Err(StageError::BadBlock { chunk: self.chunk, block: at }) }
    }

    /// Zeroes a range: drops the checksums of whole blocks, and returns the new contents of up to two partial ones.
    pub fn zero(&mut self, row: &ChunkRow, from: u32, to: u32) -> Result<Vec<Piece>, StageError> {
        let block = BLOCK as u32;
        let mut pieces = Vec::new();
        let ends = [from / block, to / block];
        let partial =
            |at: u32| (from > at * block && from < (at + 1) * block) || (to > at * block && to < (at + 1) * block);
        let count = if ends[0] == ends[1] { 1 } else { 2 };
        for at in ends.into_iter().take(count).filter(|at| partial(*at)) {
            if self.get(at)?.is_none() {
                continue;
            }
            let mut whole = self.old_block(row, at)?;
            let low = from.max(at * block);
            let high = to.min((at + 1) * block);
            whole[(low - at * block) as usize..(high - at * block) as usize].fill(0);
            self.set(at, crc32(&whole))?;
            pieces.push(Piece { at, bytes: whole.into() });
        }
        let whole = from.div_ceil(block)..to / block;
        if whole.start < whole.end {
            self.clear(whole)?;
        }
        Ok(pieces)
    }
}
