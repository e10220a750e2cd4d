//! Batches of purges: what may share one, what follows a failure, and the end of a term's sequences.

use super::{World, name, storage};
use crate::api::{ChunkFailure, Input, ticks};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{Generation, InodeId, SessionId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::envelope::REQUESTS_MAX;
use holdfast_wire::namespace::{Mutation, NewNode, SetAttributes};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// Creates files of nine bytes, named by their numbers.
fn files(world: &mut World, session: SessionId, numbers: Range<usize>) -> Vec<InodeId> {
    let file = |number: usize| {
        let inode = world.create(session, InodeId::ROOT, &number.to_string(), NewNode::File).inode;
        world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound: 9, least: 9 }).unwrap();
        super::limits::publish(world, session, inode, 9, true);
        inode
    };
    numbers.map(file).collect()
}

fn unlink(world: &mut World, session: SessionId, numbers: Range<usize>) {
    for number in numbers {
        let unlink = Mutation::Unlink { parent: InodeId::ROOT, name: name(&number.to_string()), open: None };
        world.mutate(session, unlink).unwrap();
    }
}

/// A pool of one group, whose requests the test answers. The purge of file 0 is in flight, so later work queues up.
fn busy_group(count: usize) -> (World, SessionId, Vec<InodeId>, Vec<ChunkRequest>) {
    let mut world = World::new(1, 3, |config| config.groups = 1).when_formed();
    let (session, _) = world.attach();
    let inodes = files(&mut world, session, 0..count);
    world.chunks_stuck = true;
    unlink(&mut world, session, 0..1);
    let first = sent(&mut world);
    assert_eq!(first.len(), 1);
    (world, session, inodes, first)
}

/// The requests of the next second.
fn sent(world: &mut World) -> Vec<ChunkRequest> {
    world.run(ticks(Duration::from_secs(1)));
    std::mem::take(&mut world.chunks)
}

fn succeed(world: &mut World, requests: &[ChunkRequest]) {
    for request in requests.iter().rev() {
        let result = Ok(storage::answer(&request.op, 0, Default::default(), &[]));
        world.step(1, Input::ChunkDone { job: request.sequence.0, result });
    }
}

#[test]
fn purges_of_one_group_go_in_one_batch_but_trims_go_alone() {
    let (mut world, session, inodes, mut last) = busy_group(3 + REQUESTS_MAX + 5);
    unlink(&mut world, session, 3..inodes.len());
    for inode in &inodes[1..3] {
        let set = SetAttributes { size: Some(4), ..SetAttributes::default() };
        world.mutate(session, Mutation::SetAttributes { inode: *inode, set }).unwrap();
    }
    // Each trim is a cut and a no-op.
    for expected in [1, 1, 1, 1, REQUESTS_MAX, 5, 0] {
        succeed(&mut world, &last[1..]);
        assert!(sent(&mut world).is_empty(), "the group is busy until its whole batch is answered");
        succeed(&mut world, &last[..1]);
        let batch = sent(&mut world);
        assert_eq!(batch.len(), expected, "{batch:?}");
        assert!(last.iter().chain(&batch).is_sorted_by(|earlier, later| earlier.sequence < later.sequence));
        assert!(batch.iter().all(|request| request.floor == batch[0].sequence));
        last = batch;
    }
    world.check();
}

#[test]
fn a_trim_overtakes_a_backlog_of_purges() {
    let (mut world, session, inodes, first) = busy_group(2200);
    unlink(&mut world, session, 2..inodes.len());
    // This refills the jobs, so that the next batch's end leaves no room for more purges.
    succeed(&mut world, &first);
    let batch = sent(&mut world);
    assert_eq!(batch.len(), REQUESTS_MAX);
    let set = SetAttributes { size: Some(4), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode: inodes[1], set }).unwrap();
    succeed(&mut world, &batch);
    let next = sent(&mut world);
    assert!(matches!(next[..], [ChunkRequest { op: ChunkOp::Cut { length: 4, .. }, .. }]), "{next:?}");
}

#[test]
fn a_trim_that_meets_a_damaged_block_does_not_hold_up_its_group() {
    a_refused_job_rests_alone(Refusal::BadBlock);
}

