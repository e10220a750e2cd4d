//! The feature level: where a cluster starts, the gate before an older one, when the level may rise, and what happens
//! to older servers afterwards.

use super::sessions::renew;
use super::{World, envelope, outcome};
use crate::api::{Caller, Input};
use crate::command::{ClusterCommand, Command, VolumesCommand};
use holdfast_types::{InodeId, NodeId, ServerId, SessionId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{ClientRecord, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode};

/// Tells every server which build a peer runs.
pub(super) fn connect(world: &mut World, from: Caller, build: Build) {
    (1..=3).for_each(|id| world.step(id, Input::Connected { from, build }));
}

/// A cluster that was formed while storage node 3 ran the previous release. All its other members run this build.
fn mixed() -> World {
    formed_with(Build::RELEASE_0_5)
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

/// Attaches a session with the commands of release 0.1.0, past the leaders of a cluster with one server.
pub(super) fn unowned_session(world: &mut World, volume: &str) -> SessionId {
    let client = ClientRecord::default();
    let open = ClusterCommand::OpenSession {
        volume: volume.into(),
        client: client.clone(),
        read_only: false,
        nonce: volume.len() as _,
    };
    let core = world.servers.get_mut(&1).and_then(|server| server.core.as_mut()).unwrap();
    core.cluster.propose(u64::MAX, Command::Cluster(open));
    world.tick();
    let machine = &world.core(1).cluster.machine;
    let (session, volume) = (machine.settings.session_newest, machine.named(volume).unwrap().record.clone());
    world.command(1, VolumesCommand::Attach { session, volume, client, read_only: false });
    world.tick();
    session
}

/// Applies a mutation past the leader of a cluster with one server.
pub(super) fn log_mutation(world: &mut World, session: SessionId, mutation: Mutation) {
    let Envelope { sequence, answered_below, term, .. } = world.mutation(session, mutation.clone());
    world.command(1, VolumesCommand::Mutate { session, sequence, answered_below, term, mutation });
}

/// A cluster that an earlier release has formed at `level`.
pub(super) fn formed_at(servers: u64, level: u32) -> World {
    let earlier = Build { highest: Level(level), ..Build::RELEASE_0_5 };
    World::new(servers, 3, |config| config.build = earlier).when_formed()
}

/// Stops all servers, and starts them with this build.
pub(super) fn start_anew(world: &mut World) {
    let servers: Vec<u64> = world.servers.keys().copied().collect();
    servers.iter().for_each(|id| world.crash(*id, *id));
    world.config.build = Build::THIS;
    servers.iter().for_each(|id| world.start(*id));
    world.run(200);
}

/// The first answer of a shard's leader.
fn ask_once(
    world: &mut World,
    shard: ShardId,
    session: SessionId,
    request: Request,
) -> Result<Response, MetadataError> {
    let asked = world.ask_as(world.leader(shard).unwrap(), Caller::Admin, envelope(shard, session, request));
    world.take(asked).expect("answered at once").result
}

#[test]
fn an_older_cluster_serves_and_writes_nothing_until_the_operator_raises_its_level() {
    for level in 1..Level::LOWEST.0 {
        let mut world = formed_at(1, level);
        let session = unowned_session(&mut world, "main");
        start_anew(&mut world);
        let applied = |world: &World| world.core(1).shards().map(|shard| shard.applied);
        let before = applied(&world);
        world.run(2_000);
        let notice = world.core(1).awaited_word().expect("it says what it waits for");
        assert!(notice.contains(&format!("at feature level {level}")) && notice.ends_with("admin upgrade finalize"));
        let status = ask_once(&mut world, ShardId::CLUSTER, SessionId::NONE, Request::StatusV2);
        assert_eq!(status, Err(MetadataError::Invalid { reason: notice.clone() }));
        for (shard, session, request) in [
            (ShardId::CLUSTER, SessionId::NONE, Request::ListVolumes),
            (ShardId::CLUSTER, SessionId::NONE, Request::RaiseLevel { to: Level::NEWEST }),
            (ShardId::VOLUMES, session, Request::Detach),
        ] {
            let refused = ask_once(&mut world, shard, session, request);
            assert_eq!(refused, Err(MetadataError::Unavailable { reason: notice.clone() }));
        }
        assert_eq!(applied(&world), before);

        assert_eq!(finalize(&mut world, Caller::Admin, Level::LOWEST), Ok(Response::Done));
        world.run(2);
        assert_eq!([world.core(1).level(), world.core(1).volumes_level()], [Level::LOWEST; 2]);
        assert_eq!(world.core(1).awaited_word(), None);
        assert!(world.map().nodes.values().all(|node| node.alive), "the wait is not the nodes' silence");
        renew(&mut world, session, 0).expect("the wait has ended no session");
    }
}

#[test]
fn a_majority_of_the_servers_raises_an_older_cluster() {
    let mut world = formed_at(3, 4);
    world.run(100);
    start_anew(&mut world);
    world.isolated.insert(world.leader(ShardId::CLUSTER).unwrap() % 3 + 1);
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(200);
    assert!(matches!(finalize(&mut world, Caller::Client, Level::LOWEST), Err(MetadataError::Denied { .. })));
    assert_eq!(finalize(&mut world, Caller::Admin, Level::LOWEST), Ok(Response::Done));
    world.isolated.clear();
    world.run(200);
    assert_level(&mut world, Level::LOWEST);
}

#[test]
fn a_restore_raises_an_older_backup() {
    let mut world = formed_at(1, 4);
    let rows = super::restore::backup(&world, 1);
    assert_eq!(
        super::restore::survey(&rows).plan(&super::restore::plan()).unwrap().outcome().raised_to,
        Some(Level::LOWEST)
    );
    world = super::restore::restored(&rows, &super::restore::plan(), &world);
    assert_eq!([world.core(1).level(), world.core(1).volumes_level()], [Level::LOWEST; 2]);
    world.attach();
}

fn refusal(world: &mut World) -> String {
    finalize(world, Caller::Admin, Level::V6).expect_err("the level stays").to_string()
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
    assert_level(&mut mixed(), Level::V5);
}

#[test]
fn level_rises_only_when_all_servers_are_up_and_upgraded() {
    let mut world = mixed();
    assert!(refusal(&mut world).contains("storage node 3 runs holdfast 0.5.0"));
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
    assert!(matches!(finalize(&mut world, Caller::Client, Level::V6), Err(MetadataError::Denied { .. })));
    assert!(finalize(&mut world, Caller::Admin, Level(Level::NEWEST.0 + 1)).is_err());
    assert_level(&mut world, Level::V5);
    for to in [Level::V6, Level::V6, Level::V5] {
        assert_eq!(finalize(&mut world, Caller::Admin, to), Ok(Response::Done));
    }
    for id in 1..=3 {
        world.run(10);
        world.crash(id, id);
        world.start(id);
    }
    world.run(200);
    assert_level(&mut world, Level::V6);
}

#[test]
fn a_dead_node_that_is_being_replaced_does_not_hold_the_level_down() {
    let mut world = formed_with(Build::RELEASE_0_5);
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(100);
    assert!(finalize(&mut world, Caller::Admin, Level::V6).is_err());
    let place = holdfast_wire::admin::StoragePlace::Leaving { successor: Some(NodeId(4)) };
    world.admin(Request::PlaceStorage { node: NodeId(3), place }).unwrap();
    assert_eq!(finalize(&mut world, Caller::Admin, Level::V6), Ok(Response::Done));
}

#[test]
fn a_new_mutation_is_retried_until_shard_1_reaches_the_new_level() {
    let mut world = mixed();
    let ((session, _), root) = (world.attach(), InodeId::ROOT);
    connect(&mut world, Caller::Storage(NodeId(3)), Build::THIS);
    world.run(100);
    let [first, second] = [ShardId::CLUSTER, ShardId::VOLUMES].map(|shard| world.leader(shard).unwrap());
    let raise = envelope(ShardId::CLUSTER, SessionId::NONE, Request::RaiseLevel { to: Level::V6 });
    world.ask_as(first, Caller::Admin, raise);
    world.deliver_while(|world| world.core(second).level() < Level::V6);
    assert_eq!([world.core(second).level(), world.core(second).volumes.machine.level()], [Level::V6, Level::V5]);
    let create = world.mutation(session, super::create(root, "f", NewNode::PlainFile, false));
    let request = world.ask_as(second, Caller::Client, create.clone());
    let early = world.take(request).expect("refused at once").result;
    assert!(matches!(early, Err(MetadataError::Unavailable { .. })), "{early:?}");
    outcome(world.call_as(Caller::Client, create)).expect("the retry succeeds");
}

#[test]
fn old_servers_are_excluded_once_the_upgrade_is_finalized() {
    let mut world = World::formed(3, 3);
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    let follower = leader % 3 + 1;
    connect(&mut world, Caller::Storage(NodeId(3)), Build::RELEASE_0_5);
    connect(&mut world, Caller::Server(ServerId(follower)), Build::RELEASE_0_5);
    world.run(200);
    assert!(!world.map().nodes[&NodeId(3)].alive);
    assert!(!world.core(leader).cluster.hears(follower));
}
