//! Reads, from any thread and without waiting for the writer's syncs.
//!
//! A read fetches rows and bytes without a lock and verifies the checksums. A mismatch may mean that the writer is
//! overwriting the block, or that the space now belongs to another chunk. The read is then repeated with the writer
//! locked out, and only a second mismatch counts as damage. A read waits for the writer in one more case: a change of
//! its group was reported durable and is still being placed.
//!
//! ```text
//! command ── rows ──▶ bytes in memory? ── yes ──────────────────────▶ verified ──▶ outcome
//!                          └── no: Later ── many of them at once ──┘
//! ```

use super::lookup::{Miss, chunk_row, stored_sums};
use super::plan::{Piece, Plan, Wanted};
use super::rows::{ChunkRow, ZERO_SUM};
use super::shared::group_bit;
use super::{Shared, keys, rows, versions};
use crate::chunk_store::layout::BLOCK;
use holdfast_journal::disk::{Disk, DiskFile, Read};
use holdfast_journal::{Buffer, Part, ReadId, ReadRing};
use holdfast_storage_core::local::{ChunkSummary, ChunkSums, KeyRange, LocalCommand, LocalError, LocalOutcome};
use holdfast_store::{Table, View};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, ChunkKey, GroupId, OpNumber, Sequence, SessionId};
use holdfast_wire::chunk::{ALLOCATED_RANGES_MAX, ByteRange};
use holdfast_wire::family::Ancestry;
use holdfast_wire::overwrites::LastChange;
use std::sync::Arc;

/// A version that was found: the snapshot of the index to read it in, if it needs one, and its key and row.
type Located = (Option<Arc<dyn View>>, ChunkKey, ChunkRow);

/// Most chunks scanned for one `Allocated` reply: a few milliseconds. The limit on ranges is not enough, because
/// adjacent ranges merge and punched chunks have none.
const ALLOCATED_CHUNKS_MAX: usize = 512;

/// Larger reads are not batched, because a batch copies its bytes.
const BATCHED_BYTES_MAX: usize = 64 << 10;

/// Reads a store from any thread. Cheap to clone.
pub struct Reader<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
}

impl<D: Disk> Reader<D> {
    /// Whether the store and all other readers are gone, so that dropping this one closes the files.
    pub(crate) fn is_last(&self) -> bool {
        Arc::strong_count(&self.shared) == 1
    }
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
    /// The disk must be waited for. Carry it out with [`Later::start_all`] or [`Reader::serve_later`].
    Later(Later<D>),
}

/// A read whose rows are known, and whose bytes are still to be fetched.
pub struct Later<D: Disk> {
    reader: Reader<D>,
    plan: Plan<D::File>,
    path: Option<Ancestry>,
}

impl<D: Disk> Later<D> {
    /// The bytes to read from the disk, at most.
    pub fn bytes(&self) -> usize {
        self.plan.bytes()
    }

    /// Whether [`Reader::serve_later`] runs it concurrently with others.
    pub fn is_batched(&self) -> bool {
        self.bytes() <= BATCHED_BYTES_MAX && !self.plan.pieces.is_empty()
    }

    /// Starts those reads on a ring that can run there. Give each one's buffer to [`Later::verified`].
    pub fn start_all(reads: &[Self], ring: &mut ReadRing) -> Vec<Option<ReadId>> {
        ring.start(reads.iter().map(|read| (read.buffer(), read.parts().unwrap_or_default())).collect())
    }

