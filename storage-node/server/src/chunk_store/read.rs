//! Reads, from any thread and without waiting for the writer or its syncs.
//!
//! A read fetches rows and bytes without a lock and verifies the checksums. A mismatch may mean that the writer is
//! overwriting the block, or that the space now belongs to another chunk. The read is then repeated with the writer
//! locked out, and only a second mismatch counts as damage.
//!
//! ```text
//! command ── rows ──▶ bytes in memory? ── yes ──────────────────────▶ verified ──▶ outcome
//!                          └── no: Later ── many of them at once ──┘
//! ```

use super::lookup::{Miss, chunk_row, stored_sums};
use super::rows::{ChunkRow, ZERO_SUM};
use super::{Shared, keys, rows, versions};
use crate::chunk_store::layout::BLOCK;
use bytes::Bytes;
use holdfast_journal::disk::{Disk, DiskFile, Read};
use holdfast_storage_core::local::{ChunkSummary, ChunkSums, KeyRange, LocalCommand, LocalError, LocalOutcome};
use holdfast_store::View;
use holdfast_types::checksum::crc32;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkIndex, ChunkKey, GroupId, OpNumber, Sequence, SessionId};
use holdfast_wire::chunk::{ALLOCATED_RANGES_MAX, ByteRange};
use holdfast_wire::family::Ancestry;
use std::sync::{Arc, PoisonError};

/// A version that was found: the snapshot of the index to read it in, if it needs one, and its key and row.
type Located = (Option<Arc<dyn View>>, ChunkKey, ChunkRow);

/// Most chunks scanned for one `Allocated` reply: a few milliseconds. The limit on ranges is not enough, because
/// adjacent ranges merge and punched chunks have none.
const ALLOCATED_CHUNKS_MAX: usize = 512;

/// A chunk, and the path of the member that reads it if it has versions.
type Target<'a> = (ChunkKey, Option<&'a Ancestry>);

/// Reads a store from any thread. Cheap to clone.
pub struct Reader<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
}

impl<D: Disk> Clone for Reader<D> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

/// The result of trying a command without waiting for the disk.
pub enum Attempt<D: Disk> {
    /// It is done.
    Done(Result<LocalOutcome, LocalError>),
    /// The disk must be waited for. Carry it out with [`Reader::serve_later`], alone or with others.
    Later(Later<D>),
}

/// A read whose rows are known and whose bytes are not in memory.
pub struct Later<D: Disk> {
    reader: Reader<D>,
    plan: Plan,
    buffer: Vec<u8>,
    pieces: Vec<Piece<D>>,
}

/// Blocks that are contiguous on the disk.
struct Piece<D: Disk> {
    file: Arc<D::File>,
    /// Where in the file, in bytes.
    offset: u64,
    /// Where in the read's blocks, in bytes.
    within: std::ops::Range<usize>,
}

/// The index data needed to turn raw blocks into a read's result.
struct Plan {
    group: GroupId,
    /// The version that is read.
    chunk: ChunkKey,
    path: Option<Ancestry>,
    offset: u32,
    length: u32,
    /// The read's end, within the chunk.
    end: u32,
    blocks: std::ops::Range<u32>,
    /// Sums of the blocks as stored.
    stored: Vec<Option<u32>>,
}

impl Plan {
    /// Verifies the blocks and zeroes the unwritten ones. Returns the piece checksums for the client.
    fn verify(&self, buffer: &mut [u8]) -> Result<Vec<u32>, Miss> {
        let mut sums = Vec::with_capacity(self.blocks.len());
        for ((at, &sum), block) in self.blocks.clone().zip(&self.stored).zip(buffer.chunks_mut(BLOCK)) {
            match sum {
                Some(sum) if crc32(block) != sum => return Err(Miss::Block(at)),
                Some(_) => {}
                // Preallocated space holds stale bytes.
                None => block.fill(0),
            }
            let (from, to) = (self.offset.max(at * BLOCK as u32), self.end.min((at + 1) * BLOCK as u32));
            let piece = &block[from as usize % BLOCK..][..(to - from) as usize];
            sums.push(if piece.len() == BLOCK { sum.unwrap_or(ZERO_SUM) } else { crc32(piece) });
        }
        Ok(sums)
    }

