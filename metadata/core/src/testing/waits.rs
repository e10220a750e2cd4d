//! Tests of requests that wait for another session, and of those that must not pass one.

use super::fences::begin_fence;
use super::leases::{begin, renew, two_holders};
use super::sessions::{begin_attach_as, two_sessions};
use super::{World, create, envelope, name};
use crate::api::Caller;
use crate::command::VolumesCommand;
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{ClientRecord, Envelope, MetadataError, Request};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query, XattrMode};
use holdfast_wire::open::{Access, OPEN_XATTR};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn a_wait_for_a_lock_or_an_open_ends_with_its_session() {
    let mut world = World::formed(1, 3);
    let (holder, waiter) = two_sessions(&mut world);
    let inode = world.create(holder, ROOT, "f", NewNode::File).inode;
    let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind: Some(LockKind::Exclusive) };
    for mutation in [
        Mutation::SetXattr { inode, name: OPEN_XATTR.into(), value: "exclusive".into(), mode: XattrMode::Set },
        Mutation::Open { inode, access: Access::Write },
        Mutation::SetLock { inode, lock },
    ] {
        world.mutate(holder, mutation).unwrap();
    }
    let waits = [Query::AwaitLock { inode, lock }, Query::AwaitOpen { inode, access: Access::Write, waited_ms: 0 }]
        .map(|query| envelope(ShardId::VOLUMES, waiter, Request::Query(query)))
        .map(|request| world.ask_until(1, Caller::Client, request, PATIENCE));
    world.run(4);
    assert_eq!(waits.map(|wait| world.answer(wait)), [None; 2]);
    world.command(1, VolumesCommand::End { sessions: vec![(waiter, EndReason::Expired)] });
    world.run(4);
    for wait in waits {
        let result = world.take(wait).map(|answer| answer.result);
        assert!(matches!(result, Some(Err(MetadataError::SessionEnded { .. }))), "{result:?}");
    }
}

#[test]
fn a_newcomer_that_has_waited_for_a_silent_holder_is_told_to_ask_again() {
    let mut world = World::formed(1, 3);
    let (holder, _) = world.attach();
    let (_, asked) = begin_attach_as(&mut world, ClientRecord::default(), PATIENCE);
    world.until("it is answered", |world| world.answer(asked).is_some());
    let result = world.take(asked).unwrap().result;
    assert!(matches!(&result, Err(MetadataError::Unavailable { reason }) if reason.contains("silent")), "{result:?}");
    assert!(world.map().sessions.contains_key(&holder));
}

#[test]
fn a_change_of_a_name_waits_for_an_earlier_one_that_recalls_a_lease() {
    let mut world = World::formed(1, 3);
    let (first, second) = two_holders(&mut world);
    let _ = world.query(second, Query::Lookup { parent: ROOT, name: name("f") });
    let earlier = begin(&mut world, first, create(ROOT, "f", NewNode::File, false), vec![ROOT]);
    let later = begin(&mut world, second, create(ROOT, "f", NewNode::File, false), vec![ROOT]);
    world.run(2);
    assert_eq!([world.answer(earlier), world.answer(later)], [None; 2]);
    renew(&mut world, second, u64::MAX);
    world.until("the first is applied", |world| world.answer(earlier).is_some());
    assert!(world.take(earlier).unwrap().result.is_ok());
}

#[test]
fn a_file_that_another_session_has_reserved_or_opened_gets_no_write_lease() {
    let mut world = World::formed(1, 3);
    let (first, second) = two_holders(&mut world);
    let [reserved, open, free] =
        ["reserved", "open", "free"].map(|text| world.create(first, ROOT, text, NewNode::File));
    let reserve = Mutation::Reserve { inode: reserved.inode, generation: reserved.generation, bound: 100, least: 100 };
    world.mutate(first, reserve).unwrap();
    world.mutate(first, Mutation::Open { inode: open.inode, access: Access::Read }).unwrap();
    // The first session's read leases expire meanwhile.
    world.run(200);
    renew(&mut world, second, u64::MAX);
    let granted = world.mutate(second, Mutation::Acquire { inodes: vec![reserved.inode, open.inode, free.inode] });
    assert_eq!(granted, Ok(Outcome::Leases(vec![free.inode])));
}

