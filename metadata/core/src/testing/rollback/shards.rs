//! The admission of servers in a cluster with several shards. The servers of the other shards are their witnesses.

use super::ROOT;
use crate::api::{Caller, ticks};
use crate::testing::shards::{TWO, servers_of, with_volume_in_two, with_volumes_in_three};
use crate::testing::{World, envelope};
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

const DELAY: Duration = Duration::from_secs(3);

/// Server 21 and one more have acknowledged a file. Returns that one, and the one that was down.
fn with_file_on_two_servers(world: &mut World, session: SessionId) -> [u64; 2] {
    let [holder, behind] = if world.leader(TWO) == Some(22) { [22, 23] } else { [23, 22] };
    world.crash(behind, 1);
    world.create(session, ROOT, "acknowledged", NewNode::File);
    world.run(ticks(DELAY));
    [holder, behind]
}

#[test]
fn a_majority_of_a_further_shard_resumes_while_shard_0_has_its_leader() {
    let (mut world, session, _) = with_volume_in_two(|config| config.resume_after = Some(DELAY));
    let [holder, behind] = with_file_on_two_servers(&mut world, session);
    [21, holder].into_iter().for_each(|id| world.crash(id, id));
    [holder, behind].into_iter().for_each(|id| world.start(id));
    world.run(ticks(DELAY) - 5);
    assert_eq!(world.leader(TWO), None);
    assert!(world.holds(session, "acknowledged"));
}

#[test]
fn the_other_shards_expose_a_rollback_that_the_majority_cannot_see() {
    let (mut world, session, _) = with_volume_in_two(|config| config.resume_after = Some(DELAY));
    world.run(ticks(DELAY));
    let [second, third] = [22, 23].map(|id| world.snapshot(id));
    let [holder, behind] = with_file_on_two_servers(&mut world, session);
    world.crash(21, 1);
    world.roll_back(holder, if holder == 22 { second } else { third });
    [holder, behind].into_iter().for_each(|id| world.start(id));
    world.run(4 * ticks(DELAY));
    assert_eq!(world.leader(TWO), None);
    world.start(21);
    assert!(world.holds(session, "acknowledged"));
}

#[test]
fn a_founders_directory_from_before_the_shard_grew_does_not_lead_alone() {
    let mut world = World::formed(3, 3);
    world.add_to_shard(21);
    let alone = world.snapshot(21);
    [22, 23].into_iter().for_each(|id| world.add_to_shard(id));
    world.run(25);
    [22, 23].into_iter().for_each(|id| world.crash(id, id));
    world.roll_back(21, alone);
    world.start(21);
    world.run(200);
    assert!(world.leader(TWO).is_none() && world.core(21).waiting().is_some());
    [22, 23].into_iter().for_each(|id| world.start(id));
    world.until("it has caught up", |world| world.leader(TWO).is_some() && world.core(21).waiting().is_none());
    world.check();
}

#[test]
fn the_only_server_of_a_shard_stops_if_others_have_seen_more_of_its_log() {
    let mut world = World::new(1, 3, |_| {}).when_formed();
    world.add_to_shard(21);
    world.run(25);
    assert_eq!(world.new_volume("b").shard, TWO);
    let (session, _) = crate::testing::snapshots::mount(&mut world, "b");
    let old = world.snapshot(21);
    world.create(session, ROOT, "acknowledged", NewNode::File);
    world.run(20);
    let new = world.snapshot(21);
    world.roll_back(21, old);
    world.start(21);
    world.run(100);
    assert!(world.server(21).stopped.take().is_some_and(|reason| reason.contains("metadata restore")));
    world.roll_back(21, new);
    world.start(21);
    assert!(world.holds(session, "acknowledged"));
}

#[test]
fn each_of_three_shards_resumes_with_its_majority_unless_the_others_expose_a_rollback() {
    for (shard, is_rolled_back) in [(1, false), (1, true), (3, false), (3, true)] {
        let (mut world, sessions) = with_volumes_in_three(|config| config.resume_after = Some(DELAY));
        let session = sessions[shard as usize - 1];
        let [lost, holder, behind] = servers_of(shard);
        world.run(ticks(DELAY));
        let old = world.snapshot(holder);
        world.crash(behind, 1);
        world.create(session, ROOT, "acknowledged", NewNode::File);
        world.run(ticks(DELAY));
        world.crash(lost, 1);
        if is_rolled_back {
            world.roll_back(holder, old)
        } else {
            world.crash(holder, 1)
        }
        world.run(ticks(DELAY));
        [holder, behind].into_iter().for_each(|id| world.start(id));
        world.run(3 * ticks(DELAY));
        assert_eq!(world.leader(ShardId(shard as u32)).is_none(), is_rolled_back, "shard {shard}");
        world.start(lost);
        assert!(world.holds(session, "acknowledged"));
    }
}

