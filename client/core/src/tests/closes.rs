//! What a crash of the host leaves of closed files: the old or the new content, and a new file whole or absent.

use super::async_ops::{ROOT, WRITE, early, make, rename};
use super::delegations::delegated;
use super::replay::{GRANTED, fence};
use super::world::{World, name, write_at};
use crate::{Call, HandleId, Input, Notice, Reply};
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{GroupId, InodeId};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{NewNode, SetAttributes, SetTime};
use std::time::Duration;

const SMALL: usize = 5000;
const LARGE: usize = 2 * MIB as usize + 5000;

/// What a name has if the host dies now.
fn surviving(world: &World, text: &str) -> Option<Vec<u8>> {
    world.service.entries.get(&(ROOT, name(text))).map(|(inode, _)| world.service.content(*inode))
}

/// Checks after each event of the next seconds that a crash would leave one of these, and in the end the last one.
fn assert_always(world: &mut World, text: &str, allowed: &[Option<&[u8]>]) {
    let until = world.now + Duration::from_secs(3);
    while world.now < until {
        let found = surviving(world, text);
        assert!(allowed.contains(&found.as_deref()), "{text} has {:?} bytes", found.map(|bytes| bytes.len()));
        world.happen();
    }
    assert!(surviving(world, text).as_deref() == allowed[allowed.len() - 1], "{text} lacks its last content");
}

fn write(world: &mut World, handle: HandleId, offset: usize, data: &[u8]) {
    for (at, piece) in (offset..).step_by(64 * KIB as usize).zip(data.chunks(64 * KIB as usize)) {
        world.write(handle, at as u64, piece.to_vec()).expect("written");
    }
}

/// Returns whether `close` has waited.
fn close(world: &mut World, handle: HandleId) -> bool {
    let before = world.now;
    world.ask(Call::Flush { handle }).expect("closed");
    let has_waited = world.now > before;
    world.ask(Call::Release { handle }).expect("released");
    has_waited
}

fn create(world: &mut World, text: &str) -> (InodeId, HandleId) {
    let (inode, handle) = make(world, text, NewNode::File, Some(WRITE));
    (inode, handle.expect("opened"))
}

/// Creates, writes and closes a file. Returns it, and whether `close` has waited.
fn put(world: &mut World, text: &str, data: &[u8]) -> (InodeId, bool) {
    let (inode, handle) = create(world, text);
    write(world, handle, 0, data);
    (inode, close(world, handle))
}

fn open(world: &mut World, inode: InodeId) -> HandleId {
    match world.ask(Call::Open { inode, mode: WRITE }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("{other:?}"),
    }
}

/// A mount with the durable file "f", which it has open.
fn with_file(data: &[u8]) -> (World, InodeId, HandleId) {
    let mut world = early(1, false);
    let (inode, _) = put(&mut world, "f", data);
    world.run_for(Duration::from_secs(3));
    let handle = open(&mut world, inode);
    (world, inode, handle)
}

fn sync_root() -> Call {
    Call::Fsync { inode: ROOT, handle: None, data_only: false }
}

#[test]
fn a_small_new_file_is_whole_or_absent_and_its_close_does_not_wait() {
    let mut world = early(1, false);
    let data = [7; SMALL];
    let (inode, has_waited) = put(&mut world, "f", &data);
    assert!(!has_waited);
    let shown = world.stat(inode);
    let mutations = world.service.mutations;
    assert_always(&mut world, "f", &[None, Some(&data)]);
    assert_eq!((world.service.mutations - mutations, world.sent_chunks), (2, 1), "no size commit follows the create");
    for found in [world.stat(inode), world.service.inodes[&inode].attributes.clone()] {
        assert_eq!((found.size, found.mtime, found.ctime), (shown.size, shown.mtime, shown.ctime));
    }
    assert_eq!(world.core.buffered_bytes(), 0);
}