#[test]
fn a_new_leader_does_not_deny_a_session_before_it_has_applied_its_log() {
    let mut world = World::formed(3, 3);
    let old = world.leader(ShardId::CLUSTER).unwrap();
    world.crash(old, 1);
    let has_leader = |world: &mut World| world.leader(ShardId::CLUSTER).is_some();
    while !has_leader(&mut world) {
        world.tick_servers();
        world.deliver_while(|world| !has_leader(world));
    }
    let asked = begin_fence(&mut world, SessionId(1));
    let result = world.take(asked).map(|answer| answer.result);
    assert!(matches!(result, Some(Err(MetadataError::Unavailable { .. }))), "{result:?}");
}

#[test]
fn a_held_renewal_is_refused_if_its_session_ends_meanwhile() {
    let mut world = World::formed(1, 3);
    let (session, _) = two_holders(&mut world);
    let request = Request::Renew { seen: u64::MAX, wait: true, recalled: 0, unused: Vec::new() };
    let request = Envelope { term: world.term(), ..envelope(ShardId::VOLUMES, session, request) };
    let asked = world.ask_until(1, Caller::Client, request, PATIENCE);
    world.run(1);
    assert_eq!(world.answer(asked), None);
    world.command(1, VolumesCommand::End { sessions: vec![(session, EndReason::Expired)] });
    world.until("it is answered", |world| world.answer(asked).is_some());
    assert!(matches!(world.take(asked).unwrap().result, Err(MetadataError::SessionEnded { .. })));
}

#[test]
fn a_new_leader_changes_nothing_before_it_has_applied_its_log() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let _ = world.query(second, Query::Lookup { parent: ROOT, name: name("f") });
    let old = world.leader(ShardId::VOLUMES).unwrap();
    world.crash(old, 1);
    let has_leader = |world: &mut World| world.leader(ShardId::VOLUMES).is_some();
    while !has_leader(&mut world) {
        world.tick_servers();
        world.deliver_while(|world| !has_leader(world));
    }
    let made = begin(&mut world, first, create(ROOT, "f", NewNode::File, false), vec![ROOT]);
    world.run(4);
    assert_eq!(world.answer(made), None, "the second session still caches that there is no such name");
    for session in [first, second] {
        renew(&mut world, session, 0);
    }
    world.until("it is made", |world| world.answer(made).is_some());
}

#[test]
fn a_change_waits_for_a_delegation_that_was_granted_during_its_recall_of_read_leases() {
    let mut world = World::formed(1, 3);
    let (first, second) = two_holders(&mut world);
    let inode = world.create(second, ROOT, "f", NewNode::File).inode;
    world.attributes(second, inode);
    let changed = begin(&mut world, first, super::leases::chmod(inode, 0o600), vec![inode]);
    let opened = begin(&mut world, second, Mutation::Open { inode, access: Access::Write }, vec![inode]);
    world.run(2);
    let since = world.take(opened).unwrap().delegated.unwrap();
    renew(&mut world, second, u64::MAX);
    world.run(4);
    assert_eq!(world.answer(changed), None);
    world.mutate(second, Mutation::ReturnDelegation { inode, since }).unwrap();
    world.until("it is changed", |world| world.answer(changed).is_some());
}

#[test]
fn a_lookup_of_an_absent_name_waits_for_the_write_lease_of_its_directory() {
    let mut world = World::formed(1, 3);
    let (first, second) = two_holders(&mut world);
    assert_eq!(world.mutate(first, Mutation::Acquire { inodes: vec![ROOT] }), Ok(Outcome::Leases(vec![ROOT])));
    let lookup = envelope(ShardId::VOLUMES, second, Request::Query(Query::Lookup { parent: ROOT, name: name("f") }));
    let asked = world.ask_until(1, Caller::Client, lookup, PATIENCE);
    world.run(4);
    assert_eq!(world.answer(asked), None, "the holder may have created it");
    world.mutate(first, Mutation::Release { inodes: vec![(ROOT, None)] }).unwrap();
    world.until("it is answered", |world| world.answer(asked).is_some());
}
