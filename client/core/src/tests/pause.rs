//! The flush and the pause for a snapshot.

use super::async_ops::{ROOT, WRITE, create, early, made};
use super::fake::Service;
use super::world::{World, config, name, write_at};
use crate::{Call, CallId, ClientError, Config, HandleId, Input, Notice, Reply};
use holdfast_types::{InodeId, MapVersion, Sequence};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// A file with "old" in a buffer that no timer flushes.
fn buffered(config: Config) -> (World, InodeId, HandleId) {
    let mut world =
        World::with(1, Config { writeback_delay: 500 * SECOND, keeps_journal: true, ..config }, Service::new());
    world.mount();
    let (inode, handle) = world.create("f");
    world.write(handle, 0, "old").expect("buffered");
    (world, inode, handle)
}

fn ask(world: &mut World, number: u64, event: Event) {
    world.service.snapshot = Some((number, event));
    world.run_until("the confirmation", |world| world.service.confirmed == number);
}

fn write(handle: HandleId, data: &'static str) -> Call {
    write_at(handle, 0, data)
}

fn assert_waits(world: &mut World, id: CallId, time: Duration) {
    world.run_for(time);
    assert_eq!(world.completed.get(&id), None);
}

#[test]
fn a_pause_commits_everything_and_holds_back_only_changes() {
    let mut world = early(1, true);
    let (inode, handle) = made(world.at_once(create(ROOT, "f", NewNode::File, Some(WRITE))));
    let handle = handle.expect("opened");
    world.write(handle, 0, "old").expect("buffered");
    ask(&mut world, 1, Event::Pause);
    assert_eq!((world.service.content(inode), world.service.inodes[&inode].bound), (b"old".to_vec(), 0));

    let changes = [
        write(handle, "new"),
        create(ROOT, "g", NewNode::File, None),
        Call::Unlink { parent: ROOT, name: name("first") },
        Call::SetAttributes { inode, set: SetAttributes { size: Some(3), ..SetAttributes::default() } },
    ];
    let held = changes.map(|call| world.start(call));
    assert_eq!(world.read(handle, 0, 10), Ok(b"old".to_vec()));
    for call in [Call::Fsync { inode, handle: Some(handle), data_only: false }, Call::Flush { handle }, Call::SyncAll] {
        assert_eq!(world.ask(call), Ok(Reply::Done));
    }
    for id in held.iter() {
        assert_waits(&mut world, *id, 15 * SECOND);
    }

    world.service.snapshot = None;
    let ended = world.now;
    for id in held.iter() {
        world.wait(*id).expect("done");
    }
    assert!(world.now.since(ended) < SECOND / 10, "a long pause does not slow the retries");
}

#[test]
fn a_pause_and_its_map_outlive_the_worker() {
    for kill_at in 0..40 {
        let (mut world, inode, handle) = buffered(config());
        ask(&mut world, 1, Event::Pause);
        let held = world.start(write(handle, "new"));
        world.kill();
        assert_waits(&mut world, held, SECOND);
        world.service.snapshot = None;
        world.service.map_min.0 = MapVersion(9);
        world.killed_at = Some(world.effects + kill_at);
        world.wait(held).expect("written");
        world.ask(Call::SyncAll).expect("durable");
        assert_eq!((world.service.content(inode), world.service.map_min.1), (b"new".to_vec(), MapVersion(9)));
    }
}

#[test]
fn a_pause_outlives_the_session() {
    let (mut world, _, handle) = buffered(config());
    ask(&mut world, 1, Event::Pause);
    let held = world.start(write(handle, "new"));
    world.service.resumes = Some(Sequence(u64::MAX));
    world.end_session(EndReason::Expired);
    world.step(Input::Tick);
    world.run_until("the resume", |world| world.notices.iter().any(|notice| matches!(notice, Notice::Resumed { .. })));
    assert_waits(&mut world, held, SECOND);
    world.kill();
    assert_waits(&mut world, held, SECOND);
    world.service.snapshot = None;
    world.wait(held).expect("written");
}

#[test]
fn a_failed_snapshot_ends_a_drain_that_is_stuck_and_another_may_follow() {
    let (mut world, inode, handle) = buffered(config());
    world.hold_chunks = true;
    world.service.snapshot = Some((1, Event::Pause));
    world.run_for(SECOND);
    let held = world.start(write(handle, "new"));
    assert_waits(&mut world, held, SECOND);
    world.service.snapshot = None;
    world.wait(held).expect("buffered");
    assert_eq!(world.service.confirmed, 0);

    world.release_reads();
    ask(&mut world, 2, Event::Pause);
    assert_eq!(world.service.content(inode), b"new");
    let held = world.start(write(handle, "end"));
    ask(&mut world, 3, Event::Pause);
    world.wait(held).expect("written between the pauses");
    assert_eq!(world.service.content(inode), b"end");
}

#[test]
fn a_pause_does_not_count_against_a_soft_timeout() {
    let (mut world, _, handle) = buffered(Config { soft: Some(SECOND), ..config() });
    ask(&mut world, 1, Event::Pause);
    let first = world.start(write(handle, "new"));
    assert_waits(&mut world, first, 9 * SECOND);
    let second = world.start(write(handle, "end"));
    assert_eq!(world.wait(first), Err(ClientError::TimedOut), "no pause is this long");
    world.service.snapshot = None;
    world.wait(second).expect("written");
}

#[test]
fn a_flush_ends_although_a_writer_goes_on() {
    let (mut world, inode, handle) = buffered(config());
    world.service.snapshot = Some((1, Event::Flush));
    for writes in 0.. {
        assert!(writes < 2000, "starved");
        if world.service.confirmed == 1 {
            break;
        }
        world.at_once(write_at(handle, 3, "new")).expect("buffered");
        world.run_for(Duration::from_micros(100));
    }
    assert!(world.service.chunks.iter().any(|(key, bytes)| key.inode == inode && bytes.starts_with(b"old")));
}

#[test]
fn a_flush_leaves_the_report_of_a_loss_to_the_applications() {
    let (mut world, inode, handle) = buffered(config());
    world.service.refuses_writes = true;
    ask(&mut world, 1, Event::Flush);
    for call in [Call::Fsync { inode, handle: Some(handle), data_only: false }, Call::SyncAll] {
        assert_eq!(world.ask(call), Err(ClientError::Damaged));
    }
}

#[test]
fn a_flush_waits_for_the_write_back_cache_of_the_kernel() {
    let (mut world, _, handle) = buffered(Config { kernel_write_back: true, ..config() });
    world.service.snapshot = Some((1, Event::Flush));
    world.run_for(SECOND);
    assert_eq!(world.notices.iter().filter(|notice| **notice == Notice::WriteBack { event: 1 }).count(), 1);
    assert_eq!(world.service.confirmed, 0);
    world.write(handle, 0, "new").expect("buffered");
    world.step(Input::WrittenBack { event: 1 });
    ask(&mut world, 1, Event::Flush);
    assert!(world.service.chunks.values().any(|bytes| bytes.starts_with(b"new")));
}
