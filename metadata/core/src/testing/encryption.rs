//! An encrypted cluster keeps its key, and puts nothing into a new plain directory.

use super::World;
use crate::api::{Input, ticks};
use holdfast_types::{InodeId, NodeId, ServerId, ShardId};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::authority::Holder;
use holdfast_wire::build::Build;
use holdfast_wire::encryption::{Directories, Directory, Protection, SealingKey, SealingPair, SealingSecret};
use holdfast_wire::health::Severity;
use holdfast_wire::map::ENCRYPTED_LABEL;
use holdfast_wire::namespace::NewNode;
use holdfast_wire::retirement::{KeyId, KeyRecord};
use std::time::Duration;

const LONG: u64 = ticks(Duration::from_secs(30));

fn pair(byte: u8) -> SealingPair {
    SealingPair { public: SealingKey([byte; 32]), private: SealingSecret([!byte; 32]) }
}

fn report(server: Holder, protection: Protection) -> Directories {
    let directory = Directory {
        disk: None,
        path: "/data".into(),
        protection,
        keys: Vec::new(),
        is_locked: false,
        problem: None,
        is_beside_key: false,
    };
    Directories {
        server,
        stamp: 1,
        wants_encryption: protection != Protection::Plain,
        supplied: Vec::new(),
        source_error: None,
        directories: vec![directory],
        extensions: Default::default(),
    }
}

fn metadata(id: u64, protection: Protection) -> Directories {
    report(Holder::Metadata(ServerId(id)), protection)
}

/// One metadata server and three storage nodes, of which the first is converted.
fn half_converted(build: Build) -> World {
    let mut world = World::new(1, 3, |config| (config.sealing, config.build) = (vec![pair(1), pair(3)], build));
    world.storage.get_mut(&1).unwrap().labels.push((ENCRYPTED_LABEL.into(), "yes".into()));
    world.storage.get_mut(&3).unwrap().is_blank_and_plain = true;
    let mut world = world.when_formed();
    world.run(LONG);
    world
}

fn groups_on(world: &World, node: u64) -> usize {
    world.map().groups().filter(|(_, view)| view.members().any(|member| member.node == NodeId(node))).count()
}

#[test]
fn a_new_plain_disk_gets_no_group_until_it_is_encrypted() {
    let mut world = half_converted(Build::THIS);
    world.storage.get_mut(&3).unwrap().incarnation += 1;
    world.run(LONG);
    assert_eq!(groups_on(&world, 3), 8, "a disk that the pool was formed with waits for its conversion");

    let node = world.storage.get_mut(&3).unwrap();
    (node.incarnation, node.has_history, node.holds) = (9, false, Some(0));
    // No node says any longer that the cluster is encrypted, and the leader is new.
    world.storage.get_mut(&1).unwrap().labels.clear();
    world.run(LONG);
    world.crash(1, 1);
    world.start(1);
    world.run(LONG);
    assert_eq!(groups_on(&world, 3), 0);
    assert_eq!(world.finding("directory_plain").expect("a finding").severity, Severity::Degraded);
    assert_eq!(world.finding("disk_failed"), None);

    let node = world.storage.get_mut(&3).unwrap();
    (node.incarnation, node.is_blank_and_plain) = (10, false);
    world.until("the disk is refilled", |world| groups_on(world, 3) == 8);
}

#[test]
fn a_joining_server_gets_no_rows_until_it_reports_an_encrypted_directory() {
    let mut world = half_converted(Build::THIS);
    let (session, _) = world.attach();
    world.create(session, InodeId::ROOT, "secret", NewNode::File);
    world.join(2, None).unwrap();
    world.make_server(2, true);
    for reports in [Vec::new(), vec![metadata(2, Protection::Plain)]] {
        world.step(1, Input::Directories(reports));
        world.run(LONG);
        assert_eq!(world.core(2).shards().map(|shard| shard.last.0), [0, 0]);
    }
    assert_eq!(world.core(2).shards()[0].leader, Some(ServerId(1)), "it reports only to a cluster that admits it");
    assert_eq!(world.finding("directory_plain").expect("a finding").severity, Severity::Degraded);
    world.step(1, Input::Directories(vec![metadata(2, Protection::Fscrypt)]));
    world.until_place(2, ServerPlace::Voter);
}

#[test]
fn the_key_is_published_while_any_server_encrypts_and_outlasts_a_restart() {
    let mut world = half_converted(Build::THIS);
    assert_eq!(world.map().sealing_key(), Some(pair(1).public));

    world.storage.get_mut(&1).unwrap().labels.clear();
    let nodes = (1..=3).map(|id| report(Holder::Storage(NodeId(id)), Protection::Plain));
    world.step(1, Input::Directories(nodes.chain([metadata(1, Protection::Plain)]).collect()));
    world.until("the cluster is plain again", |world| !world.map().is_encrypted());

    world.config.sealing = vec![pair(2)];
    world.crash(1, 1);
    world.start(1);
    world.step(1, Input::Directories(vec![metadata(1, Protection::Fscrypt)]));
    world.run(LONG);
    assert_eq!(world.leader(ShardId::CLUSTER), Some(1));
    assert_eq!(world.map().sealing_key(), Some(pair(1).public));
}

#[test]
fn a_new_signing_key_brings_a_new_sealing_key_and_the_old_one_stays() {
    let mut world = half_converted(Build::THIS);
    world.step(1, Input::RecordKey(KeyRecord::Authority(KeyId(10))));
    world.run(LONG);
    assert_eq!(world.map().sealing_key(), Some(pair(3).public));
    assert!(world.core(1).sealing_pairs().eq(&[pair(1), pair(3)]));
}

#[test]
fn no_key_is_recorded_before_the_upgrade_is_finalized() {
    let world = half_converted(Build::RELEASE_0_5);
    assert!(world.map().is_encrypted() && world.core(1).sealing_pairs().next().is_none());
}
