//! A mount that resumes under a new session without its write leases reports every acknowledged change that it has dropped.

use super::async_ops::{ROOT, WRITE, create, early, made, make, rename};
use super::world::World;
use crate::{Call, ClientError, HandleId, Input, Notice, Reply};
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::Access;
use std::time::Duration;

pub(super) const DROPPED: Result<Reply, ClientError> = Err(ClientError::Dropped);
pub(super) const DONE: Result<Reply, ClientError> = Ok(Reply::Done);

/// Ends the session while the cluster is out of reach. The service has applied no mutation from `unapplied_from` on.
pub(super) fn end(world: &mut World, unapplied_from: Sequence) {
    assert!(world.cut);
    world.run_for(Duration::from_secs(15));
    world.service.resumes = Some(unapplied_from);
    world.end_session(EndReason::Expired);
    world.step(Input::Tick);
    // The fake does not tell sessions apart, so let the old requests get lost.
    world.run_for(Duration::from_millis(10));
    world.cut = false;
}

pub(super) fn fsync(inode: InodeId, handle: Option<HandleId>) -> Call {
    Call::Fsync { inode, handle, data_only: false }
}

fn open(world: &mut World, inode: InodeId) -> HandleId {
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: WRITE }) else { panic!("not opened") };
    handle
}

/// A file with "old" durable and "new" buffered over it, open twice.
fn overwritten(world: &mut World) -> (InodeId, [HandleId; 2]) {
    let (inode, _) = make(world, "db", NewNode::File, None);
    let handles = [open(world, inode), open(world, inode)];
    world.write(handles[0], 0, &b"old"[..]).expect("written");
    world.ask(Call::SyncAll).expect("durable");
    world.run_for(Duration::from_secs(3));
    world.cut = true;
    world.write(handles[0], 0, &b"new"[..]).expect("buffered");
    (inode, handles)
}

#[test]
fn every_writer_and_the_next_syncs_hear_of_dropped_data() {
    let mut world = early(1, false);
    let (inode, [first, second]) = overwritten(&mut world);
    end(&mut world, Sequence(0));
    assert_eq!(world.read(first, 0, 3), Err(ClientError::Dropped));
    assert_eq!(world.ask(Call::Flush { handle: first }), DROPPED);
    assert_eq!(world.ask(rename((ROOT, "db"), (ROOT, "first"))), DROPPED, "it would replace a good file");
    assert_eq!(world.ask(fsync(ROOT, None)), DONE, "the directory has lost nothing");
    let later = open(&mut world, inode);
    let syncs = [fsync(inode, Some(later)), fsync(inode, Some(first)), fsync(inode, Some(second)), Call::SyncAll];
    for sync in syncs {
        assert_eq!([world.ask(sync.clone()), world.ask(sync.clone())], [DROPPED, DONE], "{sync:?}");
    }
    assert_eq!(world.read(first, 0, 3).expect("read"), b"old");
    let quarantined =
        |notice: &Notice| matches!(notice, Notice::Dropped { lost, .. } if lost[0].pieces[0].1 == b"new"[..]);
    assert!(world.notices.iter().any(quarantined), "{:?}", world.notices);
}

#[test]
fn a_file_that_is_closed_after_the_time_to_live_is_claimed_and_then_closed() {
    for (silence, is_claimed, loses_worker) in [(1, false, false), (11, true, false), (11, true, true)] {
        let mut world = early(1, true);
        let (inode, _) = make(&mut world, "db", NewNode::File, None);
        let handle = open(&mut world, inode);
        world.ask(Call::SyncAll).expect("durable");
        world.cut = true;
        world.run_for(Duration::from_secs(silence));
        assert_eq!(world.at_once(Call::Release { handle }), DONE);
        if loses_worker {
            world.kill();
        }
        end(&mut world, Sequence(u64::MAX));
        assert_eq!(world.ask(fsync(ROOT, None)), DONE);
        assert_eq!(world.service.claim.open.contains(&(inode, Access::Write)), is_claimed);
        assert_eq!(world.read(handle, 0, 1), Err(ClientError::BadHandle));
    }
}

