//! The cluster as a registrar has last seen it.

use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{ClusterStatus, ServerPlace, StoragePlace};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::shards::ShardList;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A host that has not called for this long gets no seat. Longer than most reboots.
pub const ABSENT_AFTER: Duration = Duration::from_secs(60);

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
}

/// What the registrar has found out.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// Whether the pool has formed.
    pub is_formed: bool,
    /// The metadata servers by id, including the removed ones.
    pub servers: BTreeMap<u64, ServerPlace>,
    /// The addresses of the metadata servers that are not removed.
    pub addresses: BTreeMap<u64, String>,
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
            let address = node.address.clone();
            (node.id.0, Node { address, place: node.place, is_alive: node.alive, groups_left: node.leaving_of })
        });
        let gone = Node { address: String::new(), place: StoragePlace::Gone, is_alive: false, groups_left: 0 };
        let listed = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
        Self {
            is_formed: status.groups_total > 0,
            servers: status.metadata.iter().map(|server| (server.id.0, server.place)).collect(),
            addresses: listed.map(|server| (server.id.0, server.address.clone())).collect(),
            nodes: present.chain(status.storage_gone.iter().map(|id| (id.0, gone.clone()))).collect(),
            ..Self::default()
        }
    }

    /// The storage nodes at an address that are not removed.
    pub fn nodes_at(&self, address: &str) -> impl Iterator<Item = (u64, &Node)> {
        let all = self.nodes.iter().map(|(id, node)| (*id, node));
        all.filter(move |(_, node)| node.address == address && node.place != StoragePlace::Gone)
    }

    /// Whether the cluster has this metadata server, which then knows the signing key.
    pub fn lists(&self, seat: Option<u64>) -> bool {
        seat.and_then(|seat| self.servers.get(&seat)).is_some_and(|place| *place != ServerPlace::Gone)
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
