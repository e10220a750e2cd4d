//! What the mount fetches before it is asked: listings, and the blocks around random reads.

use super::async_ops::{ROOT, create, made, rename};
use super::fake::Service;
use super::world::{World, config, name};
use crate::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{DirectoryEntry, FileKind, NewNode};
use std::time::Duration;

/// A fresh mount beside other hosts, of a volume that `fill` has filled.
fn cold(fill: impl FnOnce(&mut World)) -> World {
    remount(config(), true, fill)
}

/// A fresh mount of a volume that `fill` has filled.
pub(super) fn remount(config: Config, is_shared: bool, fill: impl FnOnce(&mut World)) -> World {
    let mut first = World::new(1);
    first.mount();
    fill(&mut first);
    first.ask(Call::Unmount).expect("flushed");
    let mut service: Service = first.service;
    service.holds_volume = !is_shared;
    service.leases = is_shared;
    service.write_leases = Some([].into());
    let mut world = World::with(2, Config { nonce: 100, async_ops_max: 1000, ..config }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    world.stat(ROOT);
    world.service.queries = 0;
    world.service.mutations = 0;
    world
}

pub(super) fn add_files(world: &mut World, parent: InodeId, count: usize) {
    for n in 0..count {
        made(world.ask(create(parent, &format!("f{n}"), NewNode::File, None)));
    }
}

/// Fills the root with 60 directories of 5 files.
fn tree(world: &mut World) {
    for n in 0..60 {
        let (directory, _) = made(world.ask(create(ROOT, &format!("d{n}"), NewNode::Directory, None)));
        add_files(world, directory, 5);
    }
}

/// A page of at most 100 entries, as the kernel takes them.
fn page(world: &mut World, inode: InodeId, after: u64) -> Vec<DirectoryEntry> {
    let Ok(Reply::Directory { mut entries, .. }) =
        world.ask(Call::ReadDirectory { inode, after, limit: 100, plus: true })
    else {
        panic!("not listed")
    };
    entries.truncate(100);
    entries
}

pub(super) fn list(world: &mut World, inode: InodeId) -> Vec<DirectoryEntry> {
    let mut entries: Vec<DirectoryEntry> = Vec::new();
    loop {
        let next = page(world, inode, entries.last().map_or(0, |last| last.cookie));
        if next.is_empty() {
            return entries;
        }
        entries.extend(next);
    }
}

#[test]
fn a_large_directory_is_fetched_once_and_then_cached() {
    let mut world = cold(|world| add_files(world, ROOT, 4300));
    for _ in 0..2 {
        assert_eq!((list(&mut world, ROOT).len(), world.service.queries), (4300, 2));
    }
}

#[test]
fn lookups_in_a_large_directory_become_a_listing_in_pages() {
    let mut world = cold(|world| add_files(world, ROOT, 8300));
    for n in 0..8300 {
        world.ask(Call::Lookup { parent: ROOT, name: name(&format!("f{n}")) }).expect("found");
    }
    world.ask(Call::Lookup { parent: ROOT, name: name("absent") }).expect_err("it was never made");
    assert!(world.service.queries < 80, "{} queries for 8,300 lookups", world.service.queries);
}

#[test]
fn a_partial_listing_does_not_hide_an_entry_that_a_rename_has_replaced() {
    let mut world = cold(|world| add_files(world, ROOT, 4300));
    page(&mut world, ROOT, 0);
    // The fake service keeps the position of the entry that moves.
    world.ask(rename((ROOT, "f1"), (ROOT, "f2"))).expect("renamed");
    assert!(page(&mut world, ROOT, 0).iter().any(|entry| entry.name == name("f2")));
}

#[test]
fn a_walk_finds_most_directories_listed_and_a_glance_fetches_nothing() {
    let mut world = cold(tree);
    let directories = list(&mut world, ROOT);
    list(&mut world, directories[0].inode);
    world.run_for(Duration::from_millis(10));
    assert_eq!(world.service.queries, 2);
    list(&mut world, directories[1].inode);
    world.run_for(Duration::from_millis(10));
    assert_eq!(world.service.queries, 3 + 4, "one visit pays for four listings");
    let begun = world.now;
    for directory in directories.iter() {
        assert_eq!(list(&mut world, directory.inode).len(), 5);
    }
    assert_eq!(world.service.queries, 61, "each is listed once");
    assert!(world.now.since(begun) < Duration::from_millis(8), "{:?}", world.now.since(begun));
}

#[test]
fn lookups_all_over_a_tree_become_listings() {
    let mut world = cold(tree);
    for n in 0..60 {
        let Ok(Reply::Attributes(directory)) = world.ask(Call::Lookup { parent: ROOT, name: name(&format!("d{n}")) })
        else {
            panic!("not found")
        };
        for n in 0..5 {
            world.ask(Call::Lookup { parent: directory.inode, name: name(&format!("f{n}")) }).expect("found");
        }
    }
    assert!(world.service.queries < 80, "{} queries for 360 lookups", world.service.queries);
}

#[test]
fn removing_a_tree_acquires_many_directories_at_once() {
    let mut world = cold(tree);
    for directory in list(&mut world, ROOT) {
        assert_eq!(directory.kind, FileKind::Directory);
        for file in list(&mut world, directory.inode) {
            world.ask(Call::Unlink { parent: directory.inode, name: file.name }).expect("removed");
        }
        world.ask(Call::RemoveDirectory { parent: ROOT, name: directory.name, found: None }).expect("removed");
    }
    world.ask(Call::SyncAll).expect("synced");
    assert!(world.service.entries.is_empty());
    assert!(world.service.mutations < 25, "{} commits", world.service.mutations);
}

#[test]
fn random_reads_of_one_chunk_fetch_ever_more_of_it() {
    let content: Vec<u8> = (0..4 << 20).map(|at: u32| (at / 4096) as u8).collect();
    let mut inode = ROOT;
    let mut world = cold(|world| {
        let (file, handle) = world.create("f");
        world.write(handle, 0, content).expect("written");
        inode = file;
    });
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else {
        panic!("not opened")
    };
    // The stride is too long to look like a stream.
    for block in (1..=1024).map(|n| n * 397 % 1024) {
        assert_eq!(world.read(handle, block * 4096, 4096).expect("read"), [block as u8; 4096]);
    }
    assert!(world.sent_chunks < 50, "{} fetches", world.sent_chunks);
}

/// A fresh mount with a file of this size open for reading.
fn open_large(bytes: usize) -> (World, InodeId, HandleId) {
    let mut inode = ROOT;
    let config = Config { request_bytes: 64 << 10, read_ahead_bytes: 256 << 10, ..config() };
    let mut world = remount(config, true, |world| {
        let (file, handle) = world.create("f");
        world.write(handle, 0, vec![7; bytes]).expect("written");
        inode = file;
    });
    let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else {
        panic!("not opened")
    };
    (world, inode, handle)
}

/// Reads into the kernel's page cache. Returns what the mount's own cache then holds, in bytes.
fn page_in(world: &mut World, inode: InodeId, handle: HandleId, offset: u64, length: u64) -> u64 {
    assert!(world.read(handle, offset, length as u32).expect("read") == vec![7; length as usize]);
    world.core.on_paged(inode, offset, length);
    world.core.mount().data.files.cached_bytes()
}

#[test]
fn a_stream_that_the_kernel_caches_takes_only_its_read_ahead_in_the_mount() {
    let (mut world, inode, handle) = open_large(2 << 20);
    let held: Vec<u64> = (0..64).map(|n| page_in(&mut world, inode, handle, n << 15, 1 << 15)).collect();
    assert!(held.iter().all(|bytes| *bytes < 400 << 10) && held.last() == Some(&0), "{held:?}");
    assert!(world.sent_chunks <= 32 + 3, "{} fetches", world.sent_chunks);
}

#[test]
fn random_reads_that_the_kernel_caches_leave_only_the_blocks_around_them() {
    let (mut world, inode, handle) = open_large(4 << 20);
    let blocks = (1..=1024).map(|n| n * 397 % 1024);
    let held: Vec<u64> = blocks.map(|block| page_in(&mut world, inode, handle, block * 4096, 4096)).collect();
    assert_eq!(held[..4], [0; 4]);
    assert!(world.sent_chunks < 100, "{} fetches", world.sent_chunks);
}

#[test]
fn a_written_stream_stays_cached_only_if_it_fits() {
    for (mib, is_kept) in [(3, true), (6, false)] {
        let mut world = World::with(1, Config { read_cache_bytes: 4 << 20, ..config() }, Service::new());
        world.mount();
        let (inode, handle) = world.create("f");
        for n in 0..mib {
            world.write(handle, n << 20, vec![7; 1 << 20]).expect("written");
            world.ask(Call::Fsync { inode, handle: None, data_only: true }).expect("durable");
        }
        assert_eq!(world.core.mount().data.files.cached_bytes() > 0, is_kept, "{mib} MiB");
    }
}
