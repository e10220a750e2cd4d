//! Hosts and disks that return after their data was given up. The salvage mirrors `salvage` in `admin/commands`.
//!
//! * A disk that has returned deletes or overwrites no block that its group has given up, unless the operator drops it.
//! * After a salvage, every volume and snapshot equals its model, with the changes made while the blocks were missing.
//! * The status says that a node's data is elsewhere only while no group has given-up blocks.

use super::{pool, volumes};
use crate::Sim;
use crate::losses::given_up;
use crate::node::{DISK, Node};
use crate::replicas::{list, rot_key};
use crate::snapshots::album::Member;
use crate::snapshots::hands::Hands;
use bytes::Bytes;
use holdfast_journal::MemoryDisk;
use holdfast_storage_core::local::{Change, LocalCommand, LocalOp, LocalOutcome};
use holdfast_storage_core::offers::{self, Marked};
use holdfast_storage_server::chunk_store::{ChunkStore, DiskIdentity, Reader, StoreOptions};
use holdfast_store::MemoryTable;
use holdfast_types::{ChunkKey, ClusterId, GroupId, GroupRange, MemberId, NodeId, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, DamagedChunk, StoragePlace};
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::health::Finding;
use holdfast_wire::loss::IntactVersion;
use holdfast_wire::map::{ClusterMap, View};
use holdfast_wire::metadata::Request;
use holdfast_wire::pools::Placement;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// How long the operator waits for the cluster to find other disks for a dead node's groups.
const REHOMED_WITHIN: Duration = Duration::from_secs(45);

/// A disk that blocks are salvaged from.
#[derive(Clone)]
enum Source {
    Running(MemberId),
    Unused(Reader<MemoryDisk>),
}

/// Salvages the disk of the host that was lost during the faults, in half of the lives that have one.
pub(crate) async fn read_lost_host(mut hands: Hands) -> Result<(), String> {
    let lost = hands.with(|sim| sim.hosts.lost_node.map(|at| sim.take_disk(at))).await;
    if let Some(disk) = lost.filter(|_| hands.prng.chance(1, 2)) {
        salvage(&mut hands, &[open(disk)?]).await;
    }
    Ok(())
}

/// Loses one or two nodes that have the only replica of new files, gives them up, changes the files, and gets the disks
/// back. Each returns in its host, or was replaced and is read where it is.
pub(crate) async fn give_up_and_return(mut hands: Hands) -> Result<(), String> {
    let (mut volumes, mut hosts, mut disks) = (Vec::new(), Vec::new(), Vec::new());
    let mut had = BTreeSet::new();
    for _ in 0..*hands.prng.pick(&[1, 1, 2]) {
        let Some(volume) = fill_volume(&mut hands).await? else { break };
        volumes.push(volume);
        let Some(at) = hands.with(move |sim| sim.choose_victim(volume)).await else { break };
        let families = volumes.clone();
        had.extend(hands.with(move |sim| sim.blocks_read(at, &families, true)).await);
        if hands.prng.chance(1, 3) {
            disks.push(hands.with(move |sim| sim.swap_and_keep_disk(at)).await);
        } else {
            hosts.push(at);
            lose_host(&mut hands, at).await?;
        }
        await_restart(&mut hands, volume).await;
        // Without another disk for its groups, the next volume could not be filled until the host returns.
        if !hands.with(Sim::is_serving).await {
            break;
        }
    }
    if hands.with(Sim::is_serving).await {
        change_files(&mut hands, &volumes).await?;
    }
    let drops = disks.is_empty() && hands.prng.chance(1, 4);
    for at in hosts {
        hands.with(move |sim| sim.bring_back(at, drops)).await;
        hands.command(Request::PlaceStorage { node: node_id(at), place: StoragePlace::In }).await?;
    }
    hands.album().awaited = "the disks that have returned to serve again".into();
    while hands.with(|sim| !sim.is_serving() || sim.degraded().or_else(|| sim.away_from_home()).is_some()).await {
        hands.sleep(500, 500).await;
    }
    salvage(&mut hands, &disks.into_iter().map(open).collect::<Result<Vec<_>, _>>()?).await;
    hands.with(|sim| (sim.hosts.returned, sim.hosts.distrusts_returns) = Default::default()).await;
    drop_kept(&mut hands).await;
    let marked =
        move |sim: &mut Sim| (0..sim.nodes.len()).flat_map(|at| sim.blocks_read(at, &volumes, false)).collect();
    // A block that a file counts may be a hole on its disk, for example after a punch up to the file's end.
    match had.intersection(&hands.with(marked).await).next() {
        Some(left) if !drops => Err(format!("{left:?} is still given up, although its disk has returned")),
        _ => Ok(()),
    }
}

