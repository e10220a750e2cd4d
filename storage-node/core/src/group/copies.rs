//! Works out what to read, and which changes to send, to make a member's replica of a chunk equal to the local one.
//!
//! Holes stay holes, written zeros stay written, and the reservation travels too. So the member uses as much space as the
//! primary. A lost block is not read: only its checksum travels.

use crate::blocks::ZERO_SUM;
use crate::local::{BadBlock, BlockSet, Change, ChunkSums, Composition, Run};
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::group::Difference;
use std::collections::BTreeMap;
use std::ops::Range;

/// Most bytes in one disk read and one stream item of a copy. An estimate.
const RUN_BYTES_MAX: u32 = 1 << 20;
const BLOCK: u32 = BLOCK_BYTES as u32;

/// A run's length and, once it is read, its bytes and checksums.
pub(crate) type Read = (u32, Option<(Bytes, Vec<u32>)>);

/// The local replica.
#[derive(Debug)]
pub(crate) enum Source {
    /// In layer 0, where only the differing blocks travel.
    Chunk(ChunkSums),
    /// A version above layer 0, which replaces the member's. `None` if it is absent.
    Version(Option<Composition>),
}

impl Source {
    /// The blocks that the member needs, and the chunk's length.
    fn needed(&self, theirs: &Difference) -> (BlockSet, u32) {
        match self {
            Self::Chunk(ours) => (differing(ours, theirs), ours.length),
            Self::Version(Some(ours)) => (ours.own.iter().flat_map(Range::clone).collect(), ours.length),
            Self::Version(None) => (BlockSet::default(), 0),
        }
    }

    /// The offset and length of each run to read.
    pub(crate) fn runs(&self, theirs: &Difference, lost: &[BadBlock]) -> Vec<(u32, u32)> {
        let (mut blocks, length) = self.needed(theirs);
        for (block, _) in lost {
            blocks.remove(*block..block + 1);
        }
        split(blocks.ranges(), length)
    }

    /// The changes for the member, once all runs are read.
    pub(crate) fn changes(&self, runs: &BTreeMap<u32, Read>, theirs: &Difference, lost: &[BadBlock]) -> Vec<Change> {
        let chunk = theirs.chunk;
        let run =
            |(offset, (_, read)): (&u32, &Read)| read.clone().map(|(bytes, sums)| Run { offset: *offset, sums, bytes });
        let runs: Vec<Run> = runs.iter().filter_map(run).collect();
        let lost: Vec<BadBlock> = if lost.is_empty() {
            Vec::new()
        } else {
            let (needed, _) = self.needed(theirs);
            lost.iter().copied().filter(|(block, _)| needed.contains(*block)).collect()
        };
        let (mut changes, reserved, keeps_theirs) = match self {
            Self::Version(None) => return vec![Change::DeleteChunk { chunk }],
            Self::Version(Some(Composition { length, shared, contenders, reserved, .. })) => {
                let length = *length;
                let shared = shared.clone();
                let contenders = contenders.clone();
                (vec![Change::Replace { chunk, length, shared, runs, lost, contenders }], reserved, false)
            }
            Self::Chunk(ours) if ours.length == 0 && ours.contenders.is_empty() => (
                is_present(theirs).then_some(Change::DeleteChunk { chunk }).into_iter().collect(),
                &ours.reserved,
                false,
            ),
            Self::Chunk(ours) => (patch(ours, runs, lost, theirs), &ours.reserved, is_present(theirs)),
        };
        // A difference does not show the member's reservation.
        if !reserved.is_empty() || keeps_theirs {
            changes.push(Change::Reserve { chunk, blocks: reserved.clone() });
        }
        changes
    }
}

fn is_present(theirs: &Difference) -> bool {
    theirs.length > 0 || !theirs.sums.is_empty() || !theirs.contenders.is_empty()
}

/// The blocks to send: written ones that the member may lack, and holes in which it may have data.
fn differing(ours: &ChunkSums, theirs: &Difference) -> BlockSet {
    let differs = |block: &u32| {
        let is_there = *block < theirs.length.div_ceil(BLOCK);
        let is_same = is_there && theirs.sums.get(*block as usize) == ours.sums.get(*block as usize);
        match ours.written.contains(*block) {
            // Written zeros have the checksum of a hole.
            true => !is_same || ours.sums[*block as usize] == ZERO_SUM,
            false => is_there && !is_same,
        }
    };
    (0..ours.length.div_ceil(BLOCK)).filter(differs).collect()
}

