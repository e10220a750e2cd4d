//! Copies on the storage nodes: what they cost, and that one which fails leaves nothing behind.

use super::async_ops::{WRITE, early};
use super::survival::survivor;
use super::world::World;
use crate::{Call, HandleId, Input, Reply};
use holdfast_types::InodeId;
use holdfast_types::size::MIB;
use holdfast_wire::namespace::SetAttributes;
use std::time::Duration;

const LENGTH: usize = 5 * MIB as usize + 100;

struct Pair {
    world: World,
    content: Vec<u8>,
    source: (InodeId, HandleId),
    target: (InodeId, HandleId),
}

impl Pair {
    /// A source whose writes are still buffered, and an empty target.
    fn new(length: usize) -> Self {
        let mut world = survivor(1, true);
        world.mount();
        let content: Vec<u8> = (1..=251).cycle().take(length).collect();
        let source = world.create("source");
        let target = world.create("target");
        world.write(source.1, 0, content.clone()).expect("written");
        Self { world, content, source, target }
    }

    fn copy(&self, source_offset: u64, offset: u64) -> Call {
        Call::Copy { source: self.source.1, source_offset, handle: self.target.1, offset, length: u64::MAX }
    }

    /// What the target has if the host dies now.
    fn stored(&self) -> Vec<u8> {
        self.world.service.content(self.target.0)
    }
}

#[test]
fn a_copy_into_a_new_file_costs_one_commit_and_one_request_for_each_mebibyte() {
    let mut pair = Pair::new(LENGTH);
    pair.world.run_for(Duration::from_secs(3));
    let before = (pair.world.service.mutations, pair.world.sent_chunks);
    assert_eq!(pair.world.ask(pair.copy(0, 0)), Ok(Reply::Written { offset: 0, length: LENGTH as u32 }));
    assert_eq!((pair.world.service.mutations - before.0, pair.world.sent_chunks - before.1), (1, 6));
    assert!(pair.stored() == pair.content);
}

#[test]
fn an_unaligned_copy_has_the_buffered_writes_and_is_declined_beyond_a_hole() {
    let mut pair = Pair::new(LENGTH);
    pair.world.write(pair.target.1, 0, "head").expect("written");
    assert_eq!(pair.world.ask(pair.copy(7, MIB + 1)), Ok(Reply::Done));
    assert_eq!(pair.world.ask(pair.copy(7, 9)), Ok(Reply::Written { offset: 9, length: LENGTH as u32 - 7 }));
    assert!(pair.stored() == [b"head\0\0\0\0\0", &pair.content[7..]].concat());
    let shown = pair.world.stat(pair.target.0);
    assert_eq!(shown.allocation().bytes(shown.size), 5 * MIB + 4096);
}

#[test]
fn a_copy_never_has_what_a_buffered_truncation_has_removed() {
    let mut world = early(1, true);
    let (target, handle) = world.create("target");
    let (inode, source) = world.create("source");
    world.write(source, 0, vec![7; 50_000]).expect("written");
    world.ask(Call::Release { handle: source }).expect("closed");
    world.ask(Call::SyncAll).expect("synced");
    let Ok(Reply::Opened { handle: source, .. }) = world.ask(Call::Open { inode, mode: WRITE }) else {
        panic!("not opened")
    };
    world.service.stall_early = true;
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    world.at_once(Call::SetAttributes { inode, set }).expect("emptied");
    world.write(source, 60_000, "tail").expect("written");
    let id = world.start(Call::Copy { source, source_offset: 0, handle, offset: 0, length: 50_000 });
    world.run_for(Duration::from_millis(100));
    world.service.stall_early = false;
    world.wait(id).expect("no error");
    world.ask(Call::SyncAll).expect("synced");
    assert!(!world.service.content(target).contains(&7));
}

#[test]
fn an_overwrite_is_declined_without_a_message() {
    let mut pair = Pair::new(5000);
    pair.world.run_for(Duration::from_secs(3));
    pair.world.write(pair.target.1, 0, "head").expect("written");
    assert_eq!(pair.world.at_once(pair.copy(0, 3)), Ok(Reply::Done));
}

#[test]
fn a_copy_that_storage_refuses_in_part_is_undone() {
    for is_full in [false, true] {
        let mut pair = Pair::new(LENGTH);
        pair.world.run_for(Duration::from_secs(3));
        pair.world.write(pair.target.1, 0, "head").expect("written");
        pair.world.ask(Call::SyncAll).expect("synced");
        if is_full {
            pair.world.service.pool = 3 * MIB;
        } else {
            pair.world.service.lost_at = Some(2 * MIB as u32);
        }
        assert_eq!(pair.world.ask(pair.copy(0, 4)), Ok(Reply::Done));
        assert_eq!(pair.stored(), b"head");
        let set = SetAttributes { size: Some(LENGTH as u64), ..SetAttributes::default() };
        pair.world.ask(Call::SetAttributes { inode: pair.target.0, set }).expect("extended");
        assert!(pair.stored()[4..].iter().all(|byte| *byte == 0), "copied bytes have stayed beyond the end");
    }
}

#[test]
fn a_copy_is_whole_or_absent_whenever_its_source_is_truncated_or_its_caller_gives_up() {
    let mut undone = 0;
    for (moment, truncates) in (0..24).flat_map(|moment| [(moment, true), (moment, false)]) {
        let mut pair = Pair::new(50_000);
        let id = pair.world.start(pair.copy(0, 0));
        for _ in 0..moment {
            pair.world.happen();
        }
        // The requests then read what the truncation has left.
        pair.world.hold_chunks = true;
        if truncates {
            let set = SetAttributes { size: Some(10), ..SetAttributes::default() };
            pair.world.start(Call::SetAttributes { inode: pair.source.0, set });
        } else {
            pair.world.step(Input::Cancel { id });
        }
        pair.world.run_for(Duration::from_millis(100));
        pair.world.release_reads();
        let reply = pair.world.wait(id);
        pair.world.run_for(Duration::from_secs(3));
        let stored = pair.stored();
        match reply {
            Ok(Reply::Written { .. }) => assert!(stored == pair.content, "at {moment}"),
            Ok(_) => assert!(stored.is_empty(), "at {moment}"),
            Err(_) => assert!(stored.is_empty() || stored == pair.content, "at {moment}"),
        }
        undone += u32::from(truncates && stored.is_empty() && pair.world.service.copies > 0);
    }
    assert!(undone > 0, "no truncation came while storage was copying");
}

#[test]
fn a_copy_leaves_only_its_sources_bytes_whenever_the_worker_is_killed() {
    for effects in 0..40 {
        let mut pair = Pair::new(50_000);
        pair.world.killed_at = Some(pair.world.effects + effects);
        let reply = pair.world.ask(pair.copy(0, 0)).expect("no error");
        pair.world.ask(Call::SyncAll).expect("synced");
        let stored = pair.stored();
        assert!(stored == pair.content || (reply == Reply::Done && stored.is_empty()), "after {effects} effects");
        let kept = pair.world.service.chunks.iter().filter(|(chunk, _)| chunk.inode == pair.target.0);
        assert_eq!(kept.map(|(_, bytes)| bytes.len()).sum::<usize>(), stored.len(), "after {effects} effects");
    }
}