    fn parts(&self) -> Option<Vec<Part<'_>>> {
        let parts = self.plan.pieces.iter().map(|piece| {
            let file = piece.file.descriptor(piece.is_direct)?;
            Some(Part { file, offset: piece.offset, within: piece.within.clone() })
        });
        parts.collect()
    }

    /// The outcome, given the filled buffer. After a checksum mismatch it is `None`, and [`Reader::serve_later`] must
    /// decide.
    pub fn verified(&self, buffer: Buffer) -> Option<LocalOutcome> {
        self.plan.finish(buffer).ok().inspect(|_| self.reader.shared.read_well())
    }

    /// Like [`Later::verified`], for bytes from the page cache. They are no sign that the disk works.
    pub fn verified_cached(&self, buffer: Buffer) -> Option<LocalOutcome> {
        self.plan.finish(buffer).ok()
    }

    /// Whether it bypasses the page cache, in part at least.
    pub fn is_direct(&self) -> bool {
        self.plan.pieces.iter().any(|piece| piece.is_direct)
    }

    fn buffer(&self) -> Buffer {
        self.plan.buffer(&self.reader.shared.buffers)
    }

    /// Fills a buffer, if `read` succeeds for every piece.
    fn fill(&self, read: impl Fn(&Piece<D::File>, &mut [u8]) -> bool) -> Option<Buffer> {
        let mut buffer = self.buffer();
        self.plan.pieces.iter().all(|piece| read(piece, &mut buffer[piece.within.clone()])).then_some(buffer)
    }

    /// Finishes the read if its bytes are in memory. Leaves errors and mismatches to the blocking read.
    pub fn try_cached(self) -> Attempt<D> {
        // Even a failed try loads the page cache.
        if self.is_direct() {
            return Attempt::Later(self);
        }
        let buffer = self.fill(|piece, into| piece.file.read_cached_at(into, piece.offset).unwrap_or(false));
        match buffer.and_then(|buffer| self.verified_cached(buffer)) {
            Some(outcome) => Attempt::Done(Ok(outcome)),
            None => Attempt::Later(self),
        }
    }

    fn read_blocking(&self) -> Result<LocalOutcome, LocalError> {
        self.settle(self.fill(|Piece { file, offset, is_direct, .. }, into| {
            let read = if *is_direct { file.read_past_cache_at(into, *offset) } else { file.read_at(into, *offset) };
            read.is_ok()
        }))
    }

    /// Verifies a finished read. After a mismatch or an I/O error it reads again with the writer locked out, and
    /// records a second failure as damage.
    fn settle(&self, buffer: Option<Buffer>) -> Result<LocalOutcome, LocalError> {
        if let Some(outcome) = buffer.and_then(|buffer| self.verified(buffer)) {
            return Ok(outcome);
        }
        let Self { reader, plan, path } = self;
        let group = plan.wanted.group;
        let _held_off = reader.shared.placing.read();
        // The writer is locked out, so the version stays the same from here on.
        let chunk = reader.or_fail(reader.find(group, plan.wanted.chunk, path.as_ref()))?.1;
        let again = reader.read_held_off(plan.wanted.in_version(chunk));
        if let Err(Miss::Block(block)) = again {
            reader.shared.damage.lock().add(group, chunk, block);
            if path.is_some() {
                return Ok(LocalOutcome::Damaged { chunk });
            }
        }
        reader.or_fail(again)
    }
}

/// A read with pieces in flight.
struct UnderWay {
    /// `None` once a piece has failed.
    buffer: Option<Buffer>,
    /// Pieces still in flight.
    left: usize,
}

impl<D: Disk> Reader<D> {
    pub(super) fn new(shared: Arc<Shared<D>>) -> Self {
        Self { shared }
    }

    /// Executes a command that changes nothing. It sees every operation that the store has reported done.
    ///
    /// # Errors
    /// [`LocalError::BadBlock`]: a block of the range is damaged here. [`LocalError::Failed`].
    ///
    /// # Panics
    /// When given `Apply`.
    pub fn serve(&self, command: &LocalCommand) -> Result<LocalOutcome, LocalError> {
        self.shared.wait_until_placed(u64::MAX)?;
        let (command, path) = unwrapped(command);
        match *command {
            LocalCommand::Through { .. } => panic!("a command has one path"),
            LocalCommand::Versions { group, range, limit, measures } => {
                self.or_fail(versions::list(self.shared.table.as_ref(), group, range, limit as usize, measures))
            }
            LocalCommand::Stored { group, range, ref path, limit } => self.or_fail(versions::stored(
                self.shared.table.snapshot().as_ref(),
                group,
                range,
                path.as_ref(),
                limit,
            )),
            LocalCommand::Composition { group, chunk, ref path } => {
                let found = versions::composition(self.shared.table.snapshot().as_ref(), group, chunk, path.as_ref());
                self.or_fail(found.map(|found| LocalOutcome::Composition { found }))
            }
            LocalCommand::Cover { group, chunk, ref blocks } => {
                self.or_fail(versions::cover(self.shared.table.snapshot().as_ref(), group, chunk, path, blocks.clone()))
            }
            LocalCommand::Apply(_) => panic!("changes go to the writer"),
            LocalCommand::Read { .. } | LocalCommand::ReadUnless { .. } => {
                self.later(Wanted::of(command).expect("it is a read"), path)?.read_blocking()
            }
            LocalCommand::List { group, range, limit } => self.or_fail(self.list(group, range, limit as usize)),
            LocalCommand::BlockSums { group, chunk } => self.or_fail(self.block_sums(group, chunk)),
            LocalCommand::Contended { group, chunk, session, sequence } => {
                self.or_fail(self.contended(group, chunk, path, session, sequence))
            }
            LocalCommand::End { group, volume, inode, generation, from, session } => {
                let range = keys::of_content(b'c', group, volume, inode, generation, from);
                self.or_fail(self.end(range, path, session))
            }
            LocalCommand::LastChange { group, range, session } => {
                self.or_fail(self.last_change(versions::index_range(group, range), path, session))
            }
            LocalCommand::Highest { group, volume, inode, generation, from } => {
                let range = keys::of_content(b'c', group, volume, inode, generation, from);
                self.or_fail(self.highest(range, path))
            }
            LocalCommand::Allocated { group, volume, inode, generation, from, upto } => {
                let range = keys::of_content(b'c', group, volume, inode, generation, from);
                self.or_fail(self.allocated(group, range, path, upto))
            }
            LocalCommand::Check { group, chunk } => self.or_fail(self.check(group, chunk)),
            LocalCommand::Blocks { group, chunk, ref blocks } => self.blocks(group, chunk, blocks),
            LocalCommand::DamagedChunks { group } => Ok(self.damaged_chunks(group)),
            LocalCommand::VersionBlocks { group, chunk } => {
                self.or_fail(self.version_blocks(group, chunk)).map(|versions| LocalOutcome::VersionBlocks { versions })
            }
            LocalCommand::FirstGivenUp { group, from } => {
                self.or_fail(self.first_given_up(group, from)).map(|versions| LocalOutcome::VersionBlocks { versions })
            }
            LocalCommand::ChangesAbove { group, number } => self.or_fail(self.changes_above(group, number)),
        }
    }

