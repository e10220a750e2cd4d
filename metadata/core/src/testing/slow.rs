//! Tests of slow disks and nodes: they lose their primaries, then their views, and regain both automatically.

use super::{World, envelope};
use crate::api::{Caller, Input, ticks};
use holdfast_types::limits::NODE_TTL;
use holdfast_types::{Epoch, GroupId, NodeId, SessionId, ShardId};
use holdfast_wire::admin::{ClusterStatus, SlowIn, Slowness};
use holdfast_wire::map::View;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::reach::PathReport;
use std::time::Duration;

impl World {
    /// The cluster's status, as an administrator sees it.
    pub(crate) fn status(&mut self) -> ClusterStatus {
        match self.call(ShardId::CLUSTER, SessionId::NONE, Request::Status) {
            Ok(Response::Status(status)) => *status,
            other => panic!("{other:?}"),
        }
    }
}

const CLUSTER: ShardId = ShardId::CLUSTER;
const OUT_AFTER: Duration = Duration::from_secs(60);
const SECOND: u64 = ticks(Duration::from_secs(1));

fn pool(nodes: u64, replicas: u32) -> World {
    let mut world = World::new(3, nodes, |config| {
        (config.groups, config.out_after, config.replicas) = (16, OUT_AFTER, replicas);
    });
    world.until("formed", |world| world.leader(CLUSTER).is_some() && !world.map().views.is_empty());
    work(&mut world, 15);
    world
}

/// The status of a node's disk.
fn slowness(world: &mut World, node: u64) -> Option<Slowness> {
    let status = world.status();
    let node = status.storage.iter().find(|storage| storage.id == NodeId(node))?;
    node.disks[0].slow
}

/// Advances time while primaries resync their members.
fn work(world: &mut World, seconds: u64) {
    for tick in 0..seconds * SECOND {
        world.tick();
        if !tick.is_multiple_of(10) || world.leader(CLUSTER).is_none() {
            continue;
        }
        let leader = world.leader(CLUSTER).unwrap();
        for (number, view) in world.map().views.iter().enumerate() {
            for member in view.syncing.clone() {
                let request = Request::Promote { group: GroupId(number as u32), epoch: view.epoch, member };
                let envelope = envelope(CLUSTER, SessionId::NONE, request);
                world.ask_as(leader, Caller::Storage(view.primary.node), envelope);
            }
        }
    }
}

fn leads(world: &World, node: u64) -> usize {
    world.map().views.iter().filter(|view| view.primary.node == NodeId(node)).count()
}

fn is_member(view: &View, node: u64) -> bool {
    view.members().any(|member| member.node == NodeId(node))
}

fn member_of(world: &World, node: u64) -> usize {
    world.map().views.iter().filter(|view| is_member(view, node)).count()
}

#[test]
fn slow_writing_disk_is_demoted_evicted_and_restored() {
    let mut world = pool(3, 3);
    let first = leads(&world, 2);
    world.storage.get_mut(&2).unwrap().write_us = 300_000;
    work(&mut world, 3);
    assert_eq!((leads(&world, 2), member_of(&world, 2)), (0, 16), "others lead, and it has every copy");
    assert!(!slowness(&mut world, 2).unwrap().on_probation);
    work(&mut world, 4);
    assert_eq!((leads(&world, 2), member_of(&world, 2)), (0, 0));
    let said = slowness(&mut world, 2).unwrap();
    assert_eq!((said.what, said.takes_us, said.peers_us), (SlowIn::Writes, 300_000, 2_000));
    assert!(said.out && !said.on_probation);
    let epochs: Vec<Epoch> = world.map().views.iter().map(|view| view.epoch).collect();
    work(&mut world, 20);
    assert!(world.map().views.iter().map(|view| view.epoch).eq(epochs), "and then it rests");
    world.storage.get_mut(&2).unwrap().write_us = 2_000;
    work(&mut world, 8);
    assert_eq!(member_of(&world, 2), 0, "on probation");
    assert!(slowness(&mut world, 2).unwrap().on_probation);
    work(&mut world, 30);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    assert_eq!((leads(&world, 2), slowness(&mut world, 2)), (first, None));
    world.check();
}

