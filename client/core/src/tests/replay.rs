//! A mount that gets its write leases back commits what it had buffered under its ended session, exactly once.

use super::async_ops::{ROOT, WRITE, create, early, made, make, rename};
use super::fake::Service;
use super::reconnect::{DONE, DROPPED, end, fsync};
use super::world::{World, config, name, write_at};
use crate::{Call, Config, Durability, HandleId, Input, Notice, OpenMode, Reply};
use holdfast_types::size::MIB;
use holdfast_types::{InodeId, Sequence, Timestamp};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NewNode, SetAttributes, SetTime};
use holdfast_wire::replay::Regained;
use std::time::Duration;

pub(super) const GRANTED: Regained = Regained { is_batch_applied: false, held_volume: true };
const TIME: Timestamp = Timestamp { seconds: 5, nanos: 6 };

/// Ends the session, and removes what the leader trims with it.
pub(super) fn fence(world: &mut World, regained: Regained) {
    world.service.regained = Some(regained);
    end(world, Sequence(0));
    world.service.trim_reservations();
}

fn new_file(world: &mut World, text: &str, data: &'static [u8]) -> (InodeId, HandleId) {
    let (inode, handle) = made(world.at_once(create(ROOT, text, NewNode::File, Some(WRITE))));
    let handle = handle.expect("opened");
    world.write(handle, 0, data).expect("buffered");
    (inode, handle)
}

fn content(world: &World, text: &str) -> Option<Vec<u8>> {
    world.service.entries.get(&(ROOT, name(text))).map(|(inode, _)| world.service.content(*inode))
}

/// Buffers an overwrite, an append, new files, a rename, a removal and a time. Returns the file that stays open.
fn buffer_changes(world: &mut World) -> (InodeId, HandleId) {
    let (_, log) = new_file(world, "log", b"old");
    world.ask(Call::SyncAll).expect("durable");
    world.run_for(Duration::from_secs(3));
    world.cut = true;
    world.write(log, 1, &b"NEW"[..]).expect("buffered");
    let (inode, handle) = new_file(world, "draft", b"text");
    world.at_once(Call::Flush { handle }).expect("staged");
    world.at_once(Call::Release { handle }).expect("closed");
    let set = SetAttributes { mtime: Some(SetTime::At(TIME)), ..SetAttributes::default() };
    world.at_once(Call::SetAttributes { inode, set }).expect("set");
    world.at_once(rename((ROOT, "draft"), (ROOT, "final"))).expect("renamed");
    world.at_once(Call::Unlink { parent: ROOT, name: name("first") }).expect("removed");
    new_file(world, "open", b"still")
}

#[track_caller]
fn assert_replayed(world: &mut World, (inode, handle): (InodeId, HandleId), when: &str) {
    assert_eq!([world.ask(fsync(inode, Some(handle))), world.ask(Call::SyncAll)], [DONE, DONE], "{when}");
    let found = ["log", "draft", "final", "first", "open"].map(|text| content(world, text));
    assert_eq!(found, [Some(b"oNEW".into()), None, Some(b"text".into()), None, Some(b"still".into())], "{when}");
    let (last, _) = world.service.entries[&(ROOT, name("final"))];
    assert_eq!(world.service.inodes[&last].attributes.mtime, TIME, "{when}");
    let is_loss = |notice: &&Notice| matches!(notice, Notice::Dropped { .. } | Notice::ChangeLost { .. });
    assert_eq!(world.notices.iter().find(is_loss), None, "{when}");
}

