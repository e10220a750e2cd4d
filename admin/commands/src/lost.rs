//! Names the files that have lost blocks, for `status` and `fsck`.
//!
//! ```text
//! storage nodes: damaged chunks ──those of all in-sync members──▶ who reads them ──▶ a metadata server: their paths
//!                given-up chunks ──those of the primaries────────▶
//! ```

use crate::common::{SERVER_TIMEOUT, ask_map};
use crate::{deleted, names};
use anyhow::{Context, Result, bail};
use holdfast_client::Cluster;
use holdfast_metadata_server::health::{self, Code};
use holdfast_types::escape::quote;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkKey, DiskId, GroupId, InodeId, NodeId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, DamagedChunk, InodeFacts, InodeVersions};
use holdfast_wire::deletion::DeletedVolume;
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::map::{ClusterMap, View};
use holdfast_wire::metadata::Request;
use holdfast_wire::snapshot::split_name;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Chunks whose inodes are looked up in one request.
const CHUNKS_PER_REQUEST: usize = 256;
/// Files whose paths one search looks for, so that its answers fit into a message.
const PATHS_PER_SEARCH: usize = 1024;
/// What follows the id of a deleted volume in place of its name.
const DELETED: &str = " (deleted)";
/// The most files of a volume that `status` names.
const SHOWN_MAX: usize = 8;
/// How long `status` waits for the storage nodes, and then searches for paths.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Why no in-sync replica has a block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// It fails its checksum on all of them.
    Damaged,
    /// An operator has restarted its group without it.
    GivenUp,
}

/// The lost blocks of a file.
#[derive(Clone, Copy)]
struct Extent {
    /// The offset of the first.
    first: u64,
    blocks: usize,
}

/// The files of each volume and snapshot.
type ByMember = BTreeMap<VolumeId, BTreeMap<(InodeId, Cause), Extent>>;

/// A file with blocks that no in-sync replica has.
pub struct LostFile {
    /// The name of its volume or snapshot.
    pub volume: String,
    /// Why the blocks are lost.
    pub cause: Cause,
    inode: InodeId,
    /// `None` if it has no name, or the search took too long.
    path: Option<String>,
    extent: Extent,
}

impl LostFile {
    /// Its path, or else its inode number.
    pub fn name(&self) -> String {
        self.path.clone().unwrap_or_else(|| format!("inode {}", self.inode.0))
    }

    /// Which of its bytes are lost.
    pub fn extent(&self) -> String {
        let Extent { first, blocks } = self.extent;
        match blocks {
            1 => format!("the block of {BLOCK_BYTES} bytes at offset {first}"),
            count => format!("{count} blocks of {BLOCK_BYTES} bytes, the first at offset {first}"),
        }
    }
}

/// The result of a search.
pub struct Found {
    /// Those of volumes before those of snapshots.
    pub files: Vec<LostFile>,
    /// Why files may be missing.
    pub omission: Option<String>,
    /// Whether any disk has a damaged block, lost or not.
    has_damage: bool,
}

/// Adds a finding for each volume that has lost blocks, in itself or in its snapshots.
pub(crate) async fn explain(cluster: &Cluster, findings: &mut Vec<Finding>) -> Result<()> {
    let found = find(cluster, &ask_map(cluster).await?, STATUS_TIMEOUT).await?;
    let mut by_volume: BTreeMap<(&str, Cause), Vec<String>> = BTreeMap::new();
    for file in &found.files {
        let (volume, place) = match split_name(&file.volume) {
            Some((volume, _)) => (volume, format!(" in snapshot {}", file.volume)),
            None => (file.volume.as_str(), String::new()),
        };
        by_volume.entry((volume, file.cause)).or_default().push(format!("{}{place} ({})", file.name(), file.extent()));
    }
    // A disk counts its given-up blocks as damaged, but the scrub that its finding advises cannot help.
    if !by_volume.is_empty() && !found.has_damage && found.omission.is_none() {
        findings.retain(|finding| !Code::BlocksDamaged.matches(finding));
    }
    let has_deleted = by_volume.keys().any(|(volume, _)| volume.ends_with(DELETED));
    let deleted = if has_deleted { deleted::all(cluster).await? } else { Vec::new() };
    let kept = findings.iter().find(|finding| Code::ReplicaKept.matches(finding));
    let own = by_volume.into_iter().map(|((volume, cause), files)| {
        let finding = finding(volume, cause, &files, &deleted);
        // Any other remedy would make that disk delete the last copy.
        match kept.filter(|_| cause == Cause::GivenUp) {
            Some(kept) => {
                Finding { action: format!("A disk has returned with such blocks. {}", kept.action), ..finding }
            }
            None => finding,
        }
    });
    let own = own.collect();
    *findings = health::merge(std::mem::take(findings), own);
    Ok(())
}

