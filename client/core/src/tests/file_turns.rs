//! A mount that uses the files which it has open for writing only under a lease. The fake grants each turn beside a writer.

use super::fake::Service;
use super::world::{World, config, write_at};
use crate::{Call, Config, HandleId, Notice};
use holdfast_types::InodeId;
use holdfast_wire::lease::FileUse;
use std::time::Duration;

/// A mount that has a new file open, with a delegation or without a lease.
pub(super) fn with_new_file(delegates: bool) -> (World, InodeId, HandleId) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.delegates = delegates;
    let config = Config { keeps_journal: true, writes_back_mappings: true, hands_over_files: true, ..config() };
    let mut world = World::with(1, config, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    (world, inode, handle)
}

/// Waits for a hand-over, and returns its number.
pub(super) fn await_hand_over(world: &mut World) -> u64 {
    let number_in = |notice: &Notice| if let Notice::HandOver { number, .. } = notice { Some(*number) } else { None };
    world.run_until("a hand-over", |world| world.notices.iter().any(|notice| number_in(notice).is_some()));
    world.notices.drain(..).find_map(|notice| number_in(&notice)).expect("just seen")
}

#[test]
fn each_use_is_asked_for_once_and_a_write_returns_with_its_commit() {
    let (mut world, inode, handle) = with_new_file(false);
    assert_eq!(world.read(handle, 0, 10), Ok(Vec::new()));
    for offset in 0..10 {
        world.write(handle, offset, vec![1]).expect("written");
        assert_eq!(world.service.content(inode), vec![1; offset as usize + 1]);
    }
    assert_eq!(world.read(handle, 0, 10), Ok(vec![1; 10]));
    assert_eq!(world.service.taken_for, [FileUse::Read, FileUse::Change]);
}

#[test]
fn a_write_waits_while_the_service_grants_no_turn() {
    let (mut world, inode, handle) = with_new_file(false);
    world.service.withholds_turns = true;
    let write = world.start(write_at(handle, 0, vec![1]));
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.service.content(inode), [0; 0]);
    world.service.withholds_turns = false;
    world.wait(write).expect("written");
    assert_eq!(world.service.content(inode), [1]);
}

#[test]
fn a_lease_serves_calls_until_the_kernel_has_given_the_file_up_and_none_afterwards() {
    let (mut world, inode, handle) = with_new_file(true);
    world.service.wants_back = true;
    let number = await_hand_over(&mut world);
    world.at_once(Call::HandedOver { inode, number: number + 1, has_waiters: false }).expect("noted");
    world.run_for(Duration::from_secs(5));
    world.write(handle, 0, vec![1]).expect("written");
    assert!(world.service.delegated.contains_key(&inode) && world.service.taken_for.is_empty());

    world.at_once(Call::HandedOver { inode, number, has_waiters: true }).expect("noted");
    world.write(handle, 1, vec![2]).expect("written");
    assert!(!world.service.delegated.contains_key(&inode));
    assert_eq!(world.service.taken_for, [FileUse::Change], "the other host may only be reading");
    assert_eq!(world.service.content(inode), [1, 2]);
}

#[test]
fn a_new_worker_hands_its_predecessors_turn_over() {
    let (mut world, inode, handle) = with_new_file(false);
    world.write(handle, 0, vec![1]).expect("written");
    world.kill();
    let number = await_hand_over(&mut world);
    // The kernel writes a mapped page back.
    let data = vec![2].into();
    world
        .ask(Call::Write { handle, offset: 0, data, clear_set_ids: false, from_cache: true, is_direct: false })
        .expect("written");
    world.at_once(Call::HandedOver { inode, number, has_waiters: false }).expect("noted");
    world.run_for(Duration::from_millis(50));
    assert_eq!(world.service.content(inode), [2]);
}
