//! On a shared volume, the calls that may take a lock, and the renames that may take files, wait for the leader.

use super::async_ops::{ROOT, WRITE, create, made, rename};
use super::fake::Service;
use super::world::{World, config, name};
use crate::{Call, Config, OpenMode};
use holdfast_types::InodeId;
use holdfast_wire::lease::{ReadRecall, Recalled};
use holdfast_wire::namespace::{NewNode, RenameMode};
use std::collections::BTreeSet;
use std::time::Duration;

const PLAIN: OpenMode = OpenMode { may_exist: true, ..WRITE };

/// A mount with the write lease of the root, which it has not made.
fn shared() -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.write_leases = Some(BTreeSet::new());
    service.map.feature_level = 6;
    service.xattrs_unknown = false;
    service.inodes.get_mut(&ROOT).expect("the root").attributes.xattrs = false;
    let mut world = World::with(1, Config { async_ops_max: 100, ..config() }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    lease(&mut world, ROOT, "file");
    world
}

/// Creates files until the mount has a directory's write lease and inode numbers. Returns the last.
fn lease(world: &mut World, directory: InodeId, prefix: &str) -> InodeId {
    let mut last = directory;
    for number in 0..5 {
        world.ask(Call::GetAttributes { inode: directory }).expect("found");
        world.ask(Call::ReadDirectory { inode: directory, after: 0, limit: 100, plus: true }).expect("listed");
        let (inode, handle) =
            made(world.ask(create(directory, &format!("{prefix}{number}"), NewNode::File, Some(PLAIN))));
        world.ask(Call::Release { handle: handle.expect("opened") }).expect("closed");
        world.run_for(Duration::from_millis(100));
        last = inode;
    }
    last
}

/// Makes a call. Returns whether it has waited for the service.
fn waits(world: &mut World, call: Call) -> bool {
    let id = world.start(call);
    let has_waited = !world.completed.contains_key(&id);
    world.wait(id).expect("done");
    world.run_for(Duration::from_millis(100));
    has_waited
}

fn mkdir(world: &mut World, parent: InodeId, text: &str) -> InodeId {
    let (inode, _) = made(world.ask(create(parent, text, NewNode::Directory, None)));
    world.run_for(Duration::from_millis(100));
    inode
}

#[test]
fn a_call_that_may_take_a_lock_waits_for_its_commit_unless_the_directory_is_the_mounts_own() {
    for (kind, is_own) in (0..5).flat_map(|kind| [(kind, false), (kind, true)]) {
        let mut world = shared();
        let parent = if is_own { mkdir(&mut world, ROOT, "own") } else { ROOT };
        let inode = lease(&mut world, parent, "f");
        assert!(!waits(&mut world, create(parent, "plain", NewNode::File, Some(PLAIN))));
        let (from_name, to_name, mode) = (name("f4"), name("lock"), RenameMode::NoReplace);
        let call = match kind {
            0 => create(parent, "lock", NewNode::Directory, None),
            1 => create(parent, "lock", NewNode::File, Some(WRITE)),
            2 => create(parent, "lock", NewNode::Symlink("host".into()), None),
            3 => Call::Link { inode, parent, name: to_name },
            _ => Call::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode },
        };
        assert_eq!(waits(&mut world, call), !is_own, "call {kind}");
    }
}

#[test]
fn a_directory_is_no_longer_the_mounts_own_once_another_host_has_changed_it() {
    let mut world = shared();
    let directory = mkdir(&mut world, ROOT, "jobs");
    world.run_until("the lease is idle", |world| !world.service.write_leases.as_ref().unwrap().contains(&directory));
    let what = Recalled::Entry { directory, name: name("theirs") };
    world.service.recalls.push(ReadRecall { number: 1, what });
    world.run_until("the answer", |world| world.service.recalled == 1);
    world.service.index += 1;
    lease(&mut world, directory, "f");
    assert!(!waits(&mut world, create(directory, "plain", NewNode::File, Some(PLAIN))));
    assert!(waits(&mut world, create(directory, "lock", NewNode::Directory, None)));
}

#[test]
fn only_a_directory_that_no_other_host_can_have_entered_is_renamed_locally() {
    let mut world = shared();
    let outer = mkdir(&mut world, ROOT, "outer");
    lease(&mut world, outer, "f");
    mkdir(&mut world, outer, "inner");
    assert!(!waits(&mut world, rename((outer, "inner"), (outer, "moved"))));
    assert!(!waits(&mut world, rename((ROOT, "file4"), (ROOT, "renamed"))));
    assert!(waits(&mut world, rename((ROOT, "outer"), (ROOT, "outer.old"))));
}
