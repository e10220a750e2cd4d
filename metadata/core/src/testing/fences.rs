//! Tests that a fence is reported complete only once every storage node refuses the session.

use super::{World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::limits::{DRIFT_MARGIN, NODE_TTL};
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::metadata::{ClientRecord, Request, Response};
use std::time::Duration;

const CLUSTER: ShardId = ShardId::CLUSTER;

pub(super) fn begin_fence(world: &mut World, session: SessionId) -> u64 {
    let leader = world.leader(CLUSTER).unwrap();
    let request = envelope(CLUSTER, SessionId::NONE, Request::FenceSession { session });
    world.ask_until(leader, Caller::Admin, request, Duration::from_secs(60))
}

#[test]
fn a_fence_waits_for_every_storage_node() {
    let mut world = World::formed(3, 3);
    let (session, _) = world.attach();
    world.storage.get_mut(&3).unwrap().deaf = true;
    let request = begin_fence(&mut world, session);
    world.run(100);
    assert!(world.answer(request).is_none(), "one node is up and has not acknowledged");
    world.storage.get_mut(&3).unwrap().deaf = false;
    world.run(12);
    let Ok(Response::Fenced { version }) = world.take(request).unwrap().result else { panic!() };
    assert!(world.storage.values().all(|node| node.acknowledged >= version));
    // A repeated request gets the same result.
    let again = begin_fence(&mut world, session);
    world.run(12);
    assert!(matches!(world.take(again).unwrap().result, Ok(Response::Fenced { .. })));
    // Shard 1 learns of it without a request.
    world.run(60);
    let over =
        world.call(ShardId::VOLUMES, session, Request::Renew { seen: 0, wait: false, recalled: 0, unused: Vec::new() });
    assert!(matches!(over, Err(holdfast_wire::metadata::MetadataError::SessionEnded { .. })));
    world.check();
}

#[test]
fn a_stuck_write_delays_only_the_fences_of_its_volume() {
    let mut world = World::formed(3, 3);
    let other = super::credentials::new_volume(&mut world, Caller::Admin, "other").id;
    let (session, _) = world.attach();
    let volume = world.map().session(session).unwrap().volume;
    let node = world.storage.get_mut(&3).unwrap();
    (node.deaf, node.stuck) = (true, Some(volume));
    let request = begin_fence(&mut world, session);
    world.run(100);
    assert!(world.answer(request).is_none());
    world.storage.get_mut(&3).unwrap().stuck = Some(other);
    world.run(12);
    assert!(matches!(world.take(request).unwrap().result, Ok(Response::Fenced { .. })));
    // The takeover completes, too.
    assert!(world.attach().1);
    world.check();
}

#[test]
fn waiter_gets_the_volume_once_its_holder_is_fenced() {
    let mut world = World::formed(3, 3);
    let (held, holds_volume) = world.attach();
    assert!(holds_volume);
    let client = ClientRecord::default();
    let (second, volume) = world.open(client.clone());
    let attach = Request::Attach { volume, client, read_only: false };
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let waits =
        world.ask_until(leader, Caller::Client, envelope(ShardId::VOLUMES, second, attach), Duration::from_secs(60));
    world.run(20);
    assert!(world.answer(waits).is_none(), "the first one has not stopped caching");
    let trust = |world: &mut World| {
        let of = |session: &SessionStatus| (session.id == held).then(|| session.state.clone());
        world.status().sessions.iter().find_map(of)
    };
    assert_eq!(trust(&mut world), Some(SessionState::Attached { holds_volume: true }));
    begin_fence(&mut world, held);
    // Here storage nodes acknowledge maps in their heartbeats.
    let begun = world.now;
    world.until("it is let in", |world| world.answer(waits).is_some());
    assert!(world.now.since(begun) < Duration::from_millis(800), "{:?}", world.now.since(begun));
    assert!(matches!(world.take(waits).unwrap().result, Ok(Response::Attached { holds_volume: true, .. })));
    assert_eq!(trust(&mut world), None);
    world.check();
}

#[test]
fn dead_node_delays_a_fence_until_its_peers_see_it_removed() {
    let mut world = World::formed(3, 3);
    let (session, _) = world.attach();
    world.storage.get_mut(&3).unwrap().alive = false;
    let request = begin_fence(&mut world, session);
    world.run(ticks(NODE_TTL) - 20);
    assert!(world.answer(request).is_none());
    // The node is removed from its views, but one peer has not seen that map.
    world.storage.get_mut(&2).unwrap().deaf = true;
    world.run(100);
    let map = world.core(world.leader(CLUSTER).unwrap()).map();
    assert!(map.views.iter().all(|view| view.in_sync.len() == 2));
    assert!(world.answer(request).is_none());
    world.storage.get_mut(&2).unwrap().deaf = false;
    world.run(12);
    assert!(matches!(world.take(request).unwrap().result, Ok(Response::Fenced { .. })));
}

#[test]
fn a_node_that_may_acknowledge_alone_is_waited_for() {
    let mut world = World::new(3, 1, |config| config.replicas = 1);
    let (session, _) = world.attach();
    world.storage.get_mut(&1).unwrap().alive = false;
    let begin = world.now;
    let request = begin_fence(&mut world, session);
    world.until("time is enough", |world| world.answer(request).is_some());
    let waited = world.now.since(begin);
    assert!(waited + Duration::from_millis(600) >= NODE_TTL + DRIFT_MARGIN, "{waited:?}");
}

#[test]
fn new_leader_completes_a_pending_fence() {
    let mut world = World::formed(3, 3);
    let (first, _) = world.attach();
    world.storage.get_mut(&3).unwrap().deaf = true;
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let detach = envelope(ShardId::VOLUMES, first, Request::Detach);
    world.ask_until(leader, Caller::Client, detach, Duration::from_secs(60));
    world.run(20);
    for shard in [ShardId::VOLUMES, CLUSTER] {
        let leader = world.leader(shard).unwrap();
        world.crash(leader, 1);
        world.until("another leads", |world| {
            world.leader(shard).is_some() && world.leader(ShardId::VOLUMES).is_some() && world.leader(CLUSTER).is_some()
        });
        world.run(30);
        world.start(leader);
        world.run(30);
    }
    world.storage.get_mut(&3).unwrap().deaf = false;
    let (_, holds_volume) = world.attach();
    assert!(holds_volume);
    let map = world.core(world.leader(CLUSTER).unwrap()).map();
    assert!(!map.sessions.contains_key(&first));
    world.check();
}
