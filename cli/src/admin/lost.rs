//! Names the files that have lost blocks, for `status` and `fsck`.
//!
//! ```text
//! storage nodes: damaged chunks ──those of all in-sync members──▶ who reads them ──▶ a metadata server: their paths
//! ```

use super::common::{SERVER_TIMEOUT, ask_map, unexpected_response};
use super::names;
use anyhow::Result;
use holdfast_client::Cluster;
use holdfast_metadata_server::health::Code;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{InodeId, NodeId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, DamagedChunk, InodeFacts, InodeVersions};
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::level::Feature;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::snapshot::split_name;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Chunks whose inodes are looked up in one request.
const CHUNKS_PER_REQUEST: usize = 256;
/// The most files of a volume that `status` names.
const SHOWN_MAX: usize = 8;
/// How long `status` waits for the storage nodes, and then searches for paths.
const STATUS_PATIENCE: Duration = Duration::from_secs(2);

/// A file with blocks that no in-sync replica has.
pub(super) struct LostFile {
    /// The name of its volume or snapshot.
    pub volume: String,
    inode: InodeId,
    /// `None` if it has no name, or the search took too long.
    path: Option<String>,
    /// The offsets of its lost blocks.
    offsets: BTreeSet<u64>,
}

impl LostFile {
    /// Its path, or else its inode number.
    pub fn name(&self) -> String {
        self.path.clone().unwrap_or_else(|| format!("inode {}", self.inode.0))
    }

    /// Which of its bytes are lost.
    pub fn extent(&self) -> String {
        let first = self.offsets.first().copied().unwrap_or(0);
        match self.offsets.len() {
            1 => format!("the block of {BLOCK_BYTES} bytes at offset {first}"),
            count => format!("{count} blocks of {BLOCK_BYTES} bytes, the first at offset {first}"),
        }
    }
}

/// One finding for each volume that has lost blocks, in itself or in its snapshots.
pub(super) async fn findings(cluster: &Cluster) -> Result<Vec<Finding>> {
    let files = find(cluster, &ask_map(cluster).await?, STATUS_PATIENCE).await?;
    let mut by_volume: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for file in &files {
        let (volume, place) = match split_name(&file.volume) {
            Some((volume, _)) => (volume, format!(" in snapshot {}", file.volume)),
            None => (file.volume.as_str(), String::new()),
        };
        by_volume.entry(volume).or_default().push(format!("{}{place} ({})", file.name(), file.extent()));
    }
    let finding = |(volume, files): (&str, Vec<String>)| {
        let subject = volume_subject(volume);
        let more = files.len().saturating_sub(SHOWN_MAX);
        let rest = if more > 0 { format!(", and {more} more files") } else { String::new() };
        let summary = format!("{subject} has lost blocks: {}{rest}", files[..files.len() - more].join(", "));
        let action = "Start any storage node that is down. If the blocks stay lost, restore or remove the files, and \
                      delete the snapshots that have them. To list all: holdfast admin fsck";
        Code::BlocksDamaged.finding(subject, summary, action)
    };
    Ok(by_volume.into_iter().map(finding).collect())
}

/// The files in which lost blocks have been found, those of volumes before those of snapshots. Searches for their paths
/// for as long as `patience` allows.
pub(super) async fn find(cluster: &Cluster, map: &ClusterMap, patience: Duration) -> Result<Vec<LostFile>> {
    if !map.level().has(Feature::LostBlocks) {
        return Ok(Vec::new());
    }
    let lost = on_all_members(map, &damaged_chunks(cluster, map, patience.min(SERVER_TIMEOUT)).await);
    let mut by_member: BTreeMap<VolumeId, BTreeMap<InodeId, BTreeSet<u64>>> = BTreeMap::new();
    let by_shard = lost.chunk_by(|one, next| one.chunk.volume.shard() == next.chunk.volume.shard());
    for page in by_shard.flat_map(|chunks| chunks.chunks(CHUNKS_PER_REQUEST)) {
        let shard = page[0].chunk.volume.shard();
        let inodes = page.iter().map(|lost| (lost.chunk.volume, lost.chunk.inode)).collect();
        let InodeVersions { families, inodes } =
            match cluster.request(shard, Request::InspectVersions { inodes }, SERVER_TIMEOUT).await? {
                Response::InodeVersions(found) => found,
                other => return unexpected_response(&other),
            };
        for (lost, rows) in page.iter().zip(inodes) {
            let start = lost.chunk.index.0.saturating_mul(CHUNK_BYTES);
            let offsets = lost.blocks.iter().map(|block| start.saturating_add(u64::from(*block) * BLOCK_BYTES));
            for member in readers(lost, &families, &rows) {
                by_member.entry(member).or_default().entry(lost.chunk.inode).or_default().extend(offsets.clone());
            }
        }
    }
    if by_member.is_empty() {
        return Ok(Vec::new());
    }
    let mut names = names::of_volumes(cluster).await?;
    names::add_snapshots(cluster, &mut names, by_member.keys().copied()).await?;
    let mut members: Vec<_> = by_member.into_iter().collect();
    members.sort_by_key(|(id, _)| names.get(id).is_none_or(|name| split_name(name).is_some()));
    let deadline = Instant::now() + patience;
    let mut files = Vec::new();
    for (id, inodes) in members {
        let volume = names.get(&id).cloned().unwrap_or_else(|| format!("{} (deleted)", id.0));
        let mut paths = BTreeMap::new();
        // A file whose path is not found keeps its inode number.
        let _ = timeout_at(deadline, search(cluster, map, id, inodes.keys().copied().collect(), &mut paths)).await;
        let file = |(inode, offsets)| LostFile { volume: volume.clone(), inode, path: paths.remove(&inode), offsets };
        files.extend(inodes.into_iter().map(file));
    }
    Ok(files)
}

