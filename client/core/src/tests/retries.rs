//! Requests that fail: how often a service that is in trouble is asked, and how soon all goes on when it is not any more.

use super::delegations::delegated;
use super::fake::{GROUPS, Service};
use super::world::{World, config};
use crate::{Call, CallId, Config, HandleId};
use holdfast_types::limits::ANSWERS_PER_SESSION_MAX;
use holdfast_types::size::KIB;
use holdfast_types::{ChunkIndex, GroupId, InodeId, ServerId, VolumeId};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::SetAttributes;
use std::time::Duration;

/// Asks for so many changes, all at one instant.
fn change(world: &mut World, count: u16) -> Vec<CallId> {
    let set = |mode| SetAttributes { mode: Some(mode), ..SetAttributes::default() };
    (0..count).map(|n| world.start(Call::SetAttributes { inode: InodeId::ROOT, set: set(n % 512) })).collect()
}

/// How long it takes until all are answered.
fn wait_for(world: &mut World, calls: Vec<CallId>) -> Duration {
    let since = world.now;
    for id in calls {
        world.wait(id).expect("made");
    }
    world.now.since(since)
}

fn depose(world: &mut World) {
    world.service.leader = None;
}

fn elect(world: &mut World, server: u64) {
    world.service.leader = Some(ServerId(server));
    world.service.term += 1;
}

/// The group of a file's first bytes.
fn group(inode: InodeId) -> GroupId {
    GroupId::of(VolumeId(3), inode, ChunkIndex(0), GROUPS)
}

/// Writes pieces that are sent one by one, and asks for them to be durable.
fn write_pieces(world: &mut World, inode: InodeId, handle: HandleId) -> CallId {
    for piece in 0..100 {
        world.write(handle, piece * 8 * KIB, vec![1; 4096]).expect("buffered");
    }
    world.start(Call::Fsync { inode, handle: None, data_only: true })
}

#[test]
fn a_read_that_the_local_member_does_not_serve_goes_to_the_primary_at_once() {
    let mut service = Service::new();
    let beside = service.map.nodes.get_mut(&holdfast_types::NodeId(2)).expect("a member");
    beside.labels.push((holdfast_wire::map::KERNEL_LABEL.into(), "boot/1".into()));
    let mut world =
        World::with(1, Config { kernel: Some("boot/1".into()), read_cache_bytes: 16 << 10, ..config() }, service);
    world.mount();
    let (inode, handle) = world.create("a");
    world.write(handle, 0, vec![1; 4 << 20]).expect("write");
    world.ask(Call::Fsync { inode, handle: None, data_only: false }).expect("durable");
    assert_eq!(world.unconfirmed_reads(handle, &[900]).len(), 1, "the member serves it");
    world.service.members_refuse = true;
    assert_eq!(world.unconfirmed_reads(handle, &[700]).len(), 2, "the member, then the primary");

    let begun = world.now;
    let sent = world.sent_chunks;
    world.cut = true;
    let read = world.start(Call::read(handle, 500 * 4096, 4096));
    world.run_until("a second attempt", |world| world.sent_chunks == sent + 2);
    world.cut = false;
    world.wait(read).expect("read");
    assert!(world.now.since(begun) < Duration::from_secs(1), "a silent member costs a short timeout");
    assert_eq!(world.unconfirmed_reads(handle, &[300]).len(), 1, "and is then avoided");
}

#[test]
fn without_a_leader_one_request_looks_for_a_leader_and_the_others_follow_it() {
    let mut world = World::new(1);
    world.mount();
    // However often: what is left of one outage does not add to the next.
    for outage in 1..=5 {
        depose(&mut world);
        let calls = change(&mut world, 200);
        world.run_for(Duration::from_secs(1));
        let before = world.sent_metadata;
        world.run_for(Duration::from_secs(10));
        // One of them, a renewal, and a question for the map: each four times a second at the most.
        let asked = world.sent_metadata - before;
        assert!((40..=125).contains(&asked), "{asked} messages to servers that cannot answer, outage {outage}");
        elect(&mut world, 2);
        let lasts = wait_for(&mut world, calls);
        assert!(lasts < Duration::from_secs(1), "{lasts:?}, outage {outage}");
        assert_eq!(world.service.mutations, 200 * outage);
    }
}

#[test]
fn what_a_leader_was_asked_when_it_died_is_done_as_soon_as_its_silence_is_noticed() {
    let mut world = World::new(3);
    world.mount();
    world.dead = Some(ServerId(1));
    elect(&mut world, 2);
    let calls = change(&mut world, 200);
    let lasts = wait_for(&mut world, calls);
    // Which is after a second.
    assert!(lasts < Duration::from_millis(1500), "{lasts:?}");
    assert_eq!(world.service.mutations, 200);
}

