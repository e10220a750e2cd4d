//! Checks the chunks of one group: compares its in-sync members with each other and with the chunks' inodes.

use crate::end_sums::EndSums;
use crate::observation::{File, Observation, Replicas};
use backon::{ConstantBuilder, Retryable};
use futures_util::future::try_join_all;
use holdfast_client::{Cluster, RequestError};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, GroupId, InodeId, MemberId, NodeId, ShardId, SnapshotNumber, VolumeId,
};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts, InodeVersions, WholeFile};
use holdfast_wire::family::Readers;
use holdfast_wire::group::KeyRange;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::Request;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// For a part of the check that may fail because a view changes, or a node restarts or is about to count as dead.
pub(crate) const RETRIES: ConstantBuilder = ConstantBuilder::new().with_delay(Duration::from_secs(1)).with_max_times(9);
/// The most chunks per request.
const LIST: u32 = 256;
/// What one request makes a node read for verification, at most.
const VERIFIED_BYTES_MAX: u64 = 64 << 20;
/// So many chunks fit into that, whatever their lengths.
const LIST_VERIFIED: u32 = (VERIFIED_BYTES_MAX / CHUNK_BYTES) as u32;
/// How long a node may take to list them.
const LIST_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a leader may take to answer, including an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// A group to check.
#[derive(Clone)]
pub struct Chunks {
    /// The connection to its cluster.
    pub cluster: Cluster,
    pub group: GroupId,
    /// The number of groups that the pool was formed with.
    pub groups: u32,
    /// The shards of volumes.
    pub shards: Vec<ShardId>,
}

/// The result of the first pass over a group.
#[derive(Default)]
pub struct Scan {
    /// The number of chunk versions.
    pub chunks: u64,
    /// Their length on all members together.
    pub bytes: u64,
    /// The chunks to recheck.
    pub suspects: Vec<Suspect>,
    /// Files whose last chunk is in this group and is long enough.
    pub ends: EndSums,
}

/// A group's view.
struct Members {
    epoch: Epoch,
    /// The in-sync members.
    addresses: BTreeMap<MemberId, String>,
}

/// A chunk that appears inconsistent, with all its versions.
pub struct Suspect {
    chunks: Chunks,
    observation: Observation,
    verify: bool,
    /// Consecutive rechecks with an unchanged observation.
    pub unchanged_rechecks: u32,
}

