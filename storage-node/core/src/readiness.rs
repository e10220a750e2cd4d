//! Decides whether a node is still catching up, so that stopping another node could block writes.
//!
//! An orchestrator waits for that answer, so it must never last for ever:
//! * A group does not count if it has all its replicas without this node, as in a rebalancing.
//! * Nor does one that has no current member to copy from, as after a cold start.
//! * The rest count only while copies arrive. That covers what the map does not show: a disk that keeps given-up
//!   blocks, one that is out for slowness, and a source that has failed.

use holdfast_types::{DiskId, GroupId, Instant, MemberId, NodeId, SessionId};
use holdfast_wire::group::{GroupBody, INSPECTION};
use holdfast_wire::map::ClusterMap;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest pause of a resync that goes on. By eye: four times the wait of an evicted member.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The same while a primary also resyncs other nodes, whose groups may hold all its slots.
const PAUSE_MAX_QUEUED: Duration = Duration::from_mins(30);

/// What one map says that a node lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Arrears {
    /// The groups, each with its home on this node.
    groups: BTreeMap<GroupId, DiskId>,
    /// Whether one of them waits at a primary that also resyncs another node.
    is_queued: bool,
}

impl Arrears {
    /// `members` are the node's open disks.
    pub fn of(map: &ClusterMap, node: NodeId, members: &[MemberId]) -> Self {
        let is_current = |member: &&MemberId| match map.nodes.get(&member.node) {
            _ if member.node == node => members.contains(member),
            Some(other) => other.alive && other.incarnations().any(|disk| disk == (member.disk, member.incarnation)),
            None => false,
        };
        let mut groups = BTreeMap::new();
        let (mut awaited, mut busy) = (BTreeSet::new(), BTreeSet::new());
        for (group, view) in map.groups() {
            if view.syncing.iter().any(|member| member.node != node) {
                busy.insert(view.primary.node);
            }
            let Some(home) = members.iter().find(|member| map.homes_of(group).contains(&(node, member.disk))) else {
                continue;
            };
            let current = || view.in_sync.iter().filter(is_current);
            if (1..map.replicas_of(group)).contains(&current().count()) && current().all(|member| member.node != node) {
                groups.insert(group, home.disk);
                awaited.extend(view.syncing.contains(home).then_some(view.primary.node));
            }
        }
        Self { groups, is_queued: !awaited.is_disjoint(&busy) }
    }
}

/// A node's arrears, and when they last moved.
#[derive(Debug, Default)]
pub struct Readiness {
    /// `None` before the first map.
    arrears: Option<Arrears>,
    moved_at: Instant,
}

impl Readiness {
    /// Takes the arrears of a new map.
    pub fn on_map(&mut self, now: Instant, arrears: Arrears) {
        if self.arrears.as_ref().is_none_or(|known| known.groups != arrears.groups) {
            self.moved_at = now;
        }
        self.arrears = Some(arrears);
    }

    /// A message has arrived for which [`is_of_resync`] holds.
    pub fn on_resync(&mut self, now: Instant, group: GroupId) {
        if self.arrears.as_ref().is_some_and(|arrears| arrears.groups.contains_key(&group)) {
            self.moved_at = now;
        }
    }

    /// The number of groups in which the node is catching up, on the disks that can take copies. `None` before the
    /// first map.
    pub fn groups_behind(&self, now: Instant, takes_copies: impl Fn(DiskId) -> bool) -> Option<usize> {
        let Arrears { groups, is_queued } = self.arrears.as_ref()?;
        let is_stalled = now.since(self.moved_at) > if *is_queued { PAUSE_MAX_QUEUED } else { PAUSE_MAX };
        Some(groups.values().filter(|disk| !is_stalled && takes_copies(**disk)).count())
    }
}