#[test]
fn a_new_file_that_cannot_commit_with_its_create_is_durable_after_close() {
    // Its size, the offset of its bytes, and how long it stays open.
    for (size, offset, open_ms) in [(LARGE, 0, 0), (SMALL, 100_000, 0), (SMALL, 0, 700)] {
        let mut world = early(1, false);
        let (_, handle) = create(&mut world, "f");
        write(&mut world, handle, offset, &vec![7; size]);
        world.run_for(Duration::from_millis(open_ms));
        assert!(close(&mut world, handle));
        assert_always(&mut world, "f", &[Some(&[vec![0; offset], vec![7; size]].concat())]);
    }
}

#[test]
fn a_create_waits_for_the_close_but_not_while_a_call_waits_for_it() {
    let mut world = early(1, false);
    let (_, handle) = create(&mut world, "f");
    write(&mut world, handle, 0, &[7; SMALL]);
    world.run_for(Duration::from_millis(50));
    assert_eq!(surviving(&world, "f"), None);
    let before = world.now;
    world.ask(sync_root()).expect("synced");
    assert!(world.now.since(before) < Duration::from_millis(5) && surviving(&world, "f").is_some());
}

#[test]
fn files_behind_an_open_one_are_staged_together() {
    let mut world = early(1, false);
    let (_, index) = create(&mut world, "index");
    let mutations = world.service.mutations;
    for number in 0..10 {
        put(&mut world, &number.to_string(), &[7; SMALL]);
        world.run_for(Duration::from_millis(20));
    }
    close(&mut world, index);
    assert_always(&mut world, "9", &[None, Some(&[7; SMALL])]);
    assert!(world.service.mutations - mutations <= 3, "{} requests", world.service.mutations - mutations);
}

#[test]
fn close_does_not_wait_for_one_write_to_a_file_that_was_created_and_closed_empty() {
    // Whether a truncation has emptied it, the size of the write, and whether `close` waits.
    for (is_truncated, size, waits) in [(false, SMALL, false), (false, LARGE, true), (true, SMALL, true)] {
        let mut world = early(1, false);
        let (inode, _) = put(&mut world, "f", &vec![1; usize::from(is_truncated)]);
        world.run_for(Duration::from_secs(3));
        if is_truncated {
            let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
            world.ask(Call::SetAttributes { inode, set }).expect("truncated");
            world.run_for(Duration::from_secs(3));
        }
        let handle = open(&mut world, inode);
        let data = vec![7; size];
        write(&mut world, handle, 0, &data);
        assert_eq!(close(&mut world, handle), waits, "{size} bytes");
        assert_always(&mut world, "f", &[Some(&[]), Some(&data)]);
    }
}

#[test]
fn a_file_that_was_closed_empty_gets_a_new_name_only_with_its_content() {
    for is_link in [false, true] {
        let mut world = early(1, false);
        let (inode, _) = put(&mut world, "temporary", &[]);
        world.run_for(Duration::from_secs(3));
        let handle = open(&mut world, inode);
        write(&mut world, handle, 0, &[7; SMALL]);
        close(&mut world, handle);
        let call = if is_link {
            Call::Link { inode, parent: ROOT, name: name("f") }
        } else {
            rename((ROOT, "temporary"), (ROOT, "f"))
        };
        world.ask(call).expect("named");
        assert_always(&mut world, "f", &[None, Some(&[7; SMALL])]);
    }
}

#[test]
fn later_changes_of_names_do_not_overtake_a_new_files_content() {
    let mut world = early(1, false);
    let data = [7; SMALL];
    put(&mut world, "temporary", &data);
    world.at_once(rename((ROOT, "temporary"), (ROOT, "f"))).expect("renamed");
    world.at_once(Call::Unlink { parent: ROOT, name: name("first") }).expect("removed");
    world.run_until("the removal", |world| surviving(world, "first").is_none());
    assert_always(&mut world, "f", &[Some(&data)]);
}

/// A mount that has just answered the replacement of the durable file "f" by a new one.
fn with_replacement() -> (World, InodeId) {
    let mut world = early(1, true);
    put(&mut world, "f", b"old");
    world.run_for(Duration::from_secs(3));
    let (inode, _) = put(&mut world, "temporary", b"new");
    world.at_once(rename((ROOT, "temporary"), (ROOT, "f"))).expect("renamed");
    (world, inode)
}

