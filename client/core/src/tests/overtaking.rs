//! Calls that meet a slow request, a recall or a second fence. Each test stops one message at the worst moment.

use super::async_ops::{ROOT, WRITE, create, early, make};

use super::fake::Service;
use super::reconnect::{DROPPED, end, fsync};
use super::replay::{GRANTED, fence};
use super::sharing::uncached;
use super::survival::survivor;
use super::world::{World, config, name, write_at};
use crate::journal::Counter;
use crate::{Call, CallId, ClientError, Config, Durability, HandleId, Input, Notice, OpenMode, Reply};
use holdfast_types::size::MIB;
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::lease::{ReadRecall, Recalled, Rights};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NamespaceError, NewNode, SetAttributes};
use holdfast_wire::open::Access;
use std::time::Duration;

pub(super) const MOMENT: Duration = Duration::from_millis(100);
const LOCK: Lock =
    Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind: Some(LockKind::Exclusive) };

fn set_lock(inode: InodeId, kind: Option<LockKind>) -> Call {
    Call::SetLock { inode, lock: Lock { kind, ..LOCK }, wait: false }
}

pub(super) fn open(world: &mut World, inode: InodeId, mode: OpenMode) -> HandleId {
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("not opened") };
    handle
}

/// The service applies all mutations but the next one.
pub(super) fn stall_next_mutation(world: &mut World) {
    world.service.refused = Some(Sequence(world.core.mount().cx.sink.journal.peek(Counter::Mutation)));
}

/// A mount of a shared volume that has "old" in a closed file.
pub(super) fn with_closed_file(mut world: World) -> (World, InodeId) {
    let (inode, handle) = world.create("a");
    world.write(handle, 0, "old").expect("written");
    world.ask(Call::Release { handle }).expect("closed");
    world.run_for(Duration::from_secs(3));
    (world, inode)
}

pub(super) fn with_read_leases() -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    let mut world = World::with(1, config(), service);
    world.mount();
    world.run_for(MOMENT);
    world
}

pub(super) fn recall(world: &mut World, what: Recalled) {
    let number = world.service.recalled + 1;
    world.service.recalls.push(ReadRecall { number, what });
    world.run_until("the acknowledgement", |world| world.service.recalled == number);
}

/// Another host replaces "old" by "new".
pub(super) fn overwrite(world: &mut World) {
    world.service.index += 1;
    world.service.chunks.values_mut().next().expect("stored").copy_from_slice(b"new");
}

/// Starts a read. Storage has answered it on return, and the answer takes 400 ms.
fn slow_read(world: &mut World, handle: HandleId) -> CallId {
    world.hold_chunks = true;
    let id = world.start(Call::read(handle, 0, 3));
    world.run_until("the fetch", World::are_reads_held);
    world.delay = Duration::from_millis(400);
    world.release_reads();
    world.delay = Duration::ZERO;
    id
}

#[test]
fn a_read_without_a_lease_takes_no_bytes_that_were_fetched_before_it_began() {
    let (mut world, inode) = with_closed_file(uncached(1));
    let handle = open(&mut world, inode, OpenMode::default());
    slow_read(&mut world, handle);
    overwrite(&mut world);
    assert_eq!(world.read(handle, 0, 3).expect("read"), b"new");
}

#[test]
fn bytes_from_before_a_recall_are_neither_returned_nor_cached() {
    let (mut world, inode) = with_closed_file(with_read_leases());
    let handle = open(&mut world, inode, OpenMode::default());
    let id = slow_read(&mut world, handle);
    recall(&mut world, Recalled::Inode(inode));
    overwrite(&mut world);
    world.stat(inode);
    let Ok(Reply::Data(data)) = world.wait(id) else { panic!("not read") };
    assert_eq!(data.into_bytes(), "new");
}

#[test]
fn an_answer_from_before_a_recall_of_all_leases_is_not_cached() {
    let (mut world, inode) = with_closed_file(with_read_leases());
    recall(&mut world, Recalled::Everything);
    world.run_for(MOMENT);
    world.hold_reads = true;
    let id = world.start(Call::GetAttributes { inode });
    world.run_until("the answer", World::are_reads_held);
    recall(&mut world, Recalled::Everything);
    world.release_reads();
    world.wait(id).expect("answered");
    world.service.index += 1;
    world.service.inodes.get_mut(&inode).expect("there").attributes.mode = 0o600;
    assert_eq!(world.stat(inode).mode, 0o600);
}

