//! A program that changes many inodes beside other hosts gets their write leases in batches.

use super::async_ops::{ROOT, WRITE, create, made};
use super::prefetch::{add_files, list, remount};
use super::world::{World, config};
use crate::{Call, Reply};
use holdfast_types::InodeId;
use holdfast_types::prng::mix;
use holdfast_wire::namespace::{DirectoryEntry, FileKind, NewNode, SetAttributes, XattrMode};

/// A fresh mount of 100 directories at irregular depths, with 10 files in each.
fn cold_tree() -> World {
    remount(config(), true, |world| {
        let mut directories = vec![ROOT];
        for number in 0..99 {
            let parent = directories[(mix(number) % (1 + number / 4)) as usize];
            directories.push(made(world.ask(create(parent, &format!("d{number}"), NewNode::Directory, None))).0);
        }
        for directory in directories {
            add_files(world, directory, 10);
        }
    })
}

fn chown(inode: InodeId) -> Call {
    Call::SetAttributes { inode, set: SetAttributes { uid: Some(5), ..SetAttributes::default() } }
}

/// Makes a call on each entry of a tree, depth first. Returns how many of them have waited.
fn waits_in(world: &mut World, parent: InodeId, call_on: fn(InodeId, DirectoryEntry) -> Option<Call>) -> usize {
    let mut waits = 0;
    for entry in list(world, parent) {
        if entry.kind == FileKind::Directory {
            waits += waits_in(world, entry.inode, call_on);
        }
        let Some(call) = call_on(parent, entry) else { continue };
        let before = world.now;
        if let Reply::Opened { handle, .. } = world.ask(call).expect("done") {
            world.ask(Call::Release { handle }).expect("closed");
        }
        waits += usize::from(world.now > before);
    }
    waits
}

#[test]
fn removing_a_thousand_files_waits_for_few_commits() {
    let mut world = cold_tree();
    let waits = waits_in(&mut world, ROOT, |parent, DirectoryEntry { name, kind, .. }| match kind {
        FileKind::Directory => Some(Call::RemoveDirectory { parent, name, found: None }),
        _ => Some(Call::Unlink { parent, name }),
    });
    world.ask(Call::SyncAll).expect("synced");
    assert!(world.service.entries.is_empty());
    assert!(waits <= 8, "{waits} calls have waited");
}

#[test]
fn other_changes_of_a_thousand_files_wait_for_few_commits() {
    let waits = [
        waits_in(&mut cold_tree(), ROOT, |_, entry| Some(chown(entry.inode))),
        waits_in(&mut cold_tree(), ROOT, |_, DirectoryEntry { inode, kind, .. }| {
            (kind == FileKind::File).then_some(Call::Open { inode, mode: WRITE })
        }),
        waits_in(&mut cold_tree(), ROOT, |_, DirectoryEntry { inode, .. }| {
            Some(Call::SetXattr { inode, name: "user.a".into(), value: "b".into(), mode: XattrMode::Set })
        }),
    ];
    assert!(waits.iter().all(|waits| *waits <= 12), "{waits:?}");
}

#[test]
fn a_few_changes_take_few_leases() {
    let mut world = remount(config(), true, |world| add_files(world, ROOT, 300));
    let mut held = Vec::new();
    for entry in &list(&mut world, ROOT)[..6] {
        world.ask(chown(entry.inode)).expect("changed");
        held.push(world.core.mount().cx.leases.inode_count());
    }
    assert_eq!(held, [0, 0, 0, 0, 80, 80]);
}