#[test]
fn a_file_is_replaced_only_once_storage_has_taken_the_new_content() {
    for is_full in [false, true] {
        for failure in ["none", "a crash of the worker", "a fence"] {
            let (mut world, inode) = with_replacement();
            let group = world.core.mount().cx.session.group(inode, holdfast_types::ChunkIndex(0));
            world.service.full = is_full;
            world.service.stuck = (!is_full).then_some(group);
            match failure {
                "a crash of the worker" => world.kill(),
                "a fence" => {
                    world.cut = true;
                    fence(&mut world, GRANTED);
                }
                _ => {}
            }
            world.run_for(Duration::from_secs(25));
            assert_eq!(surviving(&world, "f"), Some(b"old".into()), "{failure}");
            world.service.full = false;
            world.service.stuck = None;
            world.run_until("the rename", |world| surviving(world, "f") != Some(b"old".into()));
            assert_always(&mut world, "f", &[Some(b"new")]);
        }
    }
}

#[test]
fn a_replacement_is_committed_before_it_is_changed_again() {
    let (mut world, inode) = with_replacement();
    let handle = open(&mut world, inode);
    write(&mut world, handle, 2 * MIB as usize, b"beyond a hole");
    assert_eq!(surviving(&world, "f"), Some(b"new".into()));
}

#[test]
fn a_replacement_is_not_dropped_before_it_is_committed() {
    let (mut world, _) = with_replacement();
    put(&mut world, "temporary", b"newer");
    world.cut = true;
    world.start(rename((ROOT, "temporary"), (ROOT, "f")));
    fence(&mut world, GRANTED);
    assert_always(&mut world, "f", &[Some(b"old"), Some(b"new"), Some(b"newer")]);
}

#[test]
fn fsync_of_a_directory_makes_the_files_that_were_closed_before_it_whole() {
    let mut world = early(1, false);
    let data = [7; SMALL];
    // The kernel releases a handle some time after `close` has returned.
    let (_, handle) = create(&mut world, "f");
    write(&mut world, handle, 0, &data);
    world.at_once(Call::Flush { handle }).expect("closed");
    world.ask(sync_root()).expect("synced");
    assert_always(&mut world, "f", &[Some(&data)]);
}

#[test]
fn writes_after_the_close_of_a_duplicate_are_kept() {
    for pause_us in (0..3_000).step_by(100) {
        let mut world = early(1, false);
        let (inode, handle) = create(&mut world, "f");
        write(&mut world, handle, 0, b"one two");
        world.at_once(Call::Flush { handle }).expect("closed");
        world.start(sync_root());
        world.run_for(Duration::from_micros(pause_us));
        write(&mut world, handle, 4, b"three");
        close(&mut world, handle);
        assert_always(&mut world, "f", &[None, Some(b"one three")]);
        let handle = open(&mut world, inode);
        assert_eq!(world.read(handle, 0, 100).expect("read"), b"one three");
    }
}

#[test]
fn the_last_of_a_write_and_a_set_time_decides_the_mtime() {
    for writes_last in [false, true] {
        let mut world = early(1, false);
        let (inode, handle) = create(&mut world, "f");
        write(&mut world, handle, 0, b"one");
        let mtime = Some(SetTime::At(holdfast_types::Timestamp { seconds: 5, nanos: 6 }));
        world.at_once(Call::SetAttributes { inode, set: SetAttributes { mtime, ..Default::default() } }).expect("set");
        if writes_last {
            write(&mut world, handle, 3, b"two");
        }
        // Staged content would be committed before the time that it replaces.
        assert_eq!(close(&mut world, handle), writes_last);
        let shown = world.stat(inode).mtime;
        assert_eq!(shown.seconds != 5, writes_last);
        world.run_for(Duration::from_secs(3));
        assert_eq!((world.stat(inode).mtime, world.service.inodes[&inode].attributes.mtime), (shown, shown));
    }
}

