//! `holdfast admin storage salvage`: takes given-up blocks back from the disks that have them, or lets those disks go.
//!
//! ```text
//! primaries: kept replicas, given-up chunks ──▶ the newest disk with an offer ──its blocks──▶ the primary
//! ```
//! Rounds follow until one takes nothing back. The primary writes only blocks that are still given up, so the command
//! needs no lock, and can be interrupted and repeated.

mod source;

use crate::common::{SERVER_TIMEOUT, ask_map};
use crate::lost::{self, Cause, GivenUpPages, LostFile};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::Cluster;
use holdfast_metadata_server::health::disk_subject;
use holdfast_storage_server::offers::{self, Marked, Offer};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, ClusterId, GroupId, MemberId, NodeId, VolumeId, escape, readable};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, DamagedChunk, InodeVersions};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use holdfast_wire::family::Readers;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::Request;
use serde_json::{Value, json};
use source::Source;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The list of kept replicas counts as complete once it has not grown for this long. A disk that has started asks its
/// primaries once a second, and a disk that has lost its reason to stay is cleared within two such questions.
const SETTLES_WITHIN: Duration = Duration::from_millis(2500);
/// The pause between two questions, and after a round that has failed.
const PAUSE: Duration = Duration::from_millis(250);
/// How long rounds may fail without taking anything back.
const PATIENCE: Duration = Duration::from_secs(30);
/// Chunks in flight.
const CHUNKS_AT_ONCE: usize = 8;

type Replicas = BTreeSet<(GroupId, MemberId)>;

/// Takes back all that the kept replicas and the `disks` have. Returns the report, as JSON and as text.
pub(crate) async fn take_back(
    cluster: &Cluster,
    id: ClusterId,
    disks: &[PathBuf],
    key: Option<&holdfast_datadir::Encryption>,
) -> Result<(Value, String)> {
    let map = ask_map(cluster).await?;
    let disks = disks.iter().map(|path| source::open(path, id, key)).collect::<Result<Vec<_>>>()?;
    let unused: Vec<_> = disks.iter().flat_map(Source::of_unused).collect();
    for node in map.nodes.values().filter(|node| !node.alive) {
        eprintln!(
            "holdfast: warning: storage node {} is down, and may have newer blocks than those taken now",
            node.id.0
        );
    }
    let before = given_up_files(cluster).await?;
    settled(cluster, &AdminRequest::ListKept).await?;
    let mut blocks = 0;
    let mut deadline = Instant::now() + PATIENCE;
    loop {
        let mut tally = Tally::default();
        let result = round(cluster, &unused, &mut tally).await;
        blocks += tally.blocks;
        match (tally.blocks, result.err().or(tally.failure)) {
            (0, None) => break,
            (0, Some(error)) if Instant::now() > deadline || error.downcast_ref() == Some(&Refusal::NoSpace) => {
                bail!("{error:#}; {blocks} blocks were taken back. See `holdfast status`, and run this again")
            }
            (0, Some(_)) => sleep(PAUSE).await,
            _ => deadline = Instant::now() + PATIENCE,
        }
    }
    if !map.unmarked.is_empty() {
        eprintln!(
            "holdfast: warning: groups that were not marked or compared yet may have been left out. Keep the disks, and \
             run this again once `holdfast status` no longer names such groups"
        );
    }
    Ok(report(blocks, &before, &given_up_files(cluster).await?))
}

/// Lets all kept replicas be discarded or resynced.
pub(crate) async fn drop_kept(cluster: &Cluster) -> Result<(Value, String)> {
    let dropped = settled(cluster, &AdminRequest::DropKept).await?;
    let disks: BTreeSet<String> = dropped.iter().map(|(_, member)| disk_subject(member.node, member.disk)).collect();
    let text = match Vec::from_iter(disks).as_slice() {
        [] => "no running disk has blocks that were given up".into(),
        disks => format!("the given-up blocks on {} are being deleted", disks.join(", ")),
    };
    Ok((json!({ "dropped_replicas": dropped.len() }), text))
}

/// The kept replicas of the groups whose primaries are up.
pub async fn kept(cluster: &Cluster, map: &ClusterMap) -> Result<Replicas> {
    ask_primaries(cluster, map, &AdminRequest::ListKept).await
}

async fn ask_primaries(cluster: &Cluster, map: &ClusterMap, request: &AdminRequest) -> Result<Replicas> {
    let mut all = Replicas::new();
    let primaries: BTreeSet<NodeId> = map.groups().map(|(_, view)| view.primary.node).collect();
    for node in primaries.into_iter().filter(|node| is_up(map, *node)) {
        match source::ask(cluster, map, node, request.clone()).await? {
            AdminAnswer::Kept(kept) => all.extend(kept.0),
            other => bail!("storage node {} sent an unexpected response: {other:?}", node.0),
        }
    }
    all.retain(|(_, member)| is_up(map, member.node));
    Ok(all)
}

fn is_up(map: &ClusterMap, node: NodeId) -> bool {
    map.nodes.get(&node).is_some_and(|record| record.alive)
}

