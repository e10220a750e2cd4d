//! A mount without a lease tells the service how it is about to change a file, and asks for `strict_fence`. After a
//! fence, it moves only whole appends to a file's new end.

use super::fake::Service;
use super::world::{World, config};
use crate::{Call, Config, HandleId, OpenMode, Reply, Seek, ZeroMode};
use holdfast_types::InodeId;
use holdfast_wire::namespace::SetAttributes;
use holdfast_wire::replay::Regained;
use std::collections::BTreeSet;
use std::time::Duration;

pub(super) fn shared_at(level: u32, config: Config) -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    service.map.feature_level = level;
    World::with(1, config, service)
}

#[test]
fn overwrites_take_a_file_and_appends_mark_their_reservation() {
    let mut world = shared_at(5, config());
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    // Its reservation takes the file.
    world.write(handle, 0, vec![1; 8192]).expect("written");
    world.write(handle, 10, vec![2]).expect("written");
    world.ask(Call::Zero { handle, offset: 0, length: 5, mode: ZeroMode::KeepSize }).expect("zeroed");
    let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("not opened") };
    world.write(handle, 0, vec![3]).expect("appended");
    assert_eq!(world.service.of_level_5, ["take", "take", "reserve_append"]);
}

#[test]
fn a_strict_mount_begins_only_once_the_service_knows_that() {
    let strict = || Config { strict_fence: true, ..config() };
    let mut world = shared_at(5, strict());
    world.mount();
    assert_eq!(world.service.of_level_5, ["fence_strictly"]);
}

#[test]
fn a_mount_uses_no_map_of_an_older_cluster_until_that_is_finalized() {
    let mut world = shared_at(4, config());
    world.mount();
    world.run_for(Duration::from_secs(1));
    assert!(!world.core.state().cx.metadata.cluster.has_map());
    world.service.map.feature_level = 5;
    world.service.publish_map(2);
    world.run_until("it has the map", |world| world.core.state().cx.metadata.cluster.has_map());
}

/// A mount whose only descriptor of an empty, delegated file appends.
fn appender() -> (World, InodeId, HandleId) {
    let mut world = shared_at(5, Config { request_bytes: 4096, ..config() });
    world.service.leases = true;
    world.service.delegates = true;
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, plain) = world.create("log");
    let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("not opened") };
    world.at_once(Call::Release { handle: plain }).expect("closed");
    (world, inode, handle)
}

/// Fences the mount, which is cut off, and lets it replay. Returns whether it has claimed the file as a log.
fn replays_as_log(world: &mut World, inode: InodeId) -> bool {
    super::replay::fence(world, Regained { is_batch_applied: false, held_volume: false });
    assert_eq!(world.ask(Call::SyncAll), Ok(Reply::Done));
    world.service.regained_logs == [inode]
}

#[test]
fn appends_that_a_truncation_has_passed_are_replayed_at_their_offsets() {
    let (mut world, inode, handle) = appender();
    world.write(handle, 0, vec![1; 100]).expect("buffered");
    let set = SetAttributes { size: Some(200), ..SetAttributes::default() };
    world.ask(Call::SetAttributes { inode, set }).expect("extended");
    world.cut = true;
    assert!(!replays_as_log(&mut world, inode));
    assert_eq!(world.service.content(inode), [[1; 100], [0; 100]].concat());
}

#[test]
fn a_file_is_no_log_while_storage_may_record_a_length_within_an_append() {
    for (length, is_log) in [(100, true), (5000, false)] {
        let (mut world, inode, handle) = appender();
        world.service.write_leases = Some(BTreeSet::new());
        for _ in 0..3 {
            world.write(handle, 0, vec![1; 10]).expect("buffered");
            world.ask(Call::Fsync { inode, handle: Some(handle), data_only: false }).expect("synced");
        }
        world.run_for(Duration::from_millis(100));
        assert_eq!(world.service.write_leases, Some([inode].into()));
        world.cut = true;
        world.write(handle, 0, vec![2; length]).expect("buffered");
        assert_eq!(replays_as_log(&mut world, inode), is_log, "{length} bytes");
    }
}

#[test]
fn a_replayed_append_replaces_a_time_in_the_future() {
    let future = holdfast_types::Timestamp { seconds: 1 << 33, nanos: 0 };
    let (mut world, inode, handle) = appender();
    world.cut = true;
    world.service.inodes.get_mut(&inode).expect("there").attributes.mtime = future;
    world.write(handle, 0, "line").expect("buffered");
    assert!(replays_as_log(&mut world, inode));
    assert!(world.service.inodes[&inode].attributes.mtime < future);
}

#[test]
fn only_a_read_that_keeps_starting_again_holds_back_the_writers_turns() {
    let cases = [(2, &[][..]), (3, &["reread"])];
    for (is_search, (cuts, wanted)) in cases.into_iter().flat_map(|case| [(false, case), (true, case)]) {
        let mut world = shared_at(5, config());
        world.mount();
        let (inode, writer) = world.create("log");
        world.ask(Call::Release { handle: writer }).expect("closed");
        world.run_for(Duration::from_secs(5));
        world.service.inodes.get_mut(&inode).expect("it exists").bound = 0;
        world.service.append(inode, b"line");
        // Only a sparse file is searched at the storage nodes.
        world.service.inodes.get_mut(&inode).expect("it exists").attributes.sparse = true;
        let mode = OpenMode::default();
        let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("not opened") };
        world.service.of_level_5.clear();
        let fetches = world.sent_chunks;
        let read = world.start(match is_search {
            true => Call::Seek { handle, offset: 0, seek: Seek::Data },
            false => Call::read(handle, 0, 4),
        });
        for cut in 1..=cuts {
            world.run_until("it fetches", |world| world.sent_chunks == fetches + cut);
            world.service.inodes.get_mut(&inode).expect("it exists").attributes.cuts += 1;
        }
        world.wait(read).expect("read");
        assert_eq!(world.service.of_level_5, wanted, "{cuts} cuts ");
    }
}
