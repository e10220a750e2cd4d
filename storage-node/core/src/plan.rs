//! Turns a change of a family's chunks into changes of their versions. `docs/design/snapshots.md` explains the rules.
//!
//! Every function takes the committed versions of one chunk, ascending.

use crate::local::{Change, Contenders, Cover, Version};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::family::Held;
use holdfast_wire::family::{Ancestry, Readers, branch};
use std::collections::{BTreeMap, BTreeSet};

/// Splits a listing into the versions of each chunk.
pub(crate) fn by_chunk(listed: &[Version]) -> impl Iterator<Item = &[Version]> {
    listed.chunk_by(|a, b| a.chunk.at(Layer(0)) == b.chunk.at(Layer(0)))
}

fn layers(versions: &[Version]) -> Vec<Layer> {
    versions.iter().map(|version| version.chunk.born).collect()
}

fn find(versions: &[Version], layer: Layer) -> Option<&Version> {
    versions.iter().find(|version| version.chunk.born == layer)
}

/// Whether a layer is on the path of any member. A volume without a family has only layer 0.
pub(crate) fn is_read(readers: Option<&Readers>, layer: Layer) -> bool {
    readers.map_or(layer == Layer(0), |readers| readers.of(&[layer]).next().is_some())
}

/// The layer in which the volume at `head` may change a chunk, and the fork that must come first.
pub(crate) fn writable(readers: &Readers, head: Layer, versions: &[Version]) -> (Layer, Option<Change>) {
    let layers = layers(versions);
    let Some(own) = readers.family().ancestry(head).resolve(&layers) else { return (head, None) };
    if own == head || readers.of(&layers).all(|(_, path, read)| read != own || path.tip() == head) {
        return (own, None);
    }
    // A reservation stays with the volume that made it, as long as that reads it.
    let is_others = |(member, path, read): (VolumeId, &Ancestry, Layer)| {
        read == own && path.tip() != head && readers.family().volumes().contains_key(&member)
    };
    let moves_reservation = find(versions, own).is_some_and(Version::has_reservation)
        && (branch(own) == branch(head) || !readers.of(&layers).any(is_others));
    (head, Some(Change::Fork { chunk: versions[0].chunk.at(head), from: own, moves_reservation }))
}

/// Whether the volume at `head` can write blocks without more space, given what they have in the version that it reads.
pub(crate) fn fits(readers: &Readers, head: Layer, versions: &[Version], cover: Cover) -> bool {
    match writable(readers, head, versions).1 {
        None => cover != Cover::Lacking,
        Some(fork) => cover == Cover::Unused && matches!(fork, Change::Fork { moves_reservation: true, .. }),
    }
}

/// Removes a chunk from the members whose path contains `layer`. With `keeps_contenders`, `layer` is a volume's.
pub(crate) fn erase(readers: &Readers, layer: Layer, keeps_contenders: bool, versions: &[Version]) -> Vec<Change> {
    let layers = layers(versions);
    let path = readers.family().ancestry(layer);
    let chunk = versions[0].chunk;
    let own = path.resolve(&layers).and_then(|own| find(versions, own));
    if let Some(own) = own.filter(|own| keeps_contenders && !own.is_tombstone()) {
        let (born, fork) = writable(readers, layer, versions);
        // A version that needs no fork may be getting its first contender from a write that the listing does not show.
        if own.has_contenders || fork.is_none() {
            return fork.into_iter().chain([Change::Cut { chunk: chunk.at(born), length: 0 }]).collect();
        }
    }
    let others = readers.of(&layers).filter(|(_, path, _)| !path.contains(layer));
    let kept: Vec<Layer> = others.map(|(_, _, read)| read).collect::<BTreeSet<_>>().into_iter().collect();
    let shows = path.resolve(&kept).and_then(|below| find(versions, below)).is_some_and(|below| !below.is_tombstone());
    let tombstone = (shows && !find(versions, layer).is_some_and(Version::is_tombstone)).then(|| Change::Replace {
        chunk: chunk.at(layer),
        length: 0,
        shared: None,
        runs: Vec::new(),
        lost: Vec::new(),
        contenders: Contenders::default(),
    });
    // The tombstone of a member that has removed the file earlier hides nothing once the last other member has.
    let idle = if keeps_contenders { Vec::new() } else { garbage(readers, versions) };
    let is_needless = |version: &Layer| kept.binary_search(version).is_err() || idle.contains(version);
    let gone = layers.into_iter().filter(|version| is_needless(version) && !(shows && *version == layer));
    tombstone.into_iter().chain(gone.map(|version| Change::DeleteChunk { chunk: chunk.at(version) })).collect()
}

