//! Verifies a whole chunk against its checksums, for scrubs and repairs.
//!
//! * Rows and bytes are read without a lock. A block that fails its checksum is read again with the writer locked out,
//!   and only a second mismatch counts as damage.
//! * Reads bypass the page cache where possible, so they neither trust nor evict cached data.

use super::damage::BlockKey;
use super::files;
use super::layout::BLOCK;
use super::lookup::{Miss, chunk_row, stored_sums};
use super::plan::Wanted;
use super::read::Reader;
use super::rows::ChunkRow;
use super::versions;
use bytes::Bytes;
use holdfast_journal::disk::{Disk, DiskFile};
use holdfast_storage_core::blocks::{BlockSet, given_up_bytes};
use holdfast_storage_core::local::{Checked, ChunkSummary, KeyRange, LocalCommand, LocalError, LocalOutcome};
use holdfast_store::Table;
use holdfast_types::checksum::crc32;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, GroupId};

/// Blocks per read (256 KiB), which bounds how long other readers of the disk wait.
const RUN_BLOCKS: u32 = 64;

/// Whether a read or a check has met a damaged block.
fn is_damaged(outcome: Result<LocalOutcome, LocalError>) -> Result<bool, LocalError> {
    match outcome {
        Ok(LocalOutcome::Checked { found: Some(found) }) => {
            Ok(found.bad.iter().any(|(_, sum)| given_up_bytes(*sum).is_none()))
        }
        Ok(_) => Ok(false),
        Err(LocalError::BadBlock) => Ok(true),
        Err(error) => Err(error),
    }
}

/// A block-aligned buffer.
struct Buffer(Vec<u8>);

impl Buffer {
    fn new(blocks: usize) -> Self {
        Self(vec![0; (blocks + 1) * BLOCK])
    }

    fn blocks(&mut self, blocks: usize) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(BLOCK).min(BLOCK);
        &mut self.0[start..start + blocks * BLOCK]
    }
}

impl<D: Disk> Reader<D> {
    /// See [`LocalCommand::Check`].
    pub(super) fn check(&self, group: GroupId, chunk: ChunkKey) -> Result<LocalOutcome, Miss> {
        let row = chunk_row(self.shared.table.as_ref(), group, &chunk)?.filter(|row| !row.is_absent(chunk));
        let Some(row) = row else { return Ok(LocalOutcome::Checked { found: None }) };
        let stored = stored_sums(self.shared.table.as_ref(), group, &chunk, 0..row.blocks())?;
        let mut found = Checked { length: row.length, ..Checked::default() };
        let mut hash = blake3::Hasher::new();
        // BLAKE3 hashes in parallel only what it gets in one call, so a run's blocks and their numbers are gathered.
        let mut unhashed = Vec::new();
        let mut buffer = Buffer::new(RUN_BLOCKS as usize);
        let mut at = 0;
        while at < row.blocks() {
            if stored[at as usize].is_none() || row.given_up.contains(at) {
                at += 1;
                continue;
            }
            let run = run_of(&row, &stored, at);
            let bytes = buffer.blocks(run.max(1) as usize);
            let there = self.read_run(&row, at, run, bytes)?;
            found.bytes += u64::from(run) * BLOCK_BYTES;
            for (number, block) in (at..).zip(bytes.chunks(BLOCK)) {
                let sound = there && stored[number as usize].is_some_and(|sum| crc32(block) == sum);
                let again = if sound { None } else { Some(self.check_again(group, chunk, number)?) };
                let block = match &again {
                    None => block,
                    Some(Ok(block)) => block.as_slice(),
                    Some(Err(sum)) => {
                        found.bad.push((number, *sum));
                        continue;
                    }
                };
                if block.iter().any(|byte| *byte != 0) {
                    unhashed.extend_from_slice(&number.to_le_bytes());
                    unhashed.extend_from_slice(block);
                }
            }
            hash.update(&unhashed);
            unhashed.clear();
            at += run.max(1);
        }
        found.hash = *hash.finalize().as_bytes();
        self.shared.damage.lock().only(group, chunk, &found.bad);
        self.find_shared_damage(group, chunk, found.bad.iter().map(|(block, _)| *block))?;
        found.bad.extend(super::intact::marks(&row, &stored));
        let sums = self.reported_sums(self.shared.table.as_ref(), group, chunk, &row)?;
        found.digest = row.digest(&sums);
        Ok(LocalOutcome::Checked { found: Some(found) })
    }