#[test]
fn slow_reads_move_primaries_but_keep_replicas() {
    let mut world = pool(3, 3);
    world.storage.get_mut(&1).unwrap().read_us = 90_000;
    work(&mut world, 12);
    assert_eq!((leads(&world, 1), member_of(&world, 1)), (0, 16));
    let said = slowness(&mut world, 1).unwrap();
    assert_eq!((said.what, said.out), (SlowIn::Reads, false));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn slow_node_is_treated_like_slow_disks() {
    let mut world = pool(4, 3);
    world.storage.get_mut(&3).unwrap().round_trip_us = 200_000;
    work(&mut world, 8);
    assert_eq!((leads(&world, 3), member_of(&world, 3)), (0, 0));
    assert_eq!(slowness(&mut world, 3).unwrap().what, SlowIn::Answers);
    world.check();
}

#[test]
fn slow_member_is_kept_or_readmitted_when_needed() {
    // With two replicas, writes need both, so only the primary role moves.
    let mut world = pool(2, 2);
    world.storage.get_mut(&1).unwrap().write_us = 300_000;
    work(&mut world, 12);
    assert_eq!((leads(&world, 1), member_of(&world, 1)), (0, 16));
    world.check();
    // With three replicas, another node dies. Writes need two, so the slow one is resynced.
    let mut world = pool(3, 3);
    world.storage.get_mut(&1).unwrap().write_us = 300_000;
    work(&mut world, 8);
    assert_eq!(member_of(&world, 1), 0);
    world.storage.get_mut(&2).unwrap().alive = false;
    world.run(ticks(NODE_TTL));
    work(&mut world, 4);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 2 && view.primary.node == NodeId(3)));
    assert_eq!(member_of(&world, 1), 16);
    // It is removed again once there are enough members.
    world.storage.get_mut(&2).unwrap().alive = true;
    work(&mut world, 6);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 2 && !is_member(view, 1)));
    world.check();
}

#[test]
fn uniformly_slow_pool_is_unchanged() {
    let mut world = pool(3, 3);
    let epochs: Vec<Epoch> = world.map().views.iter().map(|view| view.epoch).collect();
    world.storage.values_mut().for_each(|node| node.write_us = 400_000);
    work(&mut world, 15);
    assert!(world.map().views.iter().map(|view| view.epoch).eq(epochs));
    assert!((1..=3).all(|node| slowness(&mut world, node).is_none()));
    world.check();
}

#[test]
fn new_leader_does_not_readmit_a_slow_disk() {
    let mut world = pool(3, 3);
    world.storage.get_mut(&2).unwrap().write_us = 300_000;
    work(&mut world, 8);
    assert_eq!(member_of(&world, 2), 0);
    let leader = world.leader(CLUSTER).unwrap();
    world.isolated.insert(leader);
    world.until("another leads", |world| world.leader(CLUSTER).is_some_and(|now| now != leader));
    for _ in 0..12 * SECOND {
        world.tick();
        assert!(world.leader(CLUSTER).is_none() || member_of(&world, 2) == 0, "it came back");
    }
    assert!(slowness(&mut world, 2).unwrap().out);
    world.isolated.clear();
    world.check();
}

#[test]
fn persistently_slow_disk_is_replaced_if_possible() {
    let mut world = pool(4, 3);
    let homes = |world: &World, node| world.map().homes.iter().flatten().filter(|home| home.0 == NodeId(node)).count();
    world.storage.get_mut(&2).unwrap().write_us = 300_000;
    work(&mut world, 30);
    assert!(homes(&world, 2) > 0, "not yet");
    work(&mut world, 60);
    assert_eq!((homes(&world, 2), member_of(&world, 2)), (0, 0));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.storage.get_mut(&2).unwrap().write_us = 2_000;
    work(&mut world, 60);
    assert!(homes(&world, 2) > 8 && world.map().views.iter().all(|view| view.in_sync.len() == 3));
    assert_eq!(slowness(&mut world, 2), None);
    world.check();
}