    fn data(&self, buffer: Vec<u8>, sums: Vec<u32>) -> LocalOutcome {
        if buffer.is_empty() {
            return LocalOutcome::Data { bytes: Bytes::new(), sums };
        }
        let first = self.offset as usize % BLOCK;
        let bytes = Bytes::from(buffer).slice(first..first + (self.end - self.offset) as usize);
        LocalOutcome::Data { bytes, sums }
    }
}

/// A read with pieces in flight.
struct UnderWay<D: Disk> {
    reader: Reader<D>,
    plan: Plan,
    buffer: Vec<u8>,
    /// Pieces still in flight.
    left: usize,
    /// No piece has failed so far.
    whole: bool,
}

impl<D: Disk> Reader<D> {
    pub(super) fn new(shared: Arc<Shared<D>>) -> Self {
        Self { shared }
    }

    /// Executes a command that changes nothing. It sees every operation that [`super::ChunkStore::apply`] has returned.
    ///
    /// # Errors
    /// [`LocalError::BadBlock`]: a block of the range is damaged here. [`LocalError::Failed`].
    ///
    /// # Panics
    /// When given `Apply`.
    pub fn serve(&self, command: &LocalCommand) -> Result<LocalOutcome, LocalError> {
        self.shared.check()?;
        let (command, path) = unwrapped(command);
        match *command {
            LocalCommand::Through { .. } => panic!("a command has one path"),
            LocalCommand::Versions { group, range, limit, measures } => {
                self.or_fail(versions::list(self.shared.table.as_ref(), group, range, (limit as usize, measures)))
            }
            LocalCommand::Composition { group, chunk, ref path } => {
                let found = versions::composition(self.shared.table.snapshot().as_ref(), group, chunk, path.as_ref());
                self.or_fail(found.map(|found| LocalOutcome::Composition { found }))
            }
            LocalCommand::Cover { group, chunk, ref blocks } => self.or_fail(versions::cover(
                self.shared.table.snapshot().as_ref(),
                group,
                (chunk, path),
                blocks.clone(),
            )),
            LocalCommand::Apply(_) => panic!("changes go to the writer"),
            LocalCommand::Read { group, chunk, offset, length } => self.read(group, (chunk, path), offset, length),
            LocalCommand::List { group, range, limit } => self.or_fail(self.list(group, range, limit as usize)),
            LocalCommand::BlockSums { group, chunk } => self.or_fail(self.block_sums(group, chunk)),
            LocalCommand::Contended { group, chunk, session, sequence } => {
                self.or_fail(self.contended(group, (chunk, path), session, sequence))
            }
            LocalCommand::End { group, volume, inode, generation, from, session } => {
                let range = keys::of_content(b'c', group, (volume, inode, generation), from);
                self.or_fail(self.end(range, path, session))
            }
            LocalCommand::Highest { group, volume, inode, generation, from } => {
                let range = keys::of_content(b'c', group, (volume, inode, generation), from);
                self.or_fail(self.highest(range, path))
            }
            LocalCommand::Allocated { group, volume, inode, generation, from, upto } => {
                let range = keys::of_content(b'c', group, (volume, inode, generation), from);
                self.or_fail(self.allocated(group, (range, path), upto))
            }
            LocalCommand::Check { group, chunk } => self.or_fail(self.check(group, chunk)),
            LocalCommand::Blocks { group, chunk, ref blocks } => self.blocks(group, chunk, blocks),
            LocalCommand::ChangesAbove { group, number } => self.or_fail(self.changes_above(group, number)),
        }
    }

    /// How many reads are worth collecting for one [`Reader::serve_later`].
    pub fn reads_at_once(&self) -> usize {
        self.shared.disk.reads_at_once()
    }

