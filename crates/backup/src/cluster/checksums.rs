//! The storage nodes' checksums of a snapshot's files.
//!
//! Times alone cannot prove that a file is unchanged: a mount may crash after it has overwritten data and before it has
//! committed the time. The checksums cover that case, and cost no read of the data.

use super::session::{LEADER_TIMEOUT, ask_map};
use futures_util::{FutureExt, StreamExt, stream};
use holdfast_client::Cluster;
use holdfast_types::prng::mix;
use holdfast_types::{ChunkKey, Generation, GroupId, GroupRange, InodeId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts};
use holdfast_wire::family::branch;
use holdfast_wire::group::KeyRange;
use holdfast_wire::map::ClusterMap;
use std::collections::HashMap;

/// The most groups that are listed at once, and the most chunks of one answer.
const GROUPS: usize = 16;
const PAGE: u32 = 1000;

/// For each file, a sum over its chunks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Checksums(HashMap<(InodeId, Generation), u64>);

impl Checksums {
    /// Asks every group about the snapshot that ends at `layer`. The error says why one did not answer.
    pub async fn collect(cluster: &Cluster, family: VolumeId, layer: Layer) -> Result<Self, String> {
        let map = ask_map(cluster).await.map_err(|error| error.to_string())?;
        let groups = GroupRange::of(family, map.formed()).ids();
        let lists: Vec<_> = groups.map(|group| list(cluster, &map, group, family).boxed()).collect();
        let (mut lists, mut all) = (stream::iter(lists).buffer_unordered(GROUPS).boxed(), Self::default());
        while let Some(chunks) = lists.next().await {
            all.add(&chunks?, layer);
        }
        Ok(all)
    }

    /// Adds a group's chunks, which are in key order.
    fn add(&mut self, chunks: &[ChunkFacts], layer: Layer) {
        for versions in chunks.chunk_by(|a, b| a.chunk.at(layer) == b.chunk.at(layer)) {
            // The snapshot reads the last version on its own branch. Failing that, it reads one of the earlier ones.
            let earlier = &versions[..versions.partition_point(|version| version.chunk.born <= layer)];
            let is_own = earlier.last().is_some_and(|last| branch(last.chunk.born) == branch(layer));
            for version in if is_own { &earlier[earlier.len() - 1..] } else { earlier } {
                let ChunkKey { inode, generation, index, .. } = version.chunk;
                let content = u64::from(version.length) << 32 | u64::from(version.digest);
                let sum = self.0.entry((inode, generation)).or_default();
                *sum = sum.wrapping_add(mix(mix(index.0) ^ content));
            }
        }
    }

    pub fn of(&self, inode: InodeId, generation: Generation) -> u64 {
        self.0.get(&(inode, generation)).copied().unwrap_or(0)
    }
}

/// A family's chunks in one group, from its primary.
async fn list(
    cluster: &Cluster,
    map: &ClusterMap,
    group: GroupId,
    family: VolumeId,
) -> Result<Vec<ChunkFacts>, String> {
    let member = map.view(group).ok_or("a group has no view")?.primary;
    let address = &map.nodes.get(&member.node).ok_or("a group has no primary")?.address;
    let (mut all, mut rest) = (Vec::new(), Some(KeyRange::volume(family)));
    while let Some(range) = rest {
        let request = AdminRequest::ListChunks { member, group, range, limit: PAGE, verify: false };
        let page = match cluster.ask_storage(member.node, address, request, LEADER_TIMEOUT).await {
            Some(AdminAnswer::Chunks(page)) => page,
            Some(AdminAnswer::Refused(reason)) => return Err(reason),
            Some(_) | None => return Err(format!("storage node {} does not answer", member.node.0)),
        };
        rest = page.last().filter(|_| page.len() >= PAGE as usize).and_then(|last| range.after(last.chunk));
        all.extend(page);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::family::Family;

    fn sums(versions: &[(Layer, u32)], layer: Layer) -> Checksums {
        let chunk = KeyRange::volume(VolumeId(1)).first;
        let facts = |(born, digest): &(Layer, u32)| ChunkFacts {
            chunk: chunk.at(*born),
            length: 1,
            digest: *digest,
            damaged: false,
        };
        let mut sums = Checksums::default();
        sums.add(&versions.iter().map(facts).collect::<Vec<_>>(), layer);
        sums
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
