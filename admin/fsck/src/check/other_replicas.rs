//! Accounts for the replicas that are not in sync, and finds those that a disk should have discarded.
//!
//! * A replica that is being resynced, or that the map keeps for a move or a degraded group, is only counted.
//! * A node discards a few replicas at a time, so the others may wait for long. They are findings only if the node
//!   removes nothing from any of them.
//! * The primary of a group with damaged blocks may still be taking blocks from a former member, which is no finding.
//!   Nor is a replica that stays for blocks that were given up. `holdfast status` reports that.
//! * Dead nodes and failed disks cannot be listed. `holdfast status` reports them.

use super::report::Report;
use crate::chunks::RETRIES;
use backon::Retryable;
use holdfast_admin::common::{SERVER_TIMEOUT, ask_map};
use holdfast_admin::{lost, salvage};
use holdfast_client::Cluster;
use holdfast_types::{ChunkKey, Epoch, GroupId, MemberId, NodeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts, HeldGroup};
use holdfast_wire::group::KeyRange;
use holdfast_wire::map::ClusterMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Chunks per request.
const LIST: u32 = 1000;
/// How long a node may take to answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between looks at a node's progress.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a node may remove nothing: enough to fetch the map and to ask the primary several times.
const PATIENCE: Duration = Duration::from_secs(10);
/// More for each replica, because a restarted node also visits those that it has emptied before.
const PATIENCE_PER_REPLICA: Duration = Duration::from_millis(100);

/// A replica that is not in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Replica {
    group: GroupId,
    member: MemberId,
    /// The group's epoch. A former member asks the primary again in each.
    epoch: Option<Epoch>,
    /// The map gives the disk no reason to keep it.
    is_unwanted: bool,
}

/// What one node stores outside the in-sync replicas.
#[derive(Default)]
struct Account {
    bytes: u64,
    /// The unwanted replicas that it does not remove, with their bytes.
    leftovers: Vec<(Replica, u64)>,
}

/// A live storage node.
struct Node<'a> {
    cluster: &'a Cluster,
    id: NodeId,
    address: String,
    replicas: Vec<Replica>,
}

/// Checks all storage nodes concurrently.
pub(super) async fn check(cluster: &Cluster, map: &ClusterMap, report: &mut Report) {
    let kept = Arc::new(salvage::kept(cluster, map).await.unwrap_or_default());
    let check_node = |id: NodeId| {
        let (cluster, kept) = (cluster.clone(), Arc::clone(&kept));
        async move { (id, (|| account(&cluster, id, &kept)).retry(RETRIES).await) }
    };
    let running: JoinSet<_> = map.nodes.keys().copied().map(check_node).collect();
    let mut leftovers = Vec::new();
    for (id, result) in running.join_all().await {
        match result {
            Ok(account) => {
                report.other_bytes += account.bytes;
                leftovers.extend(account.leftovers);
            }
            Err(reason) => {
                report.not_checked(format!("the replicas on storage node {} that are not in sync: {reason}", id.0))
            }
        }
    }
    if leftovers.is_empty() {
        return;
    }
    let damage = lost::damaged_chunks(cluster, map, SERVER_TIMEOUT).await;
    let damaged: BTreeSet<GroupId> = damage.iter().map(|(_, chunk)| chunk.group).collect();
    for (Replica { group, member, .. }, bytes) in leftovers {
        if !damaged.contains(&group) {
            let what = format!("{member} has left the group, and does not remove its {bytes} bytes of it");
            report.found("leftover-replica", format!("group {}", group.0), what);
        }
    }
}

async fn account(cluster: &Cluster, id: NodeId, kept: &BTreeSet<(GroupId, MemberId)>) -> Result<Account, String> {
    let mut account = Account::default();
    let Some(node) = Node::ask(cluster, id).await? else { return Ok(account) };
    let fronts = node.fronts().await?;
    for replica in &node.replicas {
        let bytes = node.bytes(replica).await?;
        account.bytes += bytes;
        if fronts.iter().any(|(unwanted, _)| unwanted == replica) && !kept.contains(&(replica.group, replica.member)) {
            account.leftovers.push((*replica, bytes));
        }
    }
    let deadline = Instant::now() + PATIENCE + PATIENCE_PER_REPLICA * node.replicas.len() as u32;
    while !account.leftovers.is_empty() && Instant::now() < deadline {
        tokio::time::sleep(PAUSE).await;
        let is_unchanged = match Node::ask(cluster, id).await? {
            Some(node) => node.fronts().await? == fronts,
            None => false,
        };
        if !is_unchanged {
            account.leftovers.clear();
        }
    }
    Ok(account)
}

