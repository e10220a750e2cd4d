//! The stored bytes of one file that no committed size covers yet.
//!
//! The leader trims such bytes when their session ends, so a mount that resumes must write them again. So does one
//! whose groups have lost data. They share their memory with the read cache, and the recovery journal does not have
//! them.
//!
//! Invariant: every stored byte above the committed size is retained, or lies below `missing_to` or `copied_to`.

use super::extents::SEGMENT_OVERHEAD;
use super::kept::KeptPieces;
use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Retained {
    /// In the order of storing: where two overlap, the later one counts.
    pieces: Vec<(u64, Bytes)>,
    /// The end of the stored bytes that are not retained.
    missing_to: u64,
    /// The end of the last copy on the storage nodes.
    copied_to: u64,
    /// The committed size at the last release.
    released_to: u64,
    cost: u64,
    /// The cost that the mount's buffer has counted.
    counted: u64,
}

impl Retained {
    pub fn pieces(&self) -> &[(u64, Bytes)] {
        &self.pieces
    }

    /// Whether it has every stored byte above a size.
    pub fn is_complete_above(&self, size: u64) -> bool {
        self.missing_to <= size
    }

    pub(super) fn push(&mut self, at: u64, piece: Bytes) {
        self.cost += piece.len() as u64 + SEGMENT_OVERHEAD;
        self.pieces.push((at, piece));
    }

    /// Storage has bytes up to `end` that this worker has never had.
    pub(super) fn add_missing(&mut self, end: u64) {
        self.missing_to = self.missing_to.max(end);
    }

    /// The storage nodes have copied bytes up to `end`. Only the last copy's call can repeat its work.
    pub(super) fn add_copied(&mut self, end: u64) {
        let earlier = std::mem::replace(&mut self.copied_to, end);
        self.add_missing(earlier);
    }

    pub(super) fn copied_to(&self) -> u64 {
        self.copied_to
    }

    /// A truncate or a hole removes a range.
    pub(super) fn cut(&mut self, start: u64, end: u64) {
        self.cost = 0;
        for (at, piece) in std::mem::take(&mut self.pieces) {
            let length = piece.len() as u64;
            let head = start.saturating_sub(at).min(length);
            let tail = end.saturating_sub(at).min(length);
            if head > 0 {
                self.push(at, piece.slice(..head as usize));
            }
            if tail < length {
                self.push(at + tail, piece.slice(tail as usize..));
            }
        }
    }

    /// Releases the bytes below the committed size. `stored_end` is 0 if none above it count.
    pub(super) fn release(&mut self, size: u64, stored_end: u64) {
        if stored_end <= size {
            *self = Self { counted: self.counted, ..Self::default() };
        } else if std::mem::replace(&mut self.released_to, size) < size {
            self.cut(0, size);
        }
    }

    /// Frees the memory. The file cannot be replayed until its size is committed.
    pub(super) fn give_up(&mut self) {
        let ends = self.pieces.drain(..).map(|(at, piece)| at + piece.len() as u64);
        self.missing_to = ends.fold(self.missing_to, u64::max);
        self.cost = 0;
    }

    /// The memory cost when this was last called, and now.
    pub(super) fn recount(&mut self) -> (u64, u64) {
        (std::mem::replace(&mut self.counted, self.cost), self.cost)
    }
}

/// The newest value of each byte, by offset, of pieces that are in the order of writing.
pub(crate) fn flatten(pieces: &[(u64, Bytes)]) -> BTreeMap<u64, Bytes> {
    let mut kept = KeptPieces::default();
    for (at, piece) in pieces.iter() {
        kept.insert(*at, piece.clone());
    }
    kept.into_pieces()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(retained: &Retained) -> Vec<(u64, Bytes)> {
        flatten(retained.pieces()).into_iter().collect()
    }

    #[test]
    fn the_newest_bytes_above_the_committed_size_are_retained() {
        let mut retained = Retained::default();
        retained.push(0, "abcdefgh".into());
        retained.push(6, "XYZ".into());
        retained.cut(3, 4);
        retained.release(2, 9);
        assert_eq!(content(&retained), [(2, "c".into()), (4, "ef".into()), (6, "XYZ".into())]);
        assert!(retained.is_complete_above(2));
        retained.give_up();
        assert!(!retained.is_complete_above(8) && retained.is_complete_above(9));
        assert_eq!(retained.recount(), (0, 0));
        retained.release(9, 0);
        assert!(retained.is_complete_above(0));
    }
}
