//! An unlock, a removal or a rename takes effect only after the mount's earlier writes, at no cost to local calls.

use super::async_ops::{ROOT, WRITE, create, early, made, make, rename};
use super::fake::Service;
use super::reconnect::end;
use super::world::{World, config, name, write_at};
use crate::{Call, Config, HandleId, Input, Notice, Reply};
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::lock::LockKind::{Exclusive, Shared};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NewNode, SetAttributes};
use holdfast_wire::replay::Regained;
use std::time::Duration;

const MOMENT: Duration = Duration::from_millis(100);

fn flock(inode: InodeId, kind: Option<LockKind>) -> Call {
    let lock = Lock { space: LockSpace::Whole, owner: 1, pid: 1, start: 0, end: i64::MAX as u64, kind };
    Call::SetLock { inode, lock, wait: false }
}

fn unlink(text: &str) -> Call {
    Call::Unlink { parent: ROOT, name: name(text) }
}

fn exists(world: &World, text: &str) -> bool {
    world.service.entries.contains_key(&(ROOT, name(text)))
}

/// A file that is open for writing, and has no size reservation.
fn open_file(world: &mut World, text: &str) -> (InodeId, HandleId) {
    let (inode, _) = make(world, text, NewNode::File, None);
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: WRITE }) else { panic!("not opened") };
    world.run_for(MOMENT);
    (inode, handle)
}

fn is_stored(world: &World, inode: InodeId) -> bool {
    world.service.chunks.keys().any(|key| key.inode == inode)
}

fn shared() -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.delegates = true;
    let mut world = World::with(1, Config { keeps_journal: true, ..config() }, service);
    world.mount();
    world.run_for(MOMENT);
    world
}

#[test]
fn a_request_that_may_unlock_waits_for_the_writes_to_open_files() {
    for case in ["unlock", "downgrade", "unlink", "rename"] {
        let mut world = shared();
        let (token, _) = open_file(&mut world, "token");
        let (list, handle) = open_file(&mut world, "list");
        world.ask(flock(token, Some(Exclusive))).expect("locked");
        world.write(handle, 0, "entry").expect("buffered");
        let call = match case {
            "unlock" => flock(token, None),
            "downgrade" => flock(token, Some(Shared)),
            "unlink" => unlink("token"),
            "rename" => rename((ROOT, "token"), (ROOT, "free")),
            _ => unreachable!("{case}"),
        };
        let begun = world.now;
        world.start(call);
        world.run_until("it is applied", |world| world.service.locks.len() > 1 || !exists(world, "token"));
        assert_eq!(world.service.content(list), b"entry", "{case}");
        assert!(world.now.since(begun) < MOMENT, "the {case} has waited for the write-back delay");
    }
}

#[test]
fn an_asynchronous_removal_commits_after_the_writes_whatever_follows_it() {
    for next in ["chmod", "truncate", "rename", "unlink", "unmount", "sync"] {
        let mut world = early(1, true);
        let (inode, handle) = open_file(&mut world, "list");
        world.hold_chunks = true;
        world.at_once(write_at(handle, 0, "entry")).expect("buffered");
        world.at_once(unlink("first")).expect("removed");
        let call = world.start(match next {
            "chmod" => {
                Call::SetAttributes { inode, set: SetAttributes { mode: Some(0o600), ..SetAttributes::default() } }
            }
            "truncate" => {
                Call::SetAttributes { inode, set: SetAttributes { size: Some(0), ..SetAttributes::default() } }
            }
            "rename" => rename((ROOT, "list"), (ROOT, "old")),
            "unlink" => unlink("list"),
            "unmount" => Call::Unmount,
            "sync" => Call::SyncAll,
            _ => unreachable!("{next}"),
        });
        world.run_for(MOMENT);
        assert!(exists(&world, "first") && !world.completed.contains_key(&call), "{next}");
        world.release_reads();
        world.wait(call).expect("it goes on");
        world.run_until("the removal", |world| !exists(world, "first"));
    }
}

/// A closed file whose last write is on its way to storage.
fn flushing_file(world: &mut World, text: &str) -> InodeId {
    let (inode, handle) = open_file(world, text);
    world.write(handle, 0, "old").expect("buffered");
    world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("stored");
    world.hold_chunks = true;
    world.write(handle, 0, "new").expect("buffered");
    world.ask(Call::Release { handle }).expect("closed");
    world.run_for(config().writeback_delay + MOMENT);
    inode
}

