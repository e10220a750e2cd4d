//! What a mount does while storage is late.

use super::world::World;
use crate::{Call, CallId};
use holdfast_types::ServerId;
use std::time::Duration;

/// A mount whose `fsync` waits for a write that storage does not answer.
fn stalled() -> (World, CallId) {
    let mut world = World::new(1);
    world.mount();
    let (inode, handle) = world.create("a");
    let sync = Call::Fsync { inode, handle: None, data_only: true };
    world.write(handle, 0, vec![1; 4096]).expect("buffered");
    world.ask(sync.clone()).expect("durable");
    world.run_for(Duration::from_millis(200));
    world.hold_chunks = true;
    world.write(handle, 0, vec![2; 4096]).expect("buffered");
    let sync = world.start(sync);
    world.trace.clear();
    (world, sync)
}

fn sent_to(world: &World, server: u64) -> usize {
    let to = format!("server: {:?}", ServerId(server));
    world.trace.iter().filter(|line| line.contains("SendMetadata") && line.contains(&to)).count()
}

#[test]
fn an_overdue_write_finds_the_new_leaders_before_any_request_times_out() {
    let (mut world, _) = stalled();
    world.run_for(Duration::from_millis(50));
    world.dead = Some(ServerId(1));
    world.service.leader = None;
    world.run_for(Duration::from_millis(550));
    world.service.leader = Some(ServerId(3));
    world.service.term += 1;
    world.run_for(Duration::from_millis(150));
    let metadata = &world.core.state().cx.metadata;
    let waiting: Vec<_> = metadata.requests().collect();
    assert!(waiting.len() >= 2, "the subscription and the renewal");
    assert!(waiting.iter().all(|request| world.now.since(request.sent_at) < Duration::from_millis(150)));
    assert!(sent_to(&world, 3) >= 4, "both questions, and both long polls");
}

#[test]
fn slow_storage_under_a_live_leader_costs_few_questions_and_none_to_a_follower() {
    let (mut world, sync) = stalled();
    world.run_for(Duration::from_secs(7));
    assert_eq!([sent_to(&world, 2), sent_to(&world, 3)], [0, 0]);
    let questions =
        world.trace.iter().filter(|line| line.contains("SendMetadata") && line.contains("shard: ShardId(0)"));
    assert!((3..=6).contains(&questions.count()), "{:#?}", world.trace);
    world.release_reads();
    world.wait(sync).expect("durable");
}

#[test]
fn an_overdue_write_prompts_another_member_and_is_not_sent_again() {
    let (mut world, _) = stalled();
    world.run_for(Duration::from_millis(140));
    assert_eq!(world.prompted, []);
    let sent = world.sent_chunks;
    world.run_for(Duration::from_millis(20));
    assert_eq!(world.prompted.len(), 1);
    world.run_for(Duration::from_secs(7));
    assert_eq!((world.prompted.len(), world.sent_chunks), (5, sent), "ever more seldom");
    assert!(world.service.map.views.iter().all(|view| !world.prompted.contains(&view.primary.node)));
}
