//! The feature level: where a cluster starts, when the level may rise, and what happens to older servers afterwards.

use super::{World, envelope, name, outcome};
use crate::api::{Caller, Input};
use holdfast_types::{InodeId, NodeId, ServerId, SessionId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, RenameMode};

/// Tells every server which build a peer runs.
pub(super) fn connect(world: &mut World, from: Caller, build: Build) {
    (1..=3).for_each(|id| world.step(id, Input::Connected { from, build }));
}

/// A cluster that was formed while storage node 3 ran release 0.1.0. All its other members run this build.
pub(super) fn mixed() -> World {
    formed_with(Build::RELEASE_0_1)
}

/// A cluster that was formed while storage node 3 ran `release`.
pub(super) fn formed_with(release: Build) -> World {
    let mut world = World::new(3, 3, |_| {});
    for id in 1..=3 {
        connect(&mut world, Caller::Server(ServerId(id)), Build::THIS);
        connect(&mut world, Caller::Storage(NodeId(id)), if id == 3 { release } else { Build::THIS });
    }
    world.when_formed()
}

pub(super) fn finalize(world: &mut World, from: Caller, to: Level) -> Result<Response, MetadataError> {
    world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, Request::RaiseLevel { to })).result
}

/// Asserts that the leader does not apply a mount's mutation, and lets the mount try again once it has reached `level`.
pub(super) fn assert_awaits_level(world: &mut World, session: SessionId, mutation: Mutation, level: Level) {
    let (leader, envelope) = (world.leader(ShardId::VOLUMES).unwrap(), world.mutation(session, mutation));
    let request = world.ask_as(leader, Caller::Client, envelope);
    let result = world.take(request).expect("answered at once").result;
    let wanted = format!("needs feature level {level}");
    assert!(matches!(&result, Err(MetadataError::Unavailable { reason }) if reason.contains(&wanted)), "{result:?}");
}

fn refusal(world: &mut World) -> String {
    finalize(world, Caller::Admin, Level::V2).expect_err("the level stays").to_string()
}

/// Asserts that both shards and the map are at this level on every server.
fn assert_level(world: &mut World, level: Level) {
    world.check();
    for core in (1..=3).map(|id| world.core(id)) {
        assert_eq!([core.level(), core.volumes.machine.level(), core.map().level()], [level; 3]);
    }
}

#[test]
fn new_cluster_starts_at_the_newest_common_level() {
    assert_level(&mut World::formed(3, 3), Level::NEWEST);
    assert_level(&mut mixed(), Level::V1);
}

#[test]
fn the_newest_level_is_reached_from_every_release() {
    for release in [Build::RELEASE_0_1, Build::RELEASE_0_2, Build::RELEASE_0_3, Build::RELEASE_0_4, Build::RELEASE_0_5]
    {
        let mut world = formed_with(release);
        assert!(finalize(&mut world, Caller::Admin, Level::NEWEST).is_err());
        assert_level(&mut world, release.highest);
        connect(&mut world, Caller::Storage(NodeId(3)), Build::THIS);
        world.run(100);
        assert_eq!(finalize(&mut world, Caller::Admin, Level::NEWEST), Ok(Response::Done));
        world.run(100);
        assert_level(&mut world, Level::NEWEST);
    }
}

#[test]
fn level_rises_only_when_all_servers_are_up_and_upgraded() {
    let mut world = mixed();
    assert!(refusal(&mut world).contains("storage node 3 runs holdfast 0.1.0"));
    connect(&mut world, Caller::Storage(NodeId(3)), Build::THIS);
    let follower = world.leader(ShardId::CLUSTER).unwrap() % 3 + 1;
    world.isolated.insert(follower);
    world.storage.get_mut(&2).unwrap().alive = false;
    world.run(200);
    let said = refusal(&mut world);
    assert!(said.contains(&format!("metadata server {follower} is unreachable")), "{said}");
    assert!(said.contains("storage node 2 is unreachable"), "{said}");
    world.isolated.clear();
    world.storage.get_mut(&2).unwrap().alive = true;
    world.run(100);
    assert!(matches!(finalize(&mut world, Caller::Client, Level::V2), Err(MetadataError::Denied { .. })));
    assert!(finalize(&mut world, Caller::Admin, Level(Level::NEWEST.0 + 1)).is_err());
    assert_level(&mut world, Level::V1);
    for to in [Level::V2, Level::V2, Level::V1] {
        assert_eq!(finalize(&mut world, Caller::Admin, to), Ok(Response::Done));
    }
    for id in 1..=3 {
        world.run(10);
        world.crash(id, id);
        world.start(id);
    }
    world.run(200);
    assert_level(&mut world, Level::V2);
}

#[test]
fn a_dead_node_that_is_being_replaced_does_not_hold_the_level_down() {
    let mut world = formed_with(Build::RELEASE_0_2);
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(100);
    assert!(finalize(&mut world, Caller::Admin, Level::V3).is_err());
    let place = holdfast_wire::admin::StoragePlace::Leaving { successor: Some(NodeId(4)) };
    world.admin(Request::PlaceStorage { node: NodeId(3), place }).unwrap();
    assert_eq!(finalize(&mut world, Caller::Admin, Level::V3), Ok(Response::Done));
}

#[test]
fn a_whiteout_is_retried_until_shard_1_reaches_the_new_level() {
    let mut world = mixed();
    let ((session, _), root) = (world.attach(), InodeId::ROOT);
    world.create(session, root, "f", NewNode::File);
    connect(&mut world, Caller::Storage(NodeId(3)), Build::THIS);
    world.run(100);
    let [first, second] = [ShardId::CLUSTER, ShardId::VOLUMES].map(|shard| world.leader(shard).unwrap());
    let raise = envelope(ShardId::CLUSTER, SessionId::NONE, Request::RaiseLevel { to: Level::V2 });
    world.ask_as(first, Caller::Admin, raise);
    world.deliver_while(|world| world.core(second).level() < Level::V2);
    assert_eq!([world.core(second).level(), world.core(second).volumes.machine.level()], [Level::V2, Level::V1]);
    let mode = RenameMode::Whiteout { replace: true, uid: 0, gid: 0 };
    let rename = Mutation::Rename {
        from_parent: root,
        from_name: name("f"),
        to_parent: root,
        to_name: name("g"),
        mode,
        open: None,
    };
    let rename = world.mutation(session, rename);
    let request = world.ask_as(second, Caller::Client, rename.clone());
    let early = world.take(request).expect("refused at once").result;
    assert!(matches!(early, Err(MetadataError::Unavailable { .. })), "{early:?}");
    outcome(world.call_as(Caller::Client, rename)).expect("the retry succeeds");
}

#[test]
fn old_servers_are_excluded_at_level_2() {
    let mut world = World::formed(3, 3);
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    let follower = leader % 3 + 1;
    connect(&mut world, Caller::Storage(NodeId(3)), Build::RELEASE_0_1);
    connect(&mut world, Caller::Server(ServerId(follower)), Build::RELEASE_0_1);
    world.run(200);
    assert!(!world.map().nodes[&NodeId(3)].alive);
    assert!(!world.core(leader).cluster.hears(follower));
}
