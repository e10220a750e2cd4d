//! A file's write mode changes only when the requests of the previous one are answered.

use super::async_ops::early;
use super::fake::Service;
use super::world::{World, config, write_at};
use crate::file::Mode;
use crate::{Config, Notice};
use holdfast_types::InodeId;
use holdfast_wire::metadata::Event;
use std::time::Duration;

fn mode(world: &World, inode: InodeId) -> Mode {
    world.core.state().data.files.get(inode).expect("in use").mode()
}

#[test]
fn after_the_volumes_recall_a_write_waits_for_the_buffered_ones_but_not_for_the_kernel() {
    let mut world = early(1, false);
    let (inode, handle) = world.create("f");
    world.hold_chunks = true;
    world.at_once(write_at(handle, 0, "buffered")).expect("written");
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("the recall", |world| world.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    let write = world.start(write_at(handle, 100, "through"));
    world.run_for(Duration::from_millis(100));
    assert!(mode(&world, inode).is_leaving() && world.sent_chunks == 1);
    world.release_reads();
    world.wait(write).expect("written");
    assert_eq!((mode(&world, inode), world.service.content(inode).len()), (Mode::Through, 107));
}

#[test]
fn after_a_grant_a_write_waits_for_those_that_began_without_the_lease() {
    let mut service = Service::new();
    service.holds_volume = false;
    let mut world = World::with(1, config(), service);
    world.mount();
    let (inode, handle) = world.create("f");
    world.hold_chunks = true;
    let through = world.start(write_at(handle, 0, "through"));
    world.run_until("the flush", |world| world.sent_chunks == 1);
    world.service.holds_volume = true;
    world.service.events.push((1, Event::GrantVolume));
    world.run_until("the grant", |world| world.notices.contains(&Notice::VolumeGranted));
    let buffered = world.start(write_at(handle, 100, "buffered"));
    world.run_for(Duration::from_millis(100));
    assert!(mode(&world, inode).is_through() && !world.completed.contains_key(&buffered));
    world.release_reads();
    world.wait(buffered).expect("written");
    assert!(world.completed.contains_key(&through));
    assert_eq!((mode(&world, inode), world.service.content(inode)), (Mode::Buffered, b"through".into()));
}

#[test]
#[should_panic(expected = "an invariant is broken: example")]
fn a_broken_invariant_ends_the_worker() {
    World::new(1).core.mount().cx.sink.ensure(false, "example");
}

#[test]
fn a_worker_that_follows_a_crash_reports_a_broken_invariant_once_and_goes_on() {
    let mut world = World::with(1, Config { follows_crash: true, ..config() }, Service::new());
    for _ in 0..2 {
        world.core.mount().cx.sink.ensure(false, "example");
    }
    world.mount();
    let reports = world.notices.iter().filter(|notice| **notice == Notice::InvariantBroken { invariant: "example" });
    assert_eq!(reports.count(), 1);
}
