//! Tests of moving groups: lost replicas are rebuilt, nodes are drained and new nodes get their share. A move never
//! reduces the number of replicas.

use super::figures::{figure, is_long};
use super::{Storage, World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::limits::NODE_TTL;
use holdfast_types::{NodeId, SessionId, ShardId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::map::{ClusterMap, View};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const CLUSTER: ShardId = ShardId::CLUSTER;
const OUT_AFTER: Duration = Duration::from_secs(20);
const SECOND: u64 = ticks(Duration::from_secs(1));

/// A pool of 16 groups with three replicas that has been idle for a while.
pub(super) fn pool(nodes: u64) -> World {
    labelled(nodes, 3, |_| Vec::new())
}

/// The same in racks of two nodes.
fn racks(nodes: u64) -> World {
    labelled(nodes, 3, |node| vec![("rack".into(), format!("r{}", rack(node)))])
}

fn rack(node: u64) -> u64 {
    (node - 1) / 2
}

/// Whether no rack has two replicas of a group.
fn are_racks_apart(world: &World) -> bool {
    world.map().homes.iter().all(|homes| {
        let racks: BTreeSet<u64> = homes.iter().map(|place| rack(place.0.0)).collect();
        racks.len() == homes.len()
    })
}

fn labelled(nodes: u64, replicas: u32, labels: impl Fn(u64) -> Vec<(String, String)>) -> World {
    let mut world = World::new(3, nodes, |config| {
        (config.groups, config.replicas) = (16, replicas);
        config.out_after = OUT_AFTER;
        config.limits.moves_per_node = 4;
    });
    world.storage.iter_mut().for_each(|(id, node)| node.labels = labels(*id));
    world.until("formed", |world| world.leader(CLUSTER).is_some() && !world.map().views.is_empty());
    world.run(15 * SECOND);
    world
}

pub(super) fn place(world: &mut World, node: u64, place: StoragePlace) -> Result<Response, MetadataError> {
    world.admin(Request::PlaceStorage { node: NodeId(node), place })
}

fn rehomed(world: &World) -> u64 {
    world.core(world.leader(CLUSTER).unwrap()).counters().rehomed
}

/// Advances time while primaries resync their members. Returns the fewest in-sync members that any group had, and the
/// most members that any node was resyncing.
pub(super) fn work(world: &mut World, seconds: u64) -> (usize, usize) {
    let (mut fewest, mut most) = (usize::MAX, 0);
    for tick in 0..seconds * SECOND {
        world.tick();
        if world.leader(CLUSTER).is_none() {
            continue;
        }
        let now = world.map();
        fewest = now.views.iter().map(|view| view.in_sync.len()).min().unwrap().min(fewest);
        let mut catching: BTreeMap<NodeId, usize> = BTreeMap::new();
        now.views.iter().flat_map(|view| &view.syncing).for_each(|m| *catching.entry(m.node).or_default() += 1);
        most = catching.values().copied().max().unwrap_or(0).max(most);
        check_nodes(&now);
        if tick % 10 == 0 {
            promote(world, &now);
        }
    }
    (fewest, most)
}

/// Every running primary promotes its running members.
fn promote(world: &mut World, now: &ClusterMap) {
    for (group, view) in now.groups() {
        let incarnations = |world: &World, node: NodeId| world.storage.get(&node.0).is_some_and(|node| node.alive);
        let Some(member) = view.syncing.iter().copied().find(|member| incarnations(world, member.node)) else {
            continue;
        };
        if incarnations(world, view.primary.node)
            && let Some(leader) = world.leader(CLUSTER)
        {
            let request = Request::Promote { group, epoch: view.epoch, member };
            world.ask_as(leader, Caller::Storage(view.primary.node), envelope(CLUSTER, SessionId::NONE, request));
        }
    }
}

/// No node is in a view twice, and every member is on one of its group's disks.
fn check_nodes(map: &ClusterMap) {
    for (view, homes) in map.views.iter().zip(&map.homes) {
        let mut nodes: Vec<NodeId> = view.members().map(|member| member.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        assert_eq!(nodes.len(), view.members().count(), "{view:?}");
        assert!(view.members().all(|member| homes.contains(&(member.node, member.disk))), "{view:?} {homes:?}");
    }
}

fn homes_on(world: &World, node: u64) -> usize {
    world.map().homes.iter().filter(|homes| homes.iter().any(|place| place.0 == NodeId(node))).count()
}

fn is_in(view: &View, node: u64) -> bool {
    view.members().any(|member| member.node == NodeId(node))
}

#[test]
fn absent_nodes_replicas_are_rebuilt() {
    let mut world = pool(5);
    let had = homes_on(&world, 2);
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 18);
    assert_eq!((homes_on(&world, 2), rehomed(&world)), (had, 0), "not yet");
    let (fewest, most) = work(&mut world, 30);
    let moved = rehomed(&world);
    assert!(homes_on(&world, 2) == 0 && (had as u64..=had as u64 + 1).contains(&moved), "{moved} for {had}");
    assert!(fewest == 2 && most <= 4, "{fewest} {most}");
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3 && view.syncing.is_empty() && !is_in(view, 2)));
    let now = world.status();
    assert_eq!((now.groups_degraded, now.rebuild.lost, now.rebuild.under_way), (0, 0, 0));
    assert!(now.storage.iter().all(|node| node.given_up == (node.id == NodeId(2))));
    // Node 2 returns with no current replicas, and gets its share again.
    world.storage.get_mut(&2).unwrap().alive = true;
    let (fewest, _) = work(&mut world, 60);
    assert_eq!(fewest, 3);
    assert!((8..=11).contains(&homes_on(&world, 2)), "{}", homes_on(&world, 2));
    world.check();
}

