//! How long data takes between the storage nodes, according to their probes.
//!
//! * A path is as slow as the slower of its two ends finds it, because a fault may concern only one node's data port.
//! * A node is as slow as most of its paths, and needs two. One slow path proves nothing about either end.

use super::Liveness;
use holdfast_types::NodeId;
use std::collections::BTreeMap;

/// The round-trip times in microseconds between each node and its peers, for the nodes that send heartbeats.
pub(crate) struct RoundTrips(BTreeMap<NodeId, BTreeMap<NodeId, u32>>);

impl RoundTrips {
    pub(crate) fn of(live: Liveness<'_>) -> Self {
        let is_heard = |node: &NodeId| live.heard().contains_key(node) && !live.is_silent(*node);
        let mut paths: BTreeMap<NodeId, BTreeMap<NodeId, u32>> = BTreeMap::new();
        for (from, heard) in live.heard().iter().filter(|(from, _)| is_heard(from)) {
            for (to, took_us) in heard.extras.path_times.0.iter().filter(|(to, _)| *to != from && is_heard(to)) {
                for (one, other) in [(*from, *to), (*to, *from)] {
                    let worst_us = paths.entry(one).or_default().entry(other).or_default();
                    *worst_us = (*worst_us).max(*took_us);
                }
            }
        }
        Self(paths)
    }

    /// The time that more than half of a node's paths take at least.
    pub(super) fn of_node(&self, node: NodeId) -> Option<u32> {
        let mut times: Vec<u32> = self.0.get(&node).filter(|peers| peers.len() >= 2)?.values().copied().collect();
        times.sort_unstable();
        Some(times[(times.len() - 1) / 2])
    }

    /// The paths whose time `is_slow` beside the usual time of each of their ends.
    pub(crate) fn outliers(&self, is_slow: impl Fn(u32, u32) -> bool) -> Vec<(NodeId, NodeId, u32)> {
        let all = self.0.iter().flat_map(|(one, peers)| peers.iter().map(|(other, us)| (*one, *other, *us)));
        let stands_out = |node, takes_us| self.of_node(node).is_some_and(|usual_us| is_slow(takes_us, usual_us));
        all.filter(|(one, other, us)| one < other && stands_out(*one, *us) && stands_out(*other, *us)).collect()
    }
}
