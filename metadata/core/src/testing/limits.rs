//! Tests of volume limits.

use super::{RESERVE, World, create, name};
use crate::api::{Caller, ticks};
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{Generation, InodeId, SessionId, ShardId, Timestamp};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query, SetAttributes, VolumeUsage};
use holdfast_wire::volume::Limits;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;

pub(super) fn limit(world: &mut World, bytes: Option<u64>, inodes: Option<u64>) {
    let limits = Limits { bytes, inodes };
    let request = Request::LimitVolume { name: "main".into(), limits };
    let refused = world.call_as(Caller::Client, super::envelope(ShardId::CLUSTER, SessionId::NONE, request.clone()));
    assert!(refused.result.is_err(), "a client could change limits");
    let answer = world.call_as(Caller::Admin, super::envelope(ShardId::CLUSTER, SessionId::NONE, request));
    let Ok(Response::Volume(record)) = answer.result else { panic!("{:?}", answer.result) };
    assert_eq!(record.limits(), limits);
    // Within a second.
    world.run(crate::api::ticks(std::time::Duration::from_secs(1)));
}

pub(super) fn usage(world: &mut World, session: SessionId) -> VolumeUsage {
    match world.query(session, Query::StatVolume) {
        Ok(Outcome::Usage(usage)) => usage,
        other => panic!("{other:?}"),
    }
}

