//! Tests of snapshots of a volume that has a silent mount.

use super::sessions::{renew, two_sessions};
use super::snapshots::{begin, finish, mount, new_snapshot, obey, unmount};
use super::{World, create};
use crate::api::{Caller, ticks};
use holdfast_types::{InodeId, SessionId, ShardId, VolumeId};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::snapshot::{FENCE_SILENT_LABEL, NewSnapshot};
use std::time::Duration;

const MAIN: VolumeId = VolumeId(1);

/// Lets 11 s pass in which only `live` renews.
pub(super) fn silence_all_but(world: &mut World, live: SessionId) {
    for _ in 0..11 {
        renew(world, live, 0).unwrap();
        world.run(ticks(Duration::from_secs(1)));
    }
}

fn fencing(world: &mut World, name: &str) -> NewSnapshot {
    NewSnapshot { labels: [(FENCE_SILENT_LABEL.into(), String::new())].into(), ..new_snapshot(world, MAIN, name) }
}

#[test]
fn an_idle_silent_mount_is_skipped_and_keeps_its_session() {
    let mut world = World::formed(1, 3);
    let (idle, live) = two_sessions(&mut world);
    silence_all_but(&mut world, live);
    for new in [new_snapshot(&mut world, MAIN, "plain"), fencing(&mut world, "fencing")] {
        assert_eq!(finish(&mut world, &new, Some(live)).unwrap().labels, [].into());
    }
    unmount(&mut world, live);
    let alone = new_snapshot(&mut world, MAIN, "alone");
    assert_eq!(finish(&mut world, &alone, None).unwrap().labels, [].into(), "it has not got the volume lease");
    renew(&mut world, idle, 0).unwrap();
    world.check();
}

#[test]
fn a_skipped_mount_that_returns_before_the_nodes_have_the_layer_must_flush() {
    let mut world = World::formed(1, 3);
    let (idle, live) = two_sessions(&mut world);
    silence_all_but(&mut world, live);
    world.storage.get_mut(&1).unwrap().deaf = true;
    let new = new_snapshot(&mut world, MAIN, "s");
    let request = begin(&mut world, &new);
    world.until("the live mount pauses", |world| obey(world, live).is_some());
    world.run(20);
    assert!(world.answer(request).is_none(), "a node could still put the idle mount's writes into the snapshot");
    world.mutate(idle, create(InodeId::ROOT, "f", NewNode::File, true)).unwrap();
    world.storage.get_mut(&1).unwrap().deaf = false;
    world.run(40);
    assert!(world.answer(request).is_none(), "it has a file open for writing now");
    world.until("both have paused", |world| {
        obey(world, live);
        obey(world, idle);
        world.answer(request).is_some()
    });
    world.take(request).unwrap().result.unwrap();
    world.check();
}

#[test]
fn a_silent_writer_is_fenced_on_request_and_marks_snapshots_while_it_can_resume() {
    let mut world = World::formed(3, 3);
    let (writer, live) = two_sessions(&mut world);
    world.mutate(writer, create(InodeId::ROOT, "f", NewNode::File, true)).unwrap();
    silence_all_but(&mut world, live);
    let plain = new_snapshot(&mut world, MAIN, "refused");
    let Err(MetadataError::SnapshotFailed { reason }) = finish(&mut world, &plain, Some(live)) else { panic!() };
    assert!(reason.contains("--fence-silent"), "{reason}");

    for new in [fencing(&mut world, "first"), new_snapshot(&mut world, MAIN, "later")] {
        let snapshot = finish(&mut world, &new, Some(live)).unwrap();
        assert!(snapshot.lacks_writes_of().unwrap().contains(&format!("session {}", writer.0)), "{snapshot:?}");
    }
    let mut ask = |request| world.call_as(Caller::Admin, super::envelope(ShardId::VOLUMES, SessionId::NONE, request));
    let Ok(Response::Resumable(absent)) = ask(Request::ListResumable).result else { panic!() };
    assert_eq!(absent[0].session, writer);
    ask(Request::EndSession { session: writer }).result.unwrap();
    let last = new_snapshot(&mut world, MAIN, "last");
    assert_eq!(finish(&mut world, &last, Some(live)).unwrap().lacks_writes_of(), None);
    world.check();
}

#[test]
fn a_sole_mount_that_dies_between_its_flush_and_the_pause_is_fenced() {
    let mut world = World::formed(1, 3);
    let (sole, _) = mount(&mut world, "main");
    let new = fencing(&mut world, "s");
    begin(&mut world, &new);
    world.run(2);
    assert_eq!(obey(&mut world, sole), None);
    assert!(finish(&mut world, &new, None).unwrap().lacks_writes_of().is_some());
    world.check();
}