#[test]
fn hung_disk_is_evicted_if_enough_members_remain() {
    let mut world = pool(3, 3);
    world.storage.get_mut(&2).unwrap().oldest_operation_ms = 5_500;
    world.run(2 * SECOND);
    assert_eq!(member_of(&world, 2), 0);
    world.storage.get_mut(&2).unwrap().oldest_operation_ms = 0;
    work(&mut world, 3);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn disks_that_hang_together_stay_and_the_first_to_resume_leads() {
    let mut world = pool(3, 3);
    world.storage.values_mut().for_each(|node| node.oldest_operation_ms = 7_000);
    world.run(2 * SECOND);
    world.storage.get_mut(&3).unwrap().oldest_operation_ms = 0;
    world.run(2 * SECOND);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3 && view.primary.node == NodeId(3)));
    // While two members work, the third can be removed.
    world.storage.get_mut(&1).unwrap().oldest_operation_ms = 0;
    world.run(2 * SECOND);
    assert_eq!((member_of(&world, 1), member_of(&world, 2)), (16, 0));
    // A silent node is removed however few members are left.
    world.storage.get_mut(&1).unwrap().alive = false;
    world.run(ticks(NODE_TTL) + 2 * SECOND);
    assert_eq!(member_of(&world, 1), 0);
    world.check();
}

/// The prober in [`probe`] that stands for a mount.
const MOUNT: u64 = 0;

/// Lets time pass, in which each live node and a mount probe all nodes. Paths fail where `is_broken(from, to)`.
fn probe(world: &mut World, seconds: u64, is_broken: impl Fn(u64, u64) -> bool) {
    for _ in 0..seconds {
        let nodes: Vec<u64> = world.storage.keys().copied().collect();
        let live: Vec<u64> = nodes.iter().copied().filter(|node| world.storage[node].alive).collect();
        for from in live.iter().copied().chain([MOUNT]) {
            let others = nodes.iter().filter(|to| **to != from).map(|to| NodeId(*to));
            let (failed, reached) = others.partition(|to| is_broken(from, to.0) || !live.contains(&to.0));
            let from = if from == MOUNT { Caller::Client } else { Caller::Storage(NodeId(from)) };
            let leader = world.leader(CLUSTER).unwrap();
            world.step(leader, Input::Paths { from, report: PathReport { reached, failed } });
        }
        work(world, 1);
    }
}

fn epochs(world: &World) -> Vec<Epoch> {
    world.map().views.iter().map(|view| view.epoch).collect()
}