    /// Damage that was found and repaired since the store was opened.
    pub fn damage_totals(&self) -> super::DamageTotals {
        self.shared.damage.lock().unwrap_or_else(PoisonError::into_inner).totals()
    }

    /// How many blocks are known to be damaged.
    pub fn blocks_damaged(&self) -> usize {
        self.shared.damage.lock().unwrap_or_else(PoisonError::into_inner).count()
    }

    fn or_fail<T>(&self, result: Result<T, Miss>) -> Result<T, LocalError> {
        result.map_err(|miss| match miss {
            Miss::Index(reason) => self.shared.fail(reason),
            Miss::Block(_) => LocalError::BadBlock,
        })
    }

    /// Executes a command as far as possible without waiting for a read's *data*. Index lookups may still hit the disk.
    ///
    /// # Panics
    /// When given `Apply`.
    pub fn attempt(&self, command: &LocalCommand) -> Attempt<D> {
        let (&LocalCommand::Read { group, chunk, offset, length }, path) = unwrapped(command) else {
            return Attempt::Done(self.serve(command));
        };
        if let Err(error) = self.shared.check() {
            return Attempt::Done(Err(error));
        }
        let Later { reader, plan, mut buffer, pieces } = match self.later(group, (chunk, path), offset, length) {
            Ok(later) => later,
            Err(error) => return Attempt::Done(Err(error)),
        };
        // The blocking read reports errors. It also handles a checksum mismatch, whose retry waits for the writer.
        let cached = |piece: &Piece<D>, into: &mut [u8]| piece.file.read_cached_at(into, piece.offset).unwrap_or(false);
        if pieces.iter().all(|piece| cached(piece, &mut buffer[piece.within.clone()]))
            && let Ok(sums) = plan.verify(&mut buffer)
        {
            return Attempt::Done(Ok(plan.data(buffer, sums)));
        }
        Attempt::Later(Later { reader, plan, buffer, pieces })
    }

    /// Prepares a read without fetching its data.
    pub(super) fn later(
        &self,
        group: GroupId,
        (chunk, path): Target<'_>,
        offset: u32,
        length: u32,
    ) -> Result<Later<D>, LocalError> {
        let (plan, pieces) = self.or_fail(self.plan(group, (chunk, path), offset, length))?;
        let buffer = vec![0; plan.blocks.len() * BLOCK];
        Ok(Later { reader: self.clone(), plan, buffer, pieces })
    }

    /// Performs the reads, concurrently if the disk can. `done` gets each result with its index, in any order. The
    /// reads may belong to several stores.
    pub fn serve_later(reads: Vec<Later<D>>, done: &mut dyn FnMut(usize, Result<LocalOutcome, LocalError>)) {
        let Some(shared) = reads.first().map(|read| Arc::clone(&read.reader.shared)) else { return };
        let (mut under_way, mut pieces) = (Vec::with_capacity(reads.len()), Vec::with_capacity(reads.len()));
        for (index, Later { reader, plan, buffer, pieces: own }) in reads.into_iter().enumerate() {
            if own.is_empty() {
                done(index, reader.settle(plan, buffer, true));
                under_way.push(None);
                continue;
            }
            under_way.push(Some(UnderWay { reader, plan, buffer, left: own.len(), whole: true }));
            pieces.extend(own.into_iter().map(|piece| (index, piece)));
        }
        let read = |(index, piece): &(usize, Piece<D>)| {
            let owner = under_way[*index].as_ref().expect("has pieces");
            (piece.within.len() == owner.buffer.len(), *index)
        };
        // A read with a single piece fills its own buffer in place.
        let alone: Vec<(bool, usize)> = pieces.iter().map(read).collect();
        let mut asked = Vec::with_capacity(pieces.len());
        for ((_, piece), &(alone, index)) in pieces.iter().zip(&alone) {
            let owner = under_way[index].as_mut().expect("has pieces");
            let buffer = if alone { std::mem::take(&mut owner.buffer) } else { vec![0; piece.within.len()] };
            asked.push(Read { file: piece.file.as_ref(), offset: piece.offset, buffer });
        }
        shared.disk.read_many(asked, &mut |at, result| {
            let (alone, index) = alone[at];
            let owner = under_way[index].as_mut().expect("ends with its last piece");
            match result {
                Ok(bytes) if alone => owner.buffer = bytes,
                Ok(bytes) => owner.buffer[pieces[at].1.within.clone()].copy_from_slice(&bytes),
                Err(_) => owner.whole = false,
            }
            owner.left -= 1;
            if owner.left == 0 {
                let UnderWay { reader, plan, buffer, whole, .. } = under_way[index].take().expect("just seen");
                done(index, reader.settle(plan, buffer, whole));
            }
        });
    }

