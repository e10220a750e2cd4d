//! Removed files that the service keeps for an absent host. The mount that removes them is not told of that.

use super::async_ops::{ROOT, WRITE, early, make, rename};
use super::delegations::delegated;
use super::world::{World, name, write_at};
use crate::{Call, ClientError, HandleId, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

const SETTLED: Duration = Duration::from_secs(5);
const CONTENT: [u8; 100] = [7; 100];

fn unlink() -> Call {
    Call::Unlink { parent: ROOT, name: name("a") }
}

fn open(world: &mut World, inode: InodeId, mode: OpenMode) -> HandleId {
    match world.ask(Call::Open { inode, mode }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("{other:?}"),
    }
}

/// A sole mount, and a mount beside others. Each has just created the file `a`, and has it open.
fn with_new_file() -> [(World, InodeId, HandleId); 2] {
    let mut sole = early(1, false);
    let (inode, handle) = sole.create("a");
    [(sole, inode, handle), delegated(1)].map(|(mut world, inode, handle)| {
        world.service.keeps_files = true;
        (world, inode, handle)
    })
}

/// The same with a file that the mount had closed, so that another host may have opened it.
fn with_old_file() -> [(World, InodeId, HandleId); 2] {
    with_new_file().map(|(mut world, inode, handle)| {
        world.ask(Call::Release { handle }).expect("closed");
        world.run_for(SETTLED);
        let handle = open(&mut world, inode, WRITE);
        (world, inode, handle)
    })
}

fn write_and_close(world: &mut World, handle: HandleId) {
    world.ask(write_at(handle, 0, CONTENT.to_vec())).expect("written");
    world.ask(Call::Release { handle }).expect("closed");
    assert!(world.service.chunks.is_empty(), "the write is still buffered");
}

fn assert_kept_whole(world: &mut World, inode: InodeId) {
    world.run_for(SETTLED);
    let kept = world.service.attributes(inode).expect("kept");
    assert_eq!((kept.links, kept.size), (0, CONTENT.len() as u64));
    assert_eq!(world.service.content(inode), CONTENT);
    assert!(!world.service.is_opener(inode));
}

#[test]
fn an_unlinked_file_gets_its_buffered_writes() {
    for (mut world, inode, handle) in with_old_file() {
        write_and_close(&mut world, handle);
        world.ask(unlink()).expect("removed");
        assert_kept_whole(&mut world, inode);
    }
}

#[test]
fn a_replaced_file_gets_its_buffered_writes() {
    for (mut world, inode, handle) in with_old_file() {
        make(&mut world, "b", NewNode::File, None);
        write_and_close(&mut world, handle);
        world.ask(rename((ROOT, "b"), (ROOT, "a"))).expect("replaced");
        assert_kept_whole(&mut world, inode);
    }
}

#[test]
fn an_unlinked_file_gets_the_size_of_its_stored_writes() {
    for (mut world, inode, handle) in with_old_file() {
        world.ask(write_at(handle, 0, CONTENT.to_vec())).expect("written");
        world.ask(Call::Fsync { inode, handle: Some(handle), data_only: true }).expect("synced");
        world.ask(Call::Release { handle }).expect("closed");
        world.ask(unlink()).expect("removed");
        assert_kept_whole(&mut world, inode);
    }
}

#[test]
fn a_new_file_gets_its_buffered_writes_if_it_was_once_without_a_lease() {
    let [_, (mut world, inode, writer)] = with_new_file();
    let reader = open(&mut world, inode, OpenMode::default());
    world.ask(Call::Release { handle: writer }).expect("closed");
    world.run_until("the end of the lease", |world| world.service.delegated.is_empty());
    world.run_for(SETTLED);
    let handle = open(&mut world, inode, WRITE);
    world.ask(Call::Release { handle: reader }).expect("closed");
    write_and_close(&mut world, handle);
    world.ask(unlink()).expect("removed");
    assert_kept_whole(&mut world, inode);
}

#[test]
fn a_file_that_no_other_host_has_seen_is_not_stored_and_cannot_be_opened_again() {
    for (mut world, inode, handle) in with_new_file() {
        write_and_close(&mut world, handle);
        world.ask(unlink()).expect("removed");
        for mode in [OpenMode::default(), WRITE] {
            world.run_for(SETTLED);
            assert_eq!(world.service.attributes(inode).expect("kept").size, 0);
            assert_eq!(world.ask(Call::Open { inode, mode }), Err(ClientError::Stale));
        }
        world.run_for(SETTLED);
        assert!(world.service.chunks.is_empty() && !world.service.is_opener(inode));
    }
}

#[test]
fn a_removal_from_a_limited_volume_waits_for_the_writes_and_the_deletion() {
    let [(mut world, inode, handle), _] = with_old_file();
    world.service.keeps_files = false;
    world.service.bytes_max = 1 << 30;
    make(&mut world, "b", NewNode::File, None);
    world.run_for(SETTLED);
    write_and_close(&mut world, handle);
    let begun = world.now;
    world.ask(unlink()).expect("removed");
    assert!(!world.service.inodes.contains_key(&inode));
    assert!(world.now.since(begun) < Duration::from_millis(50), "{:?}", world.now.since(begun));
}
