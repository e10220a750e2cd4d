//! Deleted volumes: they come back whole, and are purged only by request or elapsed time.

use super::{RESERVE, World, envelope, name};
use crate::api::{Caller, ticks};
use crate::report::Report;
use holdfast_types::{Generation, InodeId, SessionId, ShardId, VolumeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::deletion::{DeletedVolume, INLINE_LABEL, NAME_LABEL, UNRETAINED_LABEL};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query};
use holdfast_wire::volume::{Labels, Limits};
use std::time::Duration;

const SECOND: u64 = ticks(Duration::from_secs(1));
const CLUSTER: ShardId = ShardId::CLUSTER;
const GIB: u64 = 1 << 30;

fn admin(world: &mut World, request: Request) -> Result<Response, MetadataError> {
    world.call_as(Caller::Admin, envelope(CLUSTER, SessionId::NONE, request)).result
}

fn create(world: &mut World, labels: &[&str]) {
    let labels: Labels = labels.iter().map(|key| ((*key).to_owned(), "x".to_owned())).collect();
    let request =
        Request::CreateVolume { name: "main".into(), limits: Limits::default(), open: Default::default(), labels };
    admin(world, request).unwrap();
}

/// Gives `main` a file of this size, and deletes the volume.
pub(super) fn fill_and_delete(world: &mut World, bytes: u64) {
    let (session, _) = world.attach();
    fill_and_delete_mounted(world, session, "main", bytes);
}

/// The same for the volume of a session.
pub(super) fn fill_and_delete_mounted(world: &mut World, session: SessionId, name: &str, bytes: u64) {
    let inode = world.create(session, InodeId::ROOT, "file", NewNode::File).inode;
    world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound: bytes, least: bytes }).unwrap();
    super::limits::publish(world, session, inode, bytes, true);
    world.call(ShardId::VOLUMES, session, Request::Detach).unwrap();
    assert_eq!(admin(world, Request::DeleteVolume { name: name.into(), seen: None }), Ok(Response::Done));
    world.run(2);
}

pub(super) fn listed(world: &mut World) -> Vec<DeletedVolume> {
    let Ok(Response::Deleted(page)) = admin(world, Request::ListDeleted { after: VolumeId(0) }) else { panic!() };
    page.volumes
}

fn ids(world: &mut World) -> Vec<u64> {
    listed(world).iter().map(|volume| volume.record.id.0).collect()
}

/// The volumes whose chunks the storage nodes were told to remove.
fn removed(world: &World) -> Vec<u64> {
    let volume = |op: &ChunkOp| if let ChunkOp::DeleteVolume { volume } = op { Some(volume.0) } else { None };
    let all: std::collections::BTreeSet<u64> = world.chunks.iter().filter_map(|chunk| volume(&chunk.op)).collect();
    all.into_iter().collect()
}

pub(super) fn undelete(world: &mut World, id: u64, name: &str) -> Result<Response, MetadataError> {
    admin(world, Request::UndeleteVolume { volume: VolumeId(id), name: name.into() })
}

#[test]
fn a_deleted_volume_frees_its_name_and_comes_back_whole() {
    let mut world = World::formed(3, 3);
    fill_and_delete(&mut world, 8192);
    create(&mut world, &[NAME_LABEL, "other"]);
    fill_and_delete(&mut world, 4096);
    let shown: Vec<_> = listed(&mut world).iter().map(|v| (v.record.name.clone(), v.bytes, v.inodes)).collect();
    assert_eq!(shown, [("main".into(), 8192, 2), ("main".into(), 4096, 2)]);
    assert_eq!(admin(&mut world, Request::ListVolumes), Ok(Response::Volumes(Vec::new())));
    undelete(&mut world, 1, "main").and_then(|_| undelete(&mut world, 1, "main")).expect("a retry succeeds too");
    assert_eq!(undelete(&mut world, 2, "main"), Err(MetadataError::VolumeExists { name: "main".into() }));
    assert!(undelete(&mut world, 2, "..").is_err() && undelete(&mut world, 1, "twice").is_err());
    assert!(admin(&mut world, Request::PurgeVolume { volume: VolumeId(1) }).is_err(), "it is in use");
    undelete(&mut world, 2, "copy").unwrap();
    let Ok(Response::VolumeFacts(copy)) = admin(&mut world, Request::DescribeVolume { name: "copy".into() }) else {
        panic!("no copy");
    };
    assert!(copy[0].labels.keys().eq(["other"]), "an orchestrator lists it under its new name");
    let late = admin(&mut world, Request::DeleteVolume { name: "main".into(), seen: Some((VolumeId(1), 0)) });
    assert!(matches!(late, Ok(Response::VolumeFacts(_))), "a delayed deletion is refused: {late:?}");
    let (session, _) = world.attach();
    let found = world.query(session, Query::Lookup { parent: InodeId::ROOT, name: name("file") });
    assert!(matches!(&found, Ok(Outcome::Entry { attributes, .. }) if attributes.size == 8192), "{found:?}");
    world.check();
    assert_eq!((removed(&world), world.recorded("volume_undeleted").len()), (Vec::new(), 2));
}