#[test]
fn an_unfinished_job_does_not_hold_up_its_group() {
    a_refused_job_rests_alone(Refusal::unfinished());
}

fn a_refused_job_rests_alone(refusal: Refusal) {
    let (mut world, session, inodes, first) = busy_group(3);
    for (inode, size) in [(inodes[1], 4), (inodes[2], 5)] {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        world.mutate(session, Mutation::SetAttributes { inode, set }).unwrap();
    }
    succeed(&mut world, &first);
    let damaged = sent(&mut world).remove(0);
    let result = Ok(ChunkAnswer::Refused(refusal));
    world.step(1, Input::ChunkDone { job: damaged.sequence.0, result });
    let other = sent(&mut world);
    assert!(matches!(other[..], [ChunkRequest { op: ChunkOp::Cut { length: 5, .. }, .. }]), "{other:?}");
    succeed(&mut world, &other);
    assert_eq!(sent(&mut world)[0].op, damaged.op, "it is tried again");
}

#[test]
fn only_the_failed_and_the_lost_purges_of_a_batch_are_repeated() {
    let (mut world, session, _, first) = busy_group(7);
    unlink(&mut world, session, 1..7);
    succeed(&mut world, &first);
    let batch = sent(&mut world);
    assert_eq!(batch.len(), 6);
    let ops = |requests: &[ChunkRequest]| requests.iter().map(|request| request.op.clone()).collect::<Vec<_>>();
    for request in &batch[..4] {
        let result = Err(ChunkFailure { reason: "timed out".into() });
        world.step(1, Input::ChunkDone { job: request.sequence.0, result });
    }
    succeed(&mut world, &batch[4..]);
    let probe = sent(&mut world);
    assert_eq!(ops(&probe), ops(&batch[..1]), "a group that has failed gets one request");
    succeed(&mut world, &probe);
    let rest = sent(&mut world);
    assert_eq!(ops(&rest), ops(&batch[1..4]));

    succeed(&mut world, &rest[..1]);
    world.until("the lost requests are repeated", |world| !world.chunks.is_empty());
    succeed(&mut world, &rest[1..]);
    let again = sent(&mut world);
    assert_eq!(ops(&again), ops(&rest[1..]));
    assert!(again[0].floor > rest[2].sequence);
    succeed(&mut world, &again);
    assert!(sent(&mut world).is_empty());
    world.check();
}

/// The groups that get the purge of a file of three chunks, which was truncated to nine bytes.
fn groups_purged_after_a_trim(mut world: World) -> usize {
    let (session, _) = world.attach();
    let (inode, bound) = (world.create(session, InodeId::ROOT, "0", NewNode::File).inode, 3 * CHUNK_BYTES);
    world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound, least: bound }).unwrap();
    super::limits::publish(&mut world, session, inode, bound, true);
    let set = SetAttributes { size: Some(9), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode, set }).unwrap();
    sent(&mut world);
    assert_eq!(world.attributes(session, inode).trim_from, None);
    unlink(&mut world, session, 0..1);
    let groups: BTreeSet<_> = sent(&mut world).iter().map(|request| request.group).collect();
    world.check();
    groups.len()
}

#[test]
fn a_purge_visits_the_chunks_that_a_trim_has_emptied() {
    assert_eq!(groups_purged_after_a_trim(World::formed(1, 3)), 3);
}

#[test]
fn a_leader_without_sequences_gives_up_its_term() {
    for servers in [1, 3] {
        let mut world = World::new(servers, 3, |config| config.limits.chunk_requests_per_term = 10).when_formed();
        let (session, _) = world.attach();
        files(&mut world, session, 0..14);
        for end in [7, 14] {
            unlink(&mut world, session, end - 7..end);
            world.until("the files are purged", |world| {
                world.chunks.iter().map(|request| format!("{:?}", request.op)).collect::<BTreeSet<_>>().len() == end
            });
            world.run(10);
        }
        let chunks = &world.chunks;
        assert!(chunks[0].term < chunks[chunks.len() - 1].term);
        assert!(chunks.is_sorted_by(|earlier, later| earlier.sequence < later.sequence));
        assert!(chunks.iter().all(|request| request.sequence.0 - (request.term.0 << 32) <= 10));
        world.check();
    }
}
