//! Large directories and walks are listed without attributes and leases, until a program uses them.

use super::async_ops::{ROOT, create, made};
use super::prefetch::{add_files, remount};
use super::round_trips::round_trips;
use super::world::{World, config};
use crate::{Call, Config, Reply};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{DirectoryEntry, FileKind, NewNode};
use std::time::Duration;

const FILES: usize = 300;

/// A fresh mount beside other hosts, which has the attributes of some directories of empty files.
fn cold<const N: usize>(sizes: [usize; N]) -> (World, [InodeId; N]) {
    let mut directories = [ROOT; N];
    let mut world = remount(Config { lists_adaptively: true, ..config() }, true, |world| {
        for (number, directory) in directories.iter_mut().enumerate() {
            *directory = made(world.ask(create(ROOT, &format!("d{number}"), NewNode::Directory, None))).0;
            add_files(world, *directory, sizes[number]);
        }
    });
    for directory in directories {
        world.stat(directory);
    }
    take_cost(&mut world);
    (world, directories)
}

/// The queries since the last call, and the entries that they have listed with attributes.
fn take_cost(world: &mut World) -> (u64, usize) {
    (std::mem::take(&mut world.service.queries), world.service.listed_attributes.take())
}

/// Lists a directory as the kernel does. `stats`: the program uses the attributes of each page before it reads on.
fn list(world: &mut World, inode: InodeId, stats: bool) -> Vec<DirectoryEntry> {
    let mut all: Vec<DirectoryEntry> = Vec::new();
    loop {
        let after = all.last().map_or(0, |last| last.cookie);
        let plus = after == 0 || stats;
        let Ok(Reply::Directory { entries, end, .. }) =
            world.ask(Call::ReadDirectory { inode, after, limit: 100, plus })
        else {
            panic!("not listed")
        };
        assert!(!plus || entries.iter().all(|entry| entry.attributes.is_some()));
        let is_done = end && entries.len() <= 100;
        all.extend(entries.into_iter().take(100));
        if is_done {
            return all;
        }
    }
}

fn list_and_then_stat(world: &mut World, parent: InodeId) {
    for entry in list(world, parent, false) {
        world.ask(Call::Lookup { parent, name: entry.name }).expect("found");
    }
}

#[test]
fn a_plain_listing_fetches_names_only_and_only_once() {
    let (mut world, [directory]) = cold([FILES]);
    for expected in [(2, 8), (0, 0)] {
        assert_eq!(list(&mut world, directory, false).len(), FILES);
        assert_eq!(take_cost(&mut world), expected);
    }
}

#[test]
fn a_thousand_names_take_one_round_trip() {
    let (mut world, [directory]) = cold([1000]);
    assert_eq!(round_trips(&mut world, |world| assert_eq!(list(world, directory, false).len(), 1000)), 1);
}

#[test]
fn a_small_directory_is_listed_with_attributes_in_one_query() {
    let (mut world, [directory]) = cold([64]);
    list_and_then_stat(&mut world, directory);
    assert_eq!(take_cost(&mut world), (1, 64));
}

#[test]
fn a_program_that_stats_while_it_lists_fetches_each_entry_once() {
    let (mut world, [first, second]) = cold([FILES; 2]);
    for (directory, queries) in [(first, 3), (second, 1)] {
        assert_eq!(list(&mut world, directory, true).len(), FILES);
        assert_eq!(take_cost(&mut world), (queries, FILES));
    }
}

#[test]
fn stats_after_a_listing_fetch_all_attributes_and_those_of_the_next_listing() {
    let (mut world, [first, second, third]) = cold([FILES; 3]);
    list_and_then_stat(&mut world, first);
    assert_eq!(take_cost(&mut world), (2 + 2 + 1, 8 + FILES), "the listing, two lookups, and the attributes");
    list_and_then_stat(&mut world, second);
    assert_eq!(take_cost(&mut world), (1, FILES));
    world.run_for(Duration::from_secs(2));
    list(&mut world, third, false);
    assert_eq!(take_cost(&mut world).1, 8, "that was another program");
}

/// A fresh mount beside other hosts, of 10 directories with 5 subdirectories of 5 files each.
fn cold_tree() -> World {
    let mut world = remount(Config { lists_adaptively: true, ..config() }, true, |world| {
        for outer in 0..10 {
            let (parent, _) = made(world.ask(create(ROOT, &format!("d{outer}"), NewNode::Directory, None)));
            for inner in 0..5 {
                let (directory, _) = made(world.ask(create(parent, &format!("e{inner}"), NewNode::Directory, None)));
                add_files(world, directory, 5);
            }
        }
    });
    take_cost(&mut world);
    world
}

/// Walks a tree of small directories as the kernel does for `find`, or with `stats` for `du`. Returns its files.
fn walk(world: &mut World, parent: InodeId, stats: bool) -> usize {
    let call = Call::ReadDirectory { inode: parent, after: 0, limit: 100, plus: true };
    let Ok(Reply::Directory { entries, end: true, .. }) = world.ask(call) else { panic!("not listed") };
    let mut files = 0;
    for DirectoryEntry { name, inode, kind, attributes, .. } in entries {
        let is_directory = kind == FileKind::Directory;
        if attributes.is_none() && (stats || is_directory) {
            world.ask(Call::Lookup { parent, name }).expect("found");
        }
        files += if is_directory { walk(world, inode, stats) } else { 1 };
    }
    files
}

#[test]
fn a_walk_that_only_lists_takes_no_lease_on_a_file() {
    let mut world = cold_tree();
    let waits = round_trips(&mut world, |world| assert_eq!(walk(world, ROOT, false), 250));
    // This service does not add names to a lookup, so a directory takes two queries.
    let (queries, described) = take_cost(&mut world);
    assert_eq!(described, 10 + 5, "the first two listings are no walk yet");
    assert!(queries <= 2 * 61 && waits < 30, "{queries} queries in {waits} round trips");
}

#[test]
fn a_walk_that_stats_gets_attributes_after_its_first_lookup() {
    let mut world = cold_tree();
    let waits = round_trips(&mut world, |world| assert_eq!(walk(world, ROOT, true), 250));
    let (queries, described) = take_cost(&mut world);
    assert_eq!(described, 60 + 250, "each once");
    assert!(queries < 61 + 10 && waits < 20, "{queries} queries in {waits} round trips");
}

#[test]
fn listings_side_by_side_look_no_subdirectory_up() {
    let mut world = cold_tree();
    for directory in list(&mut world, ROOT, false) {
        world.ask(Call::ReadDirectory { inode: directory.inode, after: 0, limit: 100, plus: true }).expect("listed");
    }
    world.run_for(Duration::from_millis(10));
    let (queries, _) = take_cost(&mut world);
    assert!(queries <= 1 + 10 + 5, "{queries}: only the first one's subdirectories came with attributes");
}