    /// Reads contiguous blocks. Returns false if they have no extent or the read fails.
    fn read_run(&self, row: &ChunkRow, at: u32, run: u32, bytes: &mut [u8]) -> Result<bool, Miss> {
        let Some(extent) = row.extent_of(at).filter(|_| run > 0) else { return Ok(false) };
        let offset = u64::from(extent.start + (at - extent.at)) * BLOCK_BYTES;
        let file = self.shared.files.open_to_read(extent.file).map_err(Miss::Fatal)?;
        Ok(file.read_medium_at(bytes, offset).is_ok())
    }

    /// Rereads a block with the writer locked out. Returns its bytes, or the expected checksum if it is damaged.
    fn check_again(&self, group: GroupId, chunk: ChunkKey, block: u32) -> Result<Result<Vec<u8>, u32>, Miss> {
        let _held_off = self.shared.placing.read();
        let zeros = || vec![0; BLOCK];
        let row = chunk_row(self.shared.table.as_ref(), group, &chunk)?;
        let Some(row) = row.filter(|row| block < row.blocks()) else { return Ok(Ok(zeros())) };
        let stored = stored_sums(self.shared.table.as_ref(), group, &chunk, block..block + 1)?;
        let Some(sum) = stored[0] else { return Ok(Ok(zeros())) };
        let mut buffer = Buffer::new(1);
        let bytes = buffer.blocks(1);
        let there = row.extent_of(block).is_some() && self.read_run(&row, block, 1, bytes)?;
        if there && crc32(bytes) == sum {
            return Ok(Ok(bytes.to_vec()));
        }
        self.shared.damage.lock().add(group, chunk, block);
        Ok(Err(sum))
    }

    /// Reads blocks that may be damaged, and updates the list of damaged blocks.
    pub fn recheck(&self, blocks: impl IntoIterator<Item = BlockKey>) {
        for (group, chunk, block) in blocks {
            if self.check_again(group, chunk, block).is_ok_and(|read| read.is_ok()) {
                self.shared.damage.lock().remove((group, chunk, block));
            }
        }
    }

    /// Reads damaged blocks in the chunk's other versions too, which may share them.
    fn find_shared_damage(
        &self,
        group: GroupId,
        chunk: ChunkKey,
        blocks: impl ExactSizeIterator<Item = u32> + Clone,
    ) -> Result<(), Miss> {
        if blocks.len() == 0 {
            return Ok(());
        }
        let range = versions::index_range(group, KeyRange::versions(chunk));
        for found in versions::rows(self.shared.table.snapshot().as_ref(), range, None) {
            let (version, _) = found?;
            let is_new = |key: &BlockKey| !self.shared.damage.lock().contains(*key);
            self.recheck(blocks.clone().map(|block| (group, version, block)).filter(is_new));
        }
        Ok(())
    }

    /// See [`LocalCommand::DamagedChunks`].
    pub(super) fn damaged_chunks(&self, group: GroupId) -> LocalOutcome {
        let chunks = self.shared.damage.lock().chunks(group);
        LocalOutcome::DamagedChunks { chunks }
    }

    /// The first blocks that are known to be damaged, and one block of each further chunk that has any.
    pub fn damaged_in_every_chunk(&self, limit: usize) -> Vec<BlockKey> {
        let mut kept: Vec<BlockKey> = Vec::new();
        for key @ (group, chunk, _) in self.shared.damage.lock().iter() {
            if kept.len() < limit || kept.last().is_none_or(|last| (last.0, last.1) != (group, chunk)) {
                kept.push(key);
            }
        }
        kept
    }

    /// The first blocks that are known to be damaged.
    pub fn damaged(&self, limit: usize) -> Vec<BlockKey> {
        self.shared.damage.lock().iter().take(limit).collect()
    }

    /// The first chunks after a key that have given-up blocks.
    pub fn given_up(&self, after: Option<(GroupId, ChunkKey)>, limit: usize) -> Vec<(GroupId, ChunkKey, BlockSet)> {
        self.shared.damage.lock().given_up().page(after, limit)
    }