#[test]
fn node_that_returns_in_time_keeps_its_groups() {
    let mut world = pool(4);
    let before = world.map().homes;
    for _ in 0..3 {
        world.storage.get_mut(&2).unwrap().alive = false;
        work(&mut world, 15);
        world.storage.get_mut(&2).unwrap().alive = true;
        work(&mut world, 15);
    }
    assert_eq!((world.map().homes, rehomed(&world)), (before, 0));
    world.check();
}

#[test]
fn no_rebuild_while_over_a_quarter_is_silent() {
    let mut world = pool(5);
    let before = world.map().homes;
    for node in [2, 3] {
        world.storage.get_mut(&node).unwrap().alive = false;
    }
    work(&mut world, 60);
    assert_eq!((world.map().homes, rehomed(&world)), (before, 0));
    // One node is back, so the other counts as an ordinary loss.
    world.storage.get_mut(&3).unwrap().alive = true;
    work(&mut world, 60);
    assert_eq!(homes_on(&world, 2), 0);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn failed_or_missing_disk_is_rebuilt() {
    let mut world = pool(5);
    world.storage.get_mut(&4).unwrap().failed = true;
    work(&mut world, 60);
    assert_eq!(homes_on(&world, 4), 0);
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn briefly_unavailable_disk_is_not_rebuilt() {
    let mut world = pool(5);
    let had = homes_on(&world, 4);
    world.storage.get_mut(&4).unwrap().diskless = true;
    work(&mut world, OUT_AFTER.as_secs() / 2);
    assert_eq!((homes_on(&world, 4), rehomed(&world)), (had, 0), "a mount that is late is no loss");
    world.storage.get_mut(&4).unwrap().diskless = false;
    work(&mut world, 2 * OUT_AFTER.as_secs());
    assert_eq!((homes_on(&world, 4), rehomed(&world)), (had, 0));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.storage.get_mut(&4).unwrap().diskless = true;
    work(&mut world, 3 * OUT_AFTER.as_secs());
    assert_eq!(homes_on(&world, 4), 0);
    world.check();
}

#[test]
fn draining_node_serves_until_its_data_has_moved() {
    let mut world = pool(5);
    let had = homes_on(&world, 2) as u64;
    place(&mut world, 2, StoragePlace::Draining).unwrap();
    work(&mut world, 1);
    let begun = world.status();
    assert!(begun.storage[1].leaving_of > 0 && begun.storage[1].place == StoragePlace::Draining);
    let (fewest, most) = work(&mut world, 60);
    assert_eq!((fewest, homes_on(&world, 2)), (3, 0), "no copy was missing for it");
    assert!(most <= 4 && (had..=had + 1).contains(&rehomed(&world)), "{most} {}", rehomed(&world));
    assert!(world.map().views.iter().all(|view| !is_in(view, 2)));
    assert_eq!(world.status().storage[1].leaving_of, 0);
    // The drained node is still in the pool, and gets groups again when an administrator puts it back in.
    assert!(world.map().nodes[&NodeId(2)].alive);
    place(&mut world, 2, StoragePlace::In).unwrap();
    let (fewest, _) = work(&mut world, 60);
    assert!(fewest == 3 && homes_on(&world, 2) >= 8);
    world.check();
}

#[test]
fn moves_continue_under_a_new_leader() {
    let mut world = pool(5);
    place(&mut world, 2, StoragePlace::Draining).unwrap();
    for round in 0..3 {
        work(&mut world, 3);
        let leader = world.leader(CLUSTER).unwrap();
        world.crash(leader, round);
        work(&mut world, 5);
        world.start(leader);
    }
    let (fewest, _) = work(&mut world, 90);
    assert_eq!((fewest, homes_on(&world, 2)), (3, 0));
    world.check();
}

#[test]
fn removed_node_is_gone_once_empty_and_cannot_return() {
    let mut world = pool(5);
    place(&mut world, 2, StoragePlace::Leaving { successor: None }).unwrap();
    let (fewest, _) = work(&mut world, 60);
    assert_eq!((fewest, homes_on(&world, 2)), (3, 0));
    assert!(!world.map().nodes.contains_key(&NodeId(2)));
    assert_eq!(world.status().storage_gone, [NodeId(2)]);
    world.storage.get_mut(&2).unwrap().incarnation = 2;
    work(&mut world, 20);
    assert!(!world.map().nodes.contains_key(&NodeId(2)) && homes_on(&world, 2) == 0);
    assert!(matches!(place(&mut world, 2, StoragePlace::In), Err(MetadataError::Invalid { .. })));
    // Four nodes are left, so only one more can be removed.
    place(&mut world, 3, StoragePlace::Leaving { successor: None }).unwrap();
    assert!(matches!(place(&mut world, 4, StoragePlace::Draining), Err(MetadataError::Invalid { .. })));
    let client =
        world.call(CLUSTER, SessionId::NONE, Request::PlaceStorage { node: NodeId(3), place: StoragePlace::In });
    assert!(matches!(client, Err(MetadataError::Denied { .. })));
    world.check();
}

#[test]
fn removed_dead_node_is_rebuilt_at_once() {
    let mut world = pool(5);
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, ticks(NODE_TTL) / SECOND + 1);
    place(&mut world, 2, StoragePlace::Leaving { successor: None }).unwrap();
    work(&mut world, 14);
    assert!(!world.map().nodes.contains_key(&NodeId(2)));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    world.check();
}

#[test]
fn node_is_replaced_once_its_successor_registers() {
    let mut world = pool(3);
    place(&mut world, 2, StoragePlace::Leaving { successor: Some(NodeId(4)) }).unwrap();
    work(&mut world, 20);
    assert_eq!((homes_on(&world, 2), rehomed(&world)), (16, 0), "it waits");
    world.storage.insert(4, Storage::new());
    let (fewest, _) = work(&mut world, 90);
    assert_eq!((fewest, homes_on(&world, 2), homes_on(&world, 4)), (3, 0, 16));
    assert!(!world.map().nodes.contains_key(&NodeId(2)));
    world.check();
}

#[test]
fn a_new_node_gets_its_share_and_nothing_else_moves() {
    let mut world = pool(4);
    world.storage.insert(5, Storage::new());
    let (fewest, most) = work(&mut world, 90);
    assert!(fewest == 3 && most <= 4, "{fewest} {most}");
    let share = 16 * 3 / 5;
    assert!(homes_on(&world, 5).abs_diff(share) <= 1 && rehomed(&world) <= share as u64 + 1, "{}", rehomed(&world));
    for node in 1..=4 {
        assert!((9..=11).contains(&homes_on(&world, node)), "{node}: {}", homes_on(&world, node));
    }
    let leads = world.map().views.iter().filter(|view| view.primary.node == NodeId(5)).count();
    assert!(leads > 0, "it leads some of them");
    world.check();
}

#[test]
fn moves_to_a_dying_node_are_redirected() {
    let mut world = pool(5);
    place(&mut world, 1, StoragePlace::Draining).unwrap();
    // No member is promoted yet.
    world.run(3 * SECOND);
    let syncing = world.map().views.iter().flat_map(|view| view.syncing.clone()).map(|member| member.node).next();
    let dies = syncing.expect("a member is syncing").0;
    world.storage.get_mut(&dies).unwrap().alive = false;
    work(&mut world, 90);
    assert_eq!((homes_on(&world, 1), homes_on(&world, dies)), (0, 0));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3 && view.syncing.is_empty()));
    world.check();
}