    /// How many reads are worth collecting for one [`Reader::serve_later`].
    pub fn reads_at_once(&self) -> usize {
        self.shared.disk.reads_at_once()
    }

    /// See [`Disk::read_ring`].
    pub fn read_ring(&self) -> Option<ReadRing> {
        self.shared.disk.read_ring()
    }

    /// Damage that was found and repaired since the store was opened.
    pub fn damage_totals(&self) -> super::DamageTotals {
        self.shared.damage.lock().totals()
    }

    /// How many blocks are known to be damaged, or are given up.
    pub fn blocks_damaged(&self) -> usize {
        let damage = self.shared.damage.lock();
        damage.count() + damage.given_up().count()
    }

    pub(super) fn or_fail<T>(&self, result: Result<T, Miss>) -> Result<T, LocalError> {
        result.map_err(|miss| match miss {
            Miss::Fatal(fault) => self.shared.fail(fault),
            Miss::Block(_) => LocalError::BadBlock,
        })
    }

    /// Executes a command as far as possible without waiting for a read's *data*. Index lookups may still hit the disk.
    ///
    /// # Panics
    /// When given `Apply`.
    pub fn attempt(&self, command: &LocalCommand) -> Attempt<D> {
        let (inner, path) = unwrapped(command);
        let Some(wanted) = Wanted::of(inner) else { return Attempt::Done(self.serve(command)) };
        let placed = self.shared.wait_until_placed(group_bit(wanted.group));
        match placed.and_then(|()| self.later(wanted, path)) {
            Ok(later) => later.try_cached(),
            Err(error) => Attempt::Done(Err(error)),
        }
    }

    /// Prepares a read. Returns `None` instead of waiting for the index, the writer or a closed file, and for any command
    /// that reads no bytes.
    pub fn plan_without_waiting(&self, command: &LocalCommand) -> Option<Later<D>> {
        let (inner, path) = unwrapped(command);
        let wanted = Wanted::of(inner)?;
        let Wanted { group, chunk, .. } = wanted;
        if !self.shared.is_placed(group_bit(group)) || self.shared.check().is_err() {
            return None;
        }
        let view = self.shared.table.cached_only();
        let chunk = path.map_or(chunk, |path| chunk.at(path.tip()));
        // Finding an older version takes a snapshot of the index.
        let row = chunk_row(&view, group, &chunk).ok()?.or_else(|| path.is_none().then(ChunkRow::default))?;
        let cached = |id| Ok(self.shared.files.cached(id));
        let plan = Plan::new(&view, wanted.in_version(chunk), &row, cached).ok()?;
        Some(self.later_of(plan, path))
    }

    /// Prepares a read without fetching its data.
    pub(super) fn later(&self, wanted: Wanted, path: Option<&Ancestry>) -> Result<Later<D>, LocalError> {
        Ok(self.later_of(self.or_fail(self.plan(wanted, path))?, path))
    }