fn garbage(readers: &Readers, versions: &[Version]) -> Vec<Layer> {
    readers.garbage(&layers(versions), |layer| find(versions, layer).is_some_and(Version::is_tombstone))
}

/// Deletes the versions that no member needs.
pub(crate) fn collect(readers: &Readers, versions: &[Version]) -> Vec<Change> {
    garbage(readers, versions)
        .into_iter()
        .map(|layer| Change::DeleteChunk { chunk: versions[0].chunk.at(layer) })
        .collect()
}

/// What each member alone holds of the listed chunks, and whether they include garbage.
pub(crate) fn survey(readers: &Readers, listed: &[Version]) -> (Held, bool) {
    let mut held = Held::new();
    let mut has_garbage = false;
    for versions in by_chunk(listed) {
        has_garbage = has_garbage || !collect(readers, versions).is_empty();
        let mut sole: BTreeMap<Layer, Option<VolumeId>> = BTreeMap::new();
        for (member, _, read) in readers.of(&layers(versions)) {
            sole.entry(read).and_modify(|sole| *sole = None).or_insert(Some(member));
        }
        for version in versions.iter().filter(|version| version.unshared_blocks > 0) {
            if let Some(Some(member)) = sole.get(&version.chunk.born) {
                *held.entry(*member).or_default() += u64::from(version.unshared_blocks) * BLOCK_BYTES;
            }
        }
    }
    (held, has_garbage)
}

