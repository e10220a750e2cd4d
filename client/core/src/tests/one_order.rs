//! A crash leaves a state that the mount really had: no change takes effect before those that precede it.

use super::async_ops::{ROOT, WRITE, create, early, early_with, made, make, rename};
use super::fake::Service;
use super::replay::{GRANTED, fence};
use super::world::{World, config, name, write_at};
use crate::{Call, Config, HandleId, Reply};
use holdfast_types::size::MIB;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{NewNode, SetAttributes, SetTime};
use std::time::Duration;

const PRIVATE: u16 = 0o600;

/// Checks after each event of the next seconds what a crash would leave.
fn assert_always(world: &mut World, holds: impl Fn(&World) -> bool) {
    let until = world.now + Duration::from_secs(3);
    while world.now < until {
        assert!(holds(world), "at {:?}", world.now);
        world.happen();
    }
}

fn exists(world: &World, text: &str) -> bool {
    world.service.entries.contains_key(&(ROOT, name(text)))
}

fn has(world: &World, inode: InodeId, content: &[u8]) -> bool {
    world.service.inodes.contains_key(&inode) && world.service.content(inode) == content
}

fn new_file(world: &mut World, text: &str) -> (InodeId, HandleId) {
    let (inode, handle) = made(world.ask(create(ROOT, text, NewNode::File, Some(WRITE))));
    (inode, handle.expect("opened"))
}

fn open(world: &mut World, inode: InodeId) -> HandleId {
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: WRITE }) else { panic!("not opened") };
    handle
}

/// Returns whether `close` has waited.
fn close(world: &mut World, handle: HandleId) -> bool {
    let before = world.now;
    world.ask(Call::Flush { handle }).expect("closed");
    world.ask(Call::Release { handle }).expect("released");
    world.now > before
}

fn chmod(inode: InodeId) -> Call {
    Call::SetAttributes { inode, set: SetAttributes { mode: Some(PRIVATE), ..SetAttributes::default() } }
}

/// Durable files that hold "old".
fn old_files(world: &mut World, count: usize) -> Vec<InodeId> {
    let put = |number: usize| {
        let (inode, handle) = new_file(world, &format!("old{number}"));
        world.write(handle, 0, "old").expect("written");
        close(world, handle);
        inode
    };
    let files = (0..count).map(put).collect();
    world.run_for(Duration::from_secs(3));
    files
}

/// Turns "old" into "OlD". Returns whether any call has waited.
fn patch(world: &mut World, inode: InodeId) -> bool {
    let before = world.now;
    let handle = open(world, inode);
    world.write(handle, 0, "O").expect("written");
    world.write(handle, 2, "D").expect("written");
    close(world, handle);
    world.now > before
}

fn marker(world: &mut World, text: &str) {
    world.at_once(create(ROOT, text, NewNode::File, None)).expect("created");
}

#[test]
fn new_content_commits_with_the_changes_before_it_although_another_file_is_open() {
    for kills_worker in [false, true] {
        let mut world = early(1, true);
        let (key, handle) = new_file(&mut world, "key");
        new_file(&mut world, "unfinished");
        world.at_once(chmod(key)).expect("changed");
        world.write(handle, 0, "secret").expect("written");
        assert!(!close(&mut world, handle));
        if kills_worker {
            world.kill();
        }
        assert_always(&mut world, |world| {
            !has(world, key, b"secret") || world.service.inodes[&key].attributes.mode == PRIVATE
        });
        assert!(has(&world, key, b"secret"));
    }
}

#[test]
fn close_waits_if_one_batch_cannot_hold_the_changes_before_the_content() {
    for (markers, waits) in [(200, false), (300, true)] {
        let mut service = Service::new();
        service.inodes.get_mut(&ROOT).expect("the root").attributes.xattrs = false;
        let mut world = World::with(1, Config { async_ops_max: 4096, ..config() }, service);
        world.mount();
        world.ask(Call::ReadDirectory { inode: ROOT, after: 0, limit: 10, plus: true }).expect("listed");
        make(&mut world, "first", NewNode::File, None);
        world.run_for(Duration::from_millis(100));
        let (index, handle) = new_file(&mut world, "index");
        for number in 1..=markers {
            marker(&mut world, &number.to_string());
        }
        world.write(handle, 0, "all").expect("written");
        assert_eq!(close(&mut world, handle), waits);
        assert_always(&mut world, |world| !has(world, index, b"all") || exists(world, &markers.to_string()));
    }
}

