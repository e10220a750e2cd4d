//! Tests that a dead process leaves its views as soon as two peers find its port closed, and a frozen one soon after.

use super::{World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::limits::{NODE_HEARTBEAT, NODE_SUSPECT_AFTER, NODE_TTL};
use holdfast_types::{DiskId, Incarnation, MemberId, NodeId, SessionId, ShardId};
use holdfast_wire::metadata::{Request, Response};

const CLUSTER: ShardId = ShardId::CLUSTER;
/// Enough for a command to be committed and applied.
const SOON: u64 = 6;

fn report(world: &mut World, node: u64, incarnation: u64, reporter: u64) {
    let incarnations = vec![(DiskId(0), Incarnation(incarnation))];
    let request = Request::ReportGone { node: NodeId(node), incarnations, reporter: NodeId(reporter) };
    let answer = world.call_as(Caller::Storage(NodeId(reporter)), envelope(CLUSTER, SessionId::NONE, request));
    assert_eq!(answer.result, Ok(Response::Done));
}

/// The number of views in which a node is in sync or syncing.
fn views_of(world: &World, node: u64) -> usize {
    let map = world.core(world.leader(CLUSTER).unwrap()).map();
    map.views.iter().filter(|view| view.members().any(|member| member.node == NodeId(node))).count()
}

#[test]
fn two_closed_port_reports_remove_a_node_at_once() {
    let mut world = World::formed(3, 3);
    let all = views_of(&world, 2);
    world.storage.get_mut(&2).unwrap().alive = false;
    report(&mut world, 2, 1, 1);
    world.run(SOON);
    assert_eq!(views_of(&world, 2), all, "one report removes no node");
    report(&mut world, 2, 1, 1);
    world.run(SOON);
    assert_eq!(views_of(&world, 2), all, "nor when it says so twice");
    report(&mut world, 2, 1, 3);
    world.run(SOON);
    assert_eq!(views_of(&world, 2), 0);
    assert!(world.storage[&1].alive && ticks(NODE_TTL) > 4 * SOON, "silence has not told yet");
    // It returns at once with a new incarnation.
    let node = world.storage.get_mut(&2).unwrap();
    (node.alive, node.incarnation) = (true, 2);
    world.run(ticks(NODE_HEARTBEAT) + 2 * SOON);
    assert_eq!(views_of(&world, 2), all);
    world.check();
}

#[test]
fn one_report_suffices_after_a_missed_heartbeat() {
    let mut world = World::formed(3, 3);
    world.storage.get_mut(&2).unwrap().alive = false;
    world.run(2 * ticks(NODE_HEARTBEAT));
    assert_ne!(views_of(&world, 2), 0);
    report(&mut world, 2, 1, 3);
    world.run(SOON);
    assert_eq!(views_of(&world, 2), 0);
    world.check();
}

#[test]
fn falsely_reported_node_returns_quickly() {
    let mut world = World::formed(3, 3);
    let all = views_of(&world, 2);
    // Reports about another incarnation, or from the node itself, are ignored.
    [1, 3].into_iter().for_each(|reporter| report(&mut world, 2, 7, reporter));
    [2, 2].into_iter().for_each(|reporter| report(&mut world, 2, 1, reporter));
    world.run(SOON);
    assert_eq!(views_of(&world, 2), all);
    // Both reports are wrong. An immediate heartbeat may have been sent before the node died; a later one proves that
    // it runs.
    [1, 3].into_iter().for_each(|reporter| report(&mut world, 2, 1, reporter));
    world.run(SOON);
    assert_eq!(views_of(&world, 2), 0);
    world.run(3 * ticks(NODE_HEARTBEAT));
    assert_eq!(views_of(&world, 2), all);
    // The node is running, so repeated reports do not remove it again.
    [1, 3].into_iter().for_each(|reporter| report(&mut world, 2, 1, reporter));
    world.run(SOON);
    assert_eq!(views_of(&world, 2), all);
    // A report from a node that is itself down does not count.
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(ticks(NODE_TTL) + 4 * SOON);
    report(&mut world, 2, 1, 3);
    report(&mut world, 2, 1, 1);
    world.run(SOON);
    assert_eq!(views_of(&world, 2), all);
    world.check();
}

/// Node 2 falls silent for `silent_ticks`, and then node 3 reports it. Returns whether it leaves its views.
fn leaves_when_reported_unresponsive(world: &mut World, silent_ticks: u64) -> bool {
    world.storage.get_mut(&2).unwrap().alive = false;
    world.run(silent_ticks);
    let member = MemberId { node: NodeId(2), disk: DiskId(0), incarnation: Incarnation(1) };
    let request = Request::ReportUnresponsive { member, reporter: NodeId(3) };
    world.call_as(Caller::Storage(NodeId(3)), envelope(CLUSTER, SessionId::NONE, request));
    world.run(SOON);
    views_of(world, 2) == 0
}

fn thaw(world: &mut World) {
    world.storage.get_mut(&2).unwrap().alive = true;
    world.until("it is back", |world| views_of(world, 2) > 0);
}

#[test]
fn an_unresponsive_node_leaves_once_it_has_missed_a_heartbeat() {
    let mut world = World::formed(3, 3);
    assert!(!leaves_when_reported_unresponsive(&mut world, 0));
    assert!(leaves_when_reported_unresponsive(&mut world, ticks(NODE_SUSPECT_AFTER)));
    world.run(ticks(NODE_TTL));
    thaw(&mut world);
    assert!(leaves_when_reported_unresponsive(&mut world, ticks(NODE_SUSPECT_AFTER)), "the first report was right");
    world.check();
}

#[test]
fn an_unresponsive_node_stays_if_its_groups_could_not_write_without_it() {
    let mut world = World::formed(3, 3);
    world.storage.get_mut(&1).unwrap().alive = false;
    world.run(ticks(NODE_TTL) + 4 * SOON);
    assert!(!leaves_when_reported_unresponsive(&mut world, ticks(NODE_SUSPECT_AFTER)));
}

#[test]
fn after_a_needless_removal_only_the_heartbeat_timeout_counts() {
    let mut world = World::formed(3, 3);
    assert!(leaves_when_reported_unresponsive(&mut world, ticks(NODE_SUSPECT_AFTER)));
    thaw(&mut world);
    assert!(!leaves_when_reported_unresponsive(&mut world, ticks(NODE_SUSPECT_AFTER)));
    world.run(ticks(NODE_TTL));
    assert_eq!(views_of(&world, 2), 0);
}

/// The leader is lost when node 2 has been silent for `silent_ticks`. Returns when its successor is elected.
fn lose_leader(world: &mut World, silent_ticks: Option<u64>) {
    world.copies_heartbeats = true;
    world.run(ticks(NODE_HEARTBEAT));
    world.storage.get_mut(&2).unwrap().alive = silent_ticks.is_none();
    world.run(silent_ticks.unwrap_or(0));
    world.crash(world.leader(CLUSTER).unwrap(), 1);
    world.until("a successor leads", |world| world.leader(CLUSTER).is_some());
}

/// Whether a new leader believes a report on node 2 before it has led for as long as a report needs.
fn is_believed_at_once(world: &mut World) -> bool {
    let member = MemberId { node: NodeId(2), disk: DiskId(0), incarnation: Incarnation(1) };
    for _ in 0..ticks(NODE_SUSPECT_AFTER) - 2 {
        let request = envelope(CLUSTER, SessionId::NONE, Request::ReportUnresponsive { member, reporter: NodeId(3) });
        world.ask_as(world.leader(CLUSTER).unwrap(), Caller::Storage(NodeId(3)), request);
        world.run(1);
    }
    views_of(world, 2) == 0
}

#[test]
fn a_new_leader_counts_the_heartbeats_that_it_missed_as_a_follower() {
    let mut world = World::formed(3, 3);
    lose_leader(&mut world, Some(0));
    assert!(is_believed_at_once(&mut world));
    world.check();

    let mut world = World::formed(3, 3);
    lose_leader(&mut world, None);
    assert!(!is_believed_at_once(&mut world), "its heartbeats arrive");
}

#[test]
fn the_heartbeat_timeout_counts_from_the_election() {
    let mut world = World::formed(3, 3);
    lose_leader(&mut world, Some(ticks(NODE_HEARTBEAT)));
    world.run(ticks(NODE_TTL) - 2);
    assert!(views_of(&world, 2) > 0);
    world.run(SOON);
    assert_eq!(views_of(&world, 2), 0);
}

#[test]
fn a_revocation_passes_no_node_for_its_silence_before_the_election() {
    let mut world = World::formed(3, 3);
    super::credentials::issue(&mut world, "reader", holdfast_wire::credential::Scope::Observer);
    lose_leader(&mut world, Some(0));
    let request = envelope(CLUSTER, SessionId::NONE, Request::RevokeCredential { name: "reader".into() });
    world.run(1);
    let revoking = world.ask_until(world.leader(CLUSTER).unwrap(), Caller::Admin, request, NODE_TTL * 4);
    let member = MemberId { node: NodeId(2), disk: DiskId(0), incarnation: Incarnation(1) };
    for _ in 0..ticks(NODE_SUSPECT_AFTER) - 3 {
        let report = envelope(CLUSTER, SessionId::NONE, Request::ReportUnresponsive { member, reporter: NodeId(3) });
        world.ask_as(world.leader(CLUSTER).unwrap(), Caller::Storage(NodeId(3)), report);
        // The other nodes acknowledge each map at once.
        world.heartbeats();
        world.run(1);
    }
    assert_eq!((views_of(&world, 2), world.answer(revoking)), (0, None));
    world.run(SOON);
    assert!(world.take(revoking).unwrap().result.is_ok());
}
