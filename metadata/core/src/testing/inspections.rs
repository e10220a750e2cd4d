//! Tests of listing the locks that mounts grant under write leases.

use super::sessions::two_sessions;
use super::{World, envelope, name};
use crate::api::{Caller, ticks};
use holdfast_types::{InodeId, SessionId, ShardId, VolumeId};
use holdfast_wire::admin::Holding;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{Envelope, Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query};
use std::time::Duration;

const VOLUMES: ShardId = ShardId::VOLUMES;
const LOCK: Lock = Lock { space: LockSpace::Range, owner: 1, pid: 7, start: 0, end: 9, kind: Some(LockKind::Shared) };
const LOCKED: Holding = Holding::Locked { space: LockSpace::Range, kind: LockKind::Shared, range: (0, 9), pid: 7 };

fn begin(world: &mut World, from: Caller, session: SessionId, request: Request) -> u64 {
    let (leader, request) = (world.leader(VOLUMES).unwrap(), envelope(VOLUMES, session, request));
    let number = world.ask_until(leader, from, Envelope { term: world.term(), ..request }, Duration::from_secs(30));
    world.run(2);
    number
}

fn renew(world: &mut World, session: SessionId, wait: bool) -> u64 {
    begin(world, Caller::Client, session, Request::Renew { seen: 99, wait, recalled: 0, unused: Vec::new() })
}

/// A session that holds the write lease of the file `f`.
fn leased() -> (World, SessionId, VolumeId, InodeId) {
    let mut world = World::formed(3, 3);
    let (holder, _) = two_sessions(&mut world);
    let f = world.create(holder, InodeId::ROOT, "f", NewNode::File).inode;
    assert_eq!(world.mutate(holder, Mutation::Acquire { inodes: vec![f] }), Ok(Outcome::Leases(vec![f])));
    let volume = world.core(world.leader(VOLUMES).unwrap()).volumes.machine.sessions()[&holder].volume;
    (world, holder, volume, f)
}

fn list(volume: VolumeId, after: InodeId) -> Request {
    Request::ListLocks { volume, after, limit: 100 }
}

fn held(world: &mut World, request: u64) -> Vec<(InodeId, SessionId, Holding)> {
    let Ok(Response::Holders(found)) = world.take(request).expect("answered").result else { panic!("no holders") };
    assert!(found.last().is_none_or(|last| last.inode > InodeId(0)), "the next page would repeat this one");
    found.iter().flat_map(|of| of.held.iter().map(|held| (of.inode, held.session, held.what))).collect()
}

#[test]
fn an_inspection_waits_for_the_holders_locks_and_recalls_nothing() {
    for by_path in [false, true] {
        let (mut world, holder, volume, f) = leased();
        let pending = renew(&mut world, holder, true);
        let by_name = Request::ListHolders { volume, path: vec![name("f")] };
        let request = if by_path { by_name } else { list(volume, InodeId(0)) };
        let inspection = begin(&mut world, Caller::Admin, SessionId::NONE, request);
        let Ok(Response::Renewed { events, wanted, .. }) = world.take(pending).expect("woken").result else { panic!() };
        let [(number, Event::RecordLocks)] = events[..] else { panic!("{events:?}") };
        assert_eq!(wanted, []);
        world.query(holder, Query::LocksRecorded { number: number - 1 }).unwrap();
        world.mutate(holder, Mutation::SetLock { inode: f, lock: LOCK }).unwrap();
        assert!(world.answer(inspection).is_none(), "the confirmation was for an earlier inspection");
        world.query(holder, Query::LocksRecorded { number }).unwrap();
        let held = held(&mut world, inspection);
        assert!(held.contains(&(f, holder, LOCKED)) && held.iter().all(|(inode, ..)| *inode == f), "{held:?}");
        assert_eq!(world.query(holder, Query::ListLeases), Ok(Outcome::Leases(vec![f])));
    }
}

#[test]
fn an_inspection_names_a_holder_that_does_not_report_and_does_not_fence_it() {
    let (mut world, holder, volume, f) = leased();
    world.mutate(holder, Mutation::SetLock { inode: f, lock: LOCK }).unwrap();
    let expected = [(InodeId(0), holder, Holding::Delegated), (f, holder, LOCKED)];
    let inspection = begin(&mut world, Caller::Admin, SessionId::NONE, list(volume, InodeId(0)));
    assert!(world.answer(inspection).is_none());
    world.run(ticks(Duration::from_secs(1)));
    assert_eq!(held(&mut world, inspection), expected);
    // Neither a later page nor a silent holder is waited for.
    let inspection = begin(&mut world, Caller::Admin, SessionId::NONE, list(volume, f));
    assert_eq!(held(&mut world, inspection), []);
    world.run(ticks(Duration::from_secs(15)));
    let inspection = begin(&mut world, Caller::Admin, SessionId::NONE, list(volume, InodeId(0)));
    assert_eq!(held(&mut world, inspection), expected);
    world.run(ticks(Duration::from_secs(3)));
    assert_eq!(world.query(holder, Query::ListLeases), Ok(Outcome::Leases(vec![f])));
}

#[test]
fn a_deposed_leader_refuses_a_waiting_inspection() {
    let (mut world, _, volume, _) = leased();
    let inspection = begin(&mut world, Caller::Admin, SessionId::NONE, list(volume, InodeId(0)));
    world.step(world.leader(VOLUMES).unwrap(), crate::api::Input::Leave);
    world.run(10);
    let result = world.take(inspection).expect("answered").result;
    assert!(matches!(result, Err(MetadataError::NotLeader { .. })), "{result:?}");
}