#[test]
fn closed_files_and_new_names_take_effect_in_the_order_of_their_calls() {
    for seed in 0..5 {
        let mut world = early(seed, false);
        let files = old_files(&mut world, 20);
        marker(&mut world, "_RUNNING");
        for inode in &files {
            assert!(!patch(&mut world, *inode));
        }
        marker(&mut world, "_SUCCESS");
        let steps = |world: &World| -> Vec<bool> {
            let patched = files.iter().map(|inode| has(world, *inode, b"OlD"));
            [exists(world, "_RUNNING")].into_iter().chain(patched).chain([exists(world, "_SUCCESS")]).collect()
        };
        assert_always(&mut world, |world| steps(world).is_sorted_by(|first, second| first >= second));
        assert!(exists(&world, "_SUCCESS"));
    }
}

#[test]
fn a_synchronous_create_waits_for_the_files_that_were_closed_before_it() {
    let mut world = World::new(1);
    world.mount();
    let files = old_files(&mut world, 1);
    assert!(!patch(&mut world, files[0]));
    world.start(create(ROOT, "_SUCCESS", NewNode::File, None));
    assert_always(&mut world, |world| !exists(world, "_SUCCESS") || has(world, files[0], b"OlD"));
    assert!(exists(&world, "_SUCCESS"));
}

#[test]
fn a_new_file_that_is_written_after_a_close_does_not_overtake_that() {
    let mut world = early(1, false);
    let files = old_files(&mut world, 1);
    let (report, handle) = new_file(&mut world, "report");
    patch(&mut world, files[0]);
    world.write(handle, 0, "done").expect("written");
    world.start(Call::Flush { handle });
    assert_always(&mut world, |world| !has(world, report, b"done") || has(world, files[0], b"OlD"));
    assert!(has(&world, report, b"done"));
}

#[test]
fn the_writes_to_an_open_file_wait_for_earlier_changes() {
    for change in ["its own mode", "another name"] {
        let mut world = early(1, false);
        let files = old_files(&mut world, 1);
        let handle = open(&mut world, files[0]);
        // The log waits for this file's close.
        new_file(&mut world, "unfinished");
        match change {
            "its own mode" => _ = world.at_once(chmod(files[0])).expect("changed"),
            _ => marker(&mut world, "backup"),
        }
        world.at_once(write_at(handle, 0, vec![7; MIB as usize])).expect("written");
        assert_always(&mut world, |world| {
            let is_changed = exists(world, "backup") || world.service.inodes[&files[0]].attributes.mode == PRIVATE;
            is_changed || world.sent_chunks == 1
        });
        assert_eq!(world.service.content(files[0]).len(), MIB as usize, "{change}");
    }
}

#[test]
fn a_time_that_a_program_sets_waits_for_its_writes() {
    let time = Timestamp { seconds: 5, nanos: 0 };
    for is_closed in [false, true] {
        let mut world = early(1, false);
        let inode = old_files(&mut world, 1)[0];
        let handle = open(&mut world, inode);
        world.write(handle, 0, "new").expect("written");
        if is_closed {
            close(&mut world, handle);
        }
        let set = SetAttributes { mtime: Some(SetTime::At(time)), ..SetAttributes::default() };
        world.start(Call::SetAttributes { inode, set });
        let has_time = |world: &World| world.service.inodes[&inode].attributes.mtime == time;
        assert_always(&mut world, |world| !has_time(world) || has(world, inode, b"new"));
        assert!(has_time(&world));
    }
}

#[test]
fn close_waits_for_the_attributes_of_a_file_whose_content_is_stored() {
    let mut world = early(1, false);
    let inode = old_files(&mut world, 1)[0];
    let handle = open(&mut world, inode);
    world.write(handle, 0, "new").expect("written");
    world.ask(chmod(inode)).expect("changed");
    close(&mut world, handle);
    assert_eq!(world.service.inodes[&inode].attributes.mode, PRIVATE);
}

#[test]
fn a_write_without_a_lease_waits_for_the_files_that_were_closed_before_it() {
    let (mut world, leased, handle) = super::delegations::delegated(1);
    world.write(handle, 0, "old").expect("written");
    world.ask(Call::Fsync { inode: leased, handle: None, data_only: false }).expect("stored");
    close(&mut world, handle);
    let handle = open(&mut world, leased);
    world.service.delegates = false;
    let (log, through) = world.create("log");
    world.write(handle, 0, "new").expect("written");
    assert!(!close(&mut world, handle));
    world.start(write_at(through, 0, "done"));
    assert_always(&mut world, |world| !has(world, log, b"done") || has(world, leased, b"new"));
    assert!(has(&world, log, b"done"));
}