#[test]
fn a_file_that_is_created_during_the_release_of_the_volume_is_recorded_as_open() {
    let mut world = World::new(1);
    world.mount();
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("the recall", |world| world.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    world.run_for(MOMENT);
    world.delay = MOMENT;
    world.step(Input::Invalidated { event: 1 });
    world.run_until("the release is sent", |world| world.core.state().cx.leases.is_returning(Rights::TRACK_OPENS));
    world.delay = Duration::ZERO;
    let (inode, _) = world.create("a");
    world.run_until("the release", |world| world.service.stopped.is_some());
    assert!(world.service.is_opener(inode));
}

#[test]
fn a_slow_close_does_not_undo_the_record_of_a_later_create() {
    let mut world = uncached(1);
    let (inode, handle) = world.create("a");
    world.run_for(Duration::from_secs(3));
    stall_next_mutation(&mut world);
    world.ask(Call::Release { handle }).expect("closed");
    world.run_for(MOMENT);
    let mut again = create(ROOT, "a", NewNode::File, Some(WRITE));
    if let Call::Create { exclusive, .. } = &mut again {
        *exclusive = false;
    }
    let id = world.start(again);
    world.run_for(MOMENT);
    assert!(!world.completed.contains_key(&id), "the close is still in flight");
    world.service.refused = None;
    world.wait(id).expect("opened");
    world.run_for(Duration::from_secs(1));
    assert!(world.service.is_opener(inode));
}

#[test]
fn an_open_does_not_overtake_the_removal_of_its_file() {
    let mut world = World::new(1);
    world.mount();
    let (mut world, inode) = with_closed_file(world);
    stall_next_mutation(&mut world);
    world.start(Call::Unlink { parent: ROOT, name: name("a") });
    let id = world.start(Call::Open { inode, mode: WRITE });
    world.run_for(MOMENT);
    world.service.refused = None;
    assert!(world.wait(id).is_err(), "the removal has purged the file");
}

#[test]
fn a_file_that_is_known_to_be_deleted_fails_each_call_without_a_message() {
    let mut world = uncached(1);
    let (inode, handle) = world.create("a");
    world.run_for(Duration::from_secs(3));
    world.service.inodes.remove(&inode);
    world.ask(set_lock(inode, LOCK.kind)).expect_err("it is gone");
    for call in [Call::read(handle, 0, 1), write_at(handle, 0, "new")] {
        assert_eq!(world.at_once(call), Err(ClientError::Stale));
    }
}

#[test]
fn a_lost_tail_can_be_neither_read_nor_written() {
    let (mut world, inode) = with_closed_file(uncached(1));
    world.service.index += 1;
    world.service.inodes.get_mut(&inode).expect("there").attributes.rdev = holdfast_wire::lost_tail::encode(0);
    let handle = open(&mut world, inode, WRITE);
    assert_eq!(world.read(handle, 0, 3), Err(ClientError::Damaged));
    assert_eq!(world.write(handle, 0, "new"), Err(ClientError::Damaged));
}

/// A delegated file that a program uses as shared memory from the next step on.
fn with_locked_token() -> (World, InodeId, Call) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.delegates = true;
    let mut world = World::with(1, Config { writes_back_mappings: true, ..config() }, service);
    world.mount();
    world.run_for(MOMENT);
    let (token, _) = world.create("token");
    let (inode, _) = world.create("counter");
    world.ask(set_lock(token, LOCK.kind)).expect("locked");
    world.run_for(MOMENT);
    (world, inode, Call::MappedStore { inode, offset: 0, length: 4096, processes: vec![2] })
}

#[test]
fn shared_memory_does_not_run_as_a_program() {
    let (mut world, inode, store) = with_locked_token();
    world.at_once(store).expect("noted");
    world.run_until("the guard", |world| world.service.guards.contains_key(&inode));
    let handle = open(&mut world, inode, OpenMode::default());
    assert_eq!(world.ask(Call::Execute { handle }), Err(NamespaceError::TextBusy.into()));
}

