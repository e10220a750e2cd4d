//! Tests of the queries that name a lease: which skip ReadIndex, and what their answers add.

use super::leases::{begin, chmod, renew, two_holders};
use super::{World, envelope, name};
use crate::api::Caller;
use holdfast_types::{InodeId, SessionId, ShardId, Term};
use holdfast_wire::leased_query::{LeasedOutcome, SMALL_DIRECTORY_ENTRIES};
use holdfast_wire::metadata::{Answer, Envelope, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Query};

const ROOT: InodeId = InodeId::ROOT;

/// The answer, if the leader gives it before any message reaches another server.
fn at_once(world: &mut World, session: SessionId, term: Term, query: Query) -> Option<Answer> {
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let request = Envelope { term, ..envelope(ShardId::VOLUMES, session, Request::Query(query)) };
    let asked = world.ask_as(leader, Caller::Client, request);
    world.take(asked)
}

fn lookup(text: &str) -> Query {
    Query::Lookup { parent: ROOT, name: name(text) }
}

fn find(world: &mut World, session: SessionId, text: &str) -> LeasedOutcome {
    match at_once(world, session, world.term(), lookup(text)).map(|answer| answer.result) {
        Some(Ok(Response::LeasedOutcome(whole))) => *whole,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_query_skips_the_round_only_for_what_a_new_leader_would_hold_back() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let file = world.create(first, ROOT, "f", NewNode::File).inode;
    let term = world.term();
    for (term, query, skips) in [
        (term, lookup("f"), true),
        (term, lookup("absent"), true),
        (Term(0), lookup("f"), false),
        (Term(term.0 + 1), lookup("f"), false),
        (term, Query::StatVolume, false),
        (term, Query::GetAttributes { inode: InodeId(99_999) }, false),
    ] {
        assert_eq!(at_once(&mut world, second, term, query.clone()).is_some(), skips, "{query:?} in {term:?}");
    }
    begin(&mut world, first, chmod(file, 0o600), vec![file]);
    assert_eq!(at_once(&mut world, second, term, lookup("f")), None, "a later leader may have committed the change");
}

#[test]
fn a_lookup_lists_the_small_directories_on_the_only_way_down() {
    for is_shared in [false, true] {
        let mut world = World::formed(3, 3);
        let session = if is_shared { two_holders(&mut world).0 } else { world.attach().0 };
        let top = world.create(session, ROOT, "top", NewNode::Directory).inode;
        world.create(session, top, "file", NewNode::File);
        let large = world.create(session, top, "large", NewNode::Directory).inode;
        for number in 0..=SMALL_DIRECTORY_ENTRIES {
            world.create(session, large, &format!("f{number}"), NewNode::File);
        }
        // The creates have recalled the session's own leases, and waited until those expired.
        renew(&mut world, session, u64::MAX);
        let ahead: Vec<Query> = find(&mut world, session, "top").ahead.into_iter().map(|ahead| ahead.query).collect();
        let list = Query::ReadDirectory { inode: top, after: 0, limit: 32, plus: !is_shared };
        assert_eq!(ahead, [list, Query::Lookup { parent: top, name: name("large") }]);
    }
}

#[test]
fn a_volume_stays_quiet_for_the_session_that_changes_it() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let own = world.create(first, ROOT, "own", NewNode::Directory).inode;
    world.create(first, ROOT, "f", NewNode::File);
    let before = [first, second].map(|session| find(&mut world, session, "f").quiet_since);
    world.create(first, own, "g", NewNode::File);
    let after = [first, second].map(|session| find(&mut world, session, "f").quiet_since);
    assert!(after[0] == before[0] && after[1] > before[1], "{before:?}, then {after:?}");
}

#[test]
fn a_query_of_an_orphan_gets_the_round_because_no_recall_announces_its_end() {
    let mut world = World::formed(3, 3);
    let (session, _) = world.attach();
    let inode = world.create(session, ROOT, "f", NewNode::File).inode;
    let term = world.term();
    assert!(at_once(&mut world, session, term, Query::GetAttributes { inode }).is_some());
    world.mutate(session, Mutation::Unlink { parent: ROOT, name: name("f"), open: Some(inode) }).unwrap();
    assert_eq!(at_once(&mut world, session, term, Query::GetAttributes { inode }), None);
}

#[test]
fn only_the_first_reply_to_a_mutation_grants_leases() {
    let mut world = World::formed(1, 3);
    let (session, _) = two_holders(&mut world);
    let inode = world.create(session, ROOT, "f", NewNode::File).inode;
    renew(&mut world, session, u64::MAX);
    let request =
        Envelope { term: world.term(), bypassed: vec![inode], ..world.mutation(session, chmod(inode, 0o600)) };
    let is_leased = [request.clone(), request].map(|request| world.call_as(Caller::Client, request).leased.is_some());
    assert_eq!(is_leased, [true, false]);
}