pub(super) fn reserve(
    world: &mut World,
    session: SessionId,
    inode: InodeId,
    bound: u64,
    least: u64,
) -> Result<u64, NamespaceError> {
    let reserve = Mutation::Reserve { inode, generation: Generation(1), bound, least };
    match world.mutate(session, reserve) {
        Ok(Outcome::Attributes { attributes, .. }) => Ok(attributes.size_bound),
        Err(MetadataError::Namespace(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

pub(super) fn publish(world: &mut World, session: SessionId, inode: InodeId, size: u64, release: bool) {
    let mtime = Timestamp { seconds: 9, nanos: 9 };
    let publish = Mutation::CommitSize {
        inode,
        generation: Generation(1),
        size,
        mtime,
        release,
        clear_set_ids: false,
        sparse: false,
    };
    world.mutate(session, publish).expect("what was granted may be used");
}

#[test]
fn reservations_count_against_the_limit_until_released() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    limit(&mut world, Some(16 * MIB), None);
    let a = world.create(s, ROOT, "a", NewNode::File).inode;
    let b = world.create(s, ROOT, "b", NewNode::File).inode;
    assert_eq!(usage(&mut world, s).bytes_max, 16 * MIB);
    // The grant covers the request, plus part of the remaining space.
    assert_eq!(reserve(&mut world, s, a, 64 * MIB, 8 * MIB), Ok(9 * MIB));
    assert_eq!(reserve(&mut world, s, b, 8 * MIB, 8 * MIB), Err(NamespaceError::Quota));
    assert_eq!(reserve(&mut world, s, b, 7 * MIB, 7 * MIB), Ok(7 * MIB));
    assert_eq!(reserve(&mut world, s, a, 9 * MIB + 1, 9 * MIB + 1), Err(NamespaceError::Quota));
    assert_eq!(usage(&mut world, s).bytes_used, 0, "nothing is written yet");
    publish(&mut world, s, a, 100, true);
    publish(&mut world, s, b, 7 * MIB, true);
    assert_eq!(usage(&mut world, s).bytes_used, 7 * MIB + 4 * KIB);
    let room = 9 * MIB - 4 * KIB;
    assert_eq!(reserve(&mut world, s, a, 16 * MIB, room + 4 * KIB), Ok(room + 4 * KIB), "to the last block");
    // A truncation that extends the file counts too, and one that shortens it frees space.
    let size = |size| SetAttributes { size: Some(size), ..SetAttributes::default() };
    let longer = world.mutate(s, Mutation::SetAttributes { inode: b, set: size(7 * MIB + 1) });
    assert!(matches!(longer, Err(MetadataError::Namespace(NamespaceError::Quota))), "{longer:?}");
    world.mutate(s, Mutation::SetAttributes { inode: b, set: size(MIB) }).expect("shorter");
    assert_eq!(reserve(&mut world, s, a, 15 * MIB, 15 * MIB), Ok(15 * MIB));
    world.mutate(s, Mutation::Unlink { parent: ROOT, name: name("a"), open: None }).expect("removed");
    assert_eq!(usage(&mut world, s).bytes_used, MIB);
    world.check();
}

#[test]
fn ended_sessions_reservations_are_freed() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    limit(&mut world, Some(8 * MIB), None);
    let a = world.create(s, ROOT, "a", NewNode::File).inode;
    assert_eq!(reserve(&mut world, s, a, 8 * MIB, 8 * MIB), Ok(8 * MIB));
    world.call(ShardId::VOLUMES, s, Request::Detach).unwrap();
    let (second, _) = world.attach();
    let b = world.create(second, ROOT, "b", NewNode::File).inode;
    assert_eq!(reserve(&mut world, second, b, 8 * MIB, 8 * MIB), Ok(8 * MIB));
    world.check();
}

#[test]
fn lowered_limit_keeps_data_and_raised_limit_survives_failover() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let a = world.create(s, ROOT, "a", NewNode::File).inode;
    assert_eq!(reserve(&mut world, s, a, 8 * MIB, 8 * MIB), Ok(8 * MIB));
    limit(&mut world, Some(MIB), Some(3));
    publish(&mut world, s, a, 6 * MIB, false);
    assert_eq!(reserve(&mut world, s, a, 9 * MIB, 9 * MIB), Err(NamespaceError::Quota));
    // A file can be created when no bytes are left, but not beyond the inode limit.
    let b = world.create(s, ROOT, "b", NewNode::File);
    assert_eq!(reserve(&mut world, s, b.inode, 1, 1), Err(NamespaceError::Quota));
    let third = world.mutate(s, create(ROOT, "c", NewNode::Directory, false));
    assert!(matches!(third, Err(MetadataError::Namespace(NamespaceError::Quota))), "{third:?}");
    world.mutate(s, Mutation::Unlink { parent: ROOT, name: name("b"), open: None }).expect("removed");
    world.create(s, ROOT, "c", NewNode::Directory);
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.crash(leader, 1);
    world.until("another one leads", |world| world.leader(ShardId::VOLUMES).is_some_and(|other| other != leader));
    limit(&mut world, None, None);
    assert_eq!(reserve(&mut world, s, a, 9 * MIB, 9 * MIB), Ok(9 * MIB));
    world.check();
}

/// Their total size overflows 64 bits.
#[test]
fn three_maximum_size_files_are_accounted_correctly() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    let size = |size: u64| SetAttributes { size: Some(size), ..SetAttributes::default() };
    let longest = i64::MAX as u64;
    for file in ["a", "b", "c"] {
        let inode = world.create(s, ROOT, file, NewNode::File).inode;
        world.mutate(s, Mutation::SetAttributes { inode, set: size(longest) }).expect("a hole");
    }
    assert_eq!(usage(&mut world, s).bytes_used, u64::MAX, "no more can be said");
    world.check();
    world.mutate(s, Mutation::Unlink { parent: ROOT, name: name("a"), open: None }).expect("removed");
    limit(&mut world, Some(MIB), None);
    let d = world.create(s, ROOT, "d", NewNode::File).inode;
    assert_eq!(reserve(&mut world, s, d, 1, 1), Err(NamespaceError::Quota));
    world.mutate(s, Mutation::Unlink { parent: ROOT, name: name("b"), open: None }).expect("removed");
    world.mutate(s, Mutation::Unlink { parent: ROOT, name: name("c"), open: None }).expect("removed");
    assert_eq!(usage(&mut world, s).bytes_used, 0);
    assert_eq!(reserve(&mut world, s, d, 1, 1), Ok(1));
    world.check();
}

