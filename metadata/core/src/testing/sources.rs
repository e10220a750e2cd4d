//! Tests that groups restart from their disks' evidence, through the leader and the log.

use super::{Storage, World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::limits::{NODE_TTL, REFORM_TIMEOUT};
use holdfast_types::{DiskId, Epoch, GroupId, Incarnation, NodeId, OpCount, OpNumber, SessionId, ShardId};
use holdfast_wire::evidence::{DiskEvidence, IncarnationRecord, JournalPositions, NodeEvidence, Risk};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::metadata::{MetadataError, Request, Response};

/// What a node reports: it crashed in each earlier incarnation, and holds the same operations of every group.
pub(super) fn evidence(node: &Storage, groups: impl Iterator<Item = GroupId>) -> Extensions {
    let Some(count) = node.holds else { return Extensions::default() };
    let earlier = (1..node.incarnation)
        .filter(|_| node.has_history)
        .map(|record| IncarnationRecord { incarnation: Incarnation(record), closed: false })
        .collect();
    let last = OpNumber { epoch: Epoch(1), count: OpCount(count) };
    let groups = groups.map(|group| (group, last)).collect();
    let disks = vec![DiskEvidence { disk: DiskId(0), earlier, groups }];
    let journal = node.journal.iter().map(|(incarnation, end)| ((DiskId(0), Incarnation(*incarnation)), *end));
    Extensions::default()
        .with(&NodeEvidence { map_seen: Default::default(), disks })
        .with(&JournalPositions(journal.collect()))
}

fn wait(world: &mut World) {
    world.run(ticks(NODE_TTL) + ticks(REFORM_TIMEOUT) + 40);
}

fn stop(world: &mut World, node: u64) {
    world.storage.get_mut(&node).unwrap().alive = false;
    wait(world);
}

fn restart(world: &mut World, node: u64, holds: Option<u64>) {
    let node = world.storage.get_mut(&node).unwrap();
    (node.alive, node.holds) = (true, holds);
    node.incarnation += 1;
}

/// The node and incarnation of each member in sync; the same in every group.
fn in_sync(world: &mut World) -> Vec<(u64, u64)> {
    wait(world);
    let views = world.map().views;
    assert!(views.iter().all(|view| view.in_sync == views[0].in_sync));
    views[0].in_sync.iter().map(|member| (member.node.0, member.incarnation.0)).collect()
}

fn recover(world: &mut World, from: Caller, risk: Risk) -> Result<Response, MetadataError> {
    world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, Request::RecoverGroups { risk })).result
}

#[test]
fn former_member_wins_over_a_restored_last_member() {
    let mut world = World::formed(3, 3);
    (1..=3).for_each(|node| stop(&mut world, node));
    (1..=3).for_each(|id| world.crash(id, id));
    (1..=3).for_each(|id| world.start(id));
    restart(&mut world, 3, Some(5));
    assert_eq!(in_sync(&mut world), [(3, 1)]);
    restart(&mut world, 2, Some(9));
    assert_eq!(in_sync(&mut world), [(2, 2)]);
    world.check();
}

#[test]
fn only_an_administrator_restarts_a_group_from_one_crashed_member() {
    let mut world = World::formed(3, 3);
    world.storage.values_mut().for_each(|node| node.alive = false);
    restart(&mut world, 1, Some(5));
    assert_eq!(in_sync(&mut world), [(1, 1), (2, 1), (3, 1)]);
    assert!(recover(&mut world, Caller::Storage(NodeId(1)), Risk::Unconfirmed).is_err());
    recover(&mut world, Caller::Admin, Risk::Unconfirmed).unwrap();
    assert_eq!(in_sync(&mut world), [(1, 2)]);
    world.check();
}

/// Every node has written up to position 100 in its first incarnation, and the leader has recorded that.
fn written(servers: u64, nodes: u64) -> World {
    let mut world = World::formed(servers, nodes);
    world.storage.values_mut().for_each(|node| node.journal = [(1, 100)].into());
    world.run(25);
    world
}

/// All nodes crash, and come back with their last incarnations ending at these positions.
fn restart_at(world: &mut World, ends: &[u64]) {
    for (id, end) in (1..).zip(ends) {
        let node = world.storage.get_mut(&id).unwrap();
        node.journal.insert(node.incarnation, *end);
        restart(world, id, Some(5));
    }
}

#[test]
fn disks_that_were_all_rolled_back_serve_only_after_the_loss_is_accepted() {
    for (nodes, restarts_servers) in [(3, false), (3, true), (1, false), (1, true)] {
        let mut world = written(3, nodes);
        let before = in_sync(&mut world);
        if restarts_servers {
            (1..=3).for_each(|id| world.crash(id, id));
            (1..=3).for_each(|id| world.start(id));
        }
        restart_at(&mut world, &vec![99; nodes as usize]);
        assert_eq!(in_sync(&mut world), before);
        // Neither later writes nor another restart hide the rollback.
        world.storage.values_mut().for_each(|node| _ = node.journal.insert(2, 500));
        wait(&mut world);
        restart_at(&mut world, &vec![500; nodes as usize]);
        recover(&mut world, Caller::Admin, Risk::Unconfirmed).unwrap();
        assert_eq!(in_sync(&mut world), before);
        let finding = world.finding("groups_need_recovery").expect("the groups wait");
        assert!(finding.action.ends_with("holdfast admin storage recover --accept-data-loss"), "{finding:?}");
        world.attach();
        recover(&mut world, Caller::Admin, Risk::DataLoss).unwrap();
        assert_eq!(in_sync(&mut world), [(nodes, 3)]);
        world.check();
    }
}

#[test]
fn the_disks_that_reach_their_positions_restart_a_group() {
    for (ends, whole) in [([100, 100, 120], &[(1, 2), (2, 2), (3, 2)][..]), ([99, 100, 99], &[(2, 2)])] {
        let mut world = written(1, 3);
        restart_at(&mut world, &ends);
        assert_eq!(in_sync(&mut world), whole);
        world.check();
    }
}

#[test]
fn an_idle_cluster_adds_nothing_to_its_log() {
    let mut world = written(3, 3);
    world.attach();
    world.run(100);
    let applied = |world: &World| world.core(1).shards().map(|shard| shard.applied);
    let before = applied(&world);
    world.run(100);
    assert_eq!(applied(&world), before);
}