#[test]
fn a_delegation_is_kept_until_its_guard_is_recorded() {
    let (mut world, inode, store) = with_locked_token();
    stall_next_mutation(&mut world);
    world.at_once(store).expect("noted");
    world.run_for(Duration::from_secs(1));
    world.service.wants_back = true;
    world.run_for(MOMENT);
    world.ask(Call::MappingsWrittenBack { inode }).expect("noted");
    world.run_for(Duration::from_secs(3));
    assert!(world.service.guards.is_empty() && world.service.delegated.contains_key(&inode));
    world.service.refused = None;
    world.run_until("the release", |world| !world.service.delegated.contains_key(&inode));
}

/// A file that is open for reading, and whose lock calls have brought its write lease.
fn with_write_lease() -> (World, InodeId) {
    let (mut world, inode) = with_closed_file(with_read_leases());
    open(&mut world, inode, OpenMode::default());
    world.run_for(Duration::from_secs(3));
    world.service.write_leases = Some(Default::default());

    for kind in [LOCK.kind, None].repeat(3) {
        world.ask(set_lock(inode, kind)).expect("answered");
    }
    world.run_for(MOMENT);
    (world, inode)
}

#[test]
fn a_write_lease_is_kept_until_its_locks_are_recorded() {
    let (mut world, inode) = with_write_lease();
    let is_leased = |world: &World| world.service.write_leases.as_ref().is_some_and(|held| held.contains(&inode));
    world.at_once(set_lock(inode, LOCK.kind)).expect("granted under the lease");
    stall_next_mutation(&mut world);
    world.run_for(Duration::from_secs(30));
    assert!(is_leased(&world));
    world.service.refused = None;
    world.run_until("the release", |world| !is_leased(world));
    assert_eq!(world.service.locks.last(), Some(&LOCK));
}

/// A copy of a buffered file of 100 bytes, and its source.
fn with_copy() -> (World, InodeId, Call) {
    let mut world = World::new(1);
    world.mount();
    let [(inode, source), (_, handle)] = ["source", "target"].map(|text| world.create(text));
    world.write(source, 0, vec![7; 100]).expect("buffered");
    (world, inode, Call::Copy { source, source_offset: 0, handle, offset: 0, length: 100 })
}

#[test]
fn a_copy_waits_for_the_truncation_of_its_source() {
    let (mut world, inode, copy) = with_copy();
    world.ask(Call::SyncAll).expect("durable");
    world.start(Call::SetAttributes { inode, set: SetAttributes { size: Some(10), ..SetAttributes::default() } });
    assert_eq!(world.ask(copy), Ok(Reply::Written { offset: 0, length: 10 }));
}

#[test]
fn a_copy_that_is_interrupted_while_it_waits_for_its_source_sends_nothing() {
    let (mut world, _, copy) = with_copy();
    let id = world.start(copy);
    world.step(Input::Cancel { id });
    world.run_for(Duration::from_secs(3));
    assert_eq!((world.wait(id), world.service.copies), (Err(ClientError::Interrupted), 0));
}

#[test]
fn a_resume_opens_its_files_for_writing_so_that_their_readers_are_recalled() {
    let mut world = uncached(1);
    let (inode, _) = world.create("a");
    world.cut = true;
    end(&mut world, Sequence(u64::MAX));
    world.stat(ROOT);
    assert_eq!(world.service.opens, [(inode, Access::Write)]);
}

#[test]
fn a_resume_claims_a_released_lock_while_the_writes_under_it_are_unsafe() {
    let mut world = early(1, false);
    let [(token, _), (_, handle)] = ["token", "data"].map(|text| world.create(text));
    world.ask(Call::SyncAll).expect("durable");
    world.cut = true;
    for call in [set_lock(token, LOCK.kind), write_at(handle, 0, "new"), set_lock(token, None)] {
        world.at_once(call).expect("answered under the volume lease");
    }
    end(&mut world, Sequence(0));
    let attempt = world.core.mount().cx.resume.as_ref().expect("it resumes");
    assert_eq!(Vec::from_iter(attempt.held().claim.locks.iter().map(|(inode, _)| *inode)), [token]);
}