#[test]
fn buffered_changes_are_replayed_without_an_error() {
    for remember in [false, true] {
        let mut world = early(1, remember);
        let (inode, handle) = buffer_changes(&mut world);
        let lock = Lock { space: LockSpace::Whole, owner: 1, pid: 1, start: 0, end: 0, kind: Some(LockKind::Shared) };
        world.ask(Call::SetLock { inode, lock, wait: false }).expect("granted");
        fence(&mut world, GRANTED);
        assert_eq!(world.read(handle, 0, 9).expect("read"), b"still");
        assert_replayed(&mut world, (inode, handle), "after the resume");
        assert!(world.memory.lost().is_empty());
        world.service.holds_volume = false;
        world.service.events.push((1, Event::RecallVolume));
        world.run_until("the recall", |world| world.notices.contains(&Notice::VolumeRecalled { event: 1 }));
        world.step(Input::Invalidated { event: 1 });
        world.run_until("the release", |world| world.service.stopped.is_some());
        assert_eq!(world.service.locks, [lock], "the service learns of the lock on the new file");
    }
}

#[test]
fn a_worker_killed_at_any_moment_of_a_replay_loses_no_change_and_makes_none_twice() {
    for moment in 0.. {
        let mut world = early(2, true);
        let open = buffer_changes(&mut world);
        fence(&mut world, GRANTED);
        world.killed_at = Some(world.effects + moment);
        world.run_for(Duration::from_secs(5));
        if world.lives == 0 {
            return assert!(moment > 30, "a replay has more than {moment} effects");
        }
        assert_replayed(&mut world, open, &format!("killed at {moment}"));
    }
}

#[test]
fn a_new_worker_replays_only_what_it_knows_to_have_been_buffered() {
    for held_volume in [true, false] {
        let mut world = early(3, true);
        let (inode, handle) = new_file(&mut world, "log", b"old");
        world.ask(Call::SyncAll).expect("durable");
        world.cut = true;
        world.write(handle, 0, &b"new"[..]).expect("buffered");
        world.kill();
        fence(&mut world, Regained { held_volume, ..GRANTED });
        assert_eq!(world.ask(fsync(inode, Some(handle))), if held_volume { DONE } else { DROPPED });
        world.run_for(Duration::from_secs(3));
        assert_eq!(world.service.content(inode), if held_volume { b"new" } else { b"old" });
    }
}

#[test]
fn a_batch_whose_answer_was_lost_is_not_sent_again() {
    let mut world = early(4, false);
    let applied = world.service.early.len();
    world.at_once(create(ROOT, "d", NewNode::Directory, None)).expect("answered");
    world.run_until("the batch is applied", |world| world.service.early.len() > applied);
    world.lose_answers();
    world.cut = true;
    world.at_once(rename((ROOT, "d"), (ROOT, "e"))).expect("answered");
    fence(&mut world, Regained { is_batch_applied: true, ..GRANTED });
    assert_eq!(world.ask(Call::SyncAll), DONE);
    assert_eq!(world.service.early.len(), applied + 2);
    assert_eq!(["d", "e"].map(|text| world.service.entries.contains_key(&(ROOT, name(text)))), [false, true]);
}

#[test]
fn stored_bytes_without_a_committed_size_are_written_again() {
    let mut world = early(5, false);
    let (inode, handle) = new_file(&mut world, "large", b"");
    world.ask(Call::SyncAll).expect("committed");
    // The missing first byte keeps the write from telling storage the size.
    world.write(handle, 1, vec![7; 2 * MIB as usize - 1]).expect("buffered");
    world.run_for(Duration::from_millis(20));
    assert!(!world.service.chunks.is_empty() && world.service.content(inode).is_empty());
    world.cut = true;
    fence(&mut world, GRANTED);
    assert_eq!(world.ask(fsync(inode, Some(handle))), DONE);
    let content = world.service.content(inode);
    assert!(content.len() == 2 * MIB as usize && content[1..].iter().all(|byte| *byte == 7));
}

#[test]
fn a_stream_commits_its_size_so_that_it_stays_replayable() {
    let mut world = early(6, false);
    let (inode, handle) = make(&mut world, "stream", NewNode::File, Some(WRITE));
    let data = bytes::Bytes::from(vec![7; MIB as usize]);
    for piece in 0..48 {
        world.write(handle.expect("opened"), piece * MIB, data.clone()).expect("buffered");
        world.run_for(Duration::from_millis(2));
    }
    let size = world.service.inodes[&inode].attributes.size;
    assert!((16 * MIB..48 * MIB).contains(&size), "{size} bytes are committed");
}