/// Whether a primary's message compares or copies chunks.
pub fn is_of_resync(body: &GroupBody) -> bool {
    matches!(body, GroupBody::Compare { stream, .. } if *stream != INSPECTION)
        || matches!(body, GroupBody::Operation { origin, .. } if origin.session == SessionId::NONE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{Epoch, Incarnation};
    use holdfast_wire::map::{DiskRecord, NodeRecord, View};

    fn member(node: u64) -> MemberId {
        MemberId { node: NodeId(node), disk: DiskId(1), incarnation: Incarnation(5) }
    }

    /// Four live nodes, and one group of three replicas.
    fn map(homes: &[u64], in_sync: &[u64], syncing: &[u64]) -> ClusterMap {
        let members = |nodes: &[u64]| nodes.iter().copied().map(member).collect();
        let disks = vec![DiskRecord { id: DiskId(1), incarnation: Incarnation(5), capacity: 1 }];
        let node =
            |id| (id, NodeRecord { id, address: String::new(), labels: Vec::new(), disks: disks.clone(), alive: true });
        ClusterMap {
            replicas: 3,
            nodes: (1..=4).map(NodeId).map(node).collect(),
            views: vec![View {
                epoch: Epoch(1),
                primary: member(in_sync[0]),
                in_sync: members(in_sync),
                syncing: members(syncing),
            }],
            homes: vec![homes.iter().map(|node| (NodeId(*node), DiskId(1))).collect()],
            ..ClusterMap::default()
        }
    }

    fn second(count: u64) -> Instant {
        Instant(count * 1_000_000_000)
    }

    fn of_first_node(map: &ClusterMap, me: MemberId) -> Readiness {
        let mut readiness = Readiness::default();
        assert_eq!(readiness.groups_behind(second(0), |_| true), None);
        readiness.on_map(second(100), Arrears::of(map, NodeId(1), &[me]));
        readiness
    }

    #[test]
    fn only_a_missing_replica_that_can_be_copied_counts() {
        let behind = |map: &ClusterMap, me| of_first_node(map, me).groups_behind(second(100), |_| true).unwrap();
        let restarted = MemberId { incarnation: Incarnation(6), ..member(1) };
        assert_eq!(behind(&map(&[1, 2, 3], &[2, 3], &[1]), member(1)), 1, "syncing");
        assert_eq!(behind(&map(&[1, 2, 3], &[2, 3], &[]), member(1)), 1, "not added yet");
        assert_eq!(behind(&map(&[1, 2, 3], &[1, 2, 3], &[]), restarted), 1, "the view has its last incarnation");
        assert_eq!(behind(&map(&[1, 2, 3], &[1, 2], &[]), member(1)), 0, "a peer is lost");
        assert_eq!(behind(&map(&[1, 2, 3, 4], &[2, 3, 4], &[1]), member(1)), 0, "a rebalancing");
        assert_eq!(behind(&map(&[2, 3, 4], &[2, 3], &[4]), member(1)), 0, "no home");
        let mut cold = map(&[1, 2, 3], &[1, 2, 3], &[]);
        cold.nodes.get_mut(&NodeId(2)).unwrap().alive = false;
        cold.nodes.get_mut(&NodeId(3)).unwrap().disks[0].incarnation = Incarnation(9);
        assert_eq!(behind(&cold, restarted), 0, "a cold start");
    }

    #[test]
    fn a_resync_that_cannot_go_on_stops_counting() {
        let syncing = map(&[1, 2, 3], &[2, 3], &[1]);
        let mut readiness = of_first_node(&syncing, member(1));
        assert_eq!(readiness.groups_behind(second(100), |_| false), Some(0), "its disk is full");
        readiness.on_resync(second(115), GroupId(0));
        readiness.on_resync(second(125), GroupId(1));
        readiness.on_map(second(130), Arrears::of(&syncing, NodeId(1), &[member(1)]));
        assert_eq!([135, 136].map(|at| readiness.groups_behind(second(at), |_| true)), [Some(1), Some(0)]);
        let queued = of_first_node(&map(&[1, 2, 4], &[2], &[1, 4]), member(1));
        assert_eq!([1900, 1901].map(|at| queued.groups_behind(second(at), |_| true)), [Some(1), Some(0)]);
    }
}