#[test]
fn racks_are_kept_apart_when_a_node_is_lost() {
    let mut world = racks(6);
    assert!(are_racks_apart(&world));
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 90);
    assert!(are_racks_apart(&world) && homes_on(&world, 2) == 0 && homes_on(&world, 1) == 16);
    world.check();
}

#[test]
fn absent_rack_is_replaced_until_it_returns() {
    let mut world = racks(6);
    (1..=2).for_each(|node| world.storage.get_mut(&node).unwrap().alive = false);
    work(&mut world, 90);
    assert_eq!((homes_on(&world, 1), homes_on(&world, 2)), (0, 0), "a third of the pool, and one loss");
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 3));
    (1..=2).for_each(|node| world.storage.get_mut(&node).unwrap().alive = true);
    work(&mut world, 120);
    assert!(are_racks_apart(&world) && homes_on(&world, 1) > 0);
    world.check();
    // Two silent nodes in different racks suggest a network fault near the leader, so it moves no group.
    let mut world = racks(6);
    let before = world.map().homes;
    [1, 3].into_iter().for_each(|node| world.storage.get_mut(&node).unwrap().alive = false);
    work(&mut world, 60);
    assert_eq!((world.map().homes, rehomed(&world)), (before, 0));
    world.check();
}

#[test]
fn three_node_pool_rebuilds_one_lost_node_but_not_two() {
    let mut world = labelled(3, 2, |_| Vec::new());
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 10);
    assert!(world.status().groups_waiting > 0, "writes need both copies");
    work(&mut world, 50);
    assert_eq!((homes_on(&world, 2), world.status().groups_waiting), (0, 0));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 2 && !is_in(view, 2)));
    world.storage.get_mut(&3).unwrap().alive = false;
    work(&mut world, 60);
    assert!(world.status().storage.iter().all(|node| node.given_up == (node.id == NodeId(2))));
    world.check();
}

