//! Works out which given-up blocks another disk can supply, and the requests that take them back.
//!
//! Marks are made from the metadata alone, so a volume and its snapshot may share one marked version although the disk
//! has one for each. Every member must get the blocks of the version that it read on that disk:
//!
//! ```text
//! the disk:    layer 0 (snapshot)   layer 1 (volume)
//! the group:   layer 0 (both, marked)                 ──▶ fork layer 1 and fill it, and only then fill layer 0
//! ```

use crate::blocks::BlockSet;
use bytes::Bytes;
use holdfast_types::checksum::crc32;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, GroupId, Sequence, SessionId, SnapshotNumber as Layer, Term};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::family::Readers;
use holdfast_wire::loss::{IntactVersion, TAKEN_BLOCKS_MAX};
use holdfast_wire::map::ClusterMap;
use std::collections::BTreeSet;
use std::ops::Range;

/// A version with given-up blocks, as its group's primary has it.
#[derive(Clone, Copy, Debug)]
pub struct Marked<'a> {
    pub layer: Layer,
    /// The layers of all the chunk's versions, ascending.
    pub layers: &'a [Layer],
    /// Its given-up blocks.
    pub blocks: &'a BlockSet,
}

/// Blocks that one version can get from the other disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The version that gets them. Unless it is the marked one, it must be forked, even if there are no blocks.
    pub to: Layer,
    /// The version on the other disk.
    pub from: Layer,
    pub blocks: BlockSet,
}

impl Offer {
    /// Its blocks, in ranges that fit a request.
    pub fn ranges(&self) -> Vec<Range<u32>> {
        let split = |range: &Range<u32>| {
            let end = range.end;
            range.clone().step_by(TAKEN_BLOCKS_MAX).map(move |first| first..end.min(first + TAKEN_BLOCKS_MAX as u32))
        };
        self.blocks.ranges().iter().flat_map(split).collect()
    }
}

/// What a disk with the ascending versions `theirs` offers, in the order in which it must be taken. Empty if it has
/// none of the blocks. A volume without snapshots or clones has no `readers`.
pub fn offers(readers: Option<&Readers>, marked: Marked<'_>, theirs: &[IntactVersion]) -> Vec<Offer> {
    let their_layers: Vec<Layer> = theirs.iter().map(|version| version.layer).collect();
    let sources: BTreeSet<Option<Layer>> = match readers {
        Some(readers) => {
            let reading = readers.of(marked.layers).filter(|(.., read)| *read == marked.layer);
            reading.map(|(_, path, _)| path.resolve(&their_layers)).collect()
        }
        None => (marked.layer == Layer(0)).then_some(Some(Layer(0))).into_iter().collect(),
    };
    // The members with the oldest source keep the marked version. All other sources lie above it.
    let offer = |(at, source): (usize, Option<Layer>)| {
        let version = theirs.iter().find(|version| Some(version.layer) == source)?;
        let intact = BlockSet::from_ranges(version.blocks.clone()).unwrap_or_default();
        let blocks = marked.blocks.blocks().filter(|block| intact.contains(*block)).collect();
        Some(Offer { to: if at == 0 { marked.layer } else { version.layer }, from: version.layer, blocks })
    };
    let all: Vec<Offer> = sources.into_iter().enumerate().rev().filter_map(offer).collect();
    if all.iter().all(|offer| offer.blocks.is_empty()) { Vec::new() } else { all }
}

/// The operation that only forks a version.
pub fn fork(chunk: ChunkKey) -> (ChunkOp, Bytes) {
    (ChunkOp::TakeBack { chunk, offset: 0, sums: Vec::new() }, Bytes::new())
}

/// Whether the last of some blocks is short, because its version ends there.
pub fn ends_short(blocks: &[(u32, Bytes)]) -> bool {
    blocks.last().is_some_and(|(_, bytes)| bytes.len() < BLOCK_BYTES as usize)
}

/// Fills the last block up with zeros. That is right for a file with holes, which may reach beyond its last write.
pub fn pad(blocks: &mut [(u32, Bytes)]) {
    if let Some((_, bytes)) = blocks.last_mut() {
        let mut whole = bytes.to_vec();
        whole.resize(BLOCK_BYTES as usize, 0);
        *bytes = whole.into();
    }
}