/// Holes use no space, while other volumes use the same disks, so only the disks know how much is free.
#[test]
fn unlimited_volume_reports_the_pools_space() {
    let mut world = World::formed(3, 4);
    world.run(ticks(Duration::from_secs(15)));
    let (s, _) = world.attach();
    let a = world.create(s, ROOT, "a", NewNode::File).inode;
    let hole = SetAttributes { size: Some(1 << 50), ..SetAttributes::default() };
    world.mutate(s, Mutation::SetAttributes { inode: a, set: hole }).expect("a hole");
    let replicas = u64::from(world.map().replicas);
    let (whole, free) = (4 * (1 << 40) / replicas, 4 * (1 << 39) / replicas);
    let shown = usage(&mut world, s);
    assert_eq!((shown.bytes_max, shown.bytes_free, shown.bytes_used), (whole, free, 1 << 50));
    // The homes of 8 groups do not divide evenly among 4 nodes.
    assert!(shown.bytes_available <= free && shown.bytes_available >= free * 3 / 4, "{shown:?}");
    // One disk is nearly full, so its groups cannot use the free space on the others.
    world.storage.get_mut(&2).unwrap().free = RESERVE + MIB;
    world.run(ticks(Duration::from_secs(2)));
    let shown = usage(&mut world, s);
    assert_eq!(shown.bytes_free, (3 * (1 << 39) + RESERVE + MIB) / replicas);
    assert!((MIB..=2 * MIB).contains(&shown.bytes_available), "{shown:?}");
    // Usage is subtracted from a limit, and free space never exceeds the pool's.
    limit(&mut world, Some(1 << 51), None);
    let limited = usage(&mut world, s);
    assert_eq!((limited.bytes_max, limited.bytes_free), (1 << 51, 1 << 50));
    assert_eq!(limited.bytes_available, shown.bytes_available);
    limit(&mut world, None, None);
    // The volume shard's leader knows the space even if another server receives the heartbeats.
    let apart = |world: &World| {
        let leaders = (world.leader(ShardId::CLUSTER), world.leader(ShardId::VOLUMES));
        leaders.0.is_some() && leaders.1.is_some() && leaders.0 != leaders.1
    };
    for seed in 1..20 {
        if apart(&world) {
            break;
        }
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        world.crash(leader, seed);
        world.run(ticks(Duration::from_secs(5)));
        world.start(leader);
        world.run(ticks(Duration::from_secs(5)));
    }
    assert!(apart(&world), "two servers lead");
    assert_eq!(usage(&mut world, s), shown);
    // A dead node adds no free space, and does not limit the others.
    world.storage.get_mut(&2).unwrap().alive = false;
    world.run(ticks(Duration::from_secs(5)));
    let shown = usage(&mut world, s);
    assert_eq!((shown.bytes_max, shown.bytes_free), (whole, 3 * (1 << 39) / replicas));
    assert!(shown.bytes_available > free / 2, "{shown:?}");
}

#[test]
fn an_early_reservation_exceeds_a_lowered_limit() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    limit(&mut world, Some(MIB), None);
    let inode = world.create(s, ROOT, "a", NewNode::File).inode;
    assert_eq!(reserve(&mut world, s, inode, 2 * MIB, 2 * MIB), Err(NamespaceError::Quota));
    let mutation = Mutation::Reserve { inode, generation: Generation(1), bound: 2 * MIB, least: 2 * MIB };
    let changes = vec![AsyncOp { stamp: Timestamp::default(), inode: InodeId(0), mutation }];
    world.mutate(s, Mutation::AsyncOps { first: 0, changes }).unwrap();
    assert_eq!(reserve(&mut world, s, inode, 2 * MIB, 2 * MIB), Ok(2 * MIB));
    assert_eq!(reserve(&mut world, s, inode, 3 * MIB, 3 * MIB), Err(NamespaceError::Quota));
    world.check();
}