/// The first key of a chunk's versions.
pub(crate) fn first_key(versions: &[Version]) -> ChunkKey {
    versions[0].chunk.at(Layer(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{ChunkIndex, Generation, InodeId};
    use holdfast_wire::family::Family;

    const VOLUME: VolumeId = VolumeId(1);

    fn key(layer: u64) -> ChunkKey {
        ChunkKey {
            volume: VOLUME,
            inode: InodeId(2),
            generation: Generation(1),
            index: ChunkIndex(0),
            born: Layer(layer),
        }
    }

    fn stored(layers: &[(u64, u32)]) -> Vec<Version> {
        let version = |(layer, blocks): &(u64, u32)| Version {
            chunk: key(*layer),
            length: blocks * 4096,
            has_contenders: false,
            reserved_end: 0,
            is_cut: false,
            unshared_blocks: *blocks,
        };
        layers.iter().map(version).collect()
    }

    /// The volume writes to layer 2. Snapshots 10 and 11 end at layers 0 and 1.
    fn family(without: &[u64]) -> Readers {
        let mut family = Family::of(VOLUME);
        for id in [10, 11] {
            family.seal(VOLUME, VolumeId(id)).unwrap();
        }
        for id in without.iter() {
            family.remove(VolumeId(*id));
        }
        Readers::new(family)
    }

    #[test]
    fn a_write_forks_only_a_version_that_another_member_reads() {
        let fork = Change::Fork { chunk: key(2), from: Layer(1), moves_reservation: false };
        assert_eq!(writable(&family(&[]), Layer(2), &stored(&[(0, 1), (1, 1)])), (Layer(2), Some(fork)));
        assert_eq!(writable(&family(&[11]), Layer(2), &stored(&[(0, 1), (1, 1)])), (Layer(1), None));
        assert_eq!(writable(&family(&[]), Layer(2), &[]), (Layer(2), None));
    }

    #[test]
    fn a_full_pool_takes_writes_to_reserved_blocks_but_none_to_those_of_a_snapshot() {
        let reserved = [Version { reserved_end: 4096, ..stored(&[(0, 1)])[0] }];
        let fit = |readers: &Readers, head| {
            [Cover::Lacking, Cover::Own, Cover::Unused].map(|cover| fits(readers, head, &reserved, cover))
        };
        assert_eq!(fit(&family(&[10, 11]), Layer(2)), [false, true, true]);
        assert_eq!(fit(&family(&[]), Layer(2)), [false, false, true]);
        let mut cloned = family(&[]).family().clone();
        cloned.branch_from(VolumeId(10), VolumeId(12)).unwrap();
        let clone = cloned.layer(VolumeId(12)).unwrap();
        assert_eq!(fit(&Readers::new(cloned.clone()), Layer(2)), [false, false, true]);
        assert_eq!(fit(&Readers::new(cloned.clone()), clone), [false; 3], "the reservation is its origin's");
        cloned.remove(VOLUME);
        assert_eq!(fit(&Readers::new(cloned), clone), [false, false, true]);
    }

    #[test]
    fn a_purge_leaves_only_what_earlier_snapshots_read() {
        let readers = family(&[]);
        let versions = stored(&[(0, 1), (1, 2), (2, 3)]);
        let changes = erase(&readers, Layer(1), false, &versions);
        assert!(matches!(changes[0], Change::Replace { chunk, length: 0, .. } if chunk == key(1)));
        assert_eq!(changes[1..], [Change::DeleteChunk { chunk: key(2) }]);
        assert_eq!(erase(&readers, Layer(1), false, &stored(&[(0, 1), (1, 0)])), [], "a repetition does nothing");
        assert_eq!(erase(&readers, Layer(0), false, &versions).len(), 3, "deleted before the first snapshot");
    }

    #[test]
    fn a_tombstone_goes_only_after_the_version_that_it_hides() {
        let readers = family(&[10]);
        assert_eq!(collect(&readers, &stored(&[(0, 1), (1, 0)])), [Change::DeleteChunk { chunk: key(0) }]);
        assert_eq!(collect(&readers, &stored(&[(1, 0)])), [Change::DeleteChunk { chunk: key(1) }]);
    }

    #[test]
    fn the_last_purge_of_a_file_also_removes_the_tombstone_of_a_clone() {
        let mut cloned = family(&[]).family().clone();
        cloned.branch_from(VolumeId(10), VolumeId(12)).unwrap();
        for id in [10, 11] {
            cloned.remove(VolumeId(id));
        }
        let clone = cloned.layer(VolumeId(12)).unwrap().0;
        let readers = Readers::new(cloned);
        let purge = |layers: &[(u64, u32)]| erase(&readers, Layer(2), false, &stored(layers));
        assert_eq!(purge(&[(0, 1), (clone, 0)]), [Change::DeleteChunk { chunk: key(0) }], "it still hides a version");
        assert_eq!(purge(&[(clone, 0)]), [Change::DeleteChunk { chunk: key(clone) }]);
        assert_eq!(purge(&[(clone, 1)]), [], "the clone has written its own version");
    }

    #[test]
    fn a_snapshot_holds_what_only_it_reads() {
        let (held, has_garbage) = survey(&family(&[]), &stored(&[(0, 3), (1, 0)]));
        assert_eq!((held, has_garbage), (Held::from([(VolumeId(10), 3 * 4096)]), false));
        assert_eq!(survey(&family(&[]), &stored(&[(0, 3), (2, 0)])).0, Held::new(), "two snapshots share it");
    }
}
