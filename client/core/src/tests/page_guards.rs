//! Mapped pages of a file that several hosts write: who may get them, and in which order they are stored.

use super::file_turns::{await_hand_over, with_new_file};
use super::world::World;
use crate::{CLOSING_PID, Call, HandleId, Notice, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::Guard;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::NamespaceError;
use std::time::Duration;

const PAGE: u64 = 4096;

fn page(index: u64) -> ByteRange {
    ByteRange::new(index * PAGE, (index + 1) * PAGE)
}

/// A file of so many pages of ones, with a delegation or in a turn.
fn mapped(pages: u64, delegates: bool) -> (World, InodeId, HandleId) {
    let (mut world, inode, handle) = with_new_file(delegates);
    world.write(handle, 0, vec![1; (pages * PAGE) as usize]).expect("written");
    world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("synced");
    (world, inode, handle)
}

/// The kernel writes a page of twos back.
fn write_back(world: &mut World, inode: InodeId, handle: HandleId, index: u64) {
    let (offset, data) = (index * PAGE, vec![2; PAGE as usize].into());
    world.at_once(Call::MappedStore { inode, offset, length: PAGE as u32, processes: Vec::new() }).expect("noted");
    world
        .ask(Call::Write { handle, offset, data, clear_set_ids: false, from_cache: true, is_direct: false })
        .expect("written");
}

fn hand_over(world: &mut World, inode: InodeId, number: u64) {
    world.at_once(Call::HandedOver { inode, number, has_waiters: false }).expect("noted");
}

fn lock(inode: InodeId, owner: u64, pid: u32, kind: Option<LockKind>) -> Call {
    Call::SetLock { inode, lock: Lock { space: LockSpace::Range, owner, pid, start: 0, end: 0, kind }, wait: false }
}

/// Recalls the delegation of a file whose second page is dirty.
fn recall_with_a_store(world: &mut World, inode: InodeId, handle: HandleId) {
    world.service.wants_back = true;
    let number = await_hand_over(world);
    write_back(world, inode, handle, 1);
    hand_over(world, inode, number);
    world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
    assert_eq!(world.service.guards.get(&inode), Some(&Guard::Pages(vec![page(1)])));
}

fn stays_guarded(world: &mut World, inode: InodeId) -> bool {
    world.run_for(Duration::from_secs(1));
    world.service.guards.contains_key(&inode)
}

#[test]
fn a_page_is_guarded_until_a_sync_an_unlock_or_a_close() {
    for way in ["sync", "unlock", "unlock of another file", "close"] {
        let (mut world, inode, handle) = mapped(2, true);
        let (other, _) = world.create("other");
        recall_with_a_store(&mut world, inode, handle);
        assert!(stays_guarded(&mut world, inode));
        let call = match way {
            "sync" => Call::Fsync { inode, handle: None, data_only: true },
            "unlock" => lock(inode, 1, 0, None),
            "unlock of another file" => lock(other, 1, 0, None),
            _ => Call::Flush { handle },
        };
        world.ask(call).expect("done");
        assert!(!stays_guarded(&mut world, inode), "{way}");
    }
}

#[test]
fn other_programs_do_not_end_the_guard_of_a_file_that_stays_locked() {
    let (mut world, inode, handle) = mapped(2, true);
    let (other, _) = world.create("other");
    for owner in [1, 2] {
        world.ask(lock(inode, owner, 1, Some(LockKind::Shared))).expect("locked");
    }
    world.ask(lock(other, 1, 0, None)).expect("unlocked");
    recall_with_a_store(&mut world, inode, handle);
    for call in [lock(other, 1, 0, None), lock(inode, 2, CLOSING_PID, None), Call::Flush { handle }] {
        world.ask(call.clone()).expect("done");
        assert!(stays_guarded(&mut world, inode), "{call:?}");
    }
    world.ask(lock(inode, 1, CLOSING_PID, None)).expect("unlocked");
    assert!(!stays_guarded(&mut world, inode));
}

#[test]
fn a_process_that_ends_with_an_exclusive_lock_leaves_no_guard() {
    let (mut world, inode, handle) = mapped(2, true);
    let in_use = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 9, end: 9, kind: Some(LockKind::Shared) };
    world.ask(Call::SetLock { inode, lock: in_use, wait: false }).expect("locked");
    world.ask(lock(inode, 2, 2, Some(LockKind::Exclusive))).expect("locked");
    recall_with_a_store(&mut world, inode, handle);
    world.ask(lock(inode, 2, CLOSING_PID, None)).expect("unlocked");
    assert!(!stays_guarded(&mut world, inode));
}

#[test]
fn a_host_that_waits_for_a_page_soon_gives_up_its_own() {
    let (mut world, inode, handle) = mapped(2, true);
    recall_with_a_store(&mut world, inode, handle);
    world.service.guarded = vec![page(0)];
    world.service.holder_lives = false;
    world.start(Call::AwaitPages { handle, pages: page(0) });
    assert!(!stays_guarded(&mut world, inode));
}