    fn later_of(&self, mut plan: Plan<D::File>, path: Option<&Ancestry>) -> Later<D> {
        plan.choose_direct(&self.shared.files);
        Later { reader: self.clone(), plan, path: path.cloned() }
    }

    /// Performs reads of one store, the small ones concurrently if the disk can. `done` gets each result with its
    /// index, in any order.
    pub fn serve_later(reads: Vec<Later<D>>, done: &mut dyn FnMut(usize, Result<LocalOutcome, LocalError>)) {
        let Some(first) = reads.first() else { return };
        let (batched, single): (Vec<_>, Vec<_>) = reads.iter().enumerate().partition(|(_, read)| read.is_batched());
        let mut under_way = Vec::new();
        let mut owners = Vec::new();
        let mut asked = Vec::new();
        for (place, (_, read)) in batched.iter().enumerate() {
            under_way.push(UnderWay { buffer: Some(read.buffer()), left: read.plan.pieces.len() });
            for Piece { file, offset, within, .. } in &read.plan.pieces {
                owners.push((place, within.clone()));
                asked.push(Read { file: file.as_ref(), offset: *offset, buffer: vec![0; within.len()] });
            }
        }
        if !asked.is_empty() {
            first.reader.shared.disk.read_many(asked, &mut |at, result| {
                let (place, within) = owners[at].clone();
                let UnderWay { buffer, left } = &mut under_way[place];
                match (result, buffer.as_deref_mut()) {
                    (Ok(bytes), Some(buffer)) => buffer[within].copy_from_slice(&bytes),
                    _ => *buffer = None,
                }
                *left -= 1;
                if *left == 0 {
                    let (index, read) = batched[place];
                    done(index, read.settle(buffer.take()));
                }
            });
        }
        for (index, read) in single {
            done(index, read.read_blocking());
        }
    }

    fn read_held_off(&self, wanted: Wanted) -> Result<LocalOutcome, Miss> {
        let plan = self.plan(wanted, None)?;
        let mut buffer = plan.buffer(&self.shared.buffers);
        for piece in &plan.pieces {
            let block = plan.first_block(piece);
            let read = piece.file.read_at(&mut buffer[piece.within.clone()], piece.offset);
            let failed = |error| self.shared.read_failed(wanted.group, wanted.chunk, block, &error);
            read.map_err(|error| failed(error).map_or(Miss::Block(block), Miss::Fatal))?;
        }
        self.shared.read_well();
        plan.finish(buffer)
    }

    /// The key and row of the version that is read. Another member may change an older version once this one has forked
    /// it, so that comes with the snapshot of the index in which it was found.
    fn find(&self, group: GroupId, chunk: ChunkKey, path: Option<&Ancestry>) -> Result<Located, Miss> {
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
    fn plan(&self, wanted: Wanted, path: Option<&Ancestry>) -> Result<Plan<D::File>, Miss> {
        let (snapshot, chunk, row) = self.find(wanted.group, wanted.chunk, path)?;
        let view = snapshot.as_deref().unwrap_or(self.shared.table.as_ref());
        let open = |id| self.shared.files.open_to_read(id).map(Some).map_err(Miss::Fatal);
        Plan::new(view, wanted.in_version(chunk), &row, open)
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
        chunk: ChunkKey,
        path: Option<&Ancestry>,
        session: SessionId,
        sequence: Sequence,
    ) -> Result<LocalOutcome, Miss> {
        let (_, _, row) = self.find(group, chunk, path)?;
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

    fn last_change(
        &self,
        range: holdfast_store::KeyRange,
        path: Option<&Ancestry>,
        session: SessionId,
    ) -> Result<LocalOutcome, Miss> {
        let mut last = LastChange::default();
        for found in versions::nearest_backwards(versions::rows(self.shared.table.as_ref(), range, path)) {
            last = last.merge(found?.1.contenders.last_change(session));
        }
        Ok(LocalOutcome::LastChange(last))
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
        self.shared.damage.lock().report(group, chunk, &mut sums);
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
        range: keys::Keys,
        path: Option<&Ancestry>,
        upto: ChunkIndex,
    ) -> Result<LocalOutcome, Miss> {
        let view = self.shared.table.snapshot();
        let mut ranges: Vec<ByteRange> = Vec::new();
        let mut through = ChunkIndex(u64::MAX);
        let mut last = None;
        let mut chunks = 0;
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
            last = Some(chunk.index);
            chunks += 1;
            let written = stored_sums(view.as_ref(), group, &chunk, 0..row.blocks())?;
            let first = chunk.index.0.saturating_mul(CHUNK_BYTES);
            let length = u64::from(row.length);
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