/// A new volume with one replica. It has a file in every group, and often snapshots that differ from it.
async fn fill_volume(hands: &mut Hands) -> Result<Option<VolumeId>, String> {
    let Some(volume) = volumes::create(hands, &Placement { pool: None, replicas: Some(1) }).await? else {
        return Ok(None);
    };
    hands.album().families.push(volume.id);
    if let Some(map) = hands.with(|sim| sim.leaders_map()).await {
        hands.write_to_all_groups(&volume, map.formed()).await?;
    }
    for _ in 0..3 {
        let volume = member(hands, volume.id);
        hands.visit(&volume, 12).await?;
    }
    Ok(Some(volume.id))
}

fn member(hands: &Hands, id: VolumeId) -> Member {
    hands.album().members[&id].clone()
}

fn node_id(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

/// Switches a host off. An operator who does not want to wait for the rebuild drains it.
async fn lose_host(hands: &mut Hands, at: usize) -> Result<(), String> {
    hands.with(move |sim| sim.switch_off(sim.nodes[at].actor)).await;
    if hands.with(|sim| sim.setup.out_after > REHOMED_WITHIN / 2).await {
        hands.sleep(4_000, 4_000).await;
        pool::may_refuse(hands, Request::PlaceStorage { node: node_id(at), place: StoragePlace::Draining }).await?;
    }
    Ok(())
}

/// Waits until the person on call has given up the groups without a member. That needs a disk for each.
async fn await_restart(hands: &mut Hands, volume: VolumeId) {
    hands.album().awaited = format!("the groups of {volume} to be given up");
    let end = hands.with(|sim| sim.world.now()).await + REHOMED_WITHIN;
    while hands.with(move |sim| !sim.is_serving() && sim.world.now() < end).await {
        hands.sleep(500, 500).await;
    }
}

/// Changes files whose blocks are missing, until a change fails and the model no longer knows a file.
async fn change_files(hands: &mut Hands, volumes: &[VolumeId]) -> Result<(), String> {
    for id in volumes.iter().flat_map(|id| [*id; 3]) {
        let volume = member(hands, id);
        if volume.content.get().is_some() {
            hands.visit(&volume, 3).await?;
        }
    }
    Ok(())
}

/// What the person on call does about a disk with given-up blocks.
pub(super) async fn decide(hands: &mut Hands) {
    if hands.with(|sim| sim.hosts.distrusts_returns).await {
        hands.with(|sim| sim.hosts.returned.clear()).await;
        drop_kept(hands).await;
    } else {
        salvage(hands, &[]).await;
    }
}

async fn drop_kept(hands: &mut Hands) {
    for at in 0..hands.with(|sim| sim.nodes.len()).await {
        hands.ask_node(at, AdminRequest::DropKept).await;
    }
}

/// Fails if the status says that a node's data is elsewhere, although the cluster has given-up blocks.
pub(super) async fn require_no_false_comfort(hands: &Hands, findings: &[Finding]) -> Result<(), String> {
    let Some(finding) = findings.iter().find(|it| it.effect.contains("its data is on other nodes")) else {
        return Ok(());
    };
    let has_marks = |sim: &mut Sim| {
        let Some(map) = sim.leaders_map().filter(|_| sim.is_serving()) else { return false };
        let marks = |(group, view): (GroupId, &View)| {
            given_up(&sim.nodes[view.primary.node.0 as usize - 1]).iter().any(|((of, _), _)| *of == group)
        };
        sim.groups_in_use(&map).filter(|(_, view)| !view.is_dormant()).any(marks)
    };
    match hands.with(has_marks).await {
        true => Err(format!("the status says of {}: {}", finding.subject, finding.effect)),
        false => Ok(()),
    }
}

/// A block of a chunk, as a volume or snapshot reads it.
type MembersBlock = (VolumeId, ChunkKey, u32);
/// A disk outside its node.
type Disk = (NodeId, MemoryDisk, MemoryTable);

fn open((node, disk, table): Disk) -> Result<ChunkStore<MemoryDisk>, String> {
    let owner = DiskIdentity { cluster: ClusterId(1), node, disk: DISK };
    ChunkStore::open(disk, Arc::new(table), owner, StoreOptions::for_simulation()).map_err(|error| error.to_string())
}

/// `holdfast admin storage salvage`, with some disks that no node runs with. Rounds follow until one has nothing to do.
async fn salvage(hands: &mut Hands, unused: &[ChunkStore<MemoryDisk>]) {
    let mut is_done = false;
    while !std::mem::replace(&mut is_done, true) {
        let Some(map) = hands.with(|sim| sim.leaders_map()).await else { return };
        for at in map.nodes.keys().map(|node| node.0 as usize - 1) {
            let Some(AdminAnswer::Kept(kept)) = hands.ask_node(at, AdminRequest::ListKept).await else { continue };
            for marked in marks_on(hands, &map, at).await {
                let running = kept.0.iter().filter(|(group, _)| *group == marked.group);
                let running = running.map(|(_, member)| Source::Running(*member));
                for source in running.chain(unused.iter().map(|store| Source::Unused(store.reader()))) {
                    if take_version(hands, &map, at, &marked, &source).await != Some(0) {
                        is_done = false;
                        break;
                    }
                }
            }
        }
        hands.sleep(50, 250).await;
    }
}

/// The versions with given-up blocks in the groups that a node is primary of.
async fn marks_on(hands: &Hands, map: &ClusterMap, at: usize) -> Vec<DamagedChunk> {
    let (mut all, mut after) = (Vec::new(), None);
    while let Some(AdminAnswer::Damage(page)) = hands.ask_node(at, AdminRequest::ListGivenUp { after }).await
        && let Some(last) = page.last()
    {
        after = Some((last.disk, last.group, last.chunk));
        all.extend(page);
    }
    all.retain(|marked| map.view(marked.group).is_some_and(|view| view.primary.node == node_id(at)));
    all
}

/// Returns the number of requests, or `None` if one has failed.
async fn take_version(
    hands: &Hands,
    map: &ClusterMap,
    at: usize,
    marked: &DamagedChunk,
    source: &Source,
) -> Option<usize> {
    let DamagedChunk { group, chunk, ref layers, .. } = *marked;
    let AdminAnswer::Families(mut known) = hands.ask_node(at, AdminRequest::HeldFamilies).await? else { return None };
    let readers = known.families.remove(&chunk.volume).map(Readers::new);
    let marked = Marked { layer: chunk.born, layers, blocks: &marked.blocks.iter().copied().collect() };
    let mut requests = Vec::new();
    for offer in offers::offers(readers.as_ref(), marked, &source.list(hands, group, chunk).await?) {
        requests.extend((offer.to != chunk.born).then(|| offers::fork(chunk.at(offer.to))));
        for range in offer.ranges() {
            let mut blocks = source.read(hands, group, chunk.at(offer.from), range).await?;
            // These disks had the only replica, so they have missed no append.
            offers::pad(&mut blocks);
            requests.extend(offers::fills(chunk.at(offer.to), &blocks));
        }
    }
    let count = requests.len();
    for (op, payload) in requests {
        hands.change_chunk(at, offers::request(map, group, op), payload).await.then_some(())?;
    }
    Some(count)
}

impl Source {
    async fn list(&self, hands: &Hands, group: GroupId, chunk: ChunkKey) -> Option<Vec<IntactVersion>> {
        let member = match self {
            Self::Unused(reader) => return reader.list_intact(group, chunk).ok(),
            Self::Running(member) => *member,
        };
        match hands.ask_node(member.node.0 as usize - 1, AdminRequest::ListIntact { member, group, chunk }).await? {
            AdminAnswer::Intact(versions) => Some(versions),
            _ => None,
        }
    }

    async fn read(
        &self,
        hands: &Hands,
        group: GroupId,
        chunk: ChunkKey,
        blocks: Range<u32>,
    ) -> Option<Vec<(u32, Bytes)>> {
        let member = match self {
            Self::Unused(reader) => return reader.read_intact(group, chunk, blocks).ok(),
            Self::Running(member) => *member,
        };
        let request = AdminRequest::ReadBlocks { member, group, chunk, blocks };
        match hands.ask_node(member.node.0 as usize - 1, request).await? {
            AdminAnswer::Blocks(blocks) => Some(blocks),
            _ => None,
        }
    }
}

impl Sim {
    /// A node that has a group of a volume, and that the cluster can do without.
    fn choose_victim(&mut self, volume: VolumeId) -> Option<usize> {
        let map = self.leaders_map()?;
        let group = *self.prng.pick(&GroupRange::of(volume, map.formed()).ids().collect::<Vec<_>>());
        let at = map.view(group)?.primary.node.0 as usize - 1;
        (self.is_dispensable(at) && self.away_from_home().is_none()).then_some(at)
    }

    fn take_disk(&self, at: usize) -> Disk {
        (self.nodes[at].id, self.nodes[at].disk.clone(), self.nodes[at].table.clone())
    }

    fn swap_and_keep_disk(&mut self, at: usize) -> Disk {
        self.switch_off(self.nodes[at].actor);
        let disk = self.take_disk(at);
        self.swap_disk(at);
        disk
    }

    fn bring_back(&mut self, at: usize, is_distrusted: bool) {
        self.hosts.returned.insert(at);
        self.hosts.distrusts_returns = is_distrusted;
        self.switch_on(self.nodes[at].actor);
    }

    /// Whether every group in use has its marks, and a running primary.
    fn is_serving(&mut self) -> bool {
        let Some(map) = self.leaders_map().filter(|map| map.unmarked.is_empty()) else { return false };
        self.groups_in_use(&map).filter(|(_, view)| !view.is_dormant()).all(|(_, view)| {
            let process = self.nodes[view.primary.node.0 as usize - 1].process.as_ref();
            process.is_some_and(|process| process.incarnation == view.primary.incarnation)
        })
    }

    /// The intact or else the given-up blocks that each member of some families reads on a node.
    fn blocks_read(&self, at: usize, families: &[VolumeId], are_intact: bool) -> BTreeSet<MembersBlock> {
        let mut all = BTreeSet::new();
        let Node { process: Some(process), families: known, .. } = &self.nodes[at] else { return all };
        let reader = process.store.reader();
        for group in process.store.groups().into_iter().map(|state| state.group) {
            let chunks = list(&process.store, group).unwrap_or_default().into_iter().map(|found| found.chunk);
            for chunk in chunks.filter(|chunk| families.contains(&chunk.volume)) {
                let Ok(LocalOutcome::VersionBlocks { versions }) =
                    reader.serve(&LocalCommand::VersionBlocks { group, chunk })
                else {
                    continue;
                };
                let layers: Vec<_> = versions.iter().map(|version| version.chunk.born).collect();
                let family = known.families.get(&chunk.volume).cloned().unwrap_or_else(|| Family::of(chunk.volume));
                let Some(own) = versions.iter().find(|version| version.chunk == chunk) else { continue };
                let marked = || own.given_up.iter().map(|(block, _)| *block).collect();
                let blocks = if are_intact { own.intact.clone() } else { marked() };
                for (member, ..) in Readers::new(family).of(&layers).filter(|(.., read)| *read == chunk.born) {
                    all.extend(blocks.blocks().map(|block| (member, rot_key(group, chunk).1, block)));
                }
            }
        }
        all
    }

    /// Checks that a node which has returned replaces no block that its primary has given up. It judges the chunks that
    /// have one version on both. The others are judged by what their salvage leaves.
    pub(crate) fn check_last_copy(&mut self, at: usize, op: &LocalOp) {
        let (Change::DeleteChunk { chunk } | Change::Copy { chunk, .. } | Change::Replace { chunk, .. }) = op.change
        else {
            return;
        };
        let Some(map) = self.hosts.returned.contains(&at).then(|| self.leaders_map()).flatten() else { return };
        let Some(view) = map.view(op.group).filter(|view| !view.is_dormant()) else { return };
        let primary = &self.nodes[view.primary.node.0 as usize - 1];
        let versions = |node: &Node| node.process.as_ref()?.store.reader().list_intact(op.group, chunk).ok();
        let (Some(theirs), Some(own)) = (versions(primary), versions(&self.nodes[at])) else { return };
        let ([_], [own]) = (theirs.as_slice(), own.as_slice()) else { return };
        let (key, marks) = (rot_key(op.group, chunk), given_up(primary));
        if let Some(block) = own.blocks.iter().flat_map(Range::clone).find(|block| marks.contains(&(key, *block))) {
            self.fail(format!("{} deletes the last copy of block {block} of {chunk}", self.nodes[at].id));
        }
    }
}