#[test]
fn a_store_that_an_unlock_may_have_followed_is_guarded_only_for_a_moment() {
    let (mut world, inode, handle) = mapped(2, true);
    world.ask(lock(inode, 1, 0, None)).expect("unlocked");
    recall_with_a_store(&mut world, inode, handle);
    assert!(!stays_guarded(&mut world, inode));
}

#[test]
fn a_guarded_page_is_waited_for_and_a_live_holder_refuses_it() {
    let (mut world, inode, handle) = with_new_file(false);
    world.service.guarded = vec![page(1)];
    world.service.holder_lives = true;
    world.read(handle, 0, 1).expect("read");
    assert_eq!([0, 1].map(|index| world.core.is_guarded(inode, page(index))), [false, true]);
    assert_eq!(world.ask(Call::AwaitPages { handle, pages: page(1) }), Err(NamespaceError::Busy.into()));
    assert!(world.notices.iter().any(|notice| matches!(notice, Notice::Refused { .. })));
    world.service.guarded.clear();
    world.ask(Call::AwaitPages { handle, pages: page(1) }).expect("free");
    assert!(!world.core.is_guarded(inode, page(1)));
}

#[test]
fn a_host_that_only_reads_gets_a_guarded_page() {
    let (mut world, inode, writer) = with_new_file(false);
    world.service.guarded = vec![page(0)];
    world.service.holder_lives = true;
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else { panic!() };
    world.read(handle, 0, 1).expect("read");
    let waiting = world.start(Call::AwaitPages { handle, pages: page(0) });
    world.at_once(Call::Release { handle: writer }).expect("closed");
    assert_eq!(world.wait(waiting), Ok(Reply::Done));
    assert!(!world.core.is_guarded(inode, page(0)));
}

/// The first byte of each of these pages in storage.
fn stored<const N: usize>(world: &World, inode: InodeId, pages: [u64; N]) -> [u8; N] {
    let content = world.service.content(inode);
    pages.map(|index| content[(index * PAGE) as usize])
}

#[test]
fn the_pages_of_a_turn_are_stored_together_after_its_hand_over() {
    let (mut world, inode, handle) = mapped(8, false);
    write_back(&mut world, inode, handle, 0);
    let number = await_hand_over(&mut world);
    world.run_for(Duration::from_millis(300));
    assert_eq!(stored(&world, inode, [0]), [1], "the kernel may have further dirty pages");
    write_back(&mut world, inode, handle, 5);
    hand_over(&mut world, inode, number);
    world.run_until("a page is stored", |world| stored(world, inode, [0, 5]) != [1, 1]);
    assert_eq!(stored(&world, inode, [0, 5]), [2, 2]);
}

#[test]
fn the_first_page_is_stored_last_if_no_patch_holds_them_all() {
    let (mut world, inode, handle) = mapped(200, false);
    for index in (0..200).step_by(2) {
        write_back(&mut world, inode, handle, index);
    }
    let number = await_hand_over(&mut world);
    hand_over(&mut world, inode, number);
    world.run_until("the first page is stored", |world| stored(world, inode, [0]) == [2]);
    assert!((0..200).step_by(2).all(|index| stored(&world, inode, [index]) == [2]));
}

#[test]
fn the_first_page_is_stored_after_the_size_of_a_file_that_has_grown() {
    let (mut world, inode, handle) = mapped(1, false);
    for index in [0, 1] {
        write_back(&mut world, inode, handle, index);
    }
    let number = await_hand_over(&mut world);
    hand_over(&mut world, inode, number);
    world.run_until("the first page is stored", |world| stored(world, inode, [0]) == [2]);
    assert_eq!(world.service.content(inode), vec![2; 2 * PAGE as usize]);
}

#[test]
fn pages_are_stored_after_the_earlier_writes_to_other_shared_files() {
    let (mut world, inode, handle) = mapped(1, false);
    let (log, appender) = world.create("log");
    // A write-back is the only write that the fake's turns buffer. This one needs a reservation and a size commit.
    let data = vec![3].into();
    world
        .ask(Call::Write {
            handle: appender,
            offset: 0,
            data,
            clear_set_ids: false,
            from_cache: true,
            is_direct: false,
        })
        .expect("written");
    write_back(&mut world, inode, handle, 0);
    let sync = world.start(Call::Fsync { inode, handle: None, data_only: true });
    let number = await_hand_over(&mut world);
    world.run_for(Duration::from_millis(50));
    assert_eq!((stored(&world, inode, [0]), world.service.content(log)), ([1], Vec::new()));
    hand_over(&mut world, log, number);
    world.wait(sync).expect("synced");
    assert_eq!(stored(&world, inode, [0]), [2]);
}
