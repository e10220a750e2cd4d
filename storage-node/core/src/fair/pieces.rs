//! Numbers a large write in pieces, so that another volume's small write waits only for one of them.
//!
//! To every other part, the pieces look like the requests of a mount that sends smaller ones.
//!
//! * A piece is numbered only once the one before it is committed. After a reconciliation, which may have undone a
//!   piece, the write begins again. So all pieces are durable when the last is acknowledged.
//! * Only the last piece has the request's sequence and its mark of the file's end, and only it is answered.
//! * Cuts are at multiples of the unit, and a small write is never cut.
//! * A contended write is never cut, because its retry must not repeat a part of it.

use crate::api::Limits;
use crate::backlog::SMALL_UNITS;
use crate::local::Change;
use holdfast_types::OpCount;
use holdfast_types::limits::BLOCK_BYTES;

/// How far a queued write has come.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pieces {
    numbered_bytes: usize,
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

    /// Divides what is left of a change into even parts of about `room_bytes`, and takes the first.
    pub(crate) fn cut(self, change: Change, room_bytes: Option<usize>, limits: &Limits) -> Cut {
        let Change::Write { offset, ref bytes, .. } = change else { return Cut::Rest(change) };
        let start = offset as usize + self.numbered_bytes;
        let end = offset as usize + bytes.len();
        let unit = limits.piece_bytes;
        let left = end - start;
        let parts = room_bytes.map_or(1, |room| left.div_ceil(room.max(unit)).min(left / limits.piece_bytes_min));
        let cut = (parts > 1).then(|| (start + left / parts) / unit * unit);
        match cut.filter(|_| bytes.len() >= SMALL_UNITS * unit) {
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
