//! The cluster as a registrar has last seen it.

use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{DiskId, NodeId, ServerId, ShardId};
use holdfast_wire::admin::{ClusterStatus, ServerPlace, StoragePlace};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::Roster;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::shards::ShardList;
use std::collections::{BTreeMap, BTreeSet};

/// A storage node as the cluster knows it.
#[derive(Clone, Debug)]
pub struct Node {
    /// `HOST:PORT`.
    pub address: String,
    /// Its membership state.
    pub place: StoragePlace,
    /// Whether its heartbeats arrive.
    pub is_alive: bool,
    /// The groups that have yet to move off it.
    pub groups_left: u32,
    /// Its failure domains.
    pub labels: Vec<(String, String)>,
    /// Its disks with a current replica of a group of which no other running node has one.
    pub last_replicas: BTreeSet<DiskId>,
}

impl Node {
    /// A running node without groups or labels.
    pub fn new(address: &str, place: StoragePlace) -> Self {
        let address = address.into();
        Self { address, place, is_alive: true, groups_left: 0, labels: Vec::new(), last_replicas: BTreeSet::new() }
    }

    /// Whether the cluster waits for it to start again.
    pub fn is_awaited(&self) -> bool {
        !self.is_alive && self.place != StoragePlace::Gone
    }
}

/// What the registrar has found out.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// Whether the pool has formed.
    pub is_formed: bool,
    /// Whether the cluster is encrypted, but still has a plain directory.
    pub is_half_encrypted: bool,
    /// The metadata servers by id, including the removed ones.
    pub servers: BTreeMap<u64, ServerPlace>,
    /// The addresses of the metadata servers that are not removed.
    pub addresses: BTreeMap<u64, String>,
    /// The addresses of the metadata servers in the registrar's own cluster file.
    pub dialled: BTreeMap<u64, String>,
    /// The servers whose new address the cluster can record, and has yet to.
    pub moved: BTreeSet<u64>,
    /// The storage nodes by id, including the removed ones.
    pub nodes: BTreeMap<u64, Node>,
    /// The ids that `admin storage add` and `admin metadata add` have written directories for.
    pub prepared: BTreeSet<u64>,
    /// The shards that have servers.
    pub shards: ShardList,
    /// The shards that a metadata restore has dropped. Their numbers cannot be used again.
    pub lost: BTreeSet<ShardId>,
    /// The candidates that answer.
    pub ready: BTreeSet<u64>,
    /// The hosts whose agent has called lately.
    pub present: BTreeSet<u64>,
    /// The credentials that are no longer valid.
    pub revoked: BTreeSet<CredentialId>,
}

impl View {
    /// The part that the cluster's status tells.
    pub fn of(status: &ClusterStatus) -> Self {
        let present = status.storage.iter().map(|node| {
            let new = Node::new(&node.address, node.place);
            (node.id.0, Node { is_alive: node.alive, groups_left: node.leaving_of, labels: node.labels.clone(), ..new })
        });
        let gone = Node { is_alive: false, ..Node::new("", StoragePlace::Gone) };
        let listed = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
        Self {
            is_formed: status.groups_total > 0,
            servers: status.metadata.iter().map(|server| (server.id.0, server.place)).collect(),
            addresses: listed.map(|server| (server.id.0, server.address.clone())).collect(),
            nodes: present.chain(status.storage_gone.iter().map(|id| (id.0, gone.clone()))).collect(),
            ..Self::default()
        }
    }

    /// Finds the disks with the last replicas.
    pub fn note_replicas(&mut self, map: &ClusterMap) {
        for (_, view) in map.groups() {
            let runs = |node: NodeId| self.nodes.get(&node.0).is_some_and(|node| node.is_alive);
            let running = view.in_sync.iter().filter(|member| runs(member.node)).count();
            for member in &view.in_sync {
                let Some(node) = self.nodes.get_mut(&member.node.0) else { continue };
                if running == usize::from(node.is_alive) {
                    node.last_replicas.insert(member.disk);
                }
            }
        }
    }

    /// Takes the new address of each server on which the roster and the registrar's cluster file agree. The roster alone
    /// would not do, because a metadata restore may have brought back an old one.
    pub fn note_moves(&mut self, roster: &Roster) {
        for (metadata_id, host) in roster.hosts.values().filter_map(|host| Some((host.metadata_id?, host))) {
            let Some(listed) = self.addresses.get_mut(&metadata_id) else { continue };
            if *listed != host.metadata_address && self.dialled.get(&metadata_id) == Some(&host.metadata_address) {
                listed.clone_from(&host.metadata_address);
                self.moved.insert(metadata_id);
            }
        }
    }

    /// The storage nodes at an address that are not removed.
    pub fn nodes_at(&self, address: &str) -> impl Iterator<Item = (u64, &Node)> {
        let all = self.nodes.iter().map(|(id, node)| (*id, node));
        all.filter(move |(_, node)| node.address == address && node.place != StoragePlace::Gone)
    }

    /// Whether the cluster has this metadata server, which then knows the signing key.
    pub fn lists(&self, metadata_id: Option<u64>) -> bool {
        metadata_id
            .and_then(|metadata_id| self.servers.get(&metadata_id))
            .is_some_and(|place| *place != ServerPlace::Gone)
    }

    pub(super) fn shard_of(&self, server: u64) -> ShardId {
        self.shards.shard_of(ServerId(server))
    }

    pub(super) fn node_place(&self, id: u64) -> Option<StoragePlace> {
        self.nodes.get(&id).map(|node| node.place)
    }

    /// The servers of a shard that have not left.
    pub(super) fn servers_of(&self, shard: ShardId) -> impl Iterator<Item = (u64, ServerPlace)> {
        let all = self.servers.iter().map(|(id, place)| (*id, *place));
        all.filter(move |(id, place)| *place != ServerPlace::Gone && self.shard_of(*id) == shard)
    }

    pub(super) fn voters(&self, shard: ShardId) -> usize {
        self.servers_of(shard).filter(|(_, place)| *place == ServerPlace::Voter).count()
    }

    /// The first `count` shards that can have servers.
    pub(super) fn first_shards(&self, count: u32) -> Vec<ShardId> {
        (1..=SHARDS_MAX).map(ShardId).filter(|shard| !self.lost.contains(shard)).take(count as usize).collect()
    }

    /// Whether a shard has yet to get its first server. Shard 1 has that before the cluster records it.
    pub(super) fn is_unfounded(&self, shard: ShardId) -> bool {
        shard != ShardId::VOLUMES && self.servers_of(shard).next().is_none()
    }
}