#[test]
fn a_call_stays_in_doubt_if_the_answer_to_a_resume_is_lost_with_its_session() {
    let mut world = World::new(1);
    world.mount();
    world.cut = true;
    let id = world.start(create(ROOT, "d", NewNode::Directory, None));
    end(&mut world, Sequence(0));
    world.cut = true;
    // This answer is about the second session, which has applied nothing.
    end(&mut world, Sequence(0));
    assert_eq!(world.wait(id), Err(ClientError::OutcomeUnknown));
}

#[test]
fn an_interrupted_unlock_takes_effect_after_a_second_fence() {
    let mut world = World::new(1);
    world.mount();
    let (inode, _) = world.create("a");
    world.ask(set_lock(inode, LOCK.kind)).expect("locked");
    world.cut = true;
    end(&mut world, Sequence(0));
    world.cut = true;
    let id = world.start(set_lock(inode, None));
    world.step(Input::Cancel { id });
    end(&mut world, Sequence(0));
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.ask(Call::TestLock { inode, lock: Lock { owner: 2, ..LOCK } }), Ok(Reply::Conflict(None)));
}

#[test]
fn a_file_with_stored_bytes_that_only_the_previous_worker_had_is_not_replayed() {
    let mut world = early(1, true);
    let (inode, handle) = make(&mut world, "large", NewNode::File, Some(WRITE));
    world.ask(Call::SyncAll).expect("committed");
    // The missing first byte keeps the write from telling storage the size.
    world.write(handle.expect("opened"), 1, vec![7; 2 * MIB as usize - 1]).expect("buffered");
    world.run_for(Duration::from_millis(20));
    world.cut = true;
    world.kill();
    fence(&mut world, GRANTED);
    assert_eq!(world.ask(fsync(inode, handle)), DROPPED);
}

#[test]
fn a_truncation_does_not_overtake_the_close_of_its_file() {
    let mut world = uncached(1);
    let (inode, handle) = world.create("a");
    world.run_for(Duration::from_secs(3));
    stall_next_mutation(&mut world);
    world.ask(Call::Release { handle }).expect("closed");
    let id =
        world.start(Call::SetAttributes { inode, set: SetAttributes { size: Some(9), ..SetAttributes::default() } });
    world.run_for(MOMENT);
    assert!(world.service.is_opener(inode) && world.service.content(inode).is_empty());
    world.service.refused = None;
    world.wait(id).expect("truncated");
}

#[test]
fn two_changes_of_one_name_take_effect_in_their_order() {
    let mut world = uncached(1);
    stall_next_mutation(&mut world);
    let calls = [create(ROOT, "a", NewNode::Fifo, None), Call::Unlink { parent: ROOT, name: name("a") }];
    let ids = calls.map(|call| world.start(call));
    world.run_for(MOMENT);
    world.service.refused = None;
    assert_eq!(ids.map(|id| world.wait(id).err()), [None, None]);
}

#[test]
fn a_new_worker_gives_a_create_the_answer_that_its_predecessor_got() {
    for moment in 0..8 {
        let mut world = survivor(1, true);
        world.mount();
        world.run_for(MOMENT);
        world.killed_at = Some(world.effects + moment);
        assert_eq!(world.ask(create(ROOT, "d", NewNode::Directory, None)).err(), None, "killed at {moment}");
    }
}

#[test]
fn a_leased_file_with_an_unanswered_append_does_not_count_as_a_shared_log() {
    let (mut world, inode) = with_write_lease();
    let mode = OpenMode { append: true, durable: Durability::Full, ..WRITE };
    let handle = open(&mut world, inode, mode);
    world.cut = true;
    world.start(write_at(handle, 0, "new"));
    end(&mut world, Sequence(0));
    world
        .run_until("it asks", |world| world.core.state().cx.resume.as_ref().is_some_and(|it| it.footprint().is_some()));
    let footprint = world.core.state().cx.resume.as_ref().and_then(|attempt| attempt.footprint()).expect("stated");
    assert!(footprint.logs.iter().all(|log| log.inode != inode), "the leader may recover the append's length");
}

