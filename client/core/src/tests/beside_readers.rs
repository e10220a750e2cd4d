//! A writer's turn at a file that other hosts have open for reading.

use super::fake::Service;
use super::world::{World, config, write_at};
use crate::{Call, Config, HandleId, OpenMode, Reply};
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_wire::namespace::XattrMode;
use holdfast_wire::open::{Access, OPEN_XATTR};
use std::time::Duration;

/// A mount that has a new file open without a delegation.
fn with_new_file(grants_turns: bool) -> (World, InodeId, HandleId) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.turns = grants_turns.then(Vec::new);
    let mut world = World::with(1, Config { keeps_journal: true, ..config() }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    (world, inode, handle)
}

/// The same after it has written 20 bytes, one at a time.
fn after_a_streak(grants_turns: bool) -> (World, InodeId, HandleId) {
    let (mut world, inode, handle) = with_new_file(grants_turns);
    for offset in 0..20 {
        world.write(handle, offset, vec![1]).expect("written");
    }
    (world, inode, handle)
}

#[test]
fn writes_are_buffered_briefly_and_an_idle_writer_releases_its_turn() {
    let (mut world, inode, handle) = after_a_streak(true);
    world.at_once(write_at(handle, 0, vec![2; 30])).expect("buffered");
    world.run_for(Duration::from_millis(110));
    assert_eq!(world.service.content(inode), [2; 30]);
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.service.turns, Some(Vec::new()));
}

#[test]
fn close_commits_the_writes_and_ends_the_turn_whenever_the_worker_is_killed() {
    for moment in 0..40 {
        let (mut world, inode, handle) = after_a_streak(true);
        world.at_once(write_at(handle, 20, vec![1])).expect("buffered");
        world.killed_at = Some(world.effects + moment);
        world.ask(Call::Flush { handle }).expect("closed");
        assert_eq!(world.service.content(inode), [1; 21]);
        world.ask(Call::Release { handle }).expect("released");
        world.run_for(Duration::from_millis(500));
        assert_eq!(world.service.turns, Some(Vec::new()), "killed at {moment}");
    }
}

#[test]
fn a_refused_writer_asks_ever_more_rarely() {
    let (mut world, _, handle) = after_a_streak(false);
    // The first overwrite declares the file.
    world.write(handle, 0, vec![2]).expect("written");
    let mutations = world.service.mutations;
    for _ in 0..100 {
        world.write(handle, 0, vec![2]).expect("written");
    }
    assert_eq!(world.service.mutations - mutations, 100 + 2);
}

fn open(world: &mut World, inode: InodeId, mode: OpenMode) -> HandleId {
    match world.ask(Call::Open { inode, mode }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("open: {other:?}"),
    }
}

/// Opens the file, adds one byte and closes it. With `O_APPEND`, the fake would grant a turn at the end without a rival.
fn echo(world: &mut World, inode: InodeId) {
    let before = world.service.content(inode).len();
    let handle = open(world, inode, OpenMode { write: true, ..OpenMode::default() });
    world.write(handle, before as u64, vec![1]).expect("written");
    world.ask(Call::Flush { handle }).expect("closed");
    assert_eq!(world.service.content(inode), vec![1; before + 1], "a close commits the append");
    world.ask(Call::Release { handle }).expect("released");
}

/// A mount that has appended 12 times to a file with this open rule, and reopened it each time.
fn after_echoes(rule: &'static str) -> (World, InodeId) {
    let (mut world, inode, handle) = with_new_file(true);
    world.service.xattrs.insert((inode, Bytes::from_static(OPEN_XATTR)), rule.into());
    world.ask(Call::Release { handle }).expect("released");
    for _ in 0..12 {
        echo(&mut world, inode);
        world.run_for(Duration::from_millis(15));
    }
    (world, inode)
}

fn is_closed(world: &World, inode: InodeId) -> bool {
    let row = &world.service.inodes[&inode];
    world.service.turns == Some(Vec::new()) && !row.opener && row.bound == 0
}

#[test]
fn a_writer_that_reopens_its_file_commits_only_the_sizes_and_closes_soon_after_its_last_write() {
    let (mut world, inode) = after_echoes("shared");
    let requests = |world: &World| (world.service.mutations, world.service.queries - world.service.space_queries);
    let (mutations, queries) = requests(&world);
    for _ in 0..10 {
        echo(&mut world, inode);
        world.run_for(Duration::from_millis(15));
    }
    assert_eq!(requests(&world).0, mutations + 10);
    assert!(requests(&world).1 <= queries + 2, "it asks only for the open policy");
    world.run_for(Duration::from_millis(400));
    assert!(is_closed(&world, inode));
}

#[test]
fn a_local_reader_does_not_end_the_record_of_a_writer_that_has_a_turn() {
    let (mut world, inode) = after_echoes("shared");
    open(&mut world, inode, OpenMode::default());
    world.service.opens.clear();
    echo(&mut world, inode);
    world.run_for(Duration::from_millis(200));
    assert_eq!((&world.service.opens, &world.service.turns), (&Vec::new(), &Some(vec![inode])));
    world.run_for(Duration::from_millis(200));
    assert_eq!((&world.service.opens, &world.service.turns), (&vec![(inode, Access::Read)], &Some(Vec::new())));
}

#[test]
fn under_an_open_policy_each_close_reaches_the_service_at_once() {
    for is_set_in_turn in [false, true] {
        let (mut world, inode) = after_echoes(if is_set_in_turn { "shared" } else { "single-writer" });
        if is_set_in_turn {
            let name = Bytes::from_static(OPEN_XATTR);
            let call = Call::SetXattr { inode, name, value: "single-writer".into(), mode: XattrMode::Set };
            world.ask(call).expect("set");
        }
        for _ in 0..40 {
            echo(&mut world, inode);
            world.run_for(Duration::from_millis(100));
            assert!(is_closed(&world, inode));
        }
    }
}

#[test]
fn a_new_open_policy_of_the_volume_ends_a_turn_within_a_second() {
    let (mut world, inode) = after_echoes("shared");
    world.service.xattrs.insert((inode, Bytes::from_static(OPEN_XATTR)), "exclusive".into());
    let changed_at = world.now;
    while !is_closed(&world, inode) {
        assert!(world.now.since(changed_at) < Duration::from_secs(1));
        echo(&mut world, inode);
        world.run_for(Duration::from_millis(100));
    }
}

#[test]
fn a_turn_that_has_outlasted_a_close_ends_whenever_the_worker_is_killed() {
    for moment in 0..40 {
        let (mut world, inode) = after_echoes("shared");
        assert_eq!(world.service.turns, Some(vec![inode]));
        world.killed_at = Some(world.effects + moment);
        echo(&mut world, inode);
        world.run_for(Duration::from_secs(1));
        assert!(is_closed(&world, inode), "killed at {moment}");
    }
}