/// The operations that put ascending blocks into a version, with their payloads. A short block has its own.
pub fn fills(chunk: ChunkKey, blocks: &[(u32, Bytes)]) -> Vec<(ChunkOp, Bytes)> {
    let fill = |run: &[(u32, Bytes)]| {
        let sums = run.iter().map(|(_, bytes)| crc32(bytes)).collect();
        let payload = run.iter().map(|(_, bytes)| &bytes[..]).collect::<Vec<_>>().concat();
        (ChunkOp::TakeBack { chunk, offset: run[0].0 * BLOCK_BYTES as u32, sums }, payload.into())
    };
    blocks.chunk_by(|one, next| one.0 + 1 == next.0 && next.1.len() == BLOCK_BYTES as usize).map(fill).collect()
}

/// The request for such an operation.
pub fn request(map: &ClusterMap, group: GroupId, op: ChunkOp) -> ChunkRequest {
    ChunkRequest {
        session: SessionId::NONE,
        sequence: Sequence(0),
        floor: Sequence(0),
        map_min: map.version,
        term: Term(0),
        snapshot: Layer(0),
        group,
        epoch: map.view(group).map(|view| view.epoch).unwrap_or_default(),
        tracking: Tracking::Untracked,
        ends: false,
        repeated: false,
        op,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::VolumeId;
    use holdfast_wire::family::Family;

    /// The volume writes to layer 2, and its snapshots end at layers 0 and 1, unless they are deleted.
    fn family(without: &[u64]) -> Readers {
        let mut family = Family::of(VolumeId(1));
        for id in [10, 11] {
            family.seal(VolumeId(1), VolumeId(id)).unwrap();
        }
        for id in without {
            family.remove(VolumeId(*id));
        }
        Readers::new(family)
    }

    /// `TO<FROM:BLOCKS` for each offer, if blocks 0 to 3 of the last of `layers` are given up.
    fn offered(readers: Option<&Readers>, layers: &[u64], theirs: &[(u64, &[u32])]) -> Vec<String> {
        let layers: Vec<Layer> = layers.iter().copied().map(Layer).collect();
        let marked = Marked { layer: layers[layers.len() - 1], layers: &layers, blocks: &(0..4).collect() };
        let version = |(layer, blocks): &(u64, &[u32])| IntactVersion {
            layer: Layer(*layer),
            number: Default::default(),
            blocks: blocks.iter().copied().collect::<BlockSet>().ranges().to_vec(),
        };
        let all = offers(readers, marked, &theirs.iter().map(version).collect::<Vec<_>>());
        all.iter().map(|it| format!("{}<{}:{:?}", it.to.0, it.from.0, it.blocks.ranges())).collect()
    }

    #[test]
    fn a_disk_offers_only_given_up_blocks_that_it_has() {
        assert_eq!(offered(None, &[0], &[(0, &[1, 3, 4])]), ["0<0:[1..2, 3..4]"]);
        assert!(offered(None, &[0], &[(0, &[4])]).is_empty() && offered(None, &[0], &[]).is_empty());
    }

    #[test]
    fn each_member_gets_the_version_that_it_read() {
        let theirs: [(u64, &[u32]); 2] = [(0, &[0]), (2, &[0, 1])];
        assert_eq!(offered(Some(&family(&[])), &[0], &theirs), ["2<2:[0..2]", "0<0:[0..1]"]);
        assert_eq!(offered(Some(&family(&[10, 11])), &[0], &theirs), ["0<2:[0..2]"], "no fork for a single reader");
        assert_eq!(offered(Some(&family(&[])), &[0, 1], &theirs[..1]), ["1<0:[0..1]"]);
    }

    #[test]
    fn a_member_does_not_get_the_blocks_that_its_version_hides() {
        let theirs: [(u64, &[u32]); 2] = [(0, &[0]), (1, &[])];
        assert_eq!(offered(Some(&family(&[])), &[0], &theirs), ["1<1:[]", "0<0:[0..1]"]);
        assert!(offered(Some(&family(&[])), &[0, 1], &theirs).is_empty(), "a member with the same marks has nothing");
    }
}