#[test]
fn a_second_program_waits_for_the_guard_of_the_first() {
    let (mut world, inode) = with_closed_file(uncached(1));
    let handles = [(); 2].map(|()| open(&mut world, inode, OpenMode::default()));
    let ids = handles.map(|handle| world.start(Call::Execute { handle }));
    assert_eq!(ids.map(|id| world.wait(id)), [Ok(Reply::Done), Ok(Reply::Done)]);
}

#[test]
fn a_write_lease_that_has_ended_before_its_grant_arrives_is_not_used() {
    let (mut world, inode) = with_closed_file(with_read_leases());
    world.service.delegates = true;
    let id = world.start(Call::Open { inode, mode: WRITE });
    world.delay = Duration::from_millis(400);
    world.run_until("the grant", |world| world.service.delegated.contains_key(&inode));
    world.delay = Duration::ZERO;
    world.service.delegates = false;
    world.service.wants_back = true;
    world.run_until("the release", |world| !world.service.delegated.contains_key(&inode));
    let Ok(Reply::Opened { handle, .. }) = world.wait(id) else { panic!("not opened") };
    world.write(handle, 0, "new").expect("written");
    assert_eq!(world.service.content(inode), b"new", "it is written through");
}

#[test]
fn a_write_waits_for_the_truncation_of_its_file() {
    let mut world = World::new(1);
    world.mount();
    let (mut world, inode) = with_closed_file(world);
    let handle = open(&mut world, inode, OpenMode { append: true, ..WRITE });
    stall_next_mutation(&mut world);
    world.start(Call::SetAttributes { inode, set: SetAttributes { size: Some(1), ..SetAttributes::default() } });
    let id = world.start(write_at(handle, 0, "ne"));
    world.run_for(MOMENT);
    world.service.refused = None;
    assert_eq!(world.wait(id), Ok(Reply::Written { offset: 1, length: 2 }));
}

#[test]
fn a_write_is_not_sent_until_the_trim_of_a_truncation_has_ended() {
    let (mut world, inode) = with_closed_file(uncached(1));
    world.service.index += 1;
    world.service.inodes.get_mut(&inode).expect("there").attributes.trim_from = Some(3);
    let handle = open(&mut world, inode, WRITE);
    let id = world.start(write_at(handle, 3, "er"));
    world.run_for(Duration::from_millis(10));
    assert_eq!(world.service.content(inode), b"old");
    world.service.index += 1;
    world.service.inodes.get_mut(&inode).expect("there").attributes.trim_from = None;
    world.wait(id).expect("written");
}

#[test]
fn a_write_does_not_overtake_its_files_new_mode_by_joining_an_earlier_write() {
    let mut world = early(1, false);
    let (inode, handle) = world.create("key");
    world.ask(Call::SyncAll).expect("committed");
    world.delay = Duration::from_millis(10);
    world.at_once(create(ROOT, "earlier", NewNode::Fifo, None)).expect("created");
    world.at_once(write_at(handle, 0, vec![0; MIB as usize])).expect("buffered");
    world.run_until("the earlier change", |world| world.service.entries.contains_key(&(ROOT, name("earlier"))));
    world.service.stall_early = true;
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    world.at_once(Call::SetAttributes { inode, set }).expect("changed");
    world.at_once(write_at(handle, 0, "secret")).expect("buffered");
    world.run_for(Duration::from_secs(3));
    assert!(!world.service.content(inode).starts_with(b"secret"));
    world.service.stall_early = false;
    world.run_until("it is stored", |world| world.service.content(inode).starts_with(b"secret"));
}

#[test]
fn a_new_worker_repeats_a_flush_under_its_number_so_that_no_later_write_is_undone() {
    let mut world = early(1, true);
    let (inode, handle) = world.create("a");
    world.hold_chunks = true;
    world.write(handle, 0, "old").expect("buffered");
    world.run_until("the flush", World::are_reads_held);
    world.hold_chunks = false;
    world.kill();
    world.write(handle, 0, "new").expect("buffered");
    world.ask(fsync(inode, Some(handle))).expect("stored");
    world.release_reads();
    assert_eq!(world.service.content(inode), b"new");
}