#[test]
fn a_server_waits_only_for_the_silent_servers_of_its_own_shard() {
    let mut world = World::sharded(3, |_| {});
    [1, 21, 22, 23].into_iter().for_each(|id| world.crash(id, id));
    [21, 22].into_iter().for_each(|id| world.start(id));
    world.run(50);
    let text = world.core(21).waiting().unwrap();
    assert!(text.contains("proceed --without 23`"), "{text}");
}

#[test]
fn the_last_server_of_a_shard_does_not_hold_up_shard_0_with_its_longer_log() {
    let mut world = World::sharded(3, |_| {});
    let last = world.leader(ShardId::CLUSTER).unwrap();
    (1..=3).flat_map(servers_of).filter(|id| *id != last).for_each(|id| world.crash(id, id));
    let request = Request::SetRetention { seconds: 7 };
    world.ask_as(last, Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, request));
    world.run(2);
    world.crash(last, 1);
    (2..=3).flat_map(servers_of).chain([last]).for_each(|id| world.start(id));
    world.until("a server of a working shard leads", |world| world.leader(ShardId::CLUSTER) > Some(3));
    assert!(world.core(last).waiting().is_some() && world.leader(ShardId::VOLUMES).is_none());
    assert_ne!(world.new_volume("b").shard, ShardId::VOLUMES);
}

/// Cuts the power while only shard 0's leader has its last entry. Then starts that server alone of shard 1, and two of
/// each other shard.
fn restart_five_of_nine(world: &mut World) {
    let last = world.leader(ShardId::CLUSTER).unwrap();
    for id in (1..=3).flat_map(servers_of).filter(|id| *id != last) {
        world.crash(id, id);
    }
    let request = Request::SetRetention { seconds: 7 };
    world.ask_as(last, Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, request));
    world.run(2);
    world.crash(last, 1);
    [last, 21, 22, 31, 32].into_iter().for_each(|id| world.start(id));
}

#[test]
fn shard_0_resumes_with_a_majority_that_needs_the_last_server_of_a_shard() {
    let (mut world, sessions) = with_volumes_in_three(|config| config.resume_after = Some(DELAY));
    world.create(sessions[1], ROOT, "acknowledged", NewNode::File);
    world.run(ticks(DELAY));
    restart_five_of_nine(&mut world);
    world.run(ticks(DELAY) - 5);
    assert_eq!(world.leader(ShardId::CLUSTER), None);
    world.until("another shard leads", |world| world.leader(ShardId::CLUSTER) > Some(3));
    assert!(world.holds(sessions[1], "acknowledged"));
    assert_ne!(world.new_volume("d").shard, ShardId::VOLUMES);
}

#[test]
fn resuming_in_shard_0_does_not_skip_the_witnesses_of_a_servers_own_shard() {
    let (mut world, sessions) = with_volumes_in_three(|config| config.resume_after = Some(DELAY));
    let last = world.leader(ShardId::CLUSTER).unwrap();
    let [forgetful, holder] = [last % 3 + 1, (last + 1) % 3 + 1];
    world.run(ticks(DELAY));
    let old = world.snapshot(forgetful);
    world.crash(last, 1);
    world.create(sessions[0], ROOT, "acknowledged", NewNode::File);
    world.run(ticks(DELAY));
    (1..=3).flat_map(servers_of).filter(|id| *id != last).for_each(|id| world.crash(id, id));
    world.roll_back(forgetful, old);
    [last, 21, 22, 31, 32].into_iter().for_each(|id| world.start(id));
    world.until("shard 0 has a leader", |world| world.leader(ShardId::CLUSTER).is_some());
    world.run(ticks(DELAY));
    world.start(forgetful);
    world.run(4 * ticks(DELAY));
    assert!(world.leader(ShardId::VOLUMES).is_none() && !world.core(last).volumes.is_admitted());
    world.start(holder);
    assert!(world.holds(sessions[0], "acknowledged"));
}