/// Repeats a request about kept replicas until the answers name no new one. Returns all that they have named.
async fn settled(cluster: &Cluster, request: &AdminRequest) -> Result<Replicas> {
    let mut all = Replicas::new();
    let mut grew = Instant::now();
    while grew.elapsed() < SETTLES_WITHIN {
        for replica in ask_primaries(cluster, &ask_map(cluster).await?, request).await? {
            if all.insert(replica) {
                grew = Instant::now();
            }
        }
        sleep(PAUSE).await;
    }
    Ok(all)
}

/// What a round has done.
#[derive(Default)]
struct Tally {
    blocks: u64,
    /// The last failure of a chunk. It does not hold up the others.
    failure: Option<anyhow::Error>,
}

/// What a round works from.
struct Round {
    cluster: Cluster,
    map: ClusterMap,
    sources: BTreeMap<GroupId, Vec<Source>>,
    families: BTreeMap<VolumeId, Readers>,
}

async fn round(cluster: &Cluster, unused: &[(GroupId, Source)], tally: &mut Tally) -> Result<()> {
    let map = ask_map(cluster).await?;
    let running = kept(cluster, &map).await?.into_iter().map(|(group, member)| (group, Source::Running(member)));
    let mut sources: BTreeMap<GroupId, Vec<Source>> = BTreeMap::new();
    for (group, source) in running.chain(unused.iter().cloned()) {
        if !map.is_unmarked(group) && map.view(group).is_some_and(|view| is_up(&map, view.primary.node)) {
            sources.entry(group).or_default().push(source);
        }
    }
    let Some(view) = sources.keys().find_map(|group| map.view(*group)) else { return Ok(()) };
    let AdminAnswer::Families(known) =
        source::ask(cluster, &map, view.primary.node, AdminRequest::HeldFamilies).await?
    else {
        bail!("storage node {} does not list its snapshots", view.primary.node.0)
    };
    let families = known.families.into_iter().map(|(id, family)| (id, Readers::new(family))).collect();
    let round = Arc::new(Round { cluster: cluster.clone(), map, sources, families });
    let mut pages = GivenUpPages::new(&round.map, round.sources.keys().copied());
    while let Some(page) = pages.next(cluster, SERVER_TIMEOUT).await? {
        let mut left = page.into_iter();
        let mut running = JoinSet::new();
        loop {
            for marked in left.by_ref().take(CHUNKS_AT_ONCE - running.len()) {
                let round = Arc::clone(&round);
                running.spawn(async move { round.take_version(&marked).await });
            }
            match running.join_next().await.transpose()? {
                Some(Ok(blocks)) => tally.blocks += blocks,
                Some(Err(error)) => tally.failure = Some(error),
                None => break,
            }
        }
    }
    Ok(())
}

impl Round {
    /// Fills a version from the newest disk that can supply any of its blocks. Returns how many that were.
    async fn take_version(&self, marked: &DamagedChunk) -> Result<u64> {
        let DamagedChunk { group, chunk, ref layers, .. } = *marked;
        let blocks = &marked.blocks.iter().copied().collect();
        let mut candidates = Vec::new();
        for source in self.sources.get(&group).into_iter().flatten() {
            let theirs = source.list(&self.cluster, &self.map, group, chunk).await?;
            let marked = Marked { layer: chunk.born, layers, blocks };
            let offers = offers::offers(self.families.get(&chunk.volume), marked, &theirs);
            // A disk that was being resynced may have the newest number, and only a part of the blocks.
            let offered: usize = offers.iter().map(|offer| offer.blocks.blocks().count()).sum();
            candidates.push(((theirs.iter().map(|version| version.number).max(), offered), source, offers));
        }
        candidates.sort_by_key(|(rank, ..)| std::cmp::Reverse(*rank));
        for (at, (rank, source, offers)) in candidates.iter().enumerate() {
            for (rival_rank, rival, rival_offers) in &candidates[at + 1..] {
                if rival_rank == rank && rival_offers == offers {
                    self.ensure_same(marked, source, rival, offers).await?;
                }
            }
            let mut taken = 0;
            for offer in offers {
                taken += self.take_offer(marked, source, offer).await?;
            }
            // The next round sees the forks, and the blocks that are left.
            if taken > 0 {
                return Ok(taken);
            }
            ensure!(offers.iter().all(|offer| offer.to == chunk.born), "{chunk} has been split");
        }
        Ok(0)
    }

    /// Fails if two disks with the same operations and offers have different bytes. One of them was being resynced, and
    /// no disk records that. To take its bytes would let the intact one be overwritten.
    async fn ensure_same(&self, marked: &DamagedChunk, one: &Source, other: &Source, offers: &[Offer]) -> Result<()> {
        let DamagedChunk { group, chunk, .. } = *marked;
        for offer in offers {
            for range in offer.ranges() {
                let ours = one.read(&self.cluster, &self.map, group, chunk.at(offer.from), range.clone()).await?;
                let theirs = other.read(&self.cluster, &self.map, group, chunk.at(offer.from), range).await?;
                ensure!(
                    agree(&ours, &theirs),
                    "{} and {} have different bytes in {chunk}, so one of them was being resynced when it stopped. Stop \
                     that disk's node, or leave out its --disk",
                    one.name(),
                    other.name()
                );
            }
        }
        Ok(())
    }

