//! Files that this session has to itself beside others.

use super::fake::Service;
use super::world::{World, config, name, write_at};
use crate::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_types::InodeId;
use std::time::Duration;

/// A session that shares its volume, and has the new file `a` open.
pub fn delegated(seed: u64) -> (World, InodeId, HandleId) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.delegates = true;
    let mut world = World::with(seed, Config { keeps_journal: true, ..config() }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    assert!(world.service.delegated.contains_key(&inode));
    (world, inode, handle)
}

fn write(handle: HandleId, offset: u64, byte: u8) -> Call {
    write_at(handle, offset, vec![byte; 100])
}

#[test]
fn what_is_written_is_kept_here_until_it_is_synchronized() {
    let (mut world, inode, handle) = delegated(1);
    world.at_once(write(handle, 0, 1)).expect("buffered");
    world.at_once(write(handle, 50, 2)).expect("buffered");
    assert_eq!(world.stat(inode).size, 150);
    assert_eq!(world.read(handle, 0, 200).expect("read"), [vec![1; 50], vec![2; 100]].concat());
    assert!(world.service.chunks.is_empty(), "nothing was sent");
    world.ask(Call::Fsync { inode, handle: None, data_only: true }).expect("synchronized");
    assert_eq!(world.service.content(inode), [vec![1; 50], vec![2; 100]].concat(), "others would find all of it");
}

#[test]
fn a_file_that_others_want_is_returned_when_all_of_it_is_published_and_calls_wait_for_that() {
    for seed in 0..30 {
        let (mut world, inode, handle) = delegated(seed);
        world.loss = if seed % 2 == 0 { 0 } else { 10 };
        world.at_once(write(handle, 0, 1)).expect("buffered");
        world.service.wants_back = true;
        let mut kept = 0;
        let mut late = None;
        while world.service.delegated.contains_key(&inode) {
            world.happen();
            if late.is_none() && !world.service.chunks.is_empty() {
                // Kept here until it knows that the file is wanted; and then it waits.
                let id = world.start(write(handle, 100, 3));
                if world.completed.contains_key(&id) { kept = 100 } else { late = Some(id) }
            }
        }
        let returned = world.service.content(inode);
        assert_eq!(returned, [vec![1; 100], vec![3; kept]].concat(), "seed {seed}: what was kept was sent before");
        world.wait(late.expect("it was written to")).expect("written through");
        assert_eq!(world.service.content(inode), [vec![1; 100], vec![3; 100]].concat(), "seed {seed}");
        // If lost messages have taken a second, the write has asked for the file again.
        let is_delegated = world.service.delegated.contains_key(&inode);
        assert!(is_delegated || world.service.inodes[&inode].bound == 0, "seed {seed}: no reservation is held");
    }
}

/// The appends queue for a reservation. Meanwhile a write brings a delegation, which is recalled at once.
/// An unmount then ends the right to buffer.
#[test]
fn queued_appends_finish_when_their_file_is_recalled() {
    for seed in 0..2 {
        let (mut world, inode, other) = delegated(seed);
        world.write(other, 0, vec![9; 100]).expect("buffered");
        world.service.wants_back = true;
        world.service.delegates = false;
        world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
        let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
        let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
        world.run_for(Duration::from_secs(3));
        world.service.delegates = true;
        world.service.aborts = 1;
        let appends = [1, 2, 3].map(|byte| world.start(write(handle, 0, byte)));
        world.start(write(other, 0, 9));
        world.run_for(Duration::from_secs(5));
        assert!(world.service.delegated.contains_key(&inode), "the recall waits for the appends");
        let unmount = world.start(Call::Unmount);
        world.service.aborts = 0;
        for append in appends {
            world.wait(append).expect("appended");
        }
        world.wait(unmount).expect("unmounted");
        assert_eq!(world.service.content(inode), [[9; 100], [1; 100], [2; 100], [3; 100]].concat(), "seed {seed}");
    }
}

#[test]
fn a_mount_that_goes_on_writing_asks_for_the_file_again() {
    let (mut world, inode, handle) = delegated(2);
    world.at_once(write(handle, 0, 1)).expect("buffered");
    world.service.wants_back = true;
    world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
    world.service.wants_back = false;
    world.write(handle, 0, vec![2; 10]).expect("written through");
    assert!(!world.service.delegated.contains_key(&inode), "not at once: the other one may want it again");
    world.run_for(Duration::from_secs(3));
    world.write(handle, 0, vec![3; 10]).expect("written through");
    world.run_until("it is delegated again", |world| world.service.delegated.contains_key(&inode));
    world.run_for(Duration::from_millis(100));
    world.at_once(write(handle, 0, 4)).expect("buffered");
    world.ask(Call::Release { handle }).expect("closed");
    world.run_until("closing it returns it", |world| !world.service.delegated.contains_key(&inode));
    assert_eq!(world.service.content(inode), [4; 100]);
}

#[test]
fn what_waits_for_others_for_long_is_asked_for_under_another_number() {
    let (mut world, ..) = delegated(4);
    let made = world.service.mutations;
    let floor = world.service.floor;
    // Whatever it is called, for a while.
    world.service.aborts = 1;
    let id = world.start(Call::Unlink { parent: InodeId::ROOT, name: name("a") });
    world.run_for(Duration::from_millis(50));
    assert!(!world.completed.contains_key(&id) && world.service.mutations == made);
    assert!(world.service.floor.0 > floor.0 + 3, "answers that came later are not kept for its sake");
    world.service.aborts = 0;
    world.wait(id).expect("removed");
    assert_eq!(world.service.mutations, made + 1);
}

#[test]
fn a_worker_that_goes_on_still_has_it() {
    let (mut world, inode, handle) = delegated(3);
    world.at_once(write(handle, 0, 1)).expect("buffered");
    world.kill();
    world.service.wants_back = true;
    world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
    assert_eq!(world.service.content(inode), [1; 100], "with what the earlier one had been given");
    world.write(handle, 100, vec![2; 10]).expect("its handle is still good");
}

/// Else the write would land on what the next host has written meanwhile.
#[test]
fn a_write_that_a_node_has_not_read_yet_keeps_its_file_though_its_caller_has_given_up() {
    let (mut world, inode, handle) = delegated(5);
    world.hold_chunks = true;
    world.at_once(write(handle, 0, 1)).expect("buffered");
    let id = world.start(Call::Fsync { inode, handle: None, data_only: true });
    world.run_until("it lies in the node's socket", World::are_reads_held);
    world.step(crate::Input::Cancel { id });
    assert_eq!(world.wait(id), Err(crate::ClientError::Interrupted));
    world.ask(Call::Release { handle }).expect("closed");
    world.service.wants_back = true;
    world.run_for(Duration::from_secs(30));
    assert!(world.service.delegated.contains_key(&inode) && world.service.chunks.is_empty());
    world.release_reads();
    world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
    assert_eq!(world.service.content(inode), [1; 100]);
}
