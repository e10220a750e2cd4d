//! The storage nodes' checksums of a snapshot's files.
//!
//! Times alone cannot prove that a file is unchanged: a mount may crash after it has overwritten data and before it has
//! committed the time. The checksums cover that case, and cost no read of the data.
//!
//! A CRC of 32 bits is no proof either: data that includes its own CRC always has the same one. So the number of the
//! last operation on each chunk counts too. Only that lets a changed file's other chunks be skipped.

use super::session::{LEADER_TIMEOUT, ask_map};
use crate::format::SEGMENT_BYTES;
use crate::scratch::Map;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_client::Cluster;
use holdfast_types::prng::mix;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, GroupId, GroupRange, InodeId, OpNumber, SnapshotNumber as Layer, VolumeId,
};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts};
use holdfast_wire::family::branch;
use holdfast_wire::group::KeyRange;
use holdfast_wire::map::ClusterMap;

/// The most groups that are listed at once, and the most chunks of one answer.
const GROUPS: usize = 16;
const PAGE: u32 = 1000;

/// A version of a chunk, with the number of its last change if that is known.
type Listed = (ChunkFacts, Option<OpNumber>);

#[derive(Default)]
pub struct Checksums {
    /// For each file, a sum over its chunks.
    files: Map<16>,
    /// For each chunk of a large file, a hash of the last changes of its versions.
    chunks: Map<24>,
}

fn chunk_key(inode: InodeId, generation: Generation, index: ChunkIndex) -> [u8; 24] {
    [inode.0, generation.0, index.0].map(u64::to_le_bytes).as_flattened().try_into().expect("three times eight")
}

fn key(inode: InodeId, generation: Generation) -> [u8; 16] {
    (u128::from(inode.0) << 64 | u128::from(generation.0)).to_le_bytes()
}

impl Checksums {
    /// Asks every group about the snapshot that ends at `layer`. The error says why one did not answer.
    pub async fn collect(cluster: &Cluster, family: VolumeId, layer: Layer) -> Result<Self, String> {
        let map = ask_map(cluster).await.map_err(|error| error.to_string())?;
        let groups = GroupRange::of(family, map.formed()).ids();
        let all = Self::default();
        let lists: Vec<_> = groups.map(|group| all.add_group(cluster, &map, group, family, layer).boxed()).collect();
        stream::iter(lists).buffer_unordered(GROUPS).boxed().try_collect::<()>().await?;
        Ok(all)
    }

    async fn add_group(
        &self,
        cluster: &Cluster,
        map: &ClusterMap,
        group: GroupId,
        family: VolumeId,
        layer: Layer,
    ) -> Result<(), String> {
        let mut pending = Vec::new();
        let mut rest = Some(KeyRange::volume(family));
        while let Some(range) = rest {
            let page = list(cluster, map, group, range).await?;
            rest = page.last().filter(|_| page.len() >= PAGE as usize).and_then(|(last, _)| range.after(last.chunk));
            // The next page may have more versions of the last chunk.
            let unfinished = rest.and(page.last()).map(|(last, _)| last.chunk.at(layer));
            pending.extend(page);
            let finished =
                pending.iter().take_while(|(version, _)| Some(version.chunk.at(layer)) != unfinished).count();
            self.add(&pending[..finished], layer);
            pending.drain(..finished);
        }
        Ok(())
    }

    /// Adds all versions of some chunks, in key order.
    fn add(&self, chunks: &[Listed], layer: Layer) {
        for versions in chunks.chunk_by(|(a, _), (b, _)| a.chunk.at(layer) == b.chunk.at(layer)) {
            // The snapshot reads the last version on its own branch. Failing that, it reads one of the earlier ones.
            let earlier = &versions[..versions.partition_point(|(version, _)| version.chunk.born <= layer)];
            let is_own = earlier.last().is_some_and(|(last, _)| branch(last.chunk.born) == branch(layer));
            for (version, number) in if is_own { &earlier[earlier.len() - 1..] } else { earlier } {
                let ChunkKey { inode, generation, index, born, .. } = version.chunk;
                let content = u64::from(version.length) << 32 | u64::from(version.digest);
                let operation = number.map_or(0, |number| mix(mix(number.epoch.0) ^ number.count.0));
                let own = mix(mix(index.0) ^ content) ^ operation;
                self.files.update(&key(inode, generation), |sum| sum.unwrap_or(0).wrapping_add(own));
                if let Some(number) = number.filter(|_| index.0 > 0 || u64::from(version.length) > SEGMENT_BYTES) {
                    let facts = [born.0, content, number.epoch.0, number.count.0];
                    let fold = |hash: Option<u64>| facts.iter().fold(hash.unwrap_or(0), |hash, fact| mix(hash ^ fact));
                    self.chunks.update(&chunk_key(inode, generation, index), fold);
                }
            }
        }
    }

