//! The cluster map, and the presumed leader of each shard.

use holdfast_types::shards::next_server;
use holdfast_types::{GroupId, MapVersion, NodeId, ServerId, ShardId};
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::Request;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) struct Cluster {
    map: Arc<ClusterMap>,
    /// The newest version that is known to have the routes of `map`.
    version: MapVersion,
    servers: Vec<ServerId>,
    /// Indices into `servers`, by shard.
    leaders: [usize; 2],
    /// A request for the map, other than the subscription, is in flight.
    is_fetching: bool,
}

impl Cluster {
    pub fn new(servers: Vec<ServerId>) -> Self {
        Self { map: Arc::default(), version: MapVersion(0), servers, leaders: [0; 2], is_fetching: false }
    }

    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// Whether the first map has arrived, which tells the cluster's features.
    pub fn has_map(&self) -> bool {
        self.map.version > MapVersion(0)
    }

    /// The feature level. It is 1 until the first map arrives.
    pub fn level(&self) -> Level {
        self.map.level()
    }

    /// Whether the cluster is known to have a feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.level().has(feature)
    }

    /// Whether the cluster is known to lack a feature.
    pub fn lacks(&self, feature: Feature) -> bool {
        self.has_map() && !self.has(feature)
    }

    /// The nodes that are down, if a group cannot serve without them.
    pub fn missing_nodes(&self, group: GroupId) -> BTreeSet<NodeId> {
        let Some(view) = self.map.view(group) else { return BTreeSet::new() };
        let is_down = |node: &NodeId| self.map.nodes.get(node).is_some_and(|node| !node.alive);
        let serving = view.in_sync.iter().filter(|member| !is_down(&member.node)).count();
        if serving >= self.map.min_in_sync_of(group) && !is_down(&view.primary.node) {
            return BTreeSet::new();
        }
        let homes = self.map.homes_of(group).iter().map(|(node, _)| *node);
        homes.chain(view.members().map(|member| member.node)).filter(is_down).collect()
    }

    pub fn servers(&self) -> &[ServerId] {
        &self.servers
    }

    pub(super) fn leader(&self, shard: ShardId) -> ServerId {
        self.servers[self.leaders[shard.slot()]]
    }

    /// Moves on from `server` to the one that it names, or to the next that can lead the shard. Returns whether it
    /// named another one.
    pub(super) fn not_leader(&mut self, shard: ShardId, server: ServerId, hint: Option<ServerId>) -> bool {
        let named = hint.filter(|leader| *leader != server).map(|leader| self.index_of(leader));
        if self.leader(shard) == server {
            self.leaders[shard.slot()] = named.unwrap_or_else(|| self.index_after(self.leaders[shard.slot()], shard));
        }
        named.is_some()
    }

    /// Records a server that has answered as a shard's leader.
    pub(super) fn set_leader(&mut self, shard: ShardId, server: ServerId) {
        self.leaders[shard.slot()] = self.index_of(server);
    }

    /// The next server that can lead a shard.
    pub(super) fn next_after(&self, server: ServerId, shard: ShardId) -> ServerId {
        self.servers[self.index_after(self.servers.iter().position(|known| *known == server).unwrap_or(0), shard)]
    }

    fn index_after(&self, at: usize, shard: ShardId) -> usize {
        let after = |at: &usize| Some(next_server(*at, self.servers.len()));
        let mut following = std::iter::successors(after(&at), after).take(self.servers.len());
        // Without a map, only the servers know which of them can lead.
        let able = following.find(|next| *next != at && self.map.may_lead(self.servers[*next], shard));
        able.unwrap_or(next_server(at, self.servers.len()))
    }

    /// Adds a server that the map does not name yet, because only the leader gives out maps. The shell has got its
    /// address with the hint.
    fn index_of(&mut self, server: ServerId) -> usize {
        self.servers.iter().position(|known| *known == server).unwrap_or_else(|| {
            self.servers.push(server);
            self.servers.len() - 1
        })
    }

    /// The request that waits for newer routes.
    pub fn subscribe(&self) -> Request {
        Request::GetMap { have: self.version, wait: true }
    }

    /// The request for the current map.
    pub(super) fn current(&self) -> Request {
        Request::GetMap { have: self.version, wait: false }
    }

    pub fn is_fetching(&self) -> bool {
        self.is_fetching
    }

    /// The request for the current map, unless one is in flight.
    pub fn fetch(&mut self) -> Option<Request> {
        (!std::mem::replace(&mut self.is_fetching, true)).then(|| self.current())
    }

    /// Returns whether the routes may have changed.
    pub fn on_map(&mut self, update: Option<MapUpdate>, is_subscription: bool) -> bool {
        self.is_fetching &= is_subscription;
        match update {
            // The mount goes on without a map. Finalizing the upgrade publishes a full one.
            Some(MapUpdate::Full(map)) if map.is_too_old() => {
                self.version = self.version.max(map.version);
                false
            }
            Some(MapUpdate::Delta(delta)) if !self.has_map() => {
                self.version = self.version.max(delta.to);
                false
            }
            Some(MapUpdate::Full(map)) if map.version > self.version => {
                self.version = map.version;
                self.map = map;
                self.learn_servers();
                true
            }
            Some(MapUpdate::Delta(delta)) if delta.from <= self.version && self.version < delta.to => {
                if delta.changes_routes() {
                    let map = Arc::make_mut(&mut self.map);
                    map.version = self.version;
                    map.apply(&delta);
                }
                self.version = delta.to;
                delta.changes_routes()
            }
            _ => false,
        }
    }

    /// Adopts the map's servers, and keeps the presumed leaders.
    fn learn_servers(&mut self) {
        let servers: Vec<ServerId> = self.map.servers.keys().copied().collect();
        if !servers.is_empty() {
            self.leaders = self.leaders.map(|old| servers.iter().position(|s| *s == self.servers[old]).unwrap_or(0));
            self.servers = servers;
        }
    }

    #[cfg(test)]
    pub fn map_mut(&mut self) -> &mut ClusterMap {
        Arc::make_mut(&mut self.map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_the_map_does_not_name_is_asked_next() {
        let mut cluster = Cluster::new(vec![ServerId(1), ServerId(2)]);
        assert!(cluster.not_leader(ShardId::CLUSTER, ServerId(1), Some(ServerId(4))));
        assert_eq!([cluster.leader(ShardId::CLUSTER), cluster.leader(ShardId::VOLUMES)], [ServerId(4), ServerId(1)]);
        cluster.not_leader(ShardId::CLUSTER, ServerId(4), None);
        assert_eq!(cluster.leader(ShardId::CLUSTER), ServerId(1), "if it does not answer, the others are asked again");
    }

    #[test]
    fn the_search_for_a_leader_skips_the_servers_of_other_shards() {
        let mut cluster = Cluster::new((1..=6).map(ServerId).collect());
        cluster.map_mut().holders = (4..=6).map(|id| (ServerId(id), ShardId(2))).collect();
        for (shard, expected) in [(ShardId::CLUSTER, [2, 3, 1, 2]), (ShardId(2), [4, 5, 6, 4])] {
            let asked = expected.map(|_| {
                cluster.not_leader(shard, cluster.leader(shard), None);
                cluster.leader(shard).0
            });
            assert_eq!(asked, expected);
        }
    }
}
