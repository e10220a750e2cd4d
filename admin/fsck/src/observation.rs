//! Judges what the members of a group hold of one chunk, in all its versions, against the files that read it.
//!
//! * Every version must be intact and the same on all members.
//! * Every volume and snapshot whose file has no holes must find its end.
//! * Every version with data must belong to a file of a volume that reads it, be held by a snapshot, or be queued for
//!   removal. A snapshot keeps whatever its layer held.

use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkKey, Epoch, GroupId, MemberId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::admin::{ChunkFacts, InodeFacts, WholeFile};
use holdfast_wire::family::{Readers, branch};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// One entry per in-sync member; `None` if the member does not have the version.
pub(super) type Replicas = BTreeMap<MemberId, Option<ChunkFacts>>;
/// The kind and description of an inconsistency.
type Inconsistency = (&'static str, String);

/// What the metadata service knows of an inode.
#[derive(Default)]
pub(super) struct File {
    /// `None` if its volume is in no family.
    pub readers: Option<Arc<Readers>>,
    /// By ascending layer.
    pub versions: Vec<(Layer, InodeFacts)>,
}

/// One observation of a chunk. Two observations are equal if nothing changed between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Observation {
    /// Its key in layer 0.
    chunk: ChunkKey,
    epoch: Epoch,
    versions: BTreeMap<Layer, Replicas>,
    uses: Vec<Use>,
    has_family: bool,
}

/// The volumes and snapshots that read one version of the chunk through one version of the inode.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Use {
    /// The first of them.
    member: VolumeId,
    version: Option<Layer>,
    inode: InodeFacts,
    /// It is a volume, which wrote the version and is its only reader.
    is_private: bool,
    /// One of them is a snapshot.
    has_snapshot: bool,
}

impl Observation {
    pub fn new(chunk: ChunkKey, epoch: Epoch, versions: BTreeMap<Layer, Replicas>, file: &File) -> Self {
        let layers: Vec<Layer> = versions.keys().copied().collect();
        let uses = match &file.readers {
            Some(readers) => uses(readers, &layers, &file.versions),
            None => {
                let version = layers.first().copied().filter(|layer| layer.0 == 0);
                let only = |(_, inode): &(Layer, InodeFacts)| Use {
                    member: chunk.volume,
                    version,
                    inode: inode.clone(),
                    is_private: true,
                    has_snapshot: false,
                };
                file.versions.first().map(only).into_iter().collect()
            }
        };
        Self { chunk, epoch, versions, uses, has_family: file.readers.is_some() }
    }

    pub fn chunk(&self) -> ChunkKey {
        self.chunk
    }

    /// The files without holes that end in this chunk, and find their end in every volume and snapshot.
    pub fn ends(&self) -> Vec<WholeFile> {
        let mut sizes: BTreeSet<u64> =
            self.uses.iter().filter(|it| self.needed(it).is_some()).map(|it| it.inode.whole).collect();
        for it in self.uses.iter().filter(|it| self.is_missing(it)) {
            sizes.remove(&it.inode.whole);
        }
        let ChunkKey { volume, inode, generation, .. } = self.chunk;
        sizes.into_iter().map(|size| WholeFile { volume, inode, generation, size }).collect()
    }

    /// The inconsistencies, given the group in which the chunk was seen. They are reported only if they persist.
    pub fn findings(&self, group: GroupId, groups: u32) -> Vec<Inconsistency> {
        let mut found = Vec::new();
        for it in self.uses.iter().filter(|it| self.is_missing(it)) {
            let place = if self.has_family {
                format!(" in the volume or snapshot with id {}", it.member.0)
            } else {
                String::new()
            };
            found.push((
                "lost",
                format!("the file has {} bytes{place}, but its end is missing and reads as zeros", it.inode.whole),
            ));
        }
        let right = GroupId::of(self.chunk.volume, self.chunk.inode, self.chunk.index, groups);
        if right != group && !self.versions.is_empty() {
            found.push(("placement", format!("belongs to group {}", right.0)));
        }
        for (layer, replicas) in &self.versions {
            let place = if layer.0 > 0 { format!("layer {}: ", layer.0) } else { String::new() };
            let own = compare(replicas).into_iter().chain(self.left_over(*layer));
            found.extend(own.map(|(kind, text)| (kind, format!("{place}{text}"))));
        }
        found
    }

