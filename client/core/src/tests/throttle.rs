//! Rate limits: which calls wait, what they are charged, and that nothing else waits for them.

use super::async_ops::{ROOT, create};
use super::fake::Service;
use super::world::{World, config, write_at};
use crate::{Call, CallId, Config, HandleId, Input, Notice, Reply};
use holdfast_types::InodeId;
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::NewNode;
use holdfast_wire::rates::{Allowance, Resource, Share};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than a renewal is held.
const TOLD: Duration = Duration::from_secs(5);
const OPEN: Share = Share { credit: 1 << 30, wait_us: 0 };
const CLOSED: Share = Share { credit: 1 << 30, wait_us: 1_000_000_000 };

fn allow(world: &mut World, allowance: impl Into<Allowance>) {
    world.service.allowance = allowance.into();
    // The fake holds a renewal until it has an event.
    world.service.inspection.0 += 1;
    world.run_for(TOLD);
}

/// A file with "old" in the buffer.
fn mounted(config: Config, service: Service) -> (World, InodeId, HandleId) {
    let mut world = World::with(1, Config { writeback_delay: 500 * SECOND, keeps_journal: true, ..config }, service);
    world.mount();
    world.run_for(SECOND);
    let (inode, handle) = world.create("f");
    world.write(handle, 0, "old").expect("buffered");
    (world, inode, handle)
}

fn write(handle: HandleId, data: &'static str) -> Call {
    write_at(handle, 0, data)
}

fn write_back(handle: HandleId, data: &'static str) -> Call {
    Call::Write { handle, offset: 0, data: data.into(), clear_set_ids: false, from_cache: true, is_direct: false }
}

fn start_held(world: &mut World, call: Call) -> CallId {
    let id = world.start(call);
    world.run_for(SECOND);
    assert_eq!(world.completed.get(&id), None);
    id
}

fn total(world: &World, resource: Resource) -> u64 {
    world.service.spent.iter().filter_map(|spent| spent.amounts.get(&resource)).sum()
}

#[test]
fn a_limit_holds_only_its_own_calls_and_in_order() {
    let (mut world, inode, handle) = mounted(Config { soft: Some(2 * SECOND), ..config() }, Service::new());
    allow(&mut world, [(Resource::WriteBytes, CLOSED), (Resource::Changes, OPEN)]);
    let held = ["one", "two"].map(|data| start_held(&mut world, write(handle, data)));
    world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("synced");
    assert_eq!(world.read(handle, 0, 9).expect("read"), b"old");
    world.ask(create(ROOT, "g", NewNode::File, None)).expect("created");
    world.run_for(5 * SECOND);
    allow(&mut world, []);
    assert!(held.iter().all(|id| matches!(world.completed[id], Ok(Reply::Written { .. }))), "no timeout");
    assert_eq!(world.read(handle, 0, 9).expect("read"), b"two");
}

#[test]
fn each_call_is_charged_once_and_a_read_only_for_what_the_file_has() {
    let (mut world, _, handle) = mounted(config(), Service::new());
    allow(&mut world, Resource::ALL.map(|resource| (resource, OPEN)));
    world.write(handle, 3, "er").expect("written");
    world.read(handle, 1, 1 << 20).expect("read");
    let (_, target) = world.create("g");
    let copy = Call::Copy { source: handle, source_offset: 0, handle: target, offset: 0, length: 5 };
    assert_eq!(world.at_once(copy), Ok(Reply::Done), "its caller reads and writes");
    world.run_for(TOLD);
    world.step(Input::Tick);
    world.run_for(SECOND);
    assert_eq!(Resource::ALL.map(|resource| total(&world, resource)), [2, 4, 2, 1]);
}

#[test]
fn without_a_leader_a_mount_spends_only_its_credit() {
    let (mut world, _, handle) = mounted(config(), Service::new());
    allow(&mut world, [(Resource::Requests, Share { credit: 4, wait_us: 0 })]);
    world.cut = true;
    let calls: Vec<CallId> = (0..10).map(|_| world.start(write(handle, "new"))).collect();
    world.run_for(SECOND);
    assert_eq!(calls.iter().filter(|id| world.completed.contains_key(id)).count(), 4);
    world.cut = false;
    world.wait(calls[9]).expect("written");
}

#[test]
fn a_pause_does_not_wait_for_a_held_write() {
    let (mut world, inode, handle) = mounted(config(), Service::new());
    allow(&mut world, [(Resource::WriteBytes, CLOSED)]);
    let held = start_held(&mut world, write(handle, "new"));
    world.service.snapshot = Some((1, Event::Pause));
    world.run_until("the pause", |world| world.service.confirmed == 1);
    assert_eq!((world.service.content(inode), world.completed.get(&held)), (b"old".to_vec(), None));
}

