//! Running programs and shared memory: the service has a guard on record before another host can disturb them.

use super::fake::Service;
use super::world::{World, config};
use crate::{Call, ClientError, Config, HandleId, Notice, OpenMode, Reply};
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::guard::Guard;
use holdfast_wire::lease::{ReadRecall, Recalled};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::NamespaceError;
use std::time::Duration;

/// A mount of a shared volume, with a new file that is open for writing and delegated.
fn world() -> (World, InodeId, HandleId) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.leases_data = true;
    service.delegates = true;
    let mut world = World::with(1, Config { keeps_journal: true, writes_back_mappings: true, ..config() }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    (world, inode, handle)
}

/// The same, with the file closed.
fn world_with_program() -> (World, InodeId) {
    let (mut world, inode, handle) = world();
    world.ask(Call::Release { handle }).expect("closed");
    world.run_for(Duration::from_millis(100));
    (world, inode)
}

fn execute(world: &mut World, inode: InodeId) -> Result<HandleId, ClientError> {
    let Reply::Opened { handle, .. } = world.ask(Call::Open { inode, mode: OpenMode::default() })? else {
        panic!("not opened")
    };
    world.ask(Call::Execute { handle }).map(|_| handle)
}

fn lock(inode: InodeId, kind: LockKind) -> Call {
    let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind: Some(kind) };
    Call::SetLock { inode, lock, wait: false }
}

fn store(world: &mut World, inode: InodeId) {
    world.at_once(Call::MappedStore { inode, offset: 0, length: 4096, processes: vec![1] }).expect("noted");
}

#[test]
fn a_short_program_costs_no_commit_and_a_long_one_is_recorded() {
    let (mut world, inode) = world_with_program();
    let before = world.service.mutations;
    for _ in 0..5 {
        let handle = execute(&mut world, inode).expect("it runs");
        world.ask(Call::Release { handle }).expect("it ends");
    }
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.service.mutations, before);

    execute(&mut world, inode).expect("it runs");
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.service.guards.get(&inode), Some(&Guard::Program));
    assert_eq!(world.service.mutations, before + 1, "the guard records the open too");
}

#[test]
fn a_program_is_recorded_before_a_recall_is_acknowledged_even_by_a_new_worker() {
    for is_killed in [false, true] {
        let (mut world, inode) = world_with_program();
        execute(&mut world, inode).expect("it runs");
        assert!(world.service.guards.is_empty());
        if is_killed {
            world.kill();
        }
        world.service.recalls.push(ReadRecall { number: 5, what: Recalled::Inode(inode) });
        world.run_until("the acknowledgement", |world| world.service.recalled == 5);
        assert_eq!(world.service.guards.get(&inode), Some(&Guard::Program), "killed: {is_killed}");
    }
}

#[test]
fn a_guard_is_recorded_again_after_a_resume_and_cleared_while_a_reader_stays() {
    let (mut world, inode) = world_with_program();
    world.ask(Call::Open { inode, mode: OpenMode::default() }).expect("opened");
    let handle = execute(&mut world, inode).expect("it runs");
    world.run_until("it is recorded", |world| world.service.guards.contains_key(&inode));
    world.service.guards.clear();
    world.service.resumes = Some(Sequence(u64::MAX));
    world.end_session(EndReason::Expired);
    world.run_until("it is recorded again", |world| world.service.guards.contains_key(&inode));
    world.ask(Call::Release { handle }).expect("it ends");
    world.run_until("it is cleared", |world| world.service.guards.is_empty());
    assert!(world.service.is_opener(inode));
}

#[test]
fn a_file_that_another_host_writes_does_not_run() {
    let (mut world, inode, handle) = world();
    world.service.leases_data = false;
    world.ask(Call::Release { handle }).expect("closed");
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else {
        panic!("not opened")
    };
    world.service.open_elsewhere = Some(inode);
    world.service.holder_lives = true;
    assert_eq!(world.ask(Call::Execute { handle }), Err(NamespaceError::TextBusy.into()));
    assert!(world.service.guards.is_empty());
}