#[test]
fn storage_learns_that_a_write_is_a_retry() {
    let mut world = uncached(1);
    let (inode, handle) = world.create("a");
    world.hold_chunks = true;
    let id = world.start(write_at(handle, 0, "new"));
    world.run_until("the write", World::are_reads_held);
    world.service.uninformed = true;
    world.release_reads();
    world.service.uninformed = false;
    assert_eq!(world.service.retries, 0);
    world.wait(id).expect("written");
    assert_eq!((world.service.content(inode), world.service.retries), (b"new".to_vec(), 1));
}

#[test]
fn a_removal_drops_no_closed_content_that_a_later_close_follows() {
    let mut world = early(1, false);
    let [first, second] = ["a", "b"].map(|text| make(&mut world, text, NewNode::File, Some(WRITE)));
    // The first file stays in use, so the mount knows that no other host has ever opened it.
    let reader = open(&mut world, first.0, OpenMode::default());
    let save = |world: &mut World, handle, text: &'static str| {
        for call in [write_at(handle, 0, text), Call::Flush { handle }, Call::Release { handle }] {
            world.ask(call).expect("answered");
        }
    };
    for (_, handle) in [first, second] {
        save(&mut world, handle.expect("opened"), "old");
    }
    world.run_for(Duration::from_secs(3));
    let [(first, _), (second, _)] = [first, second];
    for inode in [first, second] {
        let handle = open(&mut world, inode, WRITE);
        save(&mut world, handle, "new");
    }
    world.ask(Call::Release { handle: reader }).expect("closed");
    world.start(Call::Unlink { parent: ROOT, name: name("a") });
    world.run_until("the removal", |world| {
        let exists = world.service.entries.contains_key(&(ROOT, name("a")));
        let is_behind = exists && world.service.content(first) == b"old";
        assert!(!is_behind || world.service.content(second) == b"old", "the mount never had this state");
        !exists
    });
}

#[test]
fn an_overwrite_waits_for_the_commit_that_clears_the_set_id_bits() {
    let (mut world, inode) = with_closed_file(early(1, false));
    let set = SetAttributes { mode: Some(0o4755), ..SetAttributes::default() };
    world.ask(Call::SetAttributes { inode, set }).expect("changed");
    let handle = open(&mut world, inode, WRITE);
    world.run_for(Duration::from_secs(3));
    stall_next_mutation(&mut world);
    let write =
        Call::Write { handle, offset: 0, data: "new".into(), clear_set_ids: true, from_cache: false, is_direct: false };
    world.at_once(write).expect("buffered");
    world.run_for(Duration::from_secs(3));
    assert_eq!((world.service.content(inode), world.service.inodes[&inode].attributes.mode), (b"old".into(), 0o4755));
    world.service.refused = None;
    world.run_until("it is stored", |world| world.service.content(inode) == b"new");
    assert_eq!(world.service.inodes[&inode].attributes.mode, 0o755);
}

#[test]
fn a_hole_is_not_punched_while_the_release_of_its_files_lease_is_in_flight() {
    let (mut world, inode) = with_closed_file(with_read_leases());
    world.service.delegates = true;
    let handle = open(&mut world, inode, WRITE);
    world.run_for(MOMENT);
    stall_next_mutation(&mut world);
    world.service.delegates = false;
    world.service.wants_back = true;
    world.run_until("the release", |world| world.core.state().cx.leases.is_releasing(inode));
    world.service.wants_back = false;
    let id = world.start(Call::Zero { handle, offset: 0, length: 2, mode: crate::ZeroMode::KeepSize });
    world.run_for(MOMENT);
    assert_eq!(world.service.content(inode), b"old");
    world.service.refused = None;
    world.wait(id).expect("punched");
    assert_eq!(world.service.content(inode), b"\0\0d");
}

#[test]
fn a_new_mode_does_not_overtake_the_overwrites_of_its_file() {
    let (mut world, inode) = with_closed_file(early(1, false));
    let handle = open(&mut world, inode, WRITE);
    world.write(handle, 0, "new").expect("buffered");
    world.start(Call::SetAttributes { inode, set: SetAttributes { mode: Some(0o644), ..SetAttributes::default() } });
    world.run_until("the mode", |world| world.service.inodes[&inode].attributes.mode == 0o644);
    assert_eq!(world.service.content(inode), b"new");
}
