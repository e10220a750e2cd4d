//! A writer's turn at a file that other hosts have open for reading.

use super::fake::Service;
use super::world::{World, config, write_at};
use crate::{Call, Config, HandleId};
use holdfast_types::InodeId;
use std::time::Duration;

/// A mount that has written 20 bytes, one at a time, to a file without a delegation.
fn after_a_streak(grants_turns: bool) -> (World, InodeId, HandleId) {
    let mut service = Service::new();
    service.holds_volume = false;
    service.leases = true;
    service.turns = grants_turns.then(Vec::new);
    let mut world = World::with(1, Config { keeps_journal: true, ..config() }, service);
    world.mount();
    world.run_for(Duration::from_millis(100));
    let (inode, handle) = world.create("a");
    for offset in 0..20 {
        world.write(handle, offset, vec![1]).expect("written");
    }
    (world, inode, handle)
}

#[test]
fn writes_are_buffered_briefly_and_an_idle_writer_releases_its_turn() {
    let (mut world, inode, handle) = after_a_streak(true);
    world.at_once(write_at(handle, 0, vec![2; 30])).expect("buffered");
    world.run_for(Duration::from_millis(110));
    assert_eq!(world.service.content(inode), [2; 30]);
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.service.turns, Some(Vec::new()));
}

#[test]
fn close_commits_the_writes_and_ends_the_turn_whenever_the_worker_is_killed() {
    for moment in 0..40 {
        let (mut world, inode, handle) = after_a_streak(true);
        world.at_once(write_at(handle, 20, vec![1])).expect("buffered");
        world.killed_at = Some(world.effects + moment);
        world.ask(Call::Flush { handle }).expect("closed");
        assert_eq!(world.service.content(inode), [1; 21]);
        world.ask(Call::Release { handle }).expect("released");
        world.run_for(Duration::from_millis(500));
        assert_eq!(world.service.turns, Some(Vec::new()), "killed at {moment}");
    }
}

#[test]
fn a_refused_writer_does_not_ask_again_at_once() {
    let (mut world, _, handle) = after_a_streak(false);
    // The first overwrite declares the file.
    world.write(handle, 0, vec![2]).expect("written");
    let mutations = world.service.mutations;
    for _ in 0..50 {
        world.write(handle, 0, vec![2]).expect("written");
    }
    assert_eq!(world.service.mutations - mutations, 50);
}