#[test]
fn a_node_that_data_cannot_reach_leaves_its_views_until_it_can() {
    let mut world = pool(3, 3);
    probe(&mut world, 6, |from, to| from == 3 || to == 3);
    assert_eq!([1, 2, 3].map(|node| member_of(&world, node)), [16, 16, 0]);
    let before = epochs(&world);
    probe(&mut world, 15, |from, to| from == 3 || to == 3);
    assert_eq!(epochs(&world), before, "it stays out");
    probe(&mut world, 8, |_, _| false);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn a_node_that_data_cannot_reach_stays_in_the_views_that_need_it() {
    let mut world = pool(5, 1);
    let before = (member_of(&world, 3), epochs(&world));
    probe(&mut world, 10, |from, to| from == 3 || to == 3);
    assert!(before.0 > 0);
    assert_eq!((member_of(&world, 3), epochs(&world)), before);
    // Of two replicas both stay, because neither can take writes alone. The reachable one leads.
    let mut world = pool(3, 2);
    let before = member_of(&world, 3);
    assert!(leads(&world, 3) > 0);
    probe(&mut world, 8, |from, to| from == 3 || to == 3);
    assert_eq!((member_of(&world, 3), leads(&world, 3)), (before, 0));
    world.check();
}

#[test]
fn probes_that_single_out_no_node_change_no_view() {
    let mut world = pool(4, 3);
    let before = epochs(&world);
    // A mount behind a bad port, one bad path between two nodes, two halves, and a network that drops all data.
    probe(&mut world, 8, |from, _| from == MOUNT);
    probe(&mut world, 8, |from, to| (from, to) == (1, 2) || (from, to) == (2, 1));
    probe(&mut world, 8, |from, to| from != MOUNT && (from <= 2) != (to <= 2));
    probe(&mut world, 8, |_, _| true);
    // One lost round.
    probe(&mut world, 3, |_, to| to == 3);
    probe(&mut world, 3, |_, _| false);
    assert_eq!(epochs(&world), before);
    world.check();
}

#[test]
fn a_mount_with_a_bad_path_moves_primaries_and_removes_no_replica() {
    let mut world = pool(5, 3);
    let members = |world: &World| [1, 2, 3, 4, 5].map(|node| member_of(world, node));
    let before = members(&world);
    probe(&mut world, 8, |from, to| from == MOUNT && to >= 4);
    assert_eq!(members(&world), before);
    assert!(leads(&world, 4) == 0 && leads(&world, 5) > 0, "only one node in four is avoided");
    probe(&mut world, 20, |_, _| false);
    assert!(leads(&world, 4) > 0);
    world.check();
}

#[test]
fn a_mount_that_reaches_one_of_two_nodes_moves_the_primaries_once() {
    let mut world = pool(2, 2);
    assert!(leads(&world, 2) > 0);
    probe(&mut world, 8, |from, to| from == MOUNT && to == 2);
    assert_eq!((leads(&world, 2), member_of(&world, 2)), (0, 16));
    let before = epochs(&world);
    for _ in 0..8 {
        // Two mounts with opposite complaints.
        probe(&mut world, 1, |from, to| from == MOUNT && to == 1);
        probe(&mut world, 1, |from, to| from == MOUNT && to == 2);
    }
    assert_eq!(epochs(&world), before);
    world.check();
}

#[test]
fn probes_that_failed_during_an_outage_are_not_held_against_a_node() {
    let mut world = pool(3, 3);
    world.storage.get_mut(&3).unwrap().alive = false;
    probe(&mut world, 10, |_, _| false);
    world.storage.get_mut(&3).unwrap().alive = true;
    probe(&mut world, 5, |_, to| to == 3);
    assert_eq!(member_of(&world, 3), 16);
    world.check();
}

/// Lets time pass, in which the probes among three nodes take 200 ms where `is_slow(from, to)`.
fn time_paths(world: &mut World, seconds: u64, is_slow: impl Fn(u64, u64) -> bool) {
    for (from, node) in &mut world.storage {
        let took = |to: u64| (NodeId(to), if is_slow(*from, to) { 200_000 } else { 500 });
        node.path_times.0 = (1..=3).filter(|to| to != from).map(took).collect();
    }
    work(world, seconds);
}

#[test]
fn a_node_whose_data_port_is_slow_leaves_its_views_until_it_is_fast() {
    let mut world = pool(3, 3);
    time_paths(&mut world, 8, |_, to| to == 3);
    assert_eq!([1, 2, 3].map(|node| member_of(&world, node)), [16, 16, 0]);
    assert_eq!(slowness(&mut world, 3).map(|slow| (slow.what, slow.takes_us)), Some((SlowIn::Answers, 200_000)));
    assert_eq!(world.finding("path_slow"), None);
    time_paths(&mut world, 15, |_, _| false);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn one_slow_path_is_a_finding_and_changes_no_view() {
    let mut world = pool(3, 3);
    let before = epochs(&world);
    time_paths(&mut world, 8, |from, to| (from, to) == (2, 1));
    assert!(world.finding("path_slow").unwrap().summary.contains("nodes 1 and 2 is slow: a round trip takes 200 ms"));
    time_paths(&mut world, 8, |_, _| true);
    assert_eq!((world.finding("path_slow"), epochs(&world)), (None, before), "no path stands out");
}
