//! The plan of one read: where its blocks lie, and how they become a verified result.
//!
//! A buffer comes with the bytes of an earlier read. None of them reaches the result: each block is read or zeroed.

use super::files::Files;
use super::layout::BLOCK;
use super::lookup::{Miss, stored_sums};
use super::rows::{ChunkRow, ZERO_SUM};
use bytes::Bytes;
use holdfast_journal::{Buffer, Buffers, DiskFile};
use holdfast_storage_core::local::{LocalCommand, LocalOutcome};
use holdfast_store::View;
use holdfast_types::checksum::crc32;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, GroupId};
use holdfast_wire::stamp::Stamp;
use std::ops::Range;
use std::sync::Arc;

/// What a read asks for.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    pub group: GroupId,
    pub chunk: ChunkKey,
    pub offset: u32,
    pub length: u32,
    form: Form,
}

/// Which outcome a read has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Plain,
    /// With the stamp that the reader knows.
    Stamped(Option<Stamp>),
}

impl Wanted {
    pub fn plain(group: GroupId, chunk: ChunkKey, offset: u32, length: u32) -> Self {
        Self { group, chunk, offset, length, form: Form::Plain }
    }

    /// `None` unless the command reads bytes.
    pub fn of(command: &LocalCommand) -> Option<Self> {
        match *command {
            LocalCommand::Read { group, chunk, offset, length } => Some(Self::plain(group, chunk, offset, length)),
            LocalCommand::ReadUnless { group, chunk, offset, length, stamp } => {
                Some(Self { group, chunk, offset, length, form: Form::Stamped(stamp) })
            }
            _ => None,
        }
    }

    /// The same range of another version.
    pub fn in_version(self, chunk: ChunkKey) -> Self {
        Self { chunk, ..self }
    }
}

/// Blocks that are contiguous on the disk.
pub(super) struct Piece<F> {
    pub file: Arc<F>,
    file_id: u32,
    /// Where in the file, in bytes.
    pub offset: u64,
    /// Where in the read's blocks, in bytes.
    pub within: Range<usize>,
    /// It should bypass the page cache.
    pub is_direct: bool,
}

/// The index data needed to turn raw blocks into a read's result.
pub(super) struct Plan<F> {
    /// Its chunk is the version that is read.
    pub wanted: Wanted,
    /// In the order of the chunk.
    pub pieces: Vec<Piece<F>>,
    /// The read's end, within the chunk.
    end: u32,
    blocks: Range<u32>,
    /// Sums of the blocks as stored.
    stored: Vec<Option<u32>>,
    /// The first of the blocks that is given up.
    given_up: Option<u32>,
    /// From the row, which is read before the checksums and the bytes, and written after them. So it is never newer.
    stamp: Stamp,
}

impl<F: DiskFile> Plan<F> {
    /// Looks up the checksums and files of a read, given its chunk's row. Fails if `open` declines a file.
    pub fn new(
        view: &dyn View,
        wanted: Wanted,
        row: &ChunkRow,
        open: impl Fn(u32) -> Result<Option<Arc<F>>, Miss>,
    ) -> Result<Self, Miss> {
        let Wanted { group, chunk, offset, length, form } = wanted;
        let stamp = Stamp { layer: chunk.born, number: row.number, length: row.length };
        let end = offset.saturating_add(length).min(row.length);
        if offset >= end {
            return Ok(Self {
                wanted,
                pieces: Vec::new(),
                end: offset,
                blocks: 0..0,
                stored: Vec::new(),
                given_up: None,
                stamp,
            });
        }
        let blocks = offset / BLOCK as u32..end.div_ceil(BLOCK as u32);
        // A stale block under a reservation could match any checksum.
        let given_up = blocks.clone().find(|block| row.given_up.contains(*block));
        let stored = stored_sums(view, group, &chunk, blocks.clone())?;
        if form == Form::Stamped(Some(stamp)) {
            return Ok(Self { wanted, pieces: Vec::new(), end, blocks, stored, given_up, stamp });
        }
        let mut pieces = Vec::with_capacity(1);
        for (at, run) in row.runs(blocks.clone()) {
            let from = (at - blocks.start) as usize * BLOCK;
            pieces.push(Piece {
                file: open(run.file)?.ok_or(Miss::Block(at))?,
                file_id: run.file,
                offset: u64::from(run.start) * BLOCK_BYTES,
                within: from..from + run.blocks as usize * BLOCK,
                is_direct: false,
            });
        }
        Ok(Self { wanted, pieces, end, blocks, stored, given_up, stamp })
    }

    /// Decides which pieces bypass the page cache. Call it once for each read, because it counts as a use.
    pub fn choose_direct(&mut self, files: &Files<F>) {
        for piece in &mut self.pieces {
            let start = (piece.offset / BLOCK_BYTES) as u32;
            piece.is_direct = files.warmth().read(piece.file_id, start..start + (piece.within.len() / BLOCK) as u32);
        }
    }

    fn is_unchanged(&self) -> bool {
        self.wanted.form == Form::Stamped(Some(self.stamp))
    }

    /// The size of the whole blocks to read.
    pub fn bytes(&self) -> usize {
        if self.is_unchanged() { 0 } else { self.blocks.len() * BLOCK }
    }

    /// The number of a piece's first block within the chunk.
    pub fn first_block(&self, piece: &Piece<F>) -> u32 {
        self.blocks.start + (piece.within.start / BLOCK) as u32
    }

    /// A buffer for the pieces, with zeros between them.
    pub fn buffer(&self, buffers: &Buffers) -> Buffer {
        let mut buffer = buffers.take(self.bytes());
        let mut filled = 0;
        for piece in &self.pieces {
            buffer[filled..piece.within.start].fill(0);
            filled = piece.within.end;
        }
        buffer[filled..].fill(0);
        buffer
    }

    /// Verifies a buffer whose pieces were all read, and zeroes the unwritten blocks.
    pub fn finish(&self, mut buffer: Buffer) -> Result<LocalOutcome, Miss> {
        if let Some(block) = self.given_up {
            return Err(Miss::Block(block));
        }
        if self.is_unchanged() {
            return Ok(LocalOutcome::Unchanged {
                sums: self.stored.iter().map(|sum| sum.unwrap_or(ZERO_SUM)).collect(),
            });
        }
        let offset = self.wanted.offset;
        let mut sums = Vec::with_capacity(self.blocks.len());
        if self.blocks.is_empty() {
            return Ok(self.outcome(Bytes::new(), sums));
        }
        for ((at, &sum), block) in self.blocks.clone().zip(&self.stored).zip(buffer.chunks_mut(BLOCK)) {
            match sum {
                Some(sum) if crc32(block) != sum => return Err(Miss::Block(at)),
                Some(_) => {}
                // Preallocated space holds stale bytes.
                None => block.fill(0),
            }
            let from = offset.max(at * BLOCK as u32);
            let to = self.end.min((at + 1) * BLOCK as u32);
            let piece = &block[from as usize % BLOCK..][..(to - from) as usize];
            sums.push(if piece.len() == BLOCK { sum.unwrap_or(ZERO_SUM) } else { crc32(piece) });
        }
        let first = offset as usize % BLOCK;
        let bytes = Bytes::from_owner(buffer).slice(first..first + (self.end - offset) as usize);
        Ok(self.outcome(bytes, sums))
    }

    fn outcome(&self, bytes: Bytes, sums: Vec<u32>) -> LocalOutcome {
        match self.wanted.form {
            Form::Plain => LocalOutcome::Data { bytes, sums },
            Form::Stamped(_) => LocalOutcome::Stamped { bytes, sums, stamp: self.stamp },
        }
    }
}