    pub(super) fn read(
        &self,
        group: GroupId,
        (chunk, path): Target<'_>,
        offset: u32,
        length: u32,
    ) -> Result<LocalOutcome, LocalError> {
        let Later { plan, mut buffer, pieces, .. } = self.later(group, (chunk, path), offset, length)?;
        let read = |piece: &Piece<D>| piece.file.read_at(&mut buffer[piece.within.clone()], piece.offset).is_ok();
        let whole = pieces.iter().all(read);
        self.settle(plan, buffer, whole)
    }

    /// Verifies a finished read. After a mismatch or an I/O error it reads again with the writer locked out, and
    /// records a second failure as damage.
    fn settle(&self, plan: Plan, mut buffer: Vec<u8>, whole: bool) -> Result<LocalOutcome, LocalError> {
        if whole && let Ok(sums) = plan.verify(&mut buffer) {
            self.shared.read_well();
            return Ok(plan.data(buffer, sums));
        }
        let Plan { group, chunk, path, offset, length, .. } = plan;
        let _held_off = self.shared.placing.read().unwrap_or_else(PoisonError::into_inner);
        // The writer is locked out, so the version stays the same from here on.
        let chunk = self.or_fail(self.find(group, (chunk, path.as_ref())))?.1;
        let again = self.read_held_off(group, (chunk, None), offset, length);
        if let Err(Miss::Block(block)) = again {
            self.shared.damage.lock().unwrap_or_else(PoisonError::into_inner).add(group, chunk, block);
            if path.is_some() {
                return Ok(LocalOutcome::Damaged { chunk });
            }
        }
        self.or_fail(again)
    }

    fn read_held_off(
        &self,
        group: GroupId,
        (chunk, path): Target<'_>,
        offset: u32,
        length: u32,
    ) -> Result<LocalOutcome, Miss> {
        let (plan, pieces) = self.plan(group, (chunk, path), offset, length)?;
        let mut buffer = vec![0; plan.blocks.len() * BLOCK];
        for piece in &pieces {
            let block = plan.blocks.start + (piece.within.start / BLOCK) as u32;
            let read = piece.file.read_at(&mut buffer[piece.within.clone()], piece.offset);
            let failed = |error| self.shared.read_failed((group, chunk, block), &error);
            read.map_err(|error| failed(error).map_or(Miss::Block(block), Miss::Index))?;
        }
        self.shared.read_well();
        let sums = plan.verify(&mut buffer)?;
        Ok(plan.data(buffer, sums))
    }

    /// The key and row of the version that is read. Another member may change an older version once this one has forked
    /// it, so that comes with the snapshot of the index in which it was found.
    fn find(&self, group: GroupId, (chunk, path): Target<'_>) -> Result<Located, Miss> {
        let own = path.map_or(chunk, |path| chunk.at(path.tip()));
        match (chunk_row(self.shared.table.as_ref(), group, &own)?, path) {
            (None, Some(path)) => {
                let view = self.shared.table.snapshot();
                let (chunk, row) =
                    versions::resolve(view.as_ref(), group, chunk, path)?.unwrap_or((own, ChunkRow::default()));
                Ok((Some(view), chunk, row))
            }
            (row, _) => Ok((None, own, row.unwrap_or_default())),
        }
    }

