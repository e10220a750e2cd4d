//! Tests of how a restore chooses a group's members.

use super::groups::{Known, Regrouped, holders, may_have_gone_on};
use super::leap::Leap;
use crate::cluster::groups::views::is_valid;
use crate::tables::cluster::GroupRow;
use holdfast_types::{DiskId, Epoch, GroupId, Incarnation, MapVersion, MemberId, NodeId, OpCount, OpNumber, Timestamp};
use holdfast_wire::admin::{HeldByNode, HeldGroup};
use holdfast_wire::map::{ClusterMap, View};
use std::collections::BTreeMap;

const DISK: DiskId = DiskId(1);

fn member(node: u64, incarnation: u64) -> MemberId {
    MemberId { node: NodeId(node), disk: DISK, incarnation: Incarnation(incarnation) }
}

fn view(epoch: u64, in_sync: &[u64], syncing: &[u64]) -> View {
    let members = |nodes: &[u64]| {
        let mut members: Vec<_> = nodes.iter().map(|node| member(*node, 1)).collect();
        members.sort_unstable();
        members
    };
    View { epoch: Epoch(epoch), primary: member(in_sync[0], 1), in_sync: members(in_sync), syncing: members(syncing) }
}

/// The group in the backup: homes on nodes 1, 2 and 3, and a view of epoch 6.
fn before() -> GroupRow {
    let homes = [1, 2, 3].map(|node| (NodeId(node), DISK)).to_vec();
    GroupRow { view: view(6, &[1, 2, 3], &[]), changed: MapVersion(9), homes, leaving: Vec::new() }
}

/// Node reports, each given as the node, its disk's incarnation and its last operation.
fn said(nodes: &[(u64, u64, (u64, u64))]) -> BTreeMap<NodeId, HeldByNode> {
    let said = nodes.iter().map(|(node, incarnation, (epoch, count))| {
        let last = OpNumber { epoch: Epoch(*epoch), count: OpCount(*count) };
        let group = HeldGroup { group: GroupId(0), member: member(*node, *incarnation), last };
        (NodeId(*node), HeldByNode { groups: vec![group], ..HeldByNode::default() })
    });
    said.collect()
}

fn regroup(newest: Option<(View, &[u64])>, held: &BTreeMap<NodeId, HeldByNode>) -> Regrouped {
    let map = newest.map(|(view, kept)| ClusterMap {
        version: MapVersion(100),
        views: vec![view],
        homes: vec![kept.iter().map(|node| (NodeId(*node), DISK)).collect()],
        ..ClusterMap::default()
    });
    let leap = Leap::between(Timestamp::default(), Timestamp::default()).expect("the same moment");
    let known = Known { newest: map.as_ref(), holders: holders(held), leap, replicas: 3 };
    let regrouped = known.regroup(GroupId(0), &before()).expect("it leaps");
    let row = &regrouped.row;
    assert!(is_valid(&row.view), "{:?}", row.view);
    assert!(row.view.epoch.0 > 1 << 16, "it leaps: {}", row.view.epoch);
    let kept = row.kept();
    assert!(row.view.members().all(|member| kept.contains(&(member.node, member.disk))), "{row:?}");
    assert!(row.homes.iter().all(|place| !row.leaving.contains(place)), "{row:?}");
    regrouped
}

fn nodes(members: &[MemberId]) -> Vec<u64> {
    members.iter().map(|member| member.node.0).collect()
}

fn places(places: &[(NodeId, DiskId)]) -> Vec<u64> {
    places.iter().map(|place| place.0.0).collect()
}

#[test]
fn unchanged_group_keeps_the_backups_view() {
    for held in [said(&[]), said(&[(1, 1, (6, 40)), (2, 1, (6, 41)), (3, 4, (5, 2))])] {
        let regrouped = regroup(None, &held);
        assert_eq!(nodes(&regrouped.row.view.in_sync), [1, 2, 3]);
        assert_eq!((regrouped.compared, regrouped.unknown), (false, false));
        assert_eq!((places(&regrouped.row.homes), regrouped.row.leaving), (vec![1, 2, 3], vec![]));
    }
}