impl Chunks {
    /// Makes the first pass over all chunks of the group.
    pub fn suspects(&self, verify: bool) -> Pin<Box<dyn Future<Output = Result<Scan, String>> + Send + '_>> {
        // Boxed, so that the future is compiled here and not in the calling crate.
        Box::pin((move || self.scan_once(verify)).retry(RETRIES))
    }

    async fn scan_once(&self, verify: bool) -> Result<Scan, String> {
        let mut scan = Scan::default();
        let members = self.members().await?;
        let mut range = Some(KeyRange::ALL);
        let mut listed = BTreeMap::new();
        while let Some(keys) = range {
            range = self.list(&members, keys, verify, &mut listed).await?;
            // The next page may have more versions of the last chunk.
            let open = range.map(|rest| listed.split_off(&rest.first.at(SnapshotNumber(0))));
            let page = std::mem::replace(&mut listed, open.unwrap_or_default());
            let inodes: BTreeSet<_> = page.keys().map(|chunk| (chunk.volume, chunk.inode)).collect();
            let files = self.files(inodes.into_iter().collect()).await?;
            for (chunk, versions) in page {
                scan.chunks += versions.len() as u64;
                let held = versions.values().flat_map(BTreeMap::values).flatten();
                scan.bytes += held.map(|facts| u64::from(facts.length)).sum::<u64>();
                let Some(file) = files.get(&(chunk.volume, chunk.inode)) else { continue };
                let observation = Observation::new(chunk, members.epoch, versions, file);
                for file in observation.ends().iter() {
                    scan.ends.toggle(file);
                }
                if !observation.findings(self.group, self.groups).is_empty() {
                    scan.suspects.push(Suspect { chunks: self.clone(), observation, verify, unchanged_rechecks: 0 });
                }
            }
        }
        Ok(scan)
    }

    async fn members(&self) -> Result<Members, String> {
        let map = self.cluster.map(LEADER_TIMEOUT).await.map_err(|error| explain(&error))?;
        let view = map.view(self.group).ok_or("the group has no view")?;
        let at = |member: &MemberId| {
            let address =
                address(&map, member.node).ok_or(format!("the cluster map has no address for {}", member.node))?;
            Ok((*member, address.to_owned()))
        };
        let addresses = view.in_sync.iter().map(at).collect::<Result<_, String>>()?;
        Ok(Members { epoch: view.epoch, addresses })
    }

    /// Adds each member's first versions in a range to `listed`, under their keys in layer 0. Returns the rest of the range.
    async fn list(
        &self,
        members: &Members,
        range: KeyRange,
        verify: bool,
        listed: &mut BTreeMap<ChunkKey, BTreeMap<SnapshotNumber, Replicas>>,
    ) -> Result<Option<KeyRange>, String> {
        let mut found = Vec::new();
        let mut through = range.last;
        let limit = match members.addresses.first_key_value() {
            Some(first) if verify => verified_limit(&self.page(first, range, LIST, false).await?),
            Some(_) | None => LIST,
        };
        let pages = members.addresses.iter().map(|member| self.page(member, range, limit, verify));
        for (member, list) in members.addresses.keys().zip(try_join_all(pages).await?) {
            if let Some(last) = list.last().filter(|_| list.len() >= limit as usize) {
                through = through.min(last.chunk);
            }
            found.extend(list.into_iter().map(|facts| (*member, facts)));
        }
        let none = || members.addresses.keys().map(|member| (*member, None)).collect();
        for (member, facts) in found.into_iter().filter(|(_, facts)| facts.chunk <= through) {
            let versions = listed.entry(facts.chunk.at(SnapshotNumber(0))).or_default();
            versions.entry(facts.chunk.born).or_insert_with(none).insert(member, Some(facts));
        }
        Ok(range.after(through))
    }

    /// One member's first versions in a range.
    async fn page(
        &self,
        (member, address): (&MemberId, &String),
        range: KeyRange,
        limit: u32,
        verify: bool,
    ) -> Result<Vec<ChunkFacts>, String> {
        let request = AdminRequest::ListChunks { member: *member, group: self.group, range, limit, verify };
        match self.cluster.ask_storage(member.node, address, request, LIST_TIMEOUT).await {
            Some(AdminAnswer::Chunks(list)) => Ok(list),
            Some(AdminAnswer::Refused(reason)) => Err(reason),
            Some(other) => Err(format!("{member} sent an unexpected response: {other:?}")),
            None => Err(format!("{member} at {address} does not answer")),
        }
    }

    async fn files(&self, wanted: Vec<(VolumeId, InodeId)>) -> Result<BTreeMap<(VolumeId, InodeId), File>, String> {
        let mut files = BTreeMap::new();
        for of_shard in wanted.chunk_by(|one, next| one.0.shard() == next.0.shard()) {
            let shard = of_shard[0].0.shard();
            if self.shards.contains(&shard) {
                files.append(&mut self.files_in(shard, of_shard.to_vec()).await?);
            } else {
                // A restore has dropped the shard, so no inode has these chunks.
                files.extend(of_shard.iter().map(|at| (*at, File::default())));
            }
        }
        Ok(files)
    }

    async fn files_in(
        &self,
        shard: ShardId,
        wanted: Vec<(VolumeId, InodeId)>,
    ) -> Result<BTreeMap<(VolumeId, InodeId), File>, String> {
        let request = Request::InspectVersions { inodes: wanted.clone() };
        let InodeVersions { families, inodes } =
            self.cluster.ask_shard(shard, request, LEADER_TIMEOUT).await.map_err(|error| explain(&error))?;
        let families: BTreeMap<_, _> =
            families.into_iter().map(|family| (family.id, Arc::new(Readers::new(family)))).collect();
        let file =
            |(at, versions): ((VolumeId, InodeId), _)| (at, File { readers: families.get(&at.0).cloned(), versions });
        Ok(wanted.into_iter().zip(inodes).map(file).collect())
    }
}