/// The damaged chunks of the nodes that answer.
pub(super) async fn damaged_chunks(
    cluster: &Cluster,
    map: &ClusterMap,
    timeout: Duration,
) -> Vec<(NodeId, DamagedChunk)> {
    let ask = |node: NodeId, address: String, cluster: Cluster| async move {
        match cluster.ask_storage(node, &address, AdminRequest::ListDamage, timeout).await {
            Some(AdminAnswer::Damage(chunks)) => chunks.into_iter().map(|chunk| (node, chunk)).collect(),
            Some(_) | None => Vec::new(),
        }
    };
    let alive = map.nodes.iter().filter(|(_, record)| record.alive);
    let asked: JoinSet<_> = alive.map(|(node, record)| ask(*node, record.address.clone(), cluster.clone())).collect();
    asked.join_all().await.concat()
}

/// The blocks that are damaged on every in-sync member of their group.
fn on_all_members(map: &ClusterMap, damaged: &[(NodeId, DamagedChunk)]) -> Vec<DamagedChunk> {
    let by_place: BTreeMap<_, _> =
        damaged.iter().map(|(node, it)| ((*node, it.disk, it.group, it.chunk), it)).collect();
    let lost = |(node, it): &(NodeId, DamagedChunk)| {
        let view = map.view(it.group).filter(|view| (view.primary.node, view.primary.disk) == (*node, it.disk))?;
        let mut lost = it.clone();
        for member in &view.in_sync {
            let theirs = by_place.get(&(member.node, member.disk, it.group, it.chunk))?;
            lost.blocks.retain(|block| theirs.blocks.binary_search(block).is_ok());
        }
        (!lost.blocks.is_empty()).then_some(lost)
    };
    damaged.iter().filter_map(lost).collect()
}

/// The volumes and snapshots in which a file reads this version of a chunk.
fn readers(lost: &DamagedChunk, families: &[Family], rows: &[(Layer, InodeFacts)]) -> Vec<VolumeId> {
    let has_chunk = |layer: Layer| {
        let content = rows.iter().find(|(at, _)| *at == layer).and_then(|(_, facts)| facts.content);
        content.is_some_and(|(generation, _)| generation == lost.chunk.generation)
    };
    let Some(family) = families.iter().find(|family| family.id == lost.chunk.volume) else {
        return has_chunk(Layer(0)).then_some(lost.chunk.volume).into_iter().collect();
    };
    let readers = Readers::new(family.clone());
    let layers = rows.iter().map(|(layer, _)| *layer).collect::<Vec<_>>();
    let reading = readers.of(&layers).filter(|(_, path, _)| path.resolve(&lost.layers) == Some(lost.chunk.born));
    reading.filter(|(.., row)| has_chunk(*row)).map(|(member, ..)| member).collect()
}

/// Adds the paths of a volume's inodes, as the first metadata server that answers finds them.
async fn search(
    cluster: &Cluster,
    map: &ClusterMap,
    volume: VolumeId,
    mut inodes: Vec<InodeId>,
    paths: &mut BTreeMap<InodeId, String>,
) {
    let mut after = None;
    // A server that is down must not use up the time.
    let up = |server: &_| {
        let cluster = cluster.clone();
        let server = *server;
        async move { cluster.ask_server(server, AdminRequest::ServerStatus, SERVER_TIMEOUT).await.map(|_| server) }
    };
    let mut asked: JoinSet<_> = map.servers.keys().map(up).collect();
    while let Some(answered) = asked.join_next().await {
        let Ok(Some(server)) = answered else { continue };
        loop {
            let request = AdminRequest::FindPaths { volume, inodes: inodes.clone(), after: after.clone() };
            let Some(AdminAnswer::Paths(page)) = cluster.ask_server(server, request, SERVER_TIMEOUT).await else {
                break;
            };
            paths.extend(page.texts());
            inodes.retain(|inode| !paths.contains_key(inode));
            after = page.next;
            if after.is_none() {
                return;
            }
        }
    }
}