#[test]
fn newest_node_map_overrides_the_backup() {
    // Node 1 has missed writes and is syncing.
    let regrouped = regroup(Some((view(9, &[2, 3], &[1]), &[1, 2, 3])), &said(&[(2, 1, (9, 4))]));
    assert_eq!(nodes(&regrouped.row.view.in_sync), [2, 3]);
    assert_eq!((nodes(&regrouped.row.view.syncing), regrouped.compared), (vec![1], false));
    assert_eq!((places(&regrouped.row.homes), regrouped.row.leaving), (vec![1, 2, 3], vec![]));
    // The group has moved to node 4.
    let regrouped = regroup(Some((view(9, &[4, 2, 3], &[]), &[2, 3, 4])), &said(&[]));
    assert_eq!((places(&regrouped.row.homes), regrouped.row.leaving), (vec![4, 2, 3], vec![]));
    // The move is in progress. The old disk is a home again, and the new one is kept until the homes are in sync.
    let regrouped = regroup(Some((view(9, &[1, 2, 3], &[4]), &[2, 3, 4, 1])), &said(&[]));
    assert_eq!((places(&regrouped.row.homes), places(&regrouped.row.leaving)), (vec![1, 2, 3], vec![4]));
}

#[test]
fn unknown_view_falls_back_to_the_newest_replica() {
    // Node 3 was removed, and the others continued.
    let regrouped = regroup(None, &said(&[(1, 1, (7, 5)), (2, 1, (7, 7)), (3, 2, (6, 90))]));
    let only = member(2, 1);
    assert_eq!((regrouped.row.view.in_sync.as_slice(), regrouped.row.view.primary), (&[only][..], only));
    assert_eq!((regrouped.compared, regrouped.unknown), (true, false));
    assert_eq!(places(&regrouped.row.homes), [1, 2, 3]);
    // Node 4 also has a replica, no newer. It is kept until the homes are in sync.
    let regrouped = regroup(None, &said(&[(1, 1, (7, 7)), (4, 1, (7, 7))]));
    assert_eq!((nodes(&regrouped.row.view.in_sync), regrouped.unknown), (vec![1], false));
    assert_eq!(places(&regrouped.row.leaving), [4]);
}

#[test]
fn unproven_replica_is_reported_as_unknown() {
    // The move to node 4 may be complete or still in progress.
    let regrouped = regroup(None, &said(&[(1, 2, (7, 5)), (2, 2, (6, 7)), (4, 1, (9, 1))]));
    assert_eq!((nodes(&regrouped.row.view.in_sync), regrouped.compared, regrouped.unknown), (vec![4], true, true));
    assert_eq!((places(&regrouped.row.homes), places(&regrouped.row.leaving)), (vec![1, 2, 3], vec![4]));
}

#[test]
fn possibly_syncing_replica_is_unknown_even_if_newest() {
    // Any one of them may have left and returned as a syncing member, which also receives current operations.
    let regrouped = regroup(None, &said(&[(1, 1, (8, 7)), (2, 1, (8, 7)), (3, 1, (8, 7))]));
    assert_eq!((regrouped.row.view.in_sync.len(), regrouped.compared, regrouped.unknown), (1, true, true));
    // A disk with a new incarnation may have returned empty in the same view change that removed it.
    let regrouped = regroup(None, &said(&[(1, 2, (7, 7))]));
    assert!(regrouped.unknown);
    // A proven replica is preferred to it.
    let regrouped = regroup(None, &said(&[(1, 1, (7, 7)), (2, 2, (7, 7)), (4, 1, (7, 7))]));
    assert_eq!((nodes(&regrouped.row.view.in_sync), regrouped.unknown), (vec![1], false));
}

#[test]
fn a_replica_may_be_outdated_if_the_silent_nodes_could_have_rebuilt_its_group() {
    assert!(may_have_gone_on(2, 2, 2, 10), "two of three members");
    assert!(may_have_gone_on(1, 2, 2, 3), "one of two members, and a node to rebuild on");
    assert!(!may_have_gone_on(1, 2, 1, 3), "one node alone takes no writes");
    assert!(!may_have_gone_on(1, 2, 2, 10), "most nodes have shown their maps");
    assert!(!may_have_gone_on(0, 1, 2, 3), "nothing is rebuilt without a member");
}