impl<'a> Node<'a> {
    /// Compares the node's replicas with the current map. `None` if the node is dead or gone.
    async fn ask(cluster: &'a Cluster, id: NodeId) -> Result<Option<Self>, String> {
        let map = ask_map(cluster).await.map_err(|error| error.to_string())?;
        let Some(record) = map.nodes.get(&id).filter(|record| record.alive) else { return Ok(None) };
        let address = record.address.clone();
        match cluster.ask_storage(id, &address, AdminRequest::HeldMap, NODE_TIMEOUT).await {
            Some(AdminAnswer::Node(held)) => {
                Ok(Some(Self { cluster, id, address, replicas: not_in_sync(&map, &held.groups) }))
            }
            Some(AdminAnswer::Refused(reason)) => Err(reason),
            Some(other) => Err(format!("it sent an unexpected response: {other:?}")),
            None => Err("it does not answer".into()),
        }
    }

    /// The first chunk of each unwanted replica that has any. A node removes chunks in the order of their keys.
    async fn fronts(&self) -> Result<Vec<(Replica, ChunkKey)>, String> {
        let mut fronts = Vec::new();
        for replica in self.replicas.iter().filter(|replica| replica.is_unwanted) {
            let first = self.list(replica, KeyRange::ALL, 1).await?;
            fronts.extend(first.first().map(|facts| (*replica, facts.chunk)));
        }
        Ok(fronts)
    }

    /// The lengths of all chunks of a replica.
    async fn bytes(&self, replica: &Replica) -> Result<u64, String> {
        let mut bytes = 0;
        let mut rest = Some(KeyRange::ALL);
        while let Some(range) = rest {
            let page = self.list(replica, range, LIST).await?;
            bytes += page.iter().map(|facts| u64::from(facts.length)).sum::<u64>();
            rest = page.last().filter(|_| page.len() >= LIST as usize).and_then(|last| range.after(last.chunk));
        }
        Ok(bytes)
    }

    async fn list(&self, replica: &Replica, range: KeyRange, limit: u32) -> Result<Vec<ChunkFacts>, String> {
        let Replica { member, group, .. } = *replica;
        let request = AdminRequest::ListChunks { member, group, range, limit, verify: false };
        match self.cluster.ask_storage(self.id, &self.address, request, NODE_TIMEOUT).await {
            Some(AdminAnswer::Chunks(list)) => Ok(list),
            // A node that is starting or stopping refuses both requests. Otherwise the disk is out of service.
            Some(AdminAnswer::Refused(_)) => Self::ask(self.cluster, self.id).await.map(|_| Vec::new()),
            Some(other) => Err(format!("it sent an unexpected response: {other:?}")),
            None => Err("it does not answer".into()),
        }
    }
}

/// The replicas of a node that the check of their groups does not list.
fn not_in_sync(map: &ClusterMap, held: &[HeldGroup]) -> Vec<Replica> {
    let replica = |&HeldGroup { group, member, .. }: &HeldGroup| {
        let view = map.view(group);
        if view.is_some_and(|view| view.in_sync.contains(&member)) {
            return None;
        }
        // A former member keeps its replica until the primary has released it.
        let is_dead = |node: NodeId| map.nodes.get(&node).is_some_and(|record| !record.alive);
        let is_unwanted =
            view.is_none_or(|view| !is_dead(view.primary.node) && map.may_discard(group, (member.node, member.disk)));
        Some(Replica { group, member, epoch: view.map(|view| view.epoch), is_unwanted })
    };
    held.iter().filter_map(replica).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{DiskId, Incarnation, OpNumber};
    use holdfast_wire::map::View;

    fn member(node: u64) -> MemberId {
        MemberId { node: NodeId(node), disk: DiskId(1), incarnation: Incarnation(1) }
    }

    /// Whether node 3's replica of a group is unwanted, in a map of one group of two. `None` if it is in sync.
    fn is_unwanted(group: u32, in_sync: &[u64], syncing: &[u64], homes: &[u64]) -> Option<bool> {
        let members = |nodes: &[u64]| nodes.iter().copied().map(member).collect();
        let view = View { epoch: Epoch(1), primary: member(1), in_sync: members(in_sync), syncing: members(syncing) };
        let homes = homes.iter().map(|node| (NodeId(*node), DiskId(1))).collect();
        let map = ClusterMap { replicas: 2, views: vec![view], homes: vec![homes], ..ClusterMap::default() };
        let held = HeldGroup { group: GroupId(group), member: member(3), last: OpNumber::default() };
        not_in_sync(&map, &[held]).first().map(|replica| replica.is_unwanted)
    }

    #[test]
    fn a_replica_is_unwanted_only_once_its_group_is_whole_elsewhere() {
        assert_eq!(is_unwanted(0, &[1, 3], &[], &[1, 3]), None, "in sync");
        assert_eq!(is_unwanted(0, &[1, 2], &[3], &[1, 2]), Some(false), "being resynced");
        assert_eq!(is_unwanted(0, &[1, 2], &[], &[1, 2, 3]), Some(false), "its move is not complete");
        assert_eq!(is_unwanted(0, &[1], &[2], &[1, 2]), Some(false), "the group is degraded");
        assert_eq!(is_unwanted(0, &[1, 2], &[], &[1, 2]), Some(true), "the group has moved");
        assert_eq!(is_unwanted(7, &[1, 2], &[], &[1, 2]), Some(true), "the map has no such group");
    }
}
