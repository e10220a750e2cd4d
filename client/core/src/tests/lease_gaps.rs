//! What a mount has read or cached counts only while one lease has covered it throughout.

use super::async_ops::WRITE;
use super::fake::Service;
use super::overtaking::{MOMENT, open, overwrite, recall, with_closed_file, with_read_leases};
use super::world::{World, config, write_at};
use crate::{Call, Config, Expired, HandleId, OpenMode, PageState, Reply};
use holdfast_types::InodeId;
use holdfast_wire::lease::Recalled;
use holdfast_wire::namespace::SetAttributes;
use std::time::Duration;

/// Opens a file for writing, which brings its delegation and no read lease on its data.
fn open_delegated(world: &mut World, inode: InodeId) -> HandleId {
    world.service.leases_data = false;
    world.service.delegates = true;
    open(world, inode, WRITE)
}

#[test]
fn a_write_lease_does_not_cover_the_bytes_of_a_recalled_read_lease() {
    let (mut world, inode) = with_closed_file(with_read_leases());
    let reader = open(&mut world, inode, OpenMode::default());
    assert_eq!(world.read(reader, 0, 3).expect("read"), b"old");
    world.ask(Call::Release { handle: reader }).expect("closed");
    world.run_for(MOMENT);
    recall(&mut world, Recalled::Inode(inode));
    overwrite(&mut world);
    let writer = open_delegated(&mut world, inode);
    assert_eq!(world.read(writer, 0, 3).expect("read"), b"new");
}

/// "O" is buffered over "old". The mount has been cut off for too long to trust its delegation, and has not renewed yet.
fn with_lapsed_delegation() -> (World, InodeId, HandleId) {
    let (mut world, inode) = with_closed_file(with_read_leases());
    let handle = open_delegated(&mut world, inode);
    world.run_for(MOMENT);
    world.service.ignores_renewals = true;
    world.run_for(Duration::from_secs(15));
    world.at_once(write_at(handle, 0, "O")).expect("buffered");
    (world, inode, handle)
}

#[test]
fn a_read_under_a_lapsed_lease_shows_a_buffered_write_only_once_that_is_stored() {
    let (mut world, inode, handle) = with_lapsed_delegation();
    assert_eq!(world.read(handle, 0, 3).expect("read"), b"Old");
    assert_eq!(world.service.content(inode), b"Old");
}

#[test]
fn a_read_does_not_combine_a_buffered_write_with_what_follows_the_release() {
    let (mut world, inode, handle) = with_lapsed_delegation();
    world.hold_chunks = true;
    let id = world.start(Call::read(handle, 0, 3));
    world.run_until("the fetch", World::are_reads_held);
    world.hold_chunks = false;
    world.service.ignores_renewals = false;
    world.service.delegates = false;
    world.service.wants_back = true;
    world.run_until("the release", |world| !world.service.delegated.contains_key(&inode));
    overwrite(&mut world);
    world.release_reads();
    let Ok(Reply::Data(data)) = world.wait(id) else { panic!("not read") };
    assert_eq!(data.into_bytes(), "new");
}

#[test]
fn an_open_shows_the_mounts_own_change_whose_answer_is_slow() {
    let (mut world, inode) = with_closed_file(with_read_leases());
    let handle = open(&mut world, inode, OpenMode::default());
    world.ask(Call::Release { handle }).expect("closed");
    world.start(Call::SetAttributes { inode, set: SetAttributes { mode: Some(0o600), ..SetAttributes::default() } });
    world.delay = Duration::from_millis(400);
    world.run_until("other hosts see it", |world| world.service.inodes[&inode].attributes.mode == 0o600);
    world.delay = Duration::ZERO;
    let Ok(Reply::Opened { attributes, .. }) = world.ask(Call::Open { inode, mode: OpenMode::default() }) else {
        panic!("not opened")
    };
    assert_eq!(attributes.mode, 0o600);
}

#[test]
fn the_kernel_keeps_the_pages_of_an_unchanged_file_only_under_a_new_lease() {
    for is_leased in [true, false] {
        let mut service = Service::new();
        service.holds_volume = false;
        service.leases = true;
        let mut world = World::with(1, Config { expires_kernel_cache: true, ..config() }, service);
        world.mount();
        world.run_for(MOMENT);
        let (mut world, inode) = with_closed_file(world);
        let handle = open(&mut world, inode, OpenMode::default());
        world.read(handle, 0, 3).expect("read");
        world.service.unleased.extend((!is_leased).then_some(inode));
        recall(&mut world, Recalled::Everything);
        world.run_for(Duration::from_secs(2));
        let verdict = world.expired.iter().rev().find_map(|expired| match expired {
            Expired::Pages(inodes, state) if inodes.contains(&inode) => Some(*state),
            _ => None,
        });
        assert!(
            matches!((is_leased, verdict), (true, Some(PageState::Current(_))) | (false, Some(PageState::Stale))),
            "{verdict:?}"
        );
    }
}
