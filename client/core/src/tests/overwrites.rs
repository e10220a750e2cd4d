//! A mount lets the leader recover the times of its overwrites, and after a fence it repeats none that was stored.

use super::async_ops::{ROOT, WRITE, create, early, made};
use super::fake::Service;
use super::reconnect::{DONE, end, fsync};
use super::takings::shared_at;
use super::world::{World, config, write_at};
use crate::{Call, ClientError, Config, HandleId, Reply, ZeroMode};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{InodeId, Sequence, Timestamp};
use holdfast_wire::namespace::{NewNode, SetAttributes, SetTime};
use std::time::Duration;

const SET_BY_PROGRAM: Timestamp = Timestamp { seconds: 1_000, nanos: 0 };

fn journaled() -> Config {
    Config { keeps_journal: true, ..config() }
}

/// A mount with the volume lease, at feature level 5.
fn alone() -> World {
    let mut service = Service::new();
    service.map.feature_level = 5;
    World::with(1, Config { async_ops_max: 64, ..journaled() }, service)
}

/// Mounts, and makes an open file whose committed content is "old".
fn with_file(mut world: World) -> (World, InodeId, HandleId) {
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    world.write(handle, 0, &b"old"[..]).expect("written");
    world.run_for(Duration::from_secs(5));
    assert!(world.service.declared.is_empty(), "a write at the end needs no declaration");
    (world, inode, handle)
}

fn committed_mtime(world: &World, inode: InodeId) -> Timestamp {
    world.service.inodes[&inode].attributes.mtime
}

fn set_mtime(inode: InodeId) -> Call {
    Call::SetAttributes { inode, set: SetAttributes { mtime: Some(SetTime::At(SET_BY_PROGRAM)), ..Default::default() } }
}

#[test]
fn a_file_is_declared_from_before_its_overwrite_until_the_time_is_committed() {
    for killed_at in 0..40 {
        for world in [alone(), shared_at(5, journaled())] {
            let (mut world, inode, handle) = with_file(world);
            let old = committed_mtime(&world, inode);
            world.killed_at = (killed_at > 0).then_some(world.effects + killed_at);
            let write = world.start(write_at(handle, 0, &b"new"[..]));
            let check = |world: &World| {
                let is_ahead = world.service.content(inode) == b"new" && committed_mtime(world, inode) == old;
                let is_tracked = world.service.declared.contains_key(&inode) && !world.service.tracked.is_empty();
                assert!(!is_ahead || is_tracked, "killed at {killed_at}");
            };
            world.run_until("answered", |world| {
                check(world);
                world.completed.contains_key(&write)
            });
            world.start(Call::Release { handle });
            world.run_until("committed", |world| {
                check(world);
                committed_mtime(world, inode) != old
            });
            if world.lives == 0 {
                world.killed_at = None;
                world.run_until("withdrawn", |world| world.service.declared.is_empty());
            }
        }
    }
}

#[test]
fn an_overwrite_that_is_synced_at_once_leaves_only_after_its_declaration() {
    let (mut world, inode, handle) = with_file(alone());
    let sent = world.sent_chunks;
    world.write(handle, 0, &b"new"[..]).expect("buffered");
    let sync = world.start(fsync(inode, Some(handle)));
    assert_eq!((world.sent_chunks, world.service.declared.len()), (sent, 0));
    assert_eq!(world.wait(sync), DONE);
    assert_eq!(world.service.content(inode), b"new");
}

#[test]
fn a_truncation_is_committed_after_the_overwrites_that_it_keeps() {
    let (mut world, inode, handle) = with_file(alone());
    world.write(handle, 0, &b"n"[..]).expect("buffered");
    world.start(Call::SetAttributes { inode, set: SetAttributes { size: Some(2), ..Default::default() } });
    world.run_until("truncated", |world| world.service.inodes[&inode].attributes.size == 2);
    assert_eq!(world.service.content(inode), b"nl");
}

#[test]
fn a_time_that_a_program_sets_is_committed_after_the_bytes_and_the_size() {
    for (offset, content) in [(0, &b"new"[..]), (3, b"oldnew")] {
        let (mut world, inode, handle) = with_file(alone());
        world.write(handle, offset, &b"new"[..]).expect("buffered");
        world.start(set_mtime(inode));
        world.run_until("set", |world| committed_mtime(world, inode) == SET_BY_PROGRAM);
        let size = world.service.inodes[&inode].attributes.size;
        assert_eq!((&world.service.content(inode)[..], size), (content, content.len() as u64));
    }
}

#[test]
fn first_content_whose_time_is_set_leaves_no_length_to_recover() {
    let mut world = alone();
    world.mount();
    let (inode, handle) = world.create("a");
    world.write(handle, 0, &b"new"[..]).expect("buffered");
    world.ask(set_mtime(inode)).expect("set");
    assert_eq!(world.ask(Call::Fsync { inode, handle: Some(handle), data_only: true }), DONE);
    assert!(world.service.ends.is_empty(), "a recovery would replace the time");
    assert_eq!((world.service.content(inode), committed_mtime(&world, inode)), (b"new".to_vec(), SET_BY_PROGRAM));
}