    /// Reads versions, and returns for each whether a block fails its checksum. Given-up blocks do not count. The small
    /// ones are read concurrently, because a disk serves one read at a time far more slowly.
    ///
    /// # Errors
    /// [`LocalError::Failed`]
    pub fn are_damaged(&self, group: GroupId, chunks: &[ChunkSummary]) -> Result<Vec<bool>, LocalError> {
        self.shared.wait_until_placed(u64::MAX)?;
        let mut outcomes = Vec::with_capacity(chunks.len());
        let (mut places, mut reads) = (Vec::new(), Vec::new());
        for &ChunkSummary { chunk, length, .. } in chunks {
            let has_marks = self.shared.damage.lock().given_up().of(group, chunk).is_some();
            if has_marks {
                outcomes.push(is_damaged(self.serve(&LocalCommand::Check { group, chunk })));
                continue;
            }
            match self.later(Wanted::plain(group, chunk, 0, length), None) {
                Ok(read) => {
                    places.push(outcomes.len());
                    reads.push(read);
                    outcomes.push(Ok(false));
                }
                Err(error) => outcomes.push(is_damaged(Err(error))),
            }
        }
        Self::serve_later(reads, &mut |index, outcome| outcomes[places[index]] = is_damaged(outcome));
        outcomes.into_iter().collect()
    }

    /// See [`LocalCommand::Blocks`].
    pub(super) fn blocks(&self, group: GroupId, chunk: ChunkKey, blocks: &[u32]) -> Result<LocalOutcome, LocalError> {
        // A disk that has missed a fork may have the blocks in an older version. The asker verifies them.
        let older = versions::index_range(group, KeyRange { first: KeyRange::versions(chunk).first, last: chunk });
        let nearest = versions::rows(self.shared.table.snapshot().as_ref(), older, None).next_back().transpose();
        let chunk = self.or_fail(nearest)?.map_or(chunk, |(version, _)| version);
        let mut found = Vec::with_capacity(blocks.len());
        let mut bad = Vec::new();
        for block in blocks {
            let Some(offset) = block.checked_mul(BLOCK as u32) else { continue };
            match self.serve(&LocalCommand::Read { group, chunk, offset, length: BLOCK as u32 }) {
                Ok(LocalOutcome::Data { bytes, .. }) if !bytes.is_empty() => {
                    let mut whole = bytes.to_vec();
                    whole.resize(BLOCK, 0);
                    found.push((*block, Bytes::from(whole)));
                }
                Err(LocalError::BadBlock) => bad.push(*block),
                Ok(_) | Err(LocalError::NoSpace) => {}
                Err(error @ LocalError::Failed) => return Err(error),
            }
        }
        self.or_fail(self.find_shared_damage(group, chunk, bad.into_iter()))?;
        Ok(LocalOutcome::Blocks { blocks: found })
    }

    /// See [`super::ChunkStore::places`].
    pub(super) fn places(&self, group: GroupId, chunk: &ChunkKey) -> Vec<(u32, String, u64)> {
        let Ok(Some(row)) = chunk_row(self.shared.table.as_ref(), group, chunk) else { return Vec::new() };
        let Ok(stored) = stored_sums(self.shared.table.as_ref(), group, chunk, 0..row.blocks()) else {
            return Vec::new();
        };
        let written = (0..row.blocks()).filter(|block| stored[*block as usize].is_some());
        let place = |block: u32| {
            let extent = row.extent_of(block)?;
            Some((block, files::name(extent.file), u64::from(extent.start + (block - extent.at)) * BLOCK_BYTES))
        };
        written.filter_map(place).collect()
    }
}

/// The number of written, contiguous blocks starting at `at`, or 0 if that block has no extent.
fn run_of(row: &ChunkRow, stored: &[Option<u32>], at: u32) -> u32 {
    let Some(extent) = row.extent_of(at) else { return 0 };
    let most = extent.end().min(row.blocks()).min(at + RUN_BLOCKS);
    (at..most).take_while(|block| stored[*block as usize].is_some() && !row.given_up.contains(*block)).count() as u32
}