#[test]
fn the_probe_leaves_a_dead_server_when_another_request_shows_its_death() {
    let mut noticed = 0;
    for seed in 0..20 {
        let mut world = World::new(seed);
        world.mount();
        depose(&mut world);
        let mut calls = change(&mut world, 50);
        world.run_for(Duration::from_secs(3));
        world.dead = Some(ServerId(1));
        elect(&mut world, 2);
        calls.extend(change(&mut world, 1));
        let lasts = wait_for(&mut world, calls);
        assert!(lasts < Duration::from_millis(1200), "{lasts:?}, seed {seed}");
        noticed += u32::from(lasts >= Duration::from_secs(1));
    }
    assert!(noticed > 0, "no request went to the dead one");
}

#[test]
fn those_who_wait_for_locks_keep_no_others_waiting() {
    let mut service = Service::new();
    service.holds_volume = false;
    let mut world = World::with(4, config(), service);
    world.mount();
    let (inode, _) = world.create("f");
    world.service.locked_elsewhere = true;
    for owner in 0..30 {
        let kind = Some(LockKind::Exclusive);
        let lock = Lock { space: LockSpace::Range, owner, pid: 6, start: 0, end: 9, kind };
        world.start(Call::SetLock { inode, lock, wait: true });
    }
    world.run_for(Duration::from_millis(100));
    depose(&mut world);
    let calls = change(&mut world, 50);
    world.run_for(Duration::from_secs(3));
    elect(&mut world, 2);
    let lasts = wait_for(&mut world, calls);
    assert!(lasts < Duration::from_secs(1), "{lasts:?}");
}

#[test]
fn a_change_that_cannot_be_made_holds_others_back_before_the_service_has_to() {
    let mut world = World::new(5);
    world.mount();
    world.service.refused =
        Some(holdfast_types::Sequence(world.core.mount().cx.sink.journal.peek(crate::journal::Counter::Mutation)));
    let calls = change(&mut world, 5000);
    world.run_for(Duration::from_secs(10));
    let made = world.service.mutations;
    assert!((1000..ANSWERS_PER_SESSION_MAX as u64 * 3 / 4).contains(&made), "{made} made after one that is not");
    world.service.refused = None;
    let lasts = wait_for(&mut world, calls);
    assert!(lasts < Duration::from_secs(1), "{lasts:?}");
    assert_eq!(world.service.mutations, 5000);
}

#[test]
fn a_group_that_does_not_serve_is_not_sent_the_same_bytes_over_and_over() {
    for another_view in [false, true] {
        let mut world = World::new(2);
        world.mount();
        let (inode, handle) = world.create("a");
        world.service.stuck = Some(group(inode));
        let sync = write_pieces(&mut world, inode, handle);
        world.run_for(Duration::from_secs(1));
        let before = world.sent_chunks;
        assert!(before >= 100, "{before} are not many that could wait for one");
        world.run_for(Duration::from_secs(10));
        let asked = world.sent_chunks - before;
        assert!((10..=42).contains(&asked), "{asked} messages to a group that does not serve");
        world.service.stuck = None;
        let since = world.now;
        if another_view {
            world.service.publish_map(2);
        }
        world.wait(sync).expect("durable");
        // No request waits for a probe when there is another primary.
        let most = Duration::from_millis(if another_view { 200 } else { 1000 });
        assert!(world.now.since(since) < most, "{:?}, another view: {another_view}", world.now.since(since));
    }
}

#[test]
fn who_knows_another_map_than_storage_asks_again_soon_and_with_a_newer_one_at_once() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        world.mount();
        let (inode, handle) = world.create("a");
        world.service.uninformed = true;
        let sync = write_pieces(&mut world, inode, handle);
        world.run_for(Duration::from_millis(300));
        // No request waits for another's answer: pauses of 20, 40, 80 and 160 ms at the most are over.
        assert!(world.sent_chunks >= 400, "{} messages, seed {seed}", world.sent_chunks);
        world.service.uninformed = false;
        world.service.publish_map(2);
        let since = world.now;
        world.wait(sync).expect("durable");
        // The map is here after 50 ms.
        assert!(world.now.since(since) < Duration::from_millis(100), "{:?}, seed {seed}", world.now.since(since));
    }
}

#[test]
fn bytes_of_a_file_that_others_want_do_not_wait_for_their_turn() {
    let (mut world, inode, handle) = delegated(6);
    world.service.stuck = Some(group(inode));
    write_pieces(&mut world, inode, handle);
    world.run_for(Duration::from_secs(3));
    let before = world.sent_chunks;
    world.service.wants_back = true;
    world.run_for(Duration::from_millis(200));
    let sent = world.sent_chunks - before;
    assert!(sent >= 80, "{sent} messages when it is wanted");
    world.service.stuck = None;
    let since = world.now;
    world.run_until("it is returned", |world| !world.service.delegated.contains_key(&inode));
    assert!(world.now.since(since) < Duration::from_secs(1), "{:?}", world.now.since(since));
}