#[test]
fn a_small_file_that_is_rewritten_in_a_loop_is_never_empty() {
    let (mut world, inode, first) = with_file(&[0; SMALL]);
    close(&mut world, first);
    let content = |round: u8| vec![round; SMALL - usize::from(round)];
    let ask = |world: &mut World, call: Call| {
        let id = world.start(call);
        world.run_until("the reply", |world| {
            let found = surviving(world, "f").expect("it has its name");
            assert!(found.first().is_some_and(|round| found == content(*round)), "it has {} bytes", found.len());
            world.completed.contains_key(&id)
        });
        world.wait(id).expect("done")
    };
    for round in 1..=20 {
        let handle = open(&mut world, inode);
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        ask(&mut world, Call::SetAttributes { inode, set });
        assert_eq!((world.stat(inode).size, world.read(handle, 0, 100)), (0, Ok(Vec::new())));
        ask(&mut world, write_at(handle, 0, content(round)));
        assert!(!close(&mut world, handle));
    }
    assert_always(&mut world, "f", &[Some(&content(19)), Some(&content(20))]);
    assert_eq!(world.stat(inode).generation, world.service.inodes[&inode].attributes.generation);
}

#[test]
fn fsync_commits_a_truncation_and_later_writes_go_to_the_new_generation() {
    let (mut world, inode, handle) = with_file(&[1; SMALL]);
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    let sync = Call::Fsync { inode, handle: None, data_only: true };
    world.at_once(Call::SetAttributes { inode, set }).expect("truncated");
    world.ask(sync.clone()).expect("synced");
    assert_eq!(surviving(&world, "f"), Some(Vec::new()));
    write(&mut world, handle, 2, b"new");
    world.ask(sync).expect("synced");
    assert_always(&mut world, "f", &[Some(b"\0\0new")]);
}

#[test]
fn a_truncated_file_that_cannot_commit_with_its_content_has_that_after_close() {
    for (size, cut_to) in [(LARGE, 0), (SMALL, 100)] {
        let (mut world, inode, handle) = with_file(&[1; SMALL]);
        let set = SetAttributes { size: Some(cut_to as u64), ..SetAttributes::default() };
        world.ask(Call::SetAttributes { inode, set }).expect("truncated");
        // A shell closes a duplicate before the program writes.
        world.ask(Call::Flush { handle }).expect("closed");
        write(&mut world, handle, cut_to, &vec![2; size]);
        close(&mut world, handle);
        assert_always(&mut world, "f", &[Some(&[vec![1; cut_to], vec![2; size]].concat())]);
    }
}

#[test]
fn a_file_that_is_changed_in_place_is_old_or_new_and_close_waits_only_for_several_requests() {
    let block = MIB as usize;
    // The writes as offset and length, and whether `close` waits.
    let cases: [(&[(usize, usize)], bool); 8] = [
        (&[(0, block / 2)], true),
        (&[(10, 100)], false),
        (&[(LARGE, 100), (LARGE + 100, 100)], false),
        (&[(10, 100), (200, 1), (LARGE - 100, 100)], false),
        (&[(10, 100), (LARGE, 100)], true),
        (&[(block - 50, 100)], false),
        (&[(LARGE - 50, 100)], true),
        (&[(0, block + 100)], true),
    ];
    for (writes, waits) in cases {
        let old = vec![1; LARGE];
        let mut new = old.clone();
        let (mut world, _, handle) = with_file(&old);
        for &(offset, length) in writes {
            write(&mut world, handle, offset, &vec![2; length]);
            new.resize(new.len().max(offset + length), 0);
            new[offset..offset + length].fill(2);
        }
        assert_eq!(close(&mut world, handle), waits, "{writes:?}");
        assert_always(&mut world, "f", &[Some(&old), Some(&new)]);
    }
}