#[test]
fn mapped_pages_are_judged_before_a_delegation_is_returned() {
    for is_synced in [false, true] {
        let (mut world, inode, _) = world();
        world.ask(lock(inode, LockKind::Shared)).expect("locked");
        world.service.wants_back = true;
        world.run_until("the notice", |world| world.notices.contains(&Notice::WriteBackMappings { inode }));
        world.run_for(Duration::from_millis(200));
        store(&mut world, inode);
        world.at_once(Call::MappingsWrittenBack { inode }).expect("noted");
        world.run_for(Duration::from_millis(200));
        assert!(world.service.delegated.contains_key(&inode), "a sync may still follow");
        if is_synced {
            world.ask(Call::Fsync { inode, handle: None, data_only: true }).expect("synced");
        }
        world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
        assert_eq!(world.service.guards.get(&inode), (!is_synced).then_some(&Guard::SharedMemory));
    }
}

#[test]
fn a_downgrade_after_stores_waits_for_the_guard_which_ends_with_the_last_writer() {
    let (mut world, inode, handle) = world();
    world.ask(Call::Open { inode, mode: OpenMode::default() }).expect("opened");
    world.ask(lock(inode, LockKind::Exclusive)).expect("locked");
    store(&mut world, inode);
    world.run_for(Duration::from_secs(1));
    assert!(world.service.guards.is_empty(), "the lock orders the stores");
    let before = world.service.locks.len();
    world.start(lock(inode, LockKind::Shared));
    world.run_until("the downgrade", |world| world.service.locks.len() > before);
    assert_eq!(world.service.guards.get(&inode), Some(&Guard::SharedMemory));
    world.ask(Call::Release { handle }).expect("closed");
    world.run_until("it is cleared", |world| world.service.guards.is_empty());
}

#[test]
fn stores_under_an_exclusive_lock_are_not_judged_by_the_next_readers_lock() {
    let (mut world, inode, _) = world();
    world.service.write_leases = Some(Default::default());
    let request = |owner, kind, wait| {
        let lock = Lock { space: LockSpace::Whole, owner, pid: 1, start: 0, end: i64::MAX as u64, kind };
        Call::SetLock { inode, lock, wait }
    };
    for _ in 0..3 {
        world.ask(request(1, Some(LockKind::Exclusive), false)).expect("locked");
    }
    world.run_for(Duration::from_millis(100));
    assert!(world.service.write_leases.as_ref().is_some_and(|held| held.contains(&inode)));
    let reader = world.start(request(2, Some(LockKind::Shared), true));
    store(&mut world, inode);
    world.ask(request(1, None, false)).expect("unlocked");
    assert_eq!(world.wait(reader), Ok(Reply::Locked { granted: true }));
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.core.mount().sharing.guards.needed(inode), None);
}

#[test]
fn a_lock_on_another_file_orders_the_stores_unless_it_is_older_than_the_open() {
    for is_older in [false, true] {
        let (mut world, token, _) = world();
        if is_older {
            world.ask(lock(token, LockKind::Exclusive)).expect("locked");
        }
        let (inode, _) = world.create("counter");
        if !is_older {
            world.ask(lock(token, LockKind::Exclusive)).expect("locked");
        }
        store(&mut world, inode);
        world.run_for(Duration::from_secs(1));
        assert_eq!(world.service.guards.contains_key(&inode), is_older);
    }
}

#[test]
fn a_lock_of_another_program_orders_no_stores() {
    for processes in [vec![2], Vec::new()] {
        let (mut world, token, _) = world();
        let (inode, _) = world.create("counter");
        world.ask(lock(token, LockKind::Exclusive)).expect("locked");
        world.at_once(Call::MappedStore { inode, offset: 0, length: 4096, processes }).expect("noted");
        world.run_for(Duration::from_secs(1));
        assert!(world.service.guards.contains_key(&inode));
    }
}