#[test]
fn a_regained_lease_grants_no_lock_that_a_reader_holds() {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.delegates = true;
    // The mount keeps the lease until the kernel has written the file's mapped pages back.
    let mut world = World::with(7, Config { writes_back_mappings: true, ..config() }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("db");
    world.cut = true;
    world.write(handle, 0, &b"new"[..]).expect("buffered");
    fence(&mut world, Regained { held_volume: false, ..GRANTED });
    world.service.regained_leases = vec![inode];
    world.service.locked_elsewhere = true;
    let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind: Some(LockKind::Exclusive) };
    assert_eq!(world.ask(Call::SetLock { inode, lock, wait: false }), Ok(Reply::Locked { granted: false }));
    assert_eq!(world.ask(fsync(inode, Some(handle))), DONE);
    assert_eq!(world.service.content(inode), b"new");
}

#[test]
fn a_fence_during_a_copy_drops_no_other_files_changes() {
    for moment in 0..16 {
        let mut world = early(1, true);
        let (_, source) = new_file(&mut world, "source", b"the source's bytes");
        let (_, handle) = new_file(&mut world, "target", b"a ");
        let (_, log) = new_file(&mut world, "log", b"old");
        world.ask(Call::SyncAll).expect("durable");
        world.write(log, 1, &b"NEW"[..]).expect("buffered");
        let id = world.start(Call::Copy { source, source_offset: 0, handle, offset: 2, length: 100 });
        for _ in 0..moment {
            world.happen();
        }
        world.cut = true;
        fence(&mut world, GRANTED);
        if world.wait(id) == Ok(Reply::Done) {
            world.write(handle, 2, &b"the source's bytes"[..]).expect("written as the kernel does");
        }
        assert_eq!(world.ask(Call::SyncAll), DONE, "at {moment}");
        let found = ["log", "target"].map(|text| content(&world, text));
        assert_eq!(found, [Some(b"oNEW".into()), Some(b"a the source's bytes".into())], "at {moment}");
    }
}

#[test]
fn a_synchronous_append_succeeds_with_its_replay_and_fails_without() {
    for is_granted in [true, false] {
        let mut world = early(9, false);
        let (inode, _) = new_file(&mut world, "log", b"old");
        let mode = OpenMode { append: true, durable: Durability::Full, ..WRITE };
        let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("open") };
        world.ask(Call::SyncAll).expect("durable");
        world.cut = true;
        let id = world.start(write_at(handle, 0, &b"new"[..]));
        fence(&mut world, GRANTED);
        world.service.regained = is_granted.then_some(GRANTED);
        assert_eq!(world.wait(id).ok(), is_granted.then_some(Reply::Written { offset: 3, length: 3 }));
        assert_eq!(world.service.content(inode), if is_granted { &b"oldnew"[..] } else { &b"old"[..] });
    }
}

#[test]
fn the_bytes_that_are_kept_for_a_replay_are_bounded_while_no_size_is_committed() {
    let mut world = World::new(1);
    world.mount();
    let handles = ["a", "b", "c"].map(|text| world.create(text).1);
    world.dead = world.service.leader;
    let data = bytes::Bytes::from(vec![7; MIB as usize]);
    for (piece, handle) in (0..45).flat_map(|piece| handles.map(|handle| (piece, handle))) {
        world.write(handle, piece * MIB, data.clone()).expect("buffered");
    }
    world.run_until("all is stored", |world| world.core.buffered_bytes() == 0);
    let pieces = world.core.state().data.files.iter().flat_map(|file| file.retained.pieces());
    let retained = pieces.map(|(_, piece)| piece.len() as u64).sum::<u64>() / MIB;
    assert!((64..=128).contains(&retained), "{retained} MiB");
}