#[test]
fn a_purge_waits_for_the_writes_in_flight() {
    for way in ["unlink", "replace", "truncate"] {
        let mut world = early(1, true);
        let inode = flushing_file(&mut world, "list");
        let generation = |world: &World| world.service.inodes.get(&inode).map(|row| row.attributes.generation);
        let written = generation(&world);
        let call = match way {
            "unlink" => unlink("list"),
            "replace" => rename((ROOT, "first"), (ROOT, "list")),
            "truncate" => {
                world.ask(Call::Open { inode, mode: WRITE }).expect("opened");
                Call::SetAttributes { inode, set: SetAttributes { size: Some(0), ..SetAttributes::default() } }
            }
            _ => unreachable!("{way}"),
        };
        let call = world.start(call);
        world.run_for(3 * config().writeback_delay);
        assert_eq!(generation(&world), written, "{way}");
        world.release_reads();
        world.wait(call).expect("it goes on");
        world.run_until("the purge", |world| generation(world) != written);
    }
}

#[test]
fn a_removal_from_a_limited_volume_returns_when_the_space_is_free() {
    let mut service = Service::new();
    service.bytes_max = 1 << 30;
    let mut world = World::with(1, config(), service);
    world.mount();
    let inode = flushing_file(&mut world, "list");
    let call = world.start(unlink("list"));
    world.run_for(MOMENT);
    assert!(!exists(&world, "list") && !world.completed.contains_key(&call));
    world.release_reads();
    world.wait(call).expect("removed");
    assert!(!world.service.inodes.contains_key(&inode));
}