fn finding(volume: &str, cause: Cause, files: &[String], deleted: &[DeletedVolume]) -> Finding {
    let subject = volume_subject(volume);
    let more = files.len().saturating_sub(SHOWN_MAX);
    let rest = if more > 0 { format!(", and {more} more files") } else { String::new() };
    let files = format!("{}{rest}", files[..files.len() - more].join(", "));
    let action = action(volume, cause, deleted);
    if cause == Cause::Damaged {
        return Code::BlocksDamaged.finding(&subject, format!("{subject} has lost blocks: {files}"), action);
    }
    let summary = format!("{subject} has data that was given up: {files}");
    let effect =
        "Reads of the lost bytes fail with EIO. Backups that need them are partial, and a move stops at them.".into();
    Finding { effect, ..Code::BlocksDamaged.finding(subject, summary, action) }
}

/// The step that ends a volume's finding.
fn action(volume: &str, cause: Cause, deleted: &[DeletedVolume]) -> String {
    if let Some(DeletedVolume { record, .. }) = deleted.iter().find(|it| deleted_name(it.record.id) == volume) {
        // The volume can still be undeleted, and a node that is down may have good copies.
        let wait = match cause {
            Cause::Damaged => "Start any storage node that is down. If the blocks stay lost, wait",
            Cause::GivenUp => "Wait",
        };
        return format!(
            "{wait} for the volume's retention to end. Or, if you no longer need any of its files: holdfast \
             volume purge --id {} {}",
            record.id.0,
            quote(&record.name)
        );
    }
    match cause {
        _ if volume.ends_with(DELETED) => "Wait until the cluster has purged the volume.".into(),
        Cause::Damaged => {
            "Start any storage node that is down. A standby fetches lost blocks again by itself. Otherwise restore or \
             remove the files, and delete the snapshots that have them. To list all: holdfast admin fsck"
                .into()
        }
        Cause::GivenUp => format!(
            "If a disk with the data still works, start its node. If the disk was replaced or its node removed, run \
             `holdfast admin storage salvage --disk DIR`. A standby fetches the data again by itself. Otherwise restore \
             or remove the files that `holdfast admin fsck` lists, and delete the snapshots that have them. To read zeros \
             instead: holdfast volume accept-zeros {}",
            holdfast_types::escape::argument(volume)
        ),
    }
}

fn deleted_name(id: VolumeId) -> String {
    format!("{}{DELETED}", id.0)
}

/// Finds the files with lost blocks. Lists the blocks, and then searches for paths, each for as long as `patience` allows.
pub async fn find(cluster: &Cluster, map: &ClusterMap, patience: Duration) -> Result<Found> {
    let timeout = patience.min(SERVER_TIMEOUT);
    let damaged = damaged_chunks(cluster, map, timeout).await;
    let mut by_member = ByMember::new();
    add(cluster, &on_all_members(map, &damaged), Cause::Damaged, &mut by_member).await?;
    let mut omission = (!map.unmarked.is_empty()).then(|| "some groups are not marked or compared yet".to_owned());
    let deadline = Instant::now() + patience;
    let is_up = |view: &View| map.nodes.get(&view.primary.node).is_some_and(|node| node.alive);
    let mut pages = GivenUpPages::new(map, map.groups().filter(|(_, view)| is_up(view)).map(|(group, _)| group));
    while let Some(page) = pages.next(cluster, timeout).await.transpose() {
        match page {
            Ok(page) => add(cluster, &page, Cause::GivenUp, &mut by_member).await?,
            Err(error) => omission = Some(error.to_string()),
        }
        if Instant::now() > deadline {
            omission = Some("listing them takes too long".into());
            break;
        }
    }
    Ok(Found { files: name(cluster, map, by_member, patience).await?, omission, has_damage: !damaged.is_empty() })
}

/// Lists the chunks with given-up blocks, as their primaries have them.
pub(crate) struct GivenUpPages<'a> {
    map: &'a ClusterMap,
    /// The nodes that have more to list, each with its last chunk so far.
    nodes: BTreeMap<NodeId, Option<(DiskId, GroupId, ChunkKey)>>,
}

impl<'a> GivenUpPages<'a> {
    /// The pages cover at least these groups.
    pub fn new(map: &'a ClusterMap, groups: impl Iterator<Item = GroupId>) -> Self {
        let views = groups.filter_map(|group| map.view(group));
        Self { map, nodes: views.map(|view| (view.primary.node, None)).collect() }
    }