#[test]
fn a_closed_file_is_old_or_new_whenever_the_worker_is_killed() {
    let data = [7; SMALL];
    let story = |world: &mut World| {
        let (inode, _) = put(world, "f", &data);
        assert_always(world, "f", &[None, Some(&data)]);
        let handle = open(world, inode);
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        world.ask(Call::SetAttributes { inode, set }).expect("truncated");
        write(world, handle, 0, b"new");
        close(world, handle);
        assert_always(world, "f", &[Some(&data), Some(b"new")]);
        let handle = open(world, inode);
        write(world, handle, 0, b"N");
        write(world, handle, 2, b"W");
        close(world, handle);
        assert_always(world, "f", &[Some(b"new"), Some(b"NeW")]);
    };
    let mut whole = early(8, true);
    let begun = whole.effects;
    story(&mut whole);
    for moment in 0..whole.effects - begun {
        for after in [None, Some(moment % 7)] {
            let mut world = early(8, true);
            world.killed_at = Some(begun + moment);
            world.killed_after = after;
            story(&mut world);
            assert!(world.lives > 0, "killed at {moment}");
        }
    }
}

#[test]
fn a_recall_and_a_snapshot_find_closed_files_whole_and_do_not_wait_for_open_ones() {
    for event in [Event::RecallVolume, Event::Pause] {
        let mut world = early(1, false);
        let data = [7; SMALL];
        let before = world.now;
        create(&mut world, "open");
        put(&mut world, "f", &data);
        match event {
            Event::Pause => world.service.snapshot = Some((1, event)),
            _ => {
                world.service.events.push((1, event));
                world.run_until("the recall", |w| w.notices.iter().any(|n| matches!(n, Notice::VolumeRecalled { .. })));
                world.step(Input::Invalidated { event: 1 });
            }
        }
        world.run_until("the drain", |world| world.service.stopped.is_some() || world.service.confirmed == 1);
        assert!(world.now.since(before) < Duration::from_millis(100));
        assert_eq!(surviving(&world, "f").as_deref(), Some(&data[..]));
    }
}

#[test]
fn a_truncation_is_not_deferred_if_the_cluster_has_content_that_no_close_saw() {
    let truncate = |world: &mut World, inode| {
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        world.ask(Call::SetAttributes { inode, set }).expect("truncated");
    };
    for before in ["a truncation", "a create", "a flush"] {
        let (mut world, mut inode, mut handle) = with_file(&[1; SMALL]);
        match before {
            "a truncation" => truncate(&mut world, inode),
            "a create" => (inode, handle) = create(&mut world, "new"),
            _ => {
                write(&mut world, handle, 0, b"half");
                world.run_for(Duration::from_secs(3));
            }
        }
        truncate(&mut world, inode);
        write(&mut world, handle, 0, b"new");
        close(&mut world, handle);
        assert_always(&mut world, if before == "a create" { "new" } else { "f" }, &[Some(b"new")]);
    }
}

#[test]
fn content_that_a_full_pool_refuses_leaves_no_empty_file_and_is_stored_later() {
    let mut world = early(1, false);
    let data = [7; SMALL];
    let (inode, has_waited) = put(&mut world, "f", &data);
    assert!(!has_waited);
    world.service.full = true;
    let sync = world.start(Call::Fsync { inode, handle: None, data_only: false });
    world.run_for(Duration::from_secs(30));
    assert!(!world.completed.contains_key(&sync) && surviving(&world, "f").is_none());
    world.service.full = false;
    assert_always(&mut world, "f", &[None, Some(&data)]);
    assert_eq!(world.wait(sync), Ok(Reply::Done));
}

#[test]
fn a_new_worker_that_cannot_store_closed_content_has_it_for_the_quarantine() {
    let mut world = early(1, true);
    put(&mut world, "f", &[7; SMALL]);
    world.service.full = true;
    world.kill();
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.core.unflushed().iter().map(crate::LostFile::bytes).sum::<u64>(), SMALL as u64);
}