#[test]
fn dropped_directory_operations_fail_the_next_sync_and_their_descriptors() {
    let mut world = early(2, false);
    world.cut = true;
    let (inode, handle) = made(world.at_once(create(ROOT, "never", NewNode::File, Some(WRITE))));
    let handle = handle.expect("opened");
    end(&mut world, Sequence(0));
    for sync in [fsync(ROOT, None), Call::SyncAll] {
        assert_eq!([world.ask(sync.clone()), world.ask(sync)], [DROPPED, DONE]);
    }
    for _ in 0..2 {
        assert_eq!(world.ask(fsync(inode, Some(handle))), DROPPED);
        assert_eq!(world.write(handle, 0, &b"x"[..]), DROPPED);
    }
    assert_eq!(world.ask(Call::Release { handle }), DONE);
    make(&mut world, "never", NewNode::File, None);
}

#[test]
fn a_call_in_flight_begins_again_only_if_it_was_not_applied() {
    for (unapplied_from, is_repeated) in [(Sequence(0), true), (Sequence(u64::MAX), false)] {
        let mut world = World::new(3);
        world.mount();
        world.cut = true;
        let id = world.start(create(ROOT, "d", NewNode::Directory, None));
        end(&mut world, unapplied_from);
        assert_eq!(world.wait(id).err(), (!is_repeated).then_some(ClientError::OutcomeUnknown));
    }
}

#[test]
fn a_worker_killed_at_any_moment_of_a_resume_keeps_the_locks_and_the_errors() {
    let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind: Some(LockKind::Exclusive) };
    for moment in 1..25 {
        let mut world = early(4, true);
        let (inode, [handle, _]) = overwritten(&mut world);
        world.ask(Call::SetLock { inode, lock, wait: false }).expect("granted");
        end(&mut world, Sequence(0));
        world.killed_at = Some(world.effects + moment);
        world.run_for(Duration::from_secs(60));
        assert!(world.lives > 0, "killed at {moment}");
        let held = world.ask(Call::TestLock { inode, lock: Lock { owner: 2, ..lock } });
        assert!(matches!(held, Ok(Reply::Conflict(Some(_)))), "killed at {moment}: {held:?}");
        for sync in [fsync(inode, Some(handle)), Call::SyncAll] {
            assert_eq!([world.ask(sync.clone()), world.ask(sync)], [DROPPED, DONE], "killed at {moment}");
        }
        assert!(world.notices.iter().any(|notice| matches!(notice, Notice::Dropped { .. })), "killed at {moment}");
    }
}

#[test]
fn an_unmount_that_waits_for_a_refused_resume_fails() {
    // The worker is killed at each of the effects that end the session, or not at all.
    for killed_after in [None, Some(1), Some(2)] {
        let mut world = early(5, true);
        overwritten(&mut world);
        world.end_session(EndReason::Expired);
        let unmount = world.start(Call::Unmount);
        assert!(!world.completed.contains_key(&unmount));
        world.end_session(EndReason::Other("cannot resume: another host has changed the volume".into()));
        world.killed_at = killed_after.map(|effects| world.effects + effects);
        world.step(Input::Tick);
        let result = world.wait(unmount);
        assert!(matches!(result, Err(ClientError::SessionOver { .. })), "{killed_after:?}: {result:?}");
    }
}

/// Stores two requests of a new file without a size commit, and ends the session while a new worker recovers. Returns
/// the result of the next `fsync`.
fn stored_and_ended_in_recovery(offsets: [u64; 2]) -> Result<Reply, ClientError> {
    let mut world = early(1, true);
    let (inode, _) = make(&mut world, "db", NewNode::File, None);
    let handle = open(&mut world, inode);
    world.ask(Call::SyncAll).expect("committed");
    // The byte in the middle keeps the request at the end from telling storage the size, if that one goes first.
    world.write(handle, 100, vec![7; 1]).expect("buffered");
    for offset in offsets {
        world.write(handle, offset, vec![7; 1 << 20]).expect("buffered");
        world.run_for(Duration::from_millis(20));
    }
    assert_eq!(world.service.inodes[&inode].attributes.size, 0);
    world.cut = true;
    world.kill();
    end(&mut world, Sequence(0));
    world.ask(fsync(inode, Some(handle)))
}

#[test]
fn a_size_that_is_lost_while_a_new_worker_recovers_is_reported() {
    assert_eq!(stored_and_ended_in_recovery([1 << 20, 0]), DROPPED);
    assert_eq!(stored_and_ended_in_recovery([0, 1 << 20]), DONE, "the service recovers the size from storage");
}
