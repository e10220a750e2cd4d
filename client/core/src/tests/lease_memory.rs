//! The mount's tables stay within their limits, however many files it has leases on.

use super::async_ops::{ROOT, create, made};
use super::fake::Service;
use super::world::{World, config};
use crate::lease::WRITE_LEASES_MAX;
use crate::{Call, Config, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::async_ops::ASYNC_OPS_MAX;
use holdfast_wire::lease::BATCH_MAX;
use holdfast_wire::namespace::NewNode;
use std::collections::BTreeSet;
use std::time::Duration;

const FILES_PER_DIRECTORY: usize = 250;
/// The floors of single inodes, and as many again for those that wait behind an uncommitted one.
const FLOORS: usize = 2048;

/// Checks every table that has an entry for each file. Returns the number of write leases.
fn check(world: &mut World) -> usize {
    // These belong to the test.
    world.trace = Vec::new();
    world.service.unused = Vec::new();
    let mount = world.core.mount();
    let names = mount.cx.names.records();
    let leases = mount.cx.leases.inode_count();
    // The cache, and the evicted inodes whose leases are not returned yet.
    assert!(names <= 2 * mount.cx.config.metadata_cache_entries + FLOORS, "{names} entries in the name cache");
    assert!(leases <= WRITE_LEASES_MAX + BATCH_MAX, "{leases} write leases");
    assert!(mount.cx.leases.release_count() <= 2 * (WRITE_LEASES_MAX + BATCH_MAX));
    assert!(mount.cx.log.len() <= ASYNC_OPS_MAX && mount.data.files.iter().count() <= FILES_PER_DIRECTORY);
    leases
}

/// A million files with `HOLDFAST_TEST_LONG=1` and the default cache, otherwise 5,000 with a cache in proportion.
#[test]
fn tables_stay_within_their_limits_with_many_leased_files() {
    let is_long = std::env::var_os("HOLDFAST_TEST_LONG").is_some();
    let (count, entries) = if is_long { (4000, config().metadata_cache_entries) } else { (20, 2000) };
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.write_leases = Some(BTreeSet::new());
    service.xattrs_unknown = false;
    let config = Config { async_ops_max: ASYNC_OPS_MAX, metadata_cache_entries: entries, ..config() };
    let mut world = World::with(1, config, service);
    world.mount();
    world.run_for(Duration::from_millis(100));

    // Counting takes time, so a long run checks only now and then.
    let is_checked = |number: usize| number.is_multiple_of(count / 20);
    let mut directories = Vec::new();
    let mut most = 0;
    for number in 0..count {
        let (directory, _) = made(world.ask(create(ROOT, &format!("d{number}"), NewNode::Directory, None)));
        for file in 0..FILES_PER_DIRECTORY {
            made(world.ask(create(directory, &format!("f{file}"), NewNode::File, None)));
        }
        // Faster than any real mount, so that the leases reach their limit before they become idle.
        world.run_for(Duration::from_millis(3));
        directories.push(directory);
        most = most.max(if is_checked(number) { check(&mut world) } else { 0 });
    }
    assert!(most >= (count * FILES_PER_DIRECTORY / 2).min(WRITE_LEASES_MAX * 9 / 10), "only {most} write leases");
    world.run_for(Duration::from_secs(10));
    assert_eq!((check(&mut world), world.core.mount().cx.leases.release_count()), (0, 0), "idle leases end");
    assert_eq!(world.service.write_leases, Some(BTreeSet::new()));

    let mut returned = 0;
    for (number, inode) in directories.into_iter().enumerate() {
        read_all(&mut world, inode);
        world.run_for(Duration::from_millis(200));
        returned += std::mem::take(&mut world.service.unused).len();
        if is_checked(number) {
            check(&mut world);
        }
    }
    check(&mut world);
    assert!(returned >= count * FILES_PER_DIRECTORY / 2, "only {returned} read leases were returned");
}

/// Lists a directory, which leases its files, and opens and closes some of them.
fn read_all(world: &mut World, inode: InodeId) {
    let list = Call::ReadDirectory { inode, after: 0, limit: 1000, plus: true };
    let Ok(Reply::Directory { entries, .. }) = world.ask(list) else { panic!("not listed") };
    assert_eq!(entries.len(), FILES_PER_DIRECTORY);
    for entry in entries.iter().step_by(10) {
        let open = Call::Open { inode: entry.inode, mode: OpenMode::default() };
        let Ok(Reply::Opened { handle, .. }) = world.ask(open) else { panic!("not opened") };
        world.ask(Call::Release { handle }).expect("closed");
    }
}