#[test]
fn a_file_is_closed_again_in_one_place_until_another_change_follows() {
    let mut world = early(1, false);
    let inode = old_files(&mut world, 1)[0];
    let before = world.sent_chunks;
    for _ in 0..100 {
        assert!(!patch(&mut world, inode));
    }
    marker(&mut world, "between");
    let handle = open(&mut world, inode);
    world.write(handle, 1, "L").expect("written");
    assert!(has(&world, inode, b"OlD") && world.sent_chunks == before + 1);
    close(&mut world, handle);
    assert_always(&mut world, |world| !has(world, inode, b"OLD") || exists(world, "between"));
}

#[test]
fn closes_wait_once_those_before_them_take_the_write_back_delay() {
    let mut world = early(1, false);
    let files = old_files(&mut world, 400);
    // Ten files a second.
    world.delay = Duration::from_millis(50);
    let unsafe_files = |world: &World| files.iter().filter(|inode| !has(world, **inode, b"OlD")).count();
    let first_wait = files.iter().position(|inode| patch(&mut world, *inode)).expect("a close waits");
    assert!(first_wait >= 128, "{first_wait}");
    for inode in &files[first_wait + 1..] {
        patch(&mut world, *inode);
    }
    assert!(unsafe_files(&world) <= 128, "{}", unsafe_files(&world));
}

#[test]
fn the_buffer_holds_what_storage_takes_in_the_write_back_delay() {
    let block = bytes::Bytes::from(vec![7; MIB as usize]);
    // The time of each message, and the bounds of what is buffered at the end. One MiB is in flight.
    for (delay_ms, least, most) in [(0, 40, 48), (100, 3, 6)] {
        let mut world = World::with(1, Config { flush_requests_in_flight: 1, ..config() }, Service::new());
        world.mount();
        let (_, handle) = world.create("copy");
        world.delay = Duration::from_millis(delay_ms);
        for at in 0..48 {
            world.write(handle, at * MIB, block.clone()).expect("written");
        }
        let buffered = world.core.buffered_bytes() / MIB;
        assert!((least..=most).contains(&buffered), "{buffered} MiB at {delay_ms} ms");
    }
}

#[test]
fn a_stream_keeps_its_queue_short_while_another_file_is_synced() {
    let block = bytes::Bytes::from(vec![7; MIB as usize]);
    for (syncs, least, most) in [(false, 4, 64), (true, 1, 2)] {
        let mut world = World::new(1);
        world.mount();
        let (_, stream) = world.create("copy");
        let (inode, handle) = world.create("database");
        world.delay = Duration::from_millis(300);
        for at in 0..80 {
            if at == 70 {
                world.in_flight_max = 0;
            }
            world.write(stream, at * MIB, block.clone()).expect("written");
            if syncs && at % 10 == 0 {
                world.write(handle, 0, "page").expect("written");
                world.ask(Call::Fsync { inode, handle: None, data_only: true }).expect("synced");
            }
        }
        assert!((least..=most).contains(&(world.in_flight_max / MIB)), "{}", world.in_flight_max);
    }
}

#[test]
fn a_small_write_and_its_sync_do_not_wait_for_a_stream() {
    let block = bytes::Bytes::from(vec![7; MIB as usize]);
    let mut world = World::with(1, Config { flush_requests_in_flight: 1, ..config() }, Service::new());
    world.mount();
    let (copy, stream) = world.create("copy");
    let (inode, handle) = world.create("database");
    world.delay = Duration::from_millis(100);
    let writes: Vec<_> = (0..48).map(|at| world.start(write_at(stream, at * MIB, block.clone()))).collect();
    assert!(!world.completed.contains_key(&writes[47]));
    world.at_once(write_at(handle, 0, "page")).expect("written");
    world.ask(Call::Fsync { inode, handle: None, data_only: true }).expect("synced");
    let stored = world.service.chunks.iter().filter(|(key, _)| key.inode == copy).map(|(_, bytes)| bytes.len() as u64);
    assert!(stored.sum::<u64>() <= 4 * MIB);
}

#[test]
fn a_write_never_shows_with_the_set_id_bits_that_it_clears() {
    for (offset, content) in [(0, &b"new"[..]), (3, b"oldnew")] {
        let mut world = early(1, false);
        let inode = old_files(&mut world, 1)[0];
        let set = SetAttributes { mode: Some(0o4755), ..SetAttributes::default() };
        world.ask(Call::SetAttributes { inode, set }).expect("changed");
        let handle = open(&mut world, inode);
        let write = Call::Write {
            handle,
            offset,
            data: "new".into(),
            clear_set_ids: true,
            from_cache: false,
            is_direct: false,
        };
        world.at_once(write).expect("written");
        close(&mut world, handle);
        assert_always(&mut world, |world| {
            !has(world, inode, content) || world.service.inodes[&inode].attributes.mode == 0o755
        });
        assert!(has(&world, inode, content));
    }
}