impl Suspect {
    /// A suspect for a file whose last chunk the first pass did not see.
    pub fn of_end(cluster: &Cluster, groups: u32, file: &WholeFile) -> Self {
        let WholeFile { volume, inode, generation, size } = *file;
        let index = ChunkIndex((size - 1) / CHUNK_BYTES);
        let chunk = ChunkKey { volume, inode, generation, index, born: SnapshotNumber(0) };
        let group = GroupId::of(volume, inode, index, groups);
        let chunks = Chunks { cluster: cluster.clone(), group, groups, shards: vec![volume.shard()] };
        let observation = Observation::new(chunk, Epoch(0), BTreeMap::new(), &File::default());
        Self { chunks, observation, verify: false, unchanged_rechecks: 0 }
    }

    /// Rechecks the chunk. Returns whether it is still a suspect.
    pub async fn recheck(&mut self) -> Result<bool, String> {
        let members = self.chunks.members().await?;
        let chunk = self.observation.chunk();
        let at = (chunk.volume, chunk.inode);
        let before = self.chunks.files(vec![at]).await?;
        let mut range = Some(KeyRange::versions(chunk));
        let mut listed = BTreeMap::new();
        while let Some(keys) = range {
            range = self.chunks.list(&members, keys, self.verify, &mut listed).await?;
        }
        let after = self.chunks.files(vec![at]).await?;
        let versions = listed.remove(&chunk).unwrap_or_default();
        let observe = |file: &File| Observation::new(chunk, members.epoch, versions.clone(), file);
        // If the inode changed meanwhile, this observation is inconclusive.
        let Some(observation) =
            after.get(&at).map(observe).filter(|now| before.get(&at).map(observe).as_ref() == Some(now))
        else {
            self.unchanged_rechecks = 0;
            return Ok(true);
        };
        self.unchanged_rechecks = if observation == self.observation { self.unchanged_rechecks + 1 } else { 0 };
        self.observation = observation;
        Ok(!self.findings().is_empty())
    }

    /// The kind and description of each inconsistency.
    pub fn findings(&self) -> Vec<(&'static str, String)> {
        self.observation.findings(self.chunks.group, self.chunks.groups)
    }

    /// The chunk's location, for the report.
    pub fn place(&self) -> String {
        format!("group {} chunk {}", self.chunks.group.0, self.observation.chunk())
    }
}

/// How many chunks to verify at once, given the next ones. One more than all that are left lets a short answer show the end.
fn verified_limit(next: &[ChunkFacts]) -> u32 {
    let mut bytes = 0;
    let fitting = next.iter().take_while(|facts| {
        bytes += u64::from(facts.length);
        bytes <= VERIFIED_BYTES_MAX
    });
    let count = fitting.count();
    (count as u32 + u32::from(count == next.len())).clamp(LIST_VERIFIED, LIST)
}

/// Why a request to a leader has failed.
fn explain(error: &RequestError) -> String {
    if matches!(error, RequestError::Unavailable { .. }) {
        return format!("{error}; is the cluster up? see `holdfast status`");
    }
    error.to_string()
}

/// The address of a node.
fn address(map: &ClusterMap, node: NodeId) -> Option<&str> {
    map.nodes.get(&node).map(|record| record.address.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_verifies_many_small_chunks_or_few_large_ones() {
        let limit = |count, length| {
            let chunk = KeyRange::ALL.first;
            verified_limit(&vec![ChunkFacts { chunk, length, digest: 0, damaged: false }; count])
        };
        assert_eq!([limit(256, 1000), limit(100, 1000), limit(0, 0)], [256, 101, 16]);
        assert_eq!([limit(256, 1 << 20), limit(256, 4 << 20)], [64, 16]);
    }
}