    /// The next page, which may be empty. After an error it goes on with the next node.
    pub async fn next(&mut self, cluster: &Cluster, timeout: Duration) -> Result<Option<Vec<DamagedChunk>>> {
        let Some((node, after)) = self.nodes.pop_first() else { return Ok(None) };
        let silent = || format!("storage node {} does not answer; see `holdfast status`", node.0);
        let address = &self.map.nodes.get(&node).with_context(silent)?.address;
        let answer = cluster.ask_storage(node, address, AdminRequest::ListGivenUp { after }, timeout).await;
        let mut page = match answer.with_context(silent)? {
            AdminAnswer::Damage(page) => page,
            AdminAnswer::Refused(reason) => bail!("storage node {}: {reason}", node.0),
            other => bail!("storage node {} sent an unexpected response: {other:?}", node.0),
        };
        self.nodes.extend(page.last().map(|last| (node, Some((last.disk, last.group, last.chunk)))));
        page.retain(|it| {
            self.map.view(it.group).is_some_and(|view| (view.primary.node, view.primary.disk) == (node, it.disk))
        });
        Ok(Some(page))
    }
}

/// For each version, the volumes and snapshots in which a file reads it, with their layers.
pub(crate) async fn readers_of(cluster: &Cluster, lost: &[DamagedChunk]) -> Result<Vec<Vec<(VolumeId, Layer)>>> {
    let mut all = Vec::new();
    let by_shard = lost.chunk_by(|one, next| one.chunk.volume.shard() == next.chunk.volume.shard());
    for page in by_shard.flat_map(|chunks| chunks.chunks(CHUNKS_PER_REQUEST)) {
        let shard = page[0].chunk.volume.shard();
        let inodes = page.iter().map(|lost| (lost.chunk.volume, lost.chunk.inode)).collect();
        let InodeVersions { families, inodes } =
            cluster.ask_shard(shard, Request::InspectVersions { inodes }, SERVER_TIMEOUT).await?;
        all.extend(page.iter().zip(inodes).map(|(lost, rows)| readers(lost, &families, &rows)));
    }
    Ok(all)
}

/// Adds the blocks of some versions to the files that read them.
async fn add(cluster: &Cluster, lost: &[DamagedChunk], cause: Cause, by_member: &mut ByMember) -> Result<()> {
    for (lost, readers) in lost.iter().zip(readers_of(cluster, lost).await?) {
        let within = lost.blocks.first().map_or(0, |block| u64::from(*block) * BLOCK_BYTES);
        let first = lost.chunk.index.0.saturating_mul(CHUNK_BYTES).saturating_add(within);
        for (member, _) in readers {
            let file = by_member.entry(member).or_default().entry((lost.chunk.inode, cause));
            let extent = file.or_insert(Extent { first, blocks: 0 });
            *extent = Extent { first: extent.first.min(first), blocks: extent.blocks + lost.blocks.len() };
        }
    }
    Ok(())
}

/// Finds the names of the volumes, and the paths of the files.
async fn name(cluster: &Cluster, map: &ClusterMap, by_member: ByMember, patience: Duration) -> Result<Vec<LostFile>> {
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
        let volume = names.get(&id).cloned().unwrap_or_else(|| deleted_name(id));
        let mut paths = BTreeMap::new();
        // A file whose path is not found keeps its inode number.
        let numbers: Vec<InodeId> = inodes.keys().map(|(inode, _)| *inode).collect();
        for some in numbers.chunks(PATHS_PER_SEARCH) {
            if Instant::now() >= deadline {
                break;
            }
            let _ = timeout_at(deadline, search(cluster, map, id, some.to_vec(), &mut paths)).await;
        }
        let file = |((inode, cause), extent)| LostFile {
            volume: volume.clone(),
            cause,
            inode,
            path: paths.get(&inode).cloned(),
            extent,
        };
        files.extend(inodes.into_iter().map(file));
    }
    Ok(files)
}

/// The damaged chunks of the nodes that answer.
pub async fn damaged_chunks(cluster: &Cluster, map: &ClusterMap, timeout: Duration) -> Vec<(NodeId, DamagedChunk)> {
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
fn readers(lost: &DamagedChunk, families: &[Family], rows: &[(Layer, InodeFacts)]) -> Vec<(VolumeId, Layer)> {
    let has_chunk = |layer: Layer| {
        let content = rows.iter().find(|(at, _)| *at == layer).and_then(|(_, facts)| facts.content);
        content.is_some_and(|(generation, _)| generation == lost.chunk.generation)
    };
    let Some(family) = families.iter().find(|family| family.id == lost.chunk.volume) else {
        return has_chunk(Layer(0)).then_some((lost.chunk.volume, Layer(0))).into_iter().collect();
    };
    let readers = Readers::new(family.clone());
    let layers = rows.iter().map(|(layer, _)| *layer).collect::<Vec<_>>();
    let reading = readers.of(&layers).filter(|(_, path, _)| path.resolve(&lost.layers) == Some(lost.chunk.born));
    reading.filter(|(.., row)| has_chunk(*row)).map(|(member, path, _)| (member, path.tip())).collect()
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
