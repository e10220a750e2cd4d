//! Groups whose data is given up: what the leader marks, and when they serve again.

use super::World;
use super::limits::publish;
use super::staging::{create_written, numbers, stage};
use crate::api::ticks;
use holdfast_types::limits::{CHUNK_BYTES, NODE_TTL};
use holdfast_types::{Generation, InodeId, SessionId, ShardId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::evidence::Risk;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, NewNode};
use std::ops::Range;

/// A pool of one group with one replica, whose node is replaced. A file has `size` bytes and a reservation up to `bound`.
fn with_lost_file(size: u64, bound: u64) -> (World, SessionId, InodeId) {
    let mut world = World::new(3, 1, |config| (config.groups, config.replicas) = (1, 1)).when_formed();
    let (session, _) = world.attach();
    let inode = world.create(session, InodeId::ROOT, "file", NewNode::File).inode;
    world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound, least: bound }).unwrap();
    publish(&mut world, session, inode, size, false);
    let node = world.storage.get_mut(&1).unwrap();
    node.incarnation += 1;
    node.has_history = false;
    world.run(2 * ticks(NODE_TTL));
    (world, session, inode)
}

fn give_up(world: &mut World) {
    world.admin(Request::RecoverGroups { risk: Risk::DataLoss }).unwrap();
}

/// The index of each chunk and its blocks that the leader has asked to mark since the last call.
fn marked(world: &mut World) -> Vec<(u64, Range<u32>)> {
    world.run(20);
    let used = |op| match op {
        ChunkOp::MarkLost { chunk, marks } => Some((chunk.index.0, marks.used.first()?.clone())),
        _ => None,
    };
    world.chunks.drain(..).filter_map(|request| used(request.op)).collect()
}

#[test]
fn a_group_serves_only_once_a_leader_has_marked_every_chunk() {
    // The test world answers each chunk request from within the step that sent it, so its calls nest once per chunk.
    let large_stack = std::thread::Builder::new().stack_size(256 << 20);
    large_stack.spawn(mark_more_than_a_page_across_a_crash).unwrap().join().unwrap();
}

fn mark_more_than_a_page_across_a_crash() {
    let size = 1100 * CHUNK_BYTES + 1;
    let (mut world, ..) = with_lost_file(size, size);
    world.chunks_stuck = true;
    give_up(&mut world);
    assert_eq!(marked(&mut world), [(0, 0..1024)]);
    assert_eq!(world.map().unmarked.len(), 1);
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.crash(leader, 1);
    world.start(leader);
    world.chunks_stuck = false;
    world
        .until("the group serves", |world| world.leader(ShardId::CLUSTER).is_some() && world.map().unmarked.is_empty());
    let all: Vec<_> = (0..1100).map(|index| (index, 0..1024)).chain([(1100, 0..1)]).collect();
    assert_eq!(marked(&mut world), all);
    world.check();
}

#[test]
fn bytes_that_were_stored_above_the_size_are_marked_when_it_rises_over_them() {
    let (mut world, session, inode) = with_lost_file(4096, 2 * CHUNK_BYTES);
    give_up(&mut world);
    assert_eq!(marked(&mut world), [(0, 0..1)]);
    assert!(world.map().unmarked.is_empty());
    publish(&mut world, session, inode, CHUNK_BYTES + 8192, true);
    assert_eq!(marked(&mut world), [(0, 1..1024), (1, 0..2)]);
    let bound = 2 * CHUNK_BYTES;
    world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound, least: bound }).unwrap();
    publish(&mut world, session, inode, bound, true);
    assert_eq!(marked(&mut world), [], "this reservation began after the loss");
}

#[test]
fn the_next_leader_marks_what_was_stored_above_the_size() {
    let replace_leader = |world: &mut World| {
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        world.crash(leader, 1);
        world.start(leader);
        world.until("both shards have leaders", |world| {
            world.leader(ShardId::CLUSTER).is_some() && world.leader(ShardId::VOLUMES).is_some()
        });
        world.run(20);
    };
    let (mut world, session, inode) = with_lost_file(4096, 2 * CHUNK_BYTES);
    give_up(&mut world);
    assert_eq!(marked(&mut world), [(0, 0..1)]);
    assert!(world.map().unmarked.is_empty());
    replace_leader(&mut world);
    publish(&mut world, session, inode, 8192, true);
    assert_eq!(marked(&mut world), [(0, 1..2)]);
    replace_leader(&mut world);
    assert_eq!(marked(&mut world), [], "the tail ended with the reservation");
    world.check();
}

#[test]
fn content_that_was_staged_is_marked_when_its_file_is_created() {
    let (mut world, session, _) = with_lost_file(0, 1);
    let [inode] = numbers(&mut world, session);
    let content = stage(&mut world, session, &[inode]);
    give_up(&mut world);
    assert_eq!(marked(&mut world), []);
    world.mutate(session, create_written(inode, content, false)).unwrap();
    assert_eq!(marked(&mut world), [(0, 0..2)]);
}