#[test]
fn retention_counts_elapsed_time_through_elections_restarts_and_clock_jumps() {
    let mut world = World::formed(3, 3);
    admin(&mut world, Request::SetRetention { seconds: 40 }).unwrap();
    world.run(15 * SECOND);
    fill_and_delete(&mut world, 4096);
    let deleted = world.now;
    admin(&mut world, Request::SetRetention { seconds: 1 }).expect("it applies to later deletions only");
    world.wall_ahead = Duration::from_secs(400 * 86_400);
    for _ in 0..3 {
        world.run(6 * SECOND);
        let leader = world.leader(CLUSTER).unwrap();
        world.crash(leader, 1);
        world.start(leader);
    }
    world.wall_ahead = Duration::ZERO;
    (1..=3).for_each(|id| world.crash(id, 2));
    (1..=3).for_each(|id| world.start(id));
    let left = listed(&mut world)[0].seconds_left;
    assert!((20..=32).contains(&left), "{left} s are left");
    world.until("it is purged", |world| removed(world) == [1]);
    let took = world.now.since(deleted).as_secs();
    assert!((40..60).contains(&took), "purged after {took} s");
    assert!(undelete(&mut world, 1, "main").is_err());
    world.check();
    let logged = world.reports.iter().filter(|r| matches!(r, Report::Event(event) if event.code == "volume_purged"));
    assert_eq!((logged.count(), world.recorded("volume_purged").len()), (1, 1));
}

#[test]
fn a_full_pool_keeps_its_deleted_volumes_and_counts_their_space_as_used() {
    let mut world = World::formed(3, 3);
    fill_and_delete(&mut world, 30 * GIB);
    create(&mut world, &[]);
    let (session, _) = world.attach();
    for room in [2 * GIB, 0] {
        world.storage.get_mut(&2).unwrap().free = RESERVE + room;
        world.run(10 * SECOND);
        let Ok(Outcome::Usage(usage)) = world.query(session, Query::StatVolume) else { panic!("no usage") };
        assert_eq!(usage.bytes_available, room);
    }
    assert_eq!((removed(&world), ids(&mut world)), (vec![], vec![1]));
    undelete(&mut world, 1, "back").unwrap();
    world.check();
}

#[test]
fn a_volume_whose_class_asks_for_no_retention_is_purged_when_it_is_deleted() {
    let mut world = World::formed(3, 3);
    fill_and_delete(&mut world, 4096);
    create(&mut world, &[UNRETAINED_LABEL]);
    let stale = admin(&mut world, Request::DeleteVolume { name: "main".into(), seen: Some((VolumeId(1), 0)) });
    assert!(stale.is_err(), "it means the earlier volume of that name: {stale:?}");
    fill_and_delete(&mut world, 4096);
    world.run(2 * SECOND);
    assert_eq!((removed(&world), ids(&mut world)), (vec![2], vec![1]));
    world.check();
}

#[test]
fn inline_volumes_are_purged_at_once() {
    let mut world = World::formed(3, 3);
    fill_and_delete(&mut world, 4096);
    for labels in [&[INLINE_LABEL][..], &[]] {
        create(&mut world, labels);
        fill_and_delete(&mut world, 4096);
    }
    world.run(2 * SECOND);
    assert_eq!((removed(&world), ids(&mut world)), (vec![2], vec![1, 3]));
    assert!(admin(&mut world, Request::SetRetention { seconds: u64::MAX }).is_err());
    world.check();
}
