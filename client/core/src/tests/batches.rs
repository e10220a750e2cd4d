//! Many small files share commits and round trips, and nothing that waits is delayed for that.

use super::async_ops::{ROOT, WRITE, create, early, made};
use super::world::{World, name};
use crate::{Call, Input, Notice, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

/// Creates, writes and closes files, one every 200 microseconds.
fn write_files(world: &mut World, count: u8) -> Vec<InodeId> {
    let write = |n: u8| {
        let (inode, handle) = made(world.ask(create(ROOT, &format!("f{n}"), NewNode::File, Some(WRITE))));
        let handle = handle.expect("opened");
        world.write(handle, 0, vec![n; 100]).expect("written");
        world.ask(Call::Release { handle }).expect("closed");
        world.run_for(Duration::from_micros(200));
        inode
    };
    (0..count).map(write).collect()
}

fn assert_committed(world: &World, files: &[InodeId]) {
    for (n, inode) in (0..).zip(files) {
        let row = &world.service.inodes[inode];
        assert_eq!((row.attributes.size, row.bound), (100, 0), "file {n}");
        assert_eq!(world.service.content(*inode), [n; 100]);
    }
    let is_loss = |notice: &Notice| matches!(notice, Notice::ChangeLost { .. } | Notice::WriteLost { .. });
    assert!(!world.notices.iter().any(is_loss), "{:?}", world.notices);
}

#[test]
fn small_files_share_their_commits() {
    let mut world = early(1, false);
    let before = world.service.mutations;
    let files = write_files(&mut world, 100);
    world.run_for(Duration::from_secs(2));
    assert_committed(&world, &files);
    assert!(world.service.mutations - before <= 8, "{} commits", world.service.mutations - before);
}

#[test]
fn a_size_joins_a_batch_only_once_its_data_is_durable() {
    let mut world = early(2, false);
    world.hold_chunks = true;
    let files = write_files(&mut world, 10);
    world.run_for(Duration::from_secs(3));
    assert!(files.iter().all(|inode| world.service.inodes[inode].attributes.size == 0));
    world.release_reads();
    world.run_for(Duration::from_millis(50));
    assert_committed(&world, &files);
}

#[test]
fn a_sync_does_not_wait_for_a_batch_to_fill() {
    let mut world = early(3, false);
    let files = write_files(&mut world, 3);
    let begun = world.now;
    world.ask(Call::SyncAll).expect("synced");
    assert!(world.now.since(begun) < Duration::from_millis(5), "{:?}", world.now.since(begun));
    assert_committed(&world, &files);
}

#[test]
fn a_file_is_removed_locally_while_its_size_waits_for_a_batch() {
    let mut world = early(4, false);
    let files = write_files(&mut world, 2);
    world.run_until("both are stored", |world| world.service.chunks.len() == 2);
    world.run_for(Duration::from_millis(2));
    assert_eq!(world.service.inodes[&files[1]].attributes.size, 0);
    world.at_once(Call::Unlink { parent: ROOT, name: name("f1") }).expect("removed");
    world.run_for(Duration::from_millis(100));
    assert_committed(&world, &files[..1]);
}

#[test]
fn a_reclaim_of_space_does_not_wait_for_a_batch() {
    let mut world = early(4, false);
    let files = write_files(&mut world, 2);
    world.run_until("both are stored", |world| world.service.chunks.len() == 2);
    world.run_for(Duration::from_millis(2));
    assert!(world.service.inodes[&files[1]].bound > 0);
    let mount = world.core.mount();
    mount.writes.space.reclaim.on_refused(&mut mount.cx.sink, &mut mount.data.files, files[0]);
    world.step(Input::Tick);
    world.run_for(Duration::from_millis(2));
    assert_committed(&world, &files);
}

#[test]
fn a_worker_killed_at_any_moment_of_a_batch_loses_no_size() {
    for moment in 0.. {
        let mut world = early(5, true);
        let files = write_files(&mut world, 3);
        world.killed_at = Some(world.effects + moment);
        world.run_for(Duration::from_millis(1100));
        world.killed_at = None;
        world.ask(Call::Unmount).expect("flushed");
        assert_committed(&world, &files);
        if world.lives == 0 {
            return assert!(moment > 10, "only {moment} moments");
        }
    }
}

#[test]
fn syncing_closed_files_one_by_one_takes_few_round_trips() {
    let mut world = early(6, false);
    let files = write_files(&mut world, 100);
    let begun = world.now;
    for (n, inode) in (0..).zip(files) {
        let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else {
            panic!("not opened")
        };
        world.ask(Call::Fsync { inode, handle: Some(handle), data_only: false }).expect("synced");
        assert_eq!(world.service.content(inode), [n; 100]);
        world.ask(Call::Release { handle }).expect("closed");
    }
    assert!(world.now.since(begun) < Duration::from_millis(5), "{:?}", world.now.since(begun));
}
