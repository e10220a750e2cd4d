//! Direct reads and overwrites of a file that another host has open for writing too.

use super::file_turns::{await_hand_over, with_new_file};
use super::world::{World, write_at};
use crate::{Call, HandleId};
use holdfast_types::InodeId;
use holdfast_wire::guard::Guard;
use holdfast_wire::lease::FileUse;
use holdfast_wire::metadata::Event;
use std::time::Duration;

fn direct_write(handle: HandleId, offset: u64, byte: u8) -> Call {
    let data = vec![byte].into();
    Call::Write { handle, offset, data, clear_set_ids: false, from_cache: false, is_direct: true }
}

/// A mount whose first turn has written four bytes, and has ended.
fn after_a_turn() -> (World, InodeId, HandleId) {
    let (mut world, inode, handle) = with_new_file(false);
    world.write(handle, 0, vec![0; 4]).expect("written");
    let number = await_hand_over(&mut world);
    world.at_once(Call::HandedOver { inode, number, has_waiters: false }).expect("noted");
    world.run_for(Duration::from_millis(100));
    world.service.taken_for.clear();
    (world, inode, handle)
}

#[test]
fn direct_overwrites_and_reads_take_no_turn_and_their_guard_ends_when_they_do() {
    let (mut world, inode, handle) = after_a_turn();
    world.ask(Call::Read { handle, offset: 0, length: 4, is_direct: true }).expect("read");
    assert_eq!(world.service.guards.get(&inode), None);
    for offset in 0..4 {
        world.ask(direct_write(handle, offset, 7)).expect("written");
        assert_eq!(world.service.guards.get(&inode), Some(&Guard::Overwrites));
        assert_eq!(world.service.content(inode)[offset as usize], 7);
    }
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.service.guards.get(&inode), None);
    assert_eq!(world.service.taken_for, []);
}

#[test]
fn any_other_call_takes_a_turn_which_ends_the_guard() {
    type MakeCall = fn(HandleId) -> Call;
    let calls: [(MakeCall, FileUse); 3] = [
        (|handle| direct_write(handle, 4, 7), FileUse::Change),
        (|handle| write_at(handle, 0, vec![7]), FileUse::Change),
        (|handle| Call::read(handle, 0, 4), FileUse::Read),
    ];
    for (call, usage) in calls {
        let (mut world, inode, handle) = after_a_turn();
        world.ask(direct_write(handle, 0, 1)).expect("written");
        world.ask(call(handle)).expect("done");
        world.run_for(Duration::from_millis(50));
        assert_eq!(world.service.taken_for, [usage]);
        assert_eq!(world.service.guards.get(&inode), None);
    }
}

#[test]
fn a_wanted_guard_is_cleared_only_after_the_overwrites_under_it() {
    let (mut world, inode, handle) = after_a_turn();
    world.ask(direct_write(handle, 0, 1)).expect("written");
    world.hold_chunks = true;
    let write = world.start(direct_write(handle, 1, 2));
    world.service.snapshot = Some((1, Event::TurnWanted(inode)));
    world.run_for(Duration::from_millis(300));
    assert_eq!(world.service.guards.get(&inode), Some(&Guard::Overwrites));
    world.release_reads();
    world.wait(write).expect("written");
    world.run_for(Duration::from_millis(50));
    assert_eq!(world.service.guards.get(&inode), None);
}
