//! Tests of what a mount gets of the cluster map, and when.

use super::{World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::{MapVersion, SessionId, ShardId};
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::{Request, Response};
use std::sync::Arc;
use std::time::Duration;

const CLUSTER: ShardId = ShardId::CLUSTER;
const PATIENCE: Duration = Duration::from_secs(10);

fn ask(world: &mut World, have: MapVersion, wait: bool) -> u64 {
    let request = envelope(CLUSTER, SessionId::NONE, Request::GetMap { have, wait });
    let asked = world.ask_until(world.leader(CLUSTER).unwrap(), Caller::Client, request, PATIENCE);
    world.deliver();
    asked
}

fn update(world: &mut World, asked: u64) -> MapUpdate {
    match world.take(asked).map(|answer| answer.result) {
        Some(Ok(Response::Map(update))) => update,
        other => panic!("no map: {other:?}"),
    }
}

fn whole(world: &mut World, wait: bool) -> Arc<ClusterMap> {
    let asked = ask(world, MapVersion(0), wait);
    let MapUpdate::Full(map) = update(world, asked) else { panic!("no whole map") };
    map
}

#[test]
fn mounts_share_one_map_without_sessions_and_a_tool_gets_them() {
    let mut world = World::formed(3, 3);
    world.open(Default::default());
    let first = whole(&mut world, true);
    world.open(Default::default());
    assert!(first.sessions.is_empty() && Arc::ptr_eq(&first, &whole(&mut world, true)));
    assert_eq!(whole(&mut world, false).sessions.len(), 2);
}

#[test]
fn the_leader_keeps_a_whole_map_only_until_it_is_outdated() {
    let mut world = World::formed(3, 3);
    let map = Arc::downgrade(&whole(&mut world, false));
    assert!(map.upgrade().is_some());
    world.open(Default::default());
    assert!(map.upgrade().is_none());
}

#[test]
fn only_a_change_of_routes_ends_a_mounts_wait() {
    let mut world = World::new(3, 3, |config| config.limits.map_deltas = 4).when_formed();
    let mut mine = (*whole(&mut world, true)).clone();
    let asked = ask(&mut world, mine.version, true);
    for _ in 0..10 {
        world.open(Default::default());
    }
    assert!(world.answer(asked).is_none());
    world.storage.get_mut(&2).unwrap().incarnation += 1;
    world.run(12);
    let MapUpdate::Delta(delta) = update(&mut world, asked) else { panic!("the sessions have displaced the deltas") };
    assert!(delta.changes_routes() && delta.sessions_opened.is_empty() && mine.apply(&delta));
    let asked = ask(&mut world, mine.version, false);
    if let MapUpdate::Delta(rest) = update(&mut world, asked) {
        assert!(mine.apply(&rest));
    }
    assert_eq!((&mine.nodes, &mine.views), (&world.map().nodes, &world.map().views));
}

#[test]
fn a_wait_ends_with_a_version_that_restarted_servers_know() {
    let mut world = World::formed(1, 3);
    let first = whole(&mut world, true).version;
    let asked = ask(&mut world, first, true);
    world.open(Default::default());
    world.run(ticks(PATIENCE));
    let MapUpdate::Delta(delta) = update(&mut world, asked) else { panic!("no delta") };
    assert!(!delta.changes_routes() && delta.to == world.map().version);
    holdfast_store::Table::persist(&world.table(1, CLUSTER)).unwrap();
    world.crash(1, 1);
    world.start(1);
    world.until("it leads", |world| world.leader(CLUSTER).is_some());
    world.run(4);
    let (current, old) = (ask(&mut world, delta.to, false), ask(&mut world, first, false));
    assert_eq!(update(&mut world, current), MapUpdate::Unchanged);
    assert!(matches!(update(&mut world, old), MapUpdate::Full(_)), "it cannot know what has changed before its start");
}