    /// Looks up what a read needs to know, and where its bytes are.
    fn plan(
        &self,
        group: GroupId,
        (chunk, path): Target<'_>,
        offset: u32,
        length: u32,
    ) -> Result<(Plan, Vec<Piece<D>>), Miss> {
        let (snapshot, chunk, row) = self.find(group, (chunk, path))?;
        let (view, path) = (snapshot.as_deref().unwrap_or(self.shared.table.as_ref()), path.cloned());
        let end = offset.saturating_add(length).min(row.length);
        if offset >= end {
            let plan = Plan { group, chunk, path, offset, length, end: offset, blocks: 0..0, stored: Vec::new() };
            return Ok((plan, Vec::new()));
        }
        let blocks = offset / BLOCK as u32..end.div_ceil(BLOCK as u32);
        let stored = stored_sums(view, group, &chunk, blocks.clone())?;
        let mut pieces = Vec::with_capacity(1);
        for extent in row.extents.iter().filter(|e| e.at < blocks.end && e.end() > blocks.start) {
            let (from, to) = (extent.at.max(blocks.start), extent.end().min(blocks.end));
            let within = (from - blocks.start) as usize * BLOCK..(to - blocks.start) as usize * BLOCK;
            let offset = u64::from(extent.start + (from - extent.at)) * BLOCK_BYTES;
            let file = self.shared.files.open(extent.file).map_err(|_| Miss::Block(from))?;
            pieces.push(Piece { file, offset, within });
        }
        Ok((Plan { group, chunk, path, offset, length, end, blocks, stored }, pieces))
    }

    fn list(&self, group: GroupId, range: KeyRange, limit: usize) -> Result<LocalOutcome, Miss> {
        let view = self.shared.table.snapshot();
        let mut chunks = Vec::new();
        let rows = versions::rows(view.as_ref(), versions::index_range(group, range), None);
        for found in rows.filter(|found| !found.as_ref().is_ok_and(|(chunk, row)| row.is_absent(*chunk))).take(limit) {
            let (chunk, row) = found?;
            let sums = self.reported_sums(view.as_ref(), group, chunk, &row)?;
            chunks.push(ChunkSummary { chunk, length: row.length, number: row.number, digest: row.digest(&sums) });
        }
        Ok(LocalOutcome::Chunks { chunks })
    }

    fn block_sums(&self, group: GroupId, chunk: ChunkKey) -> Result<LocalOutcome, Miss> {
        let view = self.shared.table.snapshot();
        let row = chunk_row(view.as_ref(), group, &chunk)?.filter(|row| !row.is_absent(chunk));
        let Some(row) = row else { return Ok(LocalOutcome::Sums { found: None }) };
        let sums = self.reported_sums(view.as_ref(), group, chunk, &row)?;
        let stored = stored_sums(view.as_ref(), group, &chunk, 0..row.blocks())?;
        let written = (0..).zip(stored).filter_map(|(block, sum)| sum.map(|_| block)).collect();
        let ChunkRow { length, contenders, reserved, .. } = row;
        Ok(LocalOutcome::Sums { found: Some(ChunkSums { length, sums, written, reserved, contenders }) })
    }

    fn contended(
        &self,
        group: GroupId,
        (chunk, path): Target<'_>,
        session: SessionId,
        sequence: Sequence,
    ) -> Result<LocalOutcome, Miss> {
        let (_, _, row) = self.find(group, (chunk, path))?;
        Ok(LocalOutcome::Contended { made: row.contenders.made(session, sequence) })
    }

    fn end(&self, range: keys::Keys, path: Option<&Ancestry>, session: SessionId) -> Result<LocalOutcome, Miss> {
        for found in versions::nearest_backwards(versions::rows(self.shared.table.as_ref(), range.into(), path)) {
            let (chunk, row) = found?;
            let end = row.contenders.end(session);
            if end > 0 {
                return Ok(LocalOutcome::End { end: chunk.index.0.saturating_mul(CHUNK_BYTES) + u64::from(end) });
            }
        }
        Ok(LocalOutcome::End { end: 0 })
    }