    async fn take_offer(&self, marked: &DamagedChunk, source: &Source, offer: &Offer) -> Result<u64> {
        let DamagedChunk { group, chunk, .. } = *marked;
        if offer.to != chunk.born {
            self.send(group, offers::fork(chunk.at(offer.to))).await?;
        }
        let mut taken = 0;
        for range in offer.ranges() {
            let mut blocks = source.read(&self.cluster, &self.map, group, chunk.at(offer.from), range).await?;
            if offers::ends_short(&blocks) && self.may_have_holes(chunk).await? {
                offers::pad(&mut blocks);
            }
            for (op, payload) in offers::fills(chunk.at(offer.to), &blocks) {
                let count = (payload.len() as u64).div_ceil(BLOCK_BYTES);
                match self.send(group, (op, payload)).await {
                    Ok(()) => taken += count,
                    // This disk has only the beginning of the block.
                    Err(error) if error.downcast_ref() == Some(&Refusal::BadBlock) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(taken)
    }

    /// Whether a chunk's file may have holes, in any volume or snapshot.
    async fn may_have_holes(&self, chunk: ChunkKey) -> Result<bool> {
        let request = Request::InspectVersions { inodes: vec![(chunk.volume, chunk.inode)] };
        let found: InodeVersions = self.cluster.ask(request, SERVER_TIMEOUT).await?;
        let has_chunk = |(generation, end)| generation == chunk.generation && end > 0;
        Ok(found.inodes.iter().flatten().any(|(_, facts)| facts.content.is_some_and(has_chunk) && facts.whole == 0))
    }

    async fn send(&self, group: GroupId, (op, payload): (ChunkOp, Bytes)) -> Result<()> {
        let node = self.map.view(group).context("the group is gone")?.primary.node;
        let address = &self.map.nodes.get(&node).context("the group's primary is gone")?.address;
        let request = offers::request(&self.map, group, op);
        match self.cluster.ask_primary(node, address, &request, payload, SERVER_TIMEOUT).await {
            Some(ChunkAnswer::Done { .. }) => Ok(()),
            Some(ChunkAnswer::Refused(refusal)) => Err(refusal).context(format!("storage node {} refuses", node.0)),
            Some(other) => bail!("storage node {} sent an unexpected response: {other:?}", node.0),
            None => bail!("storage node {} does not answer", node.0),
        }
    }
}

/// Whether the blocks that are in both ascending lists are equal.
fn agree(ours: &[(u32, Bytes)], theirs: &[(u32, Bytes)]) -> bool {
    ours.iter().all(|(block, bytes)| {
        let found = theirs.binary_search_by_key(block, |(block, _)| *block).ok();
        found.is_none_or(|at| theirs[at].1 == *bytes)
    })
}

async fn given_up_files(cluster: &Cluster) -> Result<Vec<LostFile>> {
    let mut files = lost::find(cluster, &ask_map(cluster).await?, PATIENCE).await?.files;
    files.retain(|file| file.cause == Cause::GivenUp);
    Ok(files)
}

fn report(blocks: u64, before: &[LostFile], after: &[LostFile]) -> (Value, String) {
    let describe = |file: &LostFile| (file.volume.clone(), file.name(), file.extent());
    let left: BTreeSet<_> = after.iter().map(describe).collect();
    let changed = before.iter().filter(|file| blocks > 0 && !left.contains(&describe(file)));
    let files: Vec<String> = changed.map(|file| format!("{}:{}", file.volume, file.name())).collect();
    let mut lines = vec![match blocks {
        0 => "nothing was taken back. If a node has just started, wait until `holdfast status` names its disk".into(),
        _ => format!(
            "took back {}. The bytes are as their disk last had them and may be outdated, so check these files:",
            readable::bytes(blocks * BLOCK_BYTES)
        ),
    }];
    lines.extend(files.iter().map(|file| format!("  {}", escape::line(file))));
    if !after.is_empty() {
        lines.push(format!("{} files still have given-up data; `holdfast admin fsck` lists them", after.len()));
        lines.push("A disk that the status still names has only parts of blocks; --drop lets it serve again".into());
    }
    (json!({ "blocks": blocks, "files": files, "files_left": after.len() }), lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_disks_agree_unless_a_block_that_both_can_read_differs() {
        let block = |number: u32, text: &'static str| (number, Bytes::from_static(text.as_bytes()));
        let intact = [block(0, "old"), block(1, "old and new")];
        assert!(agree(&intact, &intact[1..]) && agree(&intact[1..], &intact));
        assert!(!agree(&intact, &[block(0, "old"), block(1, "\0\0\0 and new")]));
    }
}