    /// Whether the file exists, and is at the chunk's generation.
    fn is_current(&self, it: &Use) -> bool {
        it.inode.content.is_some_and(|(generation, _)| generation == self.chunk.generation)
    }

    /// The length that the chunk must have, if it is the last one of a file without holes.
    fn needed(&self, it: &Use) -> Option<u64> {
        let last = it.inode.whole.checked_sub(1).filter(|_| self.is_current(it))?;
        (last / CHUNK_BYTES == self.chunk.index.0).then_some(last % CHUNK_BYTES + 1)
    }

    fn longest(&self, version: Option<Layer>) -> u64 {
        let replicas = version.and_then(|layer| self.versions.get(&layer)).into_iter().flat_map(BTreeMap::values);
        replicas.flatten().map(|facts| u64::from(facts.length)).max().unwrap_or(0)
    }

    /// Whether the chunk ends a file without holes and is missing or too short. The rest of its last block may be unwritten.
    fn is_missing(&self, it: &Use) -> bool {
        self.needed(it).is_some_and(|needed| self.longest(it.version).next_multiple_of(BLOCK_BYTES) < needed)
    }

    /// The finding for a version that has bytes which no file can reach.
    fn left_over(&self, layer: Layer) -> Option<Inconsistency> {
        let length = self.longest(Some(layer));
        if layer.0 > 0 && !self.has_family {
            return Some(("orphan-chunk", "belongs to a snapshot or a clone that does not exist".into()));
        }
        let is_queued = |it: &Use| it.inode.volume_gone || it.inode.purging.contains(&self.chunk.generation);
        // An empty version of a deleted file hides an older one, or did.
        if self.uses.first().is_none_or(is_queued) || (self.has_family && length == 0) {
            return None;
        }
        let readers: Vec<&Use> = self.uses.iter().filter(|it| it.version == Some(layer)).collect();
        let is_kept = |it: &&Use| it.has_snapshot || (!it.is_private && self.is_current(it));
        let Some(Use { inode, .. }) = readers.first() else {
            return Some(("orphan-chunk", "no volume or snapshot reads it".into()));
        };
        if readers.iter().any(is_kept) {
            return None;
        }
        match inode.content {
            Some((generation, end)) if generation == self.chunk.generation => {
                // A write may be padded to a whole block, but no further. A reservation may lie anywhere.
                let reaches = self.chunk.index.0.saturating_mul(CHUNK_BYTES).saturating_add(length);
                (length > 0 && reaches > end.next_multiple_of(BLOCK_BYTES))
                    .then(|| ("length", format!("extends to byte {reaches}, but the file has at most {end} bytes")))
            }
            Some((generation, _)) => {
                Some(("orphan-chunk", format!("left over from a truncation; the file is now at {generation}")))
            }
            None => Some(("orphan-chunk", "belongs to a file that does not exist".into())),
        }
    }
}

/// How the members of a family use a chunk with versions in `layers`.
fn uses(readers: &Readers, layers: &[Layer], inodes: &[(Layer, InodeFacts)]) -> Vec<Use> {
    let rows: Vec<Layer> = inodes.iter().map(|(layer, _)| *layer).collect();
    let mut firsts = BTreeMap::new();
    let mut counts = BTreeMap::<_, u32>::new();
    let mut in_snapshots = BTreeSet::new();
    for (member, path, row) in readers.of(&rows) {
        let version = path.resolve(layers);
        *counts.entry(version).or_default() += 1;
        firsts.entry((version, row)).or_insert(member);
        in_snapshots.extend(readers.family().snapshots().contains_key(&member).then_some((version, row)));
    }
    let describe = |((version, row), member): ((Option<Layer>, Layer), VolumeId)| {
        let is_writer =
            version.zip(readers.family().volumes().get(&member)).is_some_and(|(at, own)| branch(at) == branch(*own));
        let inode = inodes.iter().find(|(layer, _)| *layer == row)?.1.clone();
        let has_snapshot = in_snapshots.contains(&(version, row));
        Some(Use { member, version, inode, is_private: is_writer && counts[&version] == 1, has_snapshot })
    };
    firsts.into_iter().filter_map(describe).collect()
}

