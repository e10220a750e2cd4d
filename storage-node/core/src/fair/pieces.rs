//! Numbers a large write in pieces, so that another volume's small write waits only for one of them.
//!
//! To every other part, the pieces look like the requests of a mount that sends smaller ones.
//!
//! * A piece is numbered only once the one before it is committed. After a reconciliation, which may have undone a
//!   piece, the write begins again. So all pieces are durable when the last is acknowledged.
//! * Only the last piece has the request's sequence and its mark of the file's end, and only it is answered.
//! * Cuts are at multiples of the unit, and a small write is never cut.
//! * A contended write is never cut, because its retry must not repeat a part of it.

use super::{CROWDED_UNITS, SMALL_UNITS};
use crate::local::Change;
use holdfast_types::OpCount;
use holdfast_types::limits::BLOCK_BYTES;

/// The most units in a piece, so that one alone does not make a disk's queue long.
const UNITS_MAX: usize = CROWDED_UNITS / 2;

/// How far a queued write has come.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pieces {
    numbered_bytes: usize,
    /// The count of the last piece.
    last: OpCount,
}

/// The next operation of a change.
#[derive(Debug)]
pub(crate) enum Cut {
    /// A piece, after which more is left.
    Piece(Change),
    /// All that is left.
    Rest(Change),
}

impl Pieces {
    pub(crate) fn has_begun(self) -> bool {
        self.numbered_bytes > 0
    }

    /// Whether a piece is numbered and not committed.
    pub(crate) fn is_in_flight(self, committed: OpCount) -> bool {
        self.last > committed
    }

    /// Takes about `room_bytes` of what is left of a change, or all of it.
    pub(crate) fn cut(self, change: Change, room_bytes: Option<usize>, unit: usize) -> Cut {
        let Change::Write { offset, ref bytes, .. } = change else { return Cut::Rest(change) };
        let start = offset as usize + self.numbered_bytes;
        let end = offset as usize + bytes.len();
        let cut = room_bytes.map(|room| (start / unit + (room / unit).clamp(1, UNITS_MAX)) * unit);
        match cut.filter(|cut| *cut < end && bytes.len() >= SMALL_UNITS * unit) {
            Some(cut) => Cut::Piece(part(change, start, cut)),
            None if self.numbered_bytes == 0 => Cut::Rest(change),
            None => Cut::Rest(part(change, start, end)),
        }
    }

    /// Records that a piece has got a count.
    pub(crate) fn advance(&mut self, bytes: usize, count: OpCount) {
        *self = Self { numbered_bytes: self.numbered_bytes + bytes, last: count };
    }
}

/// The part of a write between two offsets of its chunk. Each is an end of the write or of a block.
fn part(write: Change, start: usize, end: usize) -> Change {
    let Change::Write { chunk, offset, sums, bytes } = write else { unreachable!("only a write is cut") };
    let block = BLOCK_BYTES as usize;
    let first = offset as usize;
    let sums = sums[start / block - first / block..end.div_ceil(block) - first / block].to_vec();
    Change::Write { chunk, offset: start as u32, sums, bytes: bytes.slice(start - first..end - first) }
}