#[test]
fn the_recall_of_the_volume_does_not_make_the_writes_wait_for_the_removal() {
    let mut world = early(1, true);
    let (inode, handle) = open_file(&mut world, "list");
    world.hold_chunks = true;
    world.at_once(write_at(handle, 0, "entry")).expect("buffered");
    world.at_once(Call::Release { handle }).expect("closed");
    world.at_once(unlink("first")).expect("removed");
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("the recall", |world| world.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    world.step(Input::Invalidated { event: 1 });
    world.release_reads();
    world.run_until("the removal", |world| !exists(world, "first"));
    assert_eq!(world.service.content(inode), b"entry");
    world.run_until("the release", |world| world.service.stopped.is_some());
}

#[test]
fn the_lease_of_a_lock_file_outlasts_the_writes_under_the_lock() {
    let mut world = shared();
    let (token, _) = make(&mut world, "token", NewNode::File, None);
    let (list, handle) = open_file(&mut world, "list");
    world.service.write_leases = Some([].into());
    for _ in 0..3 {
        world.ask(flock(token, Some(Exclusive))).expect("locked");
    }
    world.run_for(MOMENT);
    world.hold_chunks = true;
    world.write(handle, 0, "entry").expect("buffered");
    world.at_once(flock(token, None)).expect("unlocked");
    let is_leased = |world: &World| world.service.write_leases.as_ref().is_some_and(|held| held.contains(&token));
    world.run_for(Duration::from_secs(6));
    assert!(is_leased(&world), "it is idle, but must stay");
    world.release_reads();
    world.run_until("the release", |world| !is_leased(world));
    assert!(is_stored(&world, list));
}

#[test]
fn the_next_owner_on_this_host_does_not_overtake_an_unlock() {
    let mut world = shared();
    let (inode, handle) = open_file(&mut world, "list");
    world.ask(flock(inode, Some(Exclusive))).expect("locked");
    world.write(handle, 0, "entry").expect("buffered");
    world.start(flock(inode, None));
    let lock = Lock { owner: 2, ..world.service.locks[0] };
    world.ask(Call::SetLock { inode, lock, wait: false }).expect("locked");
    let kinds: Vec<_> = world.service.locks.iter().map(|lock| lock.kind).collect();
    assert_eq!(kinds, [Some(Exclusive), None, Some(Exclusive)]);
}

#[test]
fn a_stream_does_not_hold_up_an_unlock() {
    let mut world = shared();
    let (token, _) = open_file(&mut world, "token");
    let (_, handle) = open_file(&mut world, "stream");
    world.ask(flock(token, Some(Exclusive))).expect("locked");
    world.write(handle, 0, "x").expect("buffered");
    let unlock = world.start(flock(token, None));
    for offset in 1..200 {
        world.at_once(write_at(handle, offset, "x")).expect("buffered");
        world.run_for(Duration::from_micros(100));
    }
    assert!(world.completed.contains_key(&unlock));
}

#[test]
fn uncontended_critical_sections_wait_for_nothing_and_share_their_flushes() {
    let mut world = early(1, false);
    let (token, _) = open_file(&mut world, "token");
    let (_, handle) = open_file(&mut world, "list");
    let before = world.sent_chunks;
    for offset in 0..500 {
        world.at_once(flock(token, Some(Exclusive))).expect("locked");
        world.at_once(write_at(handle, offset, "x")).expect("buffered");
        world.at_once(flock(token, None)).expect("unlocked");
        world.run_for(Duration::from_millis(2));
    }
    world.run_for(MOMENT);
    assert_eq!(world.sent_chunks - before, 4);
    for offset in 500..520 {
        made(world.at_once(create(ROOT, "lock", NewNode::Directory, None)));
        world.at_once(write_at(handle, offset, "x")).expect("buffered");
        world.at_once(Call::RemoveDirectory { parent: ROOT, name: name("lock"), found: None }).expect("removed");
        world.run_for(Duration::from_millis(2));
    }
    world.run_for(MOMENT);
    assert_eq!(world.sent_chunks - before, 5);
    assert!(!exists(&world, "lock"));
}

#[test]
fn closed_files_are_renamed_in_the_batch_that_creates_them() {
    let mut world = early(1, false);
    let before = world.service.mutations;
    for number in 0..20 {
        let (inode, handle) = made(world.at_once(create(ROOT, "part", NewNode::File, Some(WRITE))));
        let handle = handle.expect("opened");
        let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
        for call in [
            write_at(handle, 0, "text"),
            Call::SetAttributes { inode, set },
            Call::Flush { handle },
            Call::Release { handle },
            rename((ROOT, "part"), (ROOT, &format!("file{number}"))),
        ] {
            world.at_once(call).expect("done");
        }
    }
    world.run_for(MOMENT);
    assert!(exists(&world, "file19"));
    assert!(world.service.mutations - before <= 4, "{} commits", world.service.mutations - before);
}

#[test]
fn a_resumed_mount_claims_a_released_lock_until_its_writes_are_replayed() {
    for case in ["unlocked", "new worker", "the unlock waits", "flushed"] {
        let mut world = early(1, true);
        let (token, _) = open_file(&mut world, "token");
        let (list, handle) = open_file(&mut world, "list");
        world.at_once(flock(token, Some(Exclusive))).expect("locked");
        world.cut = case != "flushed";
        world.at_once(write_at(handle, 0, "entry")).expect("buffered");
        if case == "the unlock waits" {
            world.run_for(Duration::from_secs(15));
        }
        world.start(flock(token, None));
        world.run_for(MOMENT);
        world.cut = true;
        world.write(handle, 0, "later").expect("buffered");
        if case == "new worker" {
            world.kill();
        }
        world.service.regained = Some(Regained { is_batch_applied: false, held_volume: true });
        end(&mut world, Sequence(0));
        let claimed = world.core.mount().cx.resume.as_ref().expect("it resumes").held().claim.locks.len();
        assert_eq!(claimed, usize::from(case != "flushed"), "{case}");
        assert_eq!(world.ask(flock(token, Some(Exclusive))), Ok(Reply::Locked { granted: true }), "{case}");
        world.ask(Call::SyncAll).expect("replayed");
        assert_eq!(world.service.content(list), b"later", "{case}");
    }
}

#[test]
fn a_resumed_mount_claims_a_lock_that_it_has_held_through_its_silence() {
    for (seconds, locks) in [(1, 0), (15, 1)] {
        let mut world = early(1, true);
        let (token, _) = open_file(&mut world, "token");
        world.at_once(flock(token, Some(Exclusive))).expect("locked");
        world.ask(Call::SyncAll).expect("synced");
        world.cut = true;
        world.run_for(Duration::from_secs(seconds));
        world.start(flock(token, None));
        world.run_for(MOMENT);
        end(&mut world, Sequence(0));
        let claimed = world.core.mount().cx.resume.as_ref().expect("it resumes").held().claim.locks.len();
        assert_eq!(claimed, locks, "unlocked after {seconds} s");
        assert_eq!(world.ask(flock(token, Some(Exclusive))), Ok(Reply::Locked { granted: true }));
    }
}