    /// The checksums reported to other members. Those of damaged blocks are inverted, so that they differ.
    pub(super) fn reported_sums(
        &self,
        view: &dyn View,
        group: GroupId,
        chunk: ChunkKey,
        row: &ChunkRow,
    ) -> Result<Vec<u32>, Miss> {
        let stored = stored_sums(
            view,
            group,
            &chunk,
            0..row.blocks().max(u32::from(chunk.born.0 > 0 || !row.reserved.is_empty())),
        )?;
        let mut sums: Vec<u32> = stored.into_iter().map(|sum| sum.unwrap_or(ZERO_SUM)).collect();
        self.shared.damage.lock().unwrap_or_else(PoisonError::into_inner).report(group, chunk, &mut sums);
        Ok(sums)
    }

    fn highest(&self, range: keys::Keys, path: Option<&Ancestry>) -> Result<LocalOutcome, Miss> {
        let mut rows = versions::nearest_backwards(versions::rows(self.shared.table.as_ref(), range.into(), path));
        let found = rows.find(|found| !found.as_ref().is_ok_and(|(_, row)| row.length == 0)).transpose()?;
        Ok(LocalOutcome::Highest { found: found.map(|(chunk, row)| (chunk.index, row.length)) })
    }

    fn allocated(
        &self,
        group: GroupId,
        (range, path): (keys::Keys, Option<&Ancestry>),
        upto: ChunkIndex,
    ) -> Result<LocalOutcome, Miss> {
        let view = self.shared.table.snapshot();
        let (mut ranges, mut through): (Vec<ByteRange>, _) = (Vec::new(), ChunkIndex(u64::MAX));
        let (mut last, mut chunks) = (None, 0);
        let mut rows = versions::rows(view.as_ref(), range.into(), path).peekable();
        while let Some((chunk, row)) = rows.next().transpose()? {
            if matches!(rows.peek(), Some(Ok((newer, _))) if newer.index == chunk.index) {
                continue;
            }
            if chunk.index > upto {
                break;
            }
            let full = ranges.len() >= ALLOCATED_RANGES_MAX || chunks >= ALLOCATED_CHUNKS_MAX;
            if let Some(last) = last.filter(|last| full && *last < chunk.index) {
                through = last;
                break;
            }
            (last, chunks) = (Some(chunk.index), chunks + 1);
            let written = stored_sums(view.as_ref(), group, &chunk, 0..row.blocks())?;
            let (first, length) = (chunk.index.0.saturating_mul(CHUNK_BYTES), u64::from(row.length));
            for (block, _) in (0..).zip(written).filter(|(_, sum)| sum.is_some()) {
                let start = first + block * BLOCK as u64;
                let end = first + length.min((block + 1) * BLOCK as u64);
                match ranges.last_mut().filter(|last| last.end == start) {
                    Some(last) => last.end = end,
                    None => ranges.push(ByteRange { start, end }),
                }
            }
        }
        Ok(LocalOutcome::Allocated { ranges, through })
    }

    fn changes_above(&self, group: GroupId, number: OpNumber) -> Result<LocalOutcome, Miss> {
        let range = keys::touched_above(group, number);
        let mut changed: Vec<KeyRange> = Vec::new();
        for pair in self.shared.table.range(holdfast_store::KeyRange::between(range.start, range.end)) {
            let (key, value) = pair?;
            changed.extend(rows::decode_touched(&key, &value)?);
        }
        changed.sort_unstable();
        changed.dedup();
        Ok(LocalOutcome::Changes { changed })
    }
}

/// A command without its path, and that path.
fn unwrapped(command: &LocalCommand) -> (&LocalCommand, Option<&Ancestry>) {
    match command {
        LocalCommand::Through { path, command } => (command, Some(path)),
        other => (other, None),
    }
}
