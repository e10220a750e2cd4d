//! Tests of the order between turns at a file and overwrites without one.

use super::sessions::{renew, two_sessions};
use super::{World, outcome};
use crate::api::{Caller, ticks};
use holdfast_types::limits::SESSION_TTL;
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::guard::Guard;
use holdfast_wire::lease::{FileUse, TurnTerms};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{Mutation, NewNode, Outcome};
use holdfast_wire::open::Access;
use std::time::Duration;

/// Three sessions that have a file open for writing, without a lease.
fn writers() -> (World, [SessionId; 3], InodeId) {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let (third, _) = world.attach();
    let inode = world.create(first, InodeId::ROOT, "f", NewNode::File).inode;
    for session in [first, second, third] {
        world.mutate(session, Mutation::Open { inode, access: Access::Write }).unwrap();
        world.return_all();
    }
    (world, [first, second, third], inode)
}

fn guard(inode: InodeId, guard: Option<Guard>) -> Mutation {
    Mutation::Guard { inode, guard, is_running: false }
}

fn take_turn(inode: InodeId) -> Mutation {
    Mutation::TakeFile { inode, terms: TurnTerms { usage: FileUse::Read, is_contested: false } }
}

fn ask(world: &mut World, session: SessionId, mutation: Mutation) -> u64 {
    let (leader, request) = (world.leader(ShardId::VOLUMES).unwrap(), world.mutation(session, mutation));
    world.ask_until(leader, Caller::Client, request, Duration::from_secs(60))
}

#[test]
fn a_turn_waits_for_all_guards_and_no_new_guard_passes_it() {
    let (mut world, [first, second, third], inode) = writers();
    for session in [first, second] {
        assert_eq!(world.mutate(session, guard(inode, Some(Guard::Overwrites))), Ok(Outcome::Done));
    }
    let turn = ask(&mut world, third, take_turn(inode));
    world.run(2);
    for session in [first, second] {
        assert!(renew(&mut world, session, 9).unwrap().0.contains(&(0, Event::TurnWanted(inode))));
    }
    world.mutate(first, guard(inode, None)).unwrap();
    let again = ask(&mut world, first, guard(inode, Some(Guard::Overwrites)));
    world.run(4);
    assert!(world.answer(turn).is_none() && world.answer(again).is_none());

    world.mutate(second, guard(inode, None)).unwrap();
    world.run(4);
    let taken = outcome(world.take(turn).unwrap());
    assert!(matches!(taken, Ok(Outcome::FileTaken { .. })), "{taken:?}");
    assert!(world.answer(again).is_none(), "the guard waits for the release of the turn");
    world.check();
}

#[test]
fn a_turn_that_crosses_a_guard_in_the_log_is_not_granted() {
    let (mut world, [first, second, _], inode) = writers();
    let guarded = ask(&mut world, first, guard(inode, Some(Guard::Overwrites)));
    let turn = ask(&mut world, second, take_turn(inode));
    world.run(2);
    assert_eq!(
        [guarded, turn].map(|asked| outcome(world.take(asked).unwrap())),
        [Ok(Outcome::Done), Ok(Outcome::Done)]
    );
}

#[test]
fn a_silent_holder_of_the_guard_is_fenced_for_a_turn() {
    let (mut world, [first, second, _], inode) = writers();
    world.mutate(first, guard(inode, Some(Guard::Overwrites))).unwrap();
    let (turn, begun) = (ask(&mut world, second, take_turn(inode)), world.now);
    while world.answer(turn).is_none() {
        world.run(ticks(Duration::from_millis(200)));
        renew(&mut world, second, 9).unwrap();
    }
    let taken = outcome(world.take(turn).unwrap());
    assert!(matches!(taken, Ok(Outcome::FileTaken { .. })), "{taken:?}");
    assert!((SESSION_TTL..2 * SESSION_TTL).contains(&world.now.since(begun)));
}
