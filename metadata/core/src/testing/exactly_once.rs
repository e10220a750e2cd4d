//! A retry gets the first reply.

use super::{World, create, name, outcome};
use crate::api::Caller;
use holdfast_types::limits::ANSWERS_PER_SESSION_MAX;
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, Sequence, ShardId};
use holdfast_wire::metadata::{Envelope, MetadataError};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome};

const ROOT: InodeId = InodeId::ROOT;

#[test]
fn retried_mkdir_gets_its_first_reply() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let mkdir = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
    let first = world.call_as(Caller::Client, mkdir.clone());
    assert!(matches!(outcome(first.clone()), Ok(Outcome::Created { new: true, .. })));
    let again = world.call_as(Caller::Client, mkdir.clone());
    assert_eq!((&again.result, again.applied), (&first.result, first.applied), "the answer and its place");
    // The same holds with another leader, and after all servers restart.
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.crash(leader, 1);
    assert_eq!(world.call_as(Caller::Client, mkdir.clone()).result, first.result);
    world.start(leader);
    (1..=3).for_each(|id| world.crash(id, id));
    (1..=3).for_each(|id| world.start(id));
    assert_eq!(world.call_as(Caller::Client, mkdir.clone()).result, first.result);
    // An error is cached like any other reply.
    let mut exists = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
    exists.answered_below = Sequence(1);
    let refused = Err(MetadataError::Namespace(NamespaceError::Exists));
    assert_eq!(outcome(world.call_as(Caller::Client, exists.clone())), refused);
    world.mutate(s, Mutation::RemoveDirectory { parent: ROOT, name: name("d") }).unwrap();
    // Confirmed replies are dropped, and their requests become stale.
    assert_eq!(outcome(world.call_as(Caller::Client, exists)), Err(MetadataError::StaleSequence));
    assert_eq!(outcome(world.call_as(Caller::Client, mkdir)), Err(MetadataError::StaleSequence));
    world.check();
}

#[test]
fn a_retry_joins_the_request_in_flight() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let mkdir = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
    let asked: Vec<u64> = (0..3).map(|_| world.ask_as(leader, Caller::Client, mkdir.clone())).collect();
    world.run(5);
    let answers: Vec<_> = asked.into_iter().map(|request| world.take(request).unwrap()).collect();
    assert!(answers.iter().all(|answer| answer.result == answers[0].result && answer.result.is_ok()));
    assert_eq!(world.core(leader).counters().requests_joined, 2);
}

#[test]
fn change_checked_in_another_term_is_not_applied() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    let term = world.core(1).shards()[1].term;
    let of_term = |world: &mut World, term: u64| {
        let mkdir = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
        let request = world.ask_as(1, Caller::Client, Envelope { term: holdfast_types::Term(term), ..mkdir });
        world.run(2);
        world.take(request).unwrap().result
    };
    assert!(matches!(of_term(&mut world, term.0 + 1), Err(MetadataError::Unavailable { .. })));
    assert!(of_term(&mut world, term.0).is_ok());
}

#[test]
fn session_that_confirms_no_replies_is_throttled() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    let next = |world: &mut World, below: u64| {
        let nothing = world.mutation(s, Mutation::SetAccessTimes { times: Vec::new() });
        Envelope { answered_below: Sequence(below), ..nothing }
    };
    for _ in 0..ANSWERS_PER_SESSION_MAX {
        let request = next(&mut world, 1);
        assert_eq!(outcome(world.call_as(Caller::Client, request)), Ok(Outcome::Done));
    }
    let request = next(&mut world, 1);
    assert_eq!(outcome(world.call_as(Caller::Client, request.clone())), Err(MetadataError::Backpressure));
    let close = world.mutation(s, Mutation::Close { inode: InodeId(999), keep_reading: false });
    let close = Envelope { answered_below: Sequence(1), ..close };
    assert_eq!(outcome(world.call_as(Caller::Client, close)), Ok(Outcome::Done), "others may wait for that");
    let confirmed = Envelope { answered_below: Sequence(100), ..request };
    assert_eq!(outcome(world.call_as(Caller::Client, confirmed)), Ok(Outcome::Done));
    world.check();
}

#[test]
fn append_waits_under_one_sequence_until_its_deadline() {
    let mut world = World::formed(3, 3);
    let (a, b) = super::sessions::two_sessions(&mut world);
    let inode = world.create(a, ROOT, "log", NewNode::File).inode;
    let generation = holdfast_types::Generation(1);
    let reserve = Mutation::Reserve { inode, generation, bound: 4096, least: 4096 };
    world.mutate(a, reserve.clone()).expect("granted");
    let waits = world.mutation(b, reserve.clone());
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let asked = world.ask_until(leader, Caller::Client, waits, std::time::Duration::from_secs(1));
    world.run(10);
    assert!(world.answer(asked).is_none());
    world.run(10);
    assert_eq!(world.take(asked).map(outcome), Some(Ok(Outcome::Aborted)));
    let mtime = holdfast_types::Timestamp::default();
    let (release, clear_set_ids, sparse) = (true, false, false);
    let publish = Mutation::CommitSize { inode, generation, size: 10, mtime, release, clear_set_ids, sparse };
    world.mutate(a, publish).expect("published");
    assert!(matches!(world.mutate(b, reserve), Ok(Outcome::Attributes { .. })), "anew");
    world.check();
}

#[test]
fn injected_bugs_take_effect() {
    let run = |bug: Option<InjectedBug>| {
        let mut world = World::new(3, 3, |config| config.bugs = InjectedBugs::of(bug));
        let (s, _) = world.attach();
        let mkdir =
            Envelope { answered_below: Sequence(1), ..world.mutation(s, create(ROOT, "d", NewNode::Directory, false)) };
        world.call_as(Caller::Client, mkdir.clone());
        let other =
            Envelope { answered_below: Sequence(1), ..world.mutation(s, create(ROOT, "e", NewNode::Directory, false)) };
        world.call_as(Caller::Client, other);
        outcome(world.call_as(Caller::Client, mkdir))
    };
    assert!(run(None).is_ok());
    let twice = Err(MetadataError::Namespace(NamespaceError::Exists));
    assert_eq!(run(Some(InjectedBug::ReplyNotCached)), twice);
    assert_eq!(run(Some(InjectedBug::RepliesPurgedEarly)), twice);
    // The reply comes from a leader that can no longer commit.
    let mut world = World::new(3, 3, |config| config.bugs = InjectedBugs::of([InjectedBug::ReplyBeforeCommit]));
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.isolated.insert(leader);
    let mkdir = world.mutation(s, create(ROOT, "d", NewNode::Directory, false));
    let request = world.ask_as(leader, Caller::Client, mkdir);
    assert!(world.answer(request).unwrap().result.is_ok());
    // A read on a leader that does not know that it was deposed.
    let mut world = World::new(3, 3, |config| config.bugs = InjectedBugs::of([InjectedBug::ReadIndexSkipped]));
    let (s, _) = world.attach();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.isolated.insert(leader);
    let query = holdfast_wire::metadata::Request::Query(holdfast_wire::namespace::Query::StatVolume);
    let request = world.ask_as(leader, Caller::Client, super::envelope(ShardId::VOLUMES, s, query));
    assert!(world.answer(request).unwrap().result.is_ok());
}