#[test]
fn node_lost_during_a_drain_is_rebuilt() {
    let mut world = labelled(4, 2, |_| Vec::new());
    place(&mut world, 1, StoragePlace::Draining).unwrap();
    work(&mut world, 5);
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 120);
    assert_eq!((homes_on(&world, 1), homes_on(&world, 2)), (0, 0));
    assert!(world.map().views.iter().all(|view| view.in_sync.len() == 2));
    world.check();
}

#[test]
fn bytes_left_count_once_and_are_few_after_a_short_absence() {
    let mut world = pool(4);
    const GIB: u64 = 1 << 30;
    let had = homes_on(&world, 2) as u64;
    for node in 1..=4 {
        let stored = homes_on(&world, node) as u64 * GIB;
        world.storage.get_mut(&node).unwrap().stored = stored;
    }
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 6);
    let away = world.status();
    assert!(away.groups_degraded > 0);
    assert_eq!((away.rebuild.copies_left(), away.rebuild.bytes_left), (0, 0), "it is waited for");
    // Node 2 is back, but its members have not been promoted yet.
    world.storage.get_mut(&2).unwrap().alive = true;
    world.run(3 * SECOND);
    let back = world.status().rebuild;
    assert_eq!((u64::from(back.under_way), back.copies_left(), back.bytes_left), (had, had, 0));
    work(&mut world, 15);
    assert_eq!(world.status().rebuild.copies_left(), 0);
    // This time node 2 stays down.
    world.storage.get_mut(&2).unwrap().alive = false;
    let mut given_up = Default::default();
    world.until("it is given up", |world| {
        given_up = world.status().rebuild;
        given_up.lost > 0
    });
    assert_eq!((given_up.copies_left(), given_up.bytes_left), (had, had * GIB));
    for _ in 0..20 {
        work(&mut world, 1);
        assert!(world.status().rebuild.copies_left() <= had);
    }
    world.check();
}

/// Measures the leader's CPU time with a thousand nodes and the maximum number of groups if `HOLDFAST_TEST_LONG=1`,
/// otherwise with a tenth.
#[test]
#[expect(clippy::disallowed_methods, reason = "the leader's own time is what is printed")]
fn leader_handles_node_loss_in_a_large_pool() {
    let nodes = if is_long() { 1000 } else { 100 };
    let mut world = World::new(1, nodes, |config| {
        config.groups = if nodes == 1000 { 65_536 } else { 4096 };
        config.out_after = Duration::from_secs(5);
    });
    // A real node sends no evidence of groups that are in sync. These would each list every group of the pool.
    world.storage.values_mut().for_each(|node| node.holds = None);
    world.until("formed", |world| world.leader(CLUSTER).is_some() && !world.map().views.is_empty());
    world.run(15 * SECOND);
    let second = |what: &str, world: &mut World, seconds: u64| {
        let mut longest = Duration::ZERO;
        let begun = std::time::Instant::now();
        for _ in 0..seconds * SECOND {
            let tick = std::time::Instant::now();
            world.tick();
            longest = longest.max(tick.elapsed());
        }
        let each = begun.elapsed() / seconds as u32;
        figure(&format!("{what}: {each:?} for each second, {longest:?} the longest tick"));
    };
    second("at rest", &mut world, 10);
    let silent = nodes / 50;
    (1..=silent).for_each(|node| world.storage.get_mut(&node).unwrap().alive = false);
    second(&format!("{silent} of {nodes} nodes fall silent, and are given up"), &mut world, 10);
    figure(&format!("{} homes have moved", rehomed(&world)));
    assert!(rehomed(&world) > 0);
}

#[test]
fn nothing_moves_to_a_disk_that_is_nearly_full() {
    let mut world = pool(5);
    world.storage.get_mut(&3).unwrap().free = 1 << 30;
    let had = homes_on(&world, 3);
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 60);
    assert_eq!((homes_on(&world, 2), homes_on(&world, 3)), (0, had));
    world.check();
}