#[test]
fn an_unavailable_group_holds_up_later_changes_and_leaves_no_empty_file() {
    let mut world = early(1, false);
    let data = [7; SMALL];
    let (_, earlier) = create(&mut world, "earlier");
    write(&mut world, earlier, 0, &data);
    let (inode, _) = put(&mut world, "f", &data);
    let group: GroupId = world.core.mount().cx.session.group(inode, holdfast_types::ChunkIndex(0));
    world.service.stuck = Some(group);
    world.run_for(Duration::from_millis(50));
    // The round begins without the file at the head of the log, which is closed later.
    close(&mut world, earlier);
    let sync = world.start(sync_root());
    world.run_for(Duration::from_secs(60));
    assert_eq!(surviving(&world, "f"), None);
    assert!(!world.completed.contains_key(&sync));
    world.service.stuck = None;
    world.wait(sync).expect("synced");
    assert_always(&mut world, "f", &[Some(&data)]);
}

#[test]
fn close_waits_for_changes_in_two_chunks() {
    let second = 4 * MIB as usize;
    let mut world = World::with(1, super::world::config(), super::fake::Service::new());
    world.mount();
    let (inode, _) = put(&mut world, "f", &vec![1; second + 1]);
    world.run_for(Duration::from_secs(3));
    let handle = open(&mut world, inode);
    write(&mut world, handle, 0, &[2]);
    write(&mut world, handle, second, &[2]);
    assert!(close(&mut world, handle));
    let content = world.service.content(inode);
    assert_eq!((content[0], content[second]), (2, 2));
}

#[test]
fn two_changes_to_each_of_many_files_cost_one_write_each_and_share_their_commits() {
    let mut world = early(1, false);
    let inodes: Vec<InodeId> = (0..50).map(|number| put(&mut world, &number.to_string(), b"old").0).collect();
    world.run_for(Duration::from_secs(3));
    let (mutations, chunks) = (world.service.mutations, world.sent_chunks);
    for inode in &inodes {
        let handle = open(&mut world, *inode);
        write(&mut world, handle, 0, b"O");
        write(&mut world, handle, 2, b"D");
        assert!(!close(&mut world, handle));
    }
    assert_always(&mut world, "49", &[Some(b"old"), Some(b"OlD")]);
    assert_eq!(world.sent_chunks - chunks, 50);
    assert!(world.service.mutations - mutations <= 3);
}

#[test]
fn a_patch_stays_whole_when_the_volume_is_recalled_and_the_worker_is_killed() {
    for moment in 0..40 {
        let mut world = early(8, true);
        let (inode, _) = put(&mut world, "f", b"old");
        world.run_for(Duration::from_secs(3));
        let handle = open(&mut world, inode);
        write(&mut world, handle, 0, b"O");
        write(&mut world, handle, 2, b"D");
        assert!(!close(&mut world, handle));
        world.killed_at = Some(world.effects + moment);
        world.service.events.push((1, Event::RecallVolume));
        assert_always(&mut world, "f", &[Some(b"old"), Some(b"OlD")]);
    }
}

#[test]
fn a_new_delegated_file_is_closed_with_one_write_and_one_commit_behind_it() {
    let (mut world, inode, handle) = delegated(1);
    let mutations = world.service.mutations;
    write(&mut world, handle, 0, b"new");
    world.ask(Call::Flush { handle }).expect("closed");
    assert_eq!(world.service.mutations, mutations);
    assert_eq!(world.service.ends.values().collect::<Vec<_>>(), [&3], "the leader can recover the length");
    world.ask(Call::Release { handle }).expect("released");
    assert_eq!(world.stat(inode).size, 3);
    world.run_for(Duration::from_millis(5));
    assert!(world.service.delegated.is_empty() && world.service.inodes[&inode].attributes.size == 3);
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.service.mutations - mutations, 1);
}

#[test]
fn a_new_worker_does_not_use_the_delegation_that_a_close_in_flight_ends() {
    for moment in 0..30 {
        let (mut world, inode, handle) = delegated(1);
        write(&mut world, handle, 0, b"new");
        world.killed_at = Some(world.effects + moment);
        close(&mut world, handle);
        world.run_until("the close", |world| world.service.delegated.is_empty());
        world.service.delegates = false;
        let handle = open(&mut world, inode);
        write(&mut world, handle, 0, b"N");
        assert_eq!(world.service.content(inode), b"New", "killed at {moment}");
    }
}