/// The damage in the replicas of a version, and their differences.
fn compare(replicas: &Replicas) -> Vec<Inconsistency> {
    let damaged = replicas.iter().filter(|(_, facts)| facts.is_some_and(|facts| facts.damaged));
    let mut found: Vec<Inconsistency> =
        damaged.map(|(member, _)| ("checksum", format!("a block on {member} fails its checksum"))).collect();
    let contents: BTreeSet<_> =
        replicas.values().map(|facts| facts.map(|facts| (facts.length, facts.digest))).collect();
    if contents.len() > 1 {
        let each = replicas.iter().map(|(member, facts)| match facts {
            Some(facts) => format!("{member} has {} bytes, digest {:08x}", facts.length, facts.digest),
            None => format!("{member} has no copy"),
        });
        found.push(("replicas", format!("members differ: {}", each.collect::<Vec<_>>().join("; "))));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{ChunkIndex, DiskId, Generation, Incarnation, InodeId, NodeId};
    use holdfast_wire::family::Family;

    const GROUPS: u32 = 8;
    const VOLUME: VolumeId = VolumeId(1);
    const CHUNK: ChunkKey =
        ChunkKey { volume: VOLUME, inode: InodeId(9), generation: Generation(2), index: ChunkIndex(1), born: Layer(0) };
    const NONE: [&str; 0] = [];

    fn member(node: u64) -> MemberId {
        MemberId { node: NodeId(node), disk: DiskId(0), incarnation: Incarnation(1) }
    }

    /// The chunk's versions with their lengths, and the inode's with the bytes that the file has in this chunk.
    fn observe(family: Option<&Family>, chunks: &[(u64, u32)], inodes: &[(u64, Option<u64>)]) -> Observation {
        let replicas = |&(layer, length): &(u64, u32)| {
            let facts = ChunkFacts { chunk: CHUNK.at(Layer(layer)), length, digest: 7, damaged: false };
            (Layer(layer), (1..=3).map(|node| (member(node), Some(facts))).collect())
        };
        let inode = |&(layer, bytes): &(u64, Option<u64>)| {
            let size = bytes.map(|bytes| CHUNK_BYTES + bytes);
            let content = size.map(|size| (CHUNK.generation, size));
            (Layer(layer), InodeFacts { content, purging: Vec::new(), volume_gone: false, whole: size.unwrap_or(0) })
        };
        let readers = family.map(|family| Arc::new(Readers::new(family.clone())));
        let file = File { readers, versions: inodes.iter().map(inode).collect() };
        Observation::new(CHUNK, Epoch(1), chunks.iter().map(replicas).collect(), &file)
    }

    fn kinds(observation: &Observation) -> Vec<&'static str> {
        let group = GroupId::of(CHUNK.volume, CHUNK.inode, CHUNK.index, GROUPS);
        observation.findings(group, GROUPS).into_iter().map(|(kind, _)| kind).collect()
    }

    #[test]
    fn each_inconsistency_gets_its_kind() {
        let plain = |chunks: &[(u64, u32)], bytes| observe(None, chunks, &[(0, bytes)]);
        let changed = |change: fn(&mut Option<ChunkFacts>)| {
            let mut observation = plain(&[(0, 5000)], Some(5000));
            observation.versions.values_mut().filter_map(|replicas| replicas.get_mut(&member(2))).for_each(change);
            kinds(&observation)
        };
        assert_eq!(changed(|_| {}), NONE);
        assert_eq!(changed(|facts| facts.as_mut().expect("held").digest = 8), ["replicas"]);
        assert_eq!(changed(|facts| facts.as_mut().expect("held").length = 4999), ["replicas"]);
        assert_eq!(changed(|facts| *facts = None), ["replicas"]);
        assert_eq!(changed(|facts| facts.as_mut().expect("held").damaged = true), ["checksum"]);
        let with = |mut observation: Observation, change: fn(&mut InodeFacts)| {
            change(&mut observation.uses[0].inode);
            kinds(&observation)
        };
        let orphan = || plain(&[(0, 5000)], None);
        assert_eq!(kinds(&orphan()), ["orphan-chunk"]);
        assert_eq!(with(orphan(), |inode| inode.content = Some((Generation(3), 1 << 60))), ["orphan-chunk"]);
        assert_eq!(with(orphan(), |inode| inode.purging = vec![Generation(2)]), NONE);
        assert_eq!(kinds(&plain(&[(0, 5000), (1, 5000)], Some(5000))), ["orphan-chunk"]);
        assert_eq!(kinds(&plain(&[(0, 5000)], Some(0))), ["length"]);
        assert_eq!(
            with(plain(&[(0, 0)], None), |inode| inode.content = Some((Generation(2), 0))),
            NONE,
            "a reservation"
        );
        // A file without holes must have its last block.
        assert_eq!(kinds(&plain(&[], Some(5000))), ["lost"]);
        assert_eq!(kinds(&plain(&[(0, 4096)], Some(5000))), ["lost"]);
        assert_eq!(kinds(&plain(&[(0, 4097)], Some(5000))), NONE);
        assert_eq!(with(plain(&[], Some(5000)), |inode| inode.whole = 0), NONE);
        assert_eq!(orphan().findings(GroupId(GROUPS), GROUPS)[0].0, "placement");
    }

    #[test]
    fn versions_are_judged_by_those_who_read_them() {
        let mut family = Family::of(VOLUME);
        family.seal(VOLUME, VolumeId(10)).expect("room");
        let judge =
            |family: &Family, chunks: &[(u64, u32)], inodes: &[_]| kinds(&observe(Some(family), chunks, inodes));
        let deleted = [(0, Some(5000)), (1, None)];
        let grown = [(0, Some(5000)), (1, Some(9000))];
        assert_eq!(judge(&family, &[(0, 5000), (1, 0)], &deleted), NONE);
        assert_eq!(judge(&family, &[(0, 5000), (1, 0)], &[(0, None)]), NONE, "the file was open without a name");
        assert_eq!(judge(&family, &[(0, 5000), (1, 7)], &deleted), ["orphan-chunk"]);
        assert_eq!(judge(&family, &[(0, 9000), (1, 5)], &[(0, Some(9000)), (1, Some(5))]), NONE);
        assert_eq!(judge(&family, &[(0, 9000), (1, 9000)], &[(0, Some(9000)), (1, Some(5))]), ["length"]);
        for chunks in [&[(1, 9000)], &[(0, 5000)]] {
            assert_eq!(judge(&family, chunks, &grown), ["lost"]);
            assert_eq!(observe(Some(&family), chunks, &grown).ends().len(), 1);
        }
        assert_eq!(observe(Some(&family), &[(0, 5000), (1, 9000)], &grown).ends().len(), 2);
        assert!(observe(Some(&family), &[(1, 5000)], &[(0, Some(5000))]).ends().is_empty(), "one reader lacks the end");

        family.branch_from(VolumeId(10), VolumeId(11)).expect("room");
        family.remove(VolumeId(10));
        assert_eq!(judge(&family, &[(1, 9000)], &grown), ["lost"], "in the clone");
        assert_eq!(judge(&family, &[(0, 5000), (1, 0)], &[(0, None)]), ["orphan-chunk"], "only the clone holds it");
        assert_eq!(judge(&family, &[(0, 5000)], &deleted), NONE, "the clone still has the file");
        family.remove(VolumeId(11));
        assert_eq!(judge(&family, &[(1, 9000)], &grown), NONE);
        let mut garbage = observe(Some(&family), &[(0, 5000), (1, 0)], &deleted);
        assert_eq!(kinds(&garbage), ["orphan-chunk"]);
        garbage.uses[0].inode.volume_gone = true;
        assert_eq!(kinds(&garbage), NONE, "the sweep has not ended");
    }
}
