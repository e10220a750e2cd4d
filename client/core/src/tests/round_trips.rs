//! What cold lookups and reads cost, in round trips and bytes.

use super::async_ops::{ROOT, create};
use super::prefetch::{add_files, remount};
use super::world::{World, config, name};
use crate::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_types::prng::Prng;
use holdfast_types::size::{KIB, MIB};
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

/// The round trips that some calls wait for, one after another.
pub(super) fn round_trips(world: &mut World, calls: impl FnOnce(&mut World)) -> u128 {
    world.delay = Duration::from_millis(20);
    let begun = world.now;
    calls(world);
    world.now.since(begun).as_millis() / (2 * std::mem::take(&mut world.delay)).as_millis()
}

fn lookup(text: &str) -> Call {
    Call::Lookup { parent: ROOT, name: name(text) }
}

/// A fresh mount of a volume with one file.
fn with_file(config: Config, is_shared: bool, bytes: u64) -> (World, InodeId) {
    let mut inode = ROOT;
    let world = remount(config, is_shared, |world| {
        let (file, handle) = world.create("f");
        world.write(handle, bytes.saturating_sub(16 * MIB), vec![7; bytes.min(16 * MIB) as usize]).expect("written");
        inode = file;
    });
    (world, inode)
}

fn open(world: &mut World, inode: InodeId) -> HandleId {
    world.stat(inode);
    match world.ask(Call::Open { inode, mode: OpenMode::default() }) {
        Ok(Reply::Opened { handle, .. }) => handle,
        other => panic!("{other:?}"),
    }
}

#[test]
fn misses_in_a_small_directory_take_one_round_trip() {
    for is_shared in [false, true] {
        let mut world = remount(config(), is_shared, |world| add_files(world, ROOT, 2));
        let waited = round_trips(&mut world, |world| {
            for number in 0..25 {
                world.ask(lookup(&format!("absent{number}"))).expect_err("it was never made");
            }
        });
        assert_eq!((waited, world.named_lease), (1, true));
        assert_eq!(world.service.listed_attributes.take(), if is_shared { 0 } else { 2 });
    }
}

#[test]
fn a_lookup_names_no_lease_where_a_deposed_leader_could_miss_the_mounts_own_change() {
    let mut world = remount(config(), true, |world| add_files(world, ROOT, 100));
    let change = world.start(create(ROOT, "new", NewNode::File, None));
    world.start(lookup("f1"));
    assert!(!world.named_lease, "another host may see the change first");
    world.wait(change).expect("made");
    world.ask(lookup("f2")).expect("found");
    assert!(world.named_lease);
    world.service.term += 1;
    world.ask(create(ROOT, "newer", NewNode::File, None)).expect("made");
    world.start(lookup("f3"));
    assert!(!world.named_lease, "the leader of the lease lacks the change");
}

#[test]
fn the_first_read_of_a_mount_needs_no_confirmation_round() {
    for is_shared in [false, true] {
        let (mut world, inode) = with_file(config(), is_shared, MIB);
        let handle = open(&mut world, inode);
        assert_eq!(world.unconfirmed_reads(handle, &[100]), [true]);
    }
}

#[test]
fn random_reads_in_separate_regions_fetch_little_more_than_their_blocks() {
    let (mut world, inode) = with_file(config(), false, 256 * MIB);
    let handles = [(); 16].map(|()| open(&mut world, inode));
    let mut prng = Prng::new(1);
    for _ in 0..2000 {
        let thread = prng.below(16);
        let offset = thread * 16 * MIB + prng.below(4096) * 4096;
        world.read(handles[thread as usize], offset, 4096).expect("read");
    }
    assert!(world.fetched_bytes / 2000 < 4300, "{} bytes for each read", world.fetched_bytes / 2000);
}

#[test]
fn a_stream_from_distant_storage_gets_a_wider_window() {
    // A sixteenth of the default sizes.
    let config = Config { request_bytes: 64 * KIB, read_ahead_bytes: 512 * KIB, read_cache_bytes: 4 * MIB, ..config() };
    let (mut world, inode) = with_file(config, false, 16 * MIB);
    let handle = open(&mut world, inode);
    let waited = round_trips(&mut world, |world| {
        for number in 0..256 {
            world.read(handle, number * 64 * KIB, 64 << 10).expect("read");
        }
    });
    assert!(waited <= 15, "{waited} round trips for 32 usual windows");
    assert_eq!(world.fetched_bytes, 16 * MIB);
}