#[test]
fn a_sync_does_not_wait_for_the_full_blocks_of_later_writes() {
    let block = bytes::Bytes::from(vec![7; MIB as usize]);
    let mut world = World::with(1, Config { flush_requests_in_flight: 1, ..config() }, Service::new());
    world.mount();
    let (inode, handle) = world.create("copy");
    world.hold_chunks = true;
    world.write(handle, 0, block.slice(..100)).expect("written");
    world.run_until("the first flush", World::are_reads_held);
    world.write(handle, 100, block.slice(100..)).expect("written");
    let sync = world.start(Call::Fsync { inode, handle: None, data_only: true });
    for at in 1..10 {
        world.write(handle, at * MIB, block.clone()).expect("written");
    }
    world.release_reads();
    world.wait(sync).expect("synced");
    assert!(world.sent_chunks <= 4, "{}", world.sent_chunks);
}

#[test]
fn a_replay_leaves_no_write_with_a_time_that_was_set_before_it() {
    let time = Timestamp { seconds: 5, nanos: 0 };
    let mut world = early(1, true);
    world.cut = true;
    let (inode, handle) = new_file(&mut world, "f");
    let set = SetAttributes { mtime: Some(SetTime::At(time)), ..SetAttributes::default() };
    world.at_once(Call::SetAttributes { inode, set }).expect("set");
    world.write(handle, 0, "later").expect("written");
    fence(&mut world, GRANTED);
    assert_always(&mut world, |world| {
        world.service.inodes.get(&inode).is_none_or(|row| row.attributes.size == 0 || row.attributes.mtime != time)
    });
    assert!(has(&world, inode, b"later"));
}

/// A new file that the kernel has written back with `time`. Returns whether its `close` has waited.
fn write_back(time: Timestamp) -> (World, InodeId, bool) {
    let mut world = early_with(1, Config { kernel_write_back: true, ..config() });
    let (inode, handle) = new_file(&mut world, "f");
    world.write(handle, 0, "new").expect("written");
    world.ask(Call::SetWriteTime { inode, mtime: time }).expect("set");
    let has_waited = close(&mut world, handle);
    (world, inode, has_waited)
}

#[test]
fn a_closed_file_has_the_time_that_the_kernels_write_back_cache_gave_it() {
    let time = Timestamp { seconds: -5, nanos: 0 };
    let (mut world, inode, has_waited) = write_back(time);
    assert_always(&mut world, |world| {
        world.service.inodes.get(&inode).is_none_or(|row| row.attributes.mtime == time && has(world, inode, b"new"))
    });
    assert!(exists(&world, "f") && !has_waited);
}

#[test]
fn a_time_from_the_future_is_not_staged() {
    let (_, _, has_waited) = write_back(Timestamp { seconds: 1 << 33, nanos: 0 });
    assert!(has_waited);
}

#[test]
fn a_close_waits_if_an_attribute_has_overtaken_the_writes_to_an_empty_file() {
    let mut world = World::with(1, config(), Service::new());
    world.mount();
    let (inode, handle) = world.create("f");
    close(&mut world, handle);
    let handle = open(&mut world, inode);
    world.write(handle, 0, "new").expect("written");
    world.ask(chmod(inode)).expect("private");
    assert!(close(&mut world, handle));
}

#[test]
fn a_replay_commits_a_file_that_is_removed_later_with_its_content() {
    let mut world = World::with(1, Config { async_ops_max: 4096, keeps_journal: true, ..config() }, Service::new());
    world.service.inodes.get_mut(&ROOT).expect("the root").attributes.xattrs = false;
    world.mount();
    world.ask(Call::ReadDirectory { inode: ROOT, after: 0, limit: 10, plus: true }).expect("listed");
    make(&mut world, "a", NewNode::File, None);
    world.run_for(Duration::from_millis(100));
    world.cut = true;
    let (inode, handle) = new_file(&mut world, "f");
    world.write(handle, 0, "new").expect("written");
    close(&mut world, handle);
    // The removal is in a later batch than the create.
    for (from, to) in [("a", "b"), ("b", "a")].repeat(150).into_iter().chain([("a", "f")]) {
        world.at_once(rename((ROOT, from), (ROOT, to))).expect("renamed");
    }
    fence(&mut world, GRANTED);
    assert_always(&mut world, |world| !world.service.inodes.contains_key(&inode) || has(world, inode, b"new"));
    assert!(exists(&world, "f") && !exists(&world, "a"));
}