/// The offset and length of each run of some blocks, split at [`RUN_BYTES_MAX`].
fn split(blocks: &[Range<u32>], length: u32) -> Vec<(u32, u32)> {
    let split = |blocks: &Range<u32>| {
        let end = (blocks.end * BLOCK).min(length);
        (blocks.start * BLOCK..end)
            .step_by(RUN_BYTES_MAX as usize)
            .map(move |from| (from, RUN_BYTES_MAX.min(end - from)))
    };
    blocks.iter().flat_map(split).collect()
}

/// The changes that make a member's content equal to the local one. A chunk with contenders is copied atomically: a
/// member interrupted midway may become primary, and must not record a contended change without its bytes. Holes
/// therefore travel as zeros, and are punched afterwards.
fn patch(ours: &ChunkSums, runs: Vec<Run>, lost: Vec<BadBlock>, theirs: &Difference) -> Vec<Change> {
    let chunk = theirs.chunk;
    let length = ours.length;
    let reaches_end = runs.last().is_some_and(|run| run.offset + run.bytes.len() as u32 == length);
    // The block that a cut splits may be the damaged one. Replace it whole, so the cut need not read it.
    let splits_run = theirs.length > length && reaches_end;
    let grows_by_hole = theirs.length < length && !reaches_end;
    let is_contended = !ours.contenders.is_empty() || !theirs.contenders.is_empty();
    let mut changes = if is_contended || splits_run || grows_by_hole || !lost.is_empty() {
        vec![Change::Copy { chunk, length, runs, lost, contenders: ours.contenders.clone() }]
    } else {
        let cut = (theirs.length > length).then_some(Change::Cut { chunk, length });
        let write = |Run { offset, sums, bytes }| Change::Write { chunk, offset, sums, bytes };
        cut.into_iter().chain(runs.into_iter().map(write)).collect()
    };
    let holes = (0..length.div_ceil(BLOCK)).collect::<BlockSet>().without(&ours.written);
    let sent = differing(ours, theirs);
    let filled = holes.ranges().iter().filter(|hole| (hole.start..hole.end).any(|block| sent.contains(block)));
    changes.extend(filled.map(|hole| Change::Zero {
        chunk,
        offset: hole.start * BLOCK,
        length: hole.len() as u32 * BLOCK,
    }));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::{Contenders, KeyRange};
    use holdfast_types::checksum::crc32;
    use holdfast_types::{Sequence, SessionId};
    use holdfast_wire::group::Contender;

    /// In the checksums of the local replica.
    const HOLE: u32 = 0;

    fn ours(length: u32, sums: &[u32]) -> ChunkSums {
        let written = (0..).zip(sums).filter(|(_, sum)| **sum != HOLE).map(|(block, _)| block).collect();
        let sums = sums.iter().map(|sum| if *sum == HOLE { ZERO_SUM } else { *sum }).collect();
        ChunkSums { length, sums, written, ..ChunkSums::default() }
    }

    fn theirs(length: u32, sums: &[u32]) -> Difference {
        Difference { chunk: KeyRange::ALL.first, length, sums: sums.to_vec(), contenders: Vec::new() }
    }

    fn sent(ours: ChunkSums, theirs: &Difference) -> Vec<String> {
        let source = Source::Chunk(ours);
        let read =
            |(offset, length): (u32, u32)| (offset, (length, Some((vec![7; length as usize].into(), Vec::new()))));
        let runs = source.runs(theirs, &[]).into_iter().map(read).collect();
        let describe = |change: Change| match &change {
            Change::Write { offset, bytes, .. } => format!("write {offset}+{}", bytes.len()),
            Change::Zero { offset, length, .. } => format!("zero {offset}+{length}"),
            Change::Cut { length, .. } => format!("cut {length}"),
            Change::Copy { length, .. } => format!("copy {} of {length}", change.bytes()),
            Change::Reserve { blocks, .. } => format!("reserve {:?}", blocks.ranges()),
            Change::DeleteChunk { .. } => "delete".into(),
            other => panic!("{other:?}"),
        };
        source.changes(&runs, theirs, &[]).into_iter().map(describe).collect()
    }

    #[test]
    fn only_differing_blocks_are_copied() {
        assert_eq!(sent(ours(12_288, &[1, 2, 3]), &theirs(12_288, &[1, 9, 3])), ["write 4096+4096", "reserve []"]);
        assert_eq!(sent(ours(12_288, &[1, 2, 3]), &theirs(0, &[])), ["write 0+12288"]);
        assert_eq!(sent(ours(0, &[]), &theirs(5, &[1])), ["delete"]);
        assert!(sent(ours(0, &[]), &theirs(0, &[])).is_empty());
    }

    #[test]
    fn the_member_gets_the_same_length() {
        assert_eq!(sent(ours(6000, &[1, 2]), &theirs(5000, &[1, 2])), ["copy 0 of 6000", "reserve []"]);
        assert_eq!(sent(ours(5000, &[1, 2]), &theirs(6000, &[1, 2])), ["cut 5000", "reserve []"]);
        assert_eq!(
            sent(ours(5000, &[1, 2]), &theirs(6000, &[1, 3])),
            ["copy 904 of 5000", "reserve []"],
            "a split block is replaced"
        );
    }

    #[test]
    fn holes_stay_holes_and_written_zeros_stay_written() {
        assert_eq!(crc32(&[0; 4096]), ZERO_SUM);
        let sparse = || ours(16_384, &[1, HOLE, HOLE, ZERO_SUM]);
        assert_eq!(sent(sparse(), &theirs(0, &[])), ["write 0+4096", "write 12288+4096"]);
        assert_eq!(
            sent(sparse(), &theirs(16_384, &[1, ZERO_SUM, 5, ZERO_SUM])),
            ["write 8192+8192", "zero 4096+8192", "reserve []"]
        );
        assert_eq!(sent(ours(12_288, &[1, HOLE, HOLE]), &theirs(0, &[])), ["copy 4096 of 12288"]);
        assert_eq!(
            sent(ours(8192, &[HOLE, 1]), &theirs(8192, &[])),
            ["write 0+8192", "zero 0+4096", "reserve []"],
            "unknown checksums"
        );
    }

    #[test]
    fn the_reservation_follows_the_content() {
        let reserved = |ours| ChunkSums { reserved: (0..9).collect(), ..ours };
        assert_eq!(sent(reserved(ours(0, &[ZERO_SUM])), &theirs(0, &[])), ["reserve [0..9]"]);
        assert_eq!(sent(reserved(ours(5, &[1])), &theirs(9000, &[1, 2, 3])), ["cut 5", "reserve [0..9]"]);
        assert_eq!(sent(ours(5, &[1]), &theirs(5, &[1])), ["reserve []"]);
        assert_eq!(sent(ours(5, &[1]), &theirs(0, &[])), ["write 0+5"]);
        assert_eq!(sent(ours(0, &[]), &theirs(0, &[ZERO_SUM])), ["delete"]);
    }

    #[test]
    fn contended_chunks_are_copied_at_once() {
        let contender = Contender { session: SessionId(1), last: Sequence(2), cut: Sequence(0), end: 0 };
        let contended = |ours| ChunkSums { contenders: Contenders::from_list(vec![contender]).expect("one"), ..ours };
        let plain = || ours(8292, &[1, 2, 3]);
        let long = theirs(9000, &[9, 2, 3]);
        let shown = Difference { contenders: vec![contender], ..long.clone() };
        assert_eq!(sent(plain(), &long), ["cut 8292", "write 0+4096", "reserve []"]);
        for (ours, theirs) in [(contended(plain()), &long), (plain(), &shown), (contended(plain()), &shown)] {
            assert_eq!(sent(ours, theirs), ["copy 4096 of 8292", "reserve []"]);
        }
        assert_eq!(sent(ours(0, &[]), &shown), ["delete"]);
        assert_eq!(sent(contended(ours(0, &[])), &long), ["copy 0 of 0", "reserve []"]);
    }
}
