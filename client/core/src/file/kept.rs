//! The journaled bytes of one file: the newest value of each byte that is not known to be durable and committed.

use bytes::Bytes;
use std::collections::BTreeMap;

/// What a record costs beside its bytes, by eye.
const RECORD_OVERHEAD: u64 = 320;

/// Invariant: pieces do not overlap and are not empty.
#[derive(Default)]
pub(crate) struct KeptPieces {
    pieces: BTreeMap<u64, Bytes>,
    changes: Vec<(u64, Option<Bytes>)>,
}

impl KeptPieces {
    /// Puts bytes in the place of what was there.
    pub fn insert(&mut self, offset: u64, bytes: Bytes) {
        if !bytes.is_empty() {
            self.cut(offset, offset + bytes.len() as u64);
            self.put(offset, bytes);
        }
    }

    fn put(&mut self, at: u64, bytes: Bytes) {
        self.changes.push((at, Some(bytes.clone())));
        self.pieces.insert(at, bytes);
    }

    /// Forgets a range.
    pub fn cut(&mut self, start: u64, end: u64) {
        if start >= end || self.pieces.is_empty() {
            return;
        }
        let first = self.pieces.range(..=start).next_back().map_or(start, |(at, _)| *at);
        let met = self.pieces.range(first..end).filter(|(at, piece)| *at + piece.len() as u64 > start);
        let met: Vec<u64> = met.map(|(at, _)| *at).collect();
        for at in met {
            let Some(piece) = self.pieces.remove(&at) else { continue };
            let until = at + piece.len() as u64;
            if at < start {
                self.put(at, piece.slice(..(start - at) as usize));
            } else {
                self.changes.push((at, None));
            }
            if until > end {
                self.put(end, piece.slice((end - at) as usize..));
            }
        }
    }

    /// The changes since the last call, in order: each offset with the bytes that are there now.
    pub fn take_changes(&mut self) -> Vec<(u64, Option<Bytes>)> {
        std::mem::take(&mut self.changes)
    }

    pub fn into_pieces(self) -> BTreeMap<u64, Bytes> {
        self.pieces
    }

    pub fn cost(&self) -> u64 {
        self.pieces.len() as u64 * RECORD_OVERHEAD
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn changes_lead_to_the_newest_bytes_of_each_place() {
        for seed in 0..100 {
            let mut prng = Prng::new(seed);
            let mut kept = KeptPieces::default();
            let mut model = vec![None; 400];
            let mut records: BTreeMap<u64, Bytes> = BTreeMap::new();
            for number in 0..60 {
                let start = prng.below(300);
                let end = start + prng.between(1, 90);
                if prng.chance(1, 3) {
                    kept.cut(start, end);
                    model[start as usize..end as usize].fill(None);
                } else {
                    kept.insert(start, Bytes::from(vec![number; (end - start) as usize]));
                    model[start as usize..end as usize].fill(Some(number));
                }
                for (at, bytes) in kept.take_changes() {
                    match bytes {
                        Some(bytes) => drop(records.insert(at, bytes)),
                        None => drop(records.remove(&at)),
                    }
                }
                let mut seen = vec![None; 400];
                for (at, bytes) in &records {
                    for (i, byte) in bytes.iter().enumerate() {
                        assert!(seen[*at as usize + i].replace(*byte).is_none(), "seed {seed}: records overlap");
                    }
                }
                assert_eq!(seen, model, "seed {seed}");
            }
        }
    }
}