#[test]
fn new_content_never_shows_with_a_time_that_was_set_before_it() {
    let mut world = early(1, true);
    let (inode, handle) = made(world.at_once(create(ROOT, "a", NewNode::File, Some(WRITE))));
    let handle = handle.expect("opened");
    world.at_once(set_mtime(inode)).expect("set");
    world.write(handle, 0, &b"new"[..]).expect("buffered");
    let written = world.stat(inode).mtime;
    world.start(Call::Flush { handle });
    world.run_until("committed", |world| world.service.inodes.get(&inode).is_some_and(|row| row.attributes.size > 0));
    assert_eq!(committed_mtime(&world, inode), written);
}

#[test]
fn a_size_commit_does_not_carry_the_time_of_a_write_that_is_not_stored() {
    let (mut world, inode, handle) = with_file(alone());
    world.write(handle, 3, &b"er"[..]).expect("buffered");
    world.run_for(Duration::from_millis(500));
    world.write(handle, 0, &b"n"[..]).expect("buffered");
    let shown = world.stat(inode).mtime;
    world.run_until("grown", |world| world.service.inodes[&inode].attributes.size == 5);
    assert_eq!(world.service.content(inode), b"older");
    assert!(committed_mtime(&world, inode) < shown);
    world.run_for(Duration::from_secs(5));
    assert_eq!((world.service.content(inode), committed_mtime(&world, inode)), (b"nlder".to_vec(), shown));
}

/// Cuts the mount off once storage has `stored`, lets another host write "ack" over it, and ends the session.
fn replace_and_end(world: &mut World, inode: InodeId, stored: &[u8]) {
    world.run_until("stored", |world| world.service.content(inode).starts_with(stored));
    world.lose_answers();
    world.cut = true;
    world.service.chunks.values_mut().next().expect("stored")[..3].copy_from_slice(b"ack");
    end(world, Sequence(u64::MAX));
}

#[test]
fn a_stored_write_through_succeeds_and_is_not_repeated_whenever_the_worker_is_killed() {
    for killed_after in 0..40 {
        let (mut world, inode, handle) = with_file(shared_at(5, journaled()));
        let id = world.start(write_at(handle, 0, &b"new"[..]));
        replace_and_end(&mut world, inode, b"new");
        world.killed_at = (killed_after > 0).then_some(world.effects + killed_after);
        let result = world.wait(id);
        // A worker that dies before it has learned of the end leaves no list of the call's changes.
        let is_unknown = world.lives > 0 && result == Err(ClientError::OutcomeUnknown);
        assert!(result.is_ok() || is_unknown, "killed after {killed_after}: {result:?}");
        world.run_for(Duration::from_secs(10));
        assert_eq!(world.service.content(inode), b"ack", "killed after {killed_after}");
    }
}

#[test]
fn a_write_through_that_storage_never_got_begins_again() {
    let (mut world, inode, handle) = with_file(shared_at(5, journaled()));
    world.write(handle, 0, &b"own"[..]).expect("written");
    let sent = world.sent_chunks;
    let id = world.start(write_at(handle, 0, &b"new"[..]));
    world.run_until("sent", |world| world.sent_chunks > sent);
    world.cut = true;
    end(&mut world, Sequence(u64::MAX));
    assert_eq!(world.service.content(inode), b"own");
    assert_eq!(world.wait(id), Ok(Reply::Written { offset: 0, length: 3 }));
    assert_eq!(world.service.content(inode), b"new");
}

#[test]
fn a_call_that_may_have_taken_effect_in_part_fails() {
    for case in ["across the end", "truncated", "punch", "previous worker", "two chunks"] {
        let (mut world, inode, handle) = with_file(shared_at(5, journaled()));
        let (call, stored): (_, &[u8]) = match case {
            "across the end" => (write_at(handle, 0, &b"newer"[..]), b"new"),
            "punch" => (Call::Zero { handle, offset: 0, length: 2, mode: ZeroMode::KeepSize }, b"\0\0d"),
            "two chunks" => {
                world.write(handle, CHUNK_BYTES, &b"old"[..]).expect("written");
                (write_at(handle, 0, vec![b'n'; CHUNK_BYTES as usize + 1]), b"nnn")
            }
            _ => (write_at(handle, 0, &b"new"[..]), b"new"),
        };
        let id = world.start(call);
        if case == "previous worker" {
            world.run_until("stored", |world| world.service.content(inode) == b"new");
            world.kill();
        }
        replace_and_end(&mut world, inode, stored);
        world.service.inodes.get_mut(&inode).expect("there").attributes.cuts += u64::from(case == "truncated");
        assert_eq!(world.wait(id), Err(ClientError::OutcomeUnknown), "{case}");
        _ = world.ask(fsync(inode, Some(handle)));
        assert!(world.service.content(inode).starts_with(b"ack"), "{case}");
    }
}