    pub fn of(&self, inode: InodeId, generation: Generation) -> u64 {
        self.files.get(&key(inode, generation)).unwrap_or(0)
    }

    /// A number that differs after any change of a chunk. `None` if it is unknown.
    pub fn changes_of(&self, inode: InodeId, generation: Generation, index: ChunkIndex) -> Option<u64> {
        self.chunks.get(&chunk_key(inode, generation, index))
    }
}

/// A page of a group's chunks, from its primary.
async fn list(cluster: &Cluster, map: &ClusterMap, group: GroupId, range: KeyRange) -> Result<Vec<Listed>, String> {
    let member = map.view(group).ok_or("a group has no view")?.primary;
    let address = &map.nodes.get(&member.node).ok_or("a group has no primary")?.address;
    let request = AdminRequest::ListNumberedChunks { member, group, range, limit: PAGE };
    match cluster.ask_storage(member.node, address, request, LEADER_TIMEOUT).await {
        Some(AdminAnswer::NumberedChunks(page)) => {
            Ok(page.into_iter().map(|(facts, number)| (facts, Some(number))).collect())
        }
        Some(AdminAnswer::Refused(reason)) => Err(reason),
        Some(_) | None => Err(format!("storage node {} does not answer", member.node.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::family::Family;

    fn sums(versions: &[(Layer, u32)], layer: Layer) -> u64 {
        let chunk = KeyRange::volume(VolumeId(1)).first;
        let facts = |(born, digest): &(Layer, u32)| ChunkFacts {
            chunk: chunk.at(*born),
            length: 1,
            digest: *digest,
            damaged: false,
        };
        let sums = Checksums::default();
        sums.add(&versions.iter().map(|version| (facts(version), None)).collect::<Vec<_>>(), layer);
        sums.of(chunk.inode, chunk.generation)
    }

    #[test]
    fn a_sum_shows_an_overwrite_of_a_small_file_that_keeps_its_crc() {
        let facts = ChunkFacts { chunk: KeyRange::volume(VolumeId(1)).first, length: 1, digest: 7, damaged: false };
        let sum_after = |count| {
            let mut number = OpNumber::default();
            number.count.0 = count;
            let sums = Checksums::default();
            sums.add(&[(facts, Some(number))], Layer(0));
            sums.of(facts.chunk.inode, facts.chunk.generation)
        };
        assert!(sum_after(1) == sum_after(1) && sum_after(1) != sum_after(2));
    }

    #[test]
    fn a_sum_follows_the_version_that_the_snapshot_reads() {
        let first = sums(&[(Layer(0), 7), (Layer(1), 8)], Layer(0));
        assert_eq!(first, sums(&[(Layer(0), 7)], Layer(5)), "a later write was never part of it");
        assert_ne!(first, sums(&[(Layer(0), 7), (Layer(1), 8)], Layer(1)));
        assert_ne!(first, sums(&[(Layer(0), 8)], Layer(1)), "it was overwritten in place");

        let mut family = Family::of(VolumeId(1));
        family.seal(VolumeId(1), VolumeId(2)).unwrap();
        family.branch_from(VolumeId(2), VolumeId(3)).unwrap();
        let clone = family.layer(VolumeId(3)).unwrap();
        assert_ne!(sums(&[(Layer(0), 7), (Layer(1), 8)], clone), sums(&[(Layer(0), 9), (Layer(1), 8)], clone));
    }
}