/// `begin` makes the mount wait for the kernel, and `end` is the kernel's answer.
fn assert_excepted(mut world: World, handle: HandleId, begin: impl FnOnce(&mut World), end: impl FnOnce(&mut World)) {
    allow(&mut world, [(Resource::WriteBytes, CLOSED)]);
    let held = start_held(&mut world, write_back(handle, "new"));
    begin(&mut world);
    let next = world.start(write_back(handle, "next"));
    assert!(world.core.mount().cx.sink.calls.parked(&crate::sink::WaitFor::Allowance).is_empty());
    // Under a lease that drains, they go to storage first.
    world.wait(held).and(world.wait(next)).expect("written");
    end(&mut world);
    start_held(&mut world, write_back(handle, "end"));
    world.step(Input::Tick);
    world.run_for(SECOND);
    assert_eq!(total(&world, Resource::WriteBytes), 7, "exceptions are charged");
}

#[test]
fn writes_pass_while_the_recall_of_the_volume_waits_for_the_kernel() {
    let (world, _, handle) = mounted(config(), Service::new());
    let recall = |world: &mut World| {
        world.service.events.push((1, Event::RecallVolume));
        world.run_until("the recall", |world| world.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    };
    assert_excepted(world, handle, recall, |world| {
        world.step(Input::Invalidated { event: 1 });
        world.run_until("the release", |world| !world.service.holds_volume);
    });
}

#[test]
fn writes_pass_while_the_recall_of_their_file_waits_for_the_kernel() {
    let mut service = Service::new();
    (service.holds_volume, service.leases, service.leases_data, service.delegates) = (false, true, true, true);
    let (world, inode, handle) = mounted(Config { writes_back_mappings: true, ..config() }, service);
    let recall = |world: &mut World| {
        world.service.wants_back = true;
        world.run_until("the recall", |world| world.notices.contains(&Notice::WriteBackMappings { inode }));
    };
    assert_excepted(world, handle, recall, |world| {
        world.at_once(Call::MappingsWrittenBack { inode }).expect("noted");
        world.run_until("the release", |world| !world.service.delegated.contains_key(&inode));
    });
}

#[test]
fn writes_pass_while_a_snapshot_waits_for_the_kernel() {
    let (world, _, handle) = mounted(Config { kernel_write_back: true, ..config() }, Service::new());
    let flush = |world: &mut World| {
        world.service.snapshot = Some((1, Event::Flush));
        world.run_until("the request", |world| world.notices.contains(&Notice::WriteBack { event: 1 }));
    };
    assert_excepted(world, handle, flush, |world| world.step(Input::WrittenBack { event: 1 }));
}

#[test]
fn a_stopping_mount_takes_the_kernels_last_writes() {
    let (mut world, inode, handle) = mounted(config(), Service::new());
    allow(&mut world, [(Resource::WriteBytes, CLOSED)]);
    let held = [write(handle, "own"), write_back(handle, "new")].map(|call| start_held(&mut world, call));
    world.step(Input::Stopping);
    assert_eq!(held.map(|id| world.completed.contains_key(&id)), [false, true]);
    world.step(Input::Cancel { id: held[0] });
    world.ask(Call::Unmount).expect("unmounted");
    assert_eq!(world.service.content(inode), b"new");
}

#[test]
fn a_long_recall_lets_few_writes_pass_and_makes_no_debt_of_names() {
    let (mut world, _, handle) = mounted(config(), Service::new());
    allow(&mut world, [(Resource::WriteBytes, CLOSED), (Resource::Changes, CLOSED)]);
    let held = start_held(&mut world, create(ROOT, "g", NewNode::File, None));
    world.service.events.push((1, Event::RecallVolume));
    world.run_until("the recall", |world| world.notices.contains(&Notice::VolumeRecalled { event: 1 }));
    world.wait(held).expect("created");
    let end = world.now + 5 * SECOND;
    let mut writes = 0;
    while world.now < end {
        world.ask(write(handle, "new")).expect("written");
        writes += 1;
    }
    assert!((100..120).contains(&writes), "{writes}");
    assert_eq!(total(&world, Resource::Changes), 0);
}

#[test]
fn fetches_that_no_call_pays_for_are_charged() {
    use crate::rpc::Fetched;
    let mut throttle = crate::throttle::Throttle::default();
    let now = holdfast_types::Instant(0) + TOLD;
    throttle.on_allowance(&[(Resource::ReadBytes, OPEN)].into(), now);
    for _ in 0..100 {
        throttle.charge([(Resource::ReadBytes, 1 << 20)].into_iter());
        throttle.on_fetched(Fetched { requests: 1, bytes: 2 << 20 });
    }
    let spent = throttle.begin_report(&mut holdfast_types::prng::Prng::new(1), now).expect("a report");
    assert_eq!(spent.amounts[&Resource::ReadBytes] >> 20, 200 - 15);
}
