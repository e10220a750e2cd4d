//! Tests of the guards of running programs and of shared memory.

use super::sessions::{renew, two_sessions};
use super::{World, envelope};
use crate::api::{Caller, ticks};
use bytes::Bytes;
use holdfast_types::limits::SESSION_TTL;
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::{GUARD_WAIT_MIN, Guard, Intent};
use holdfast_wire::lease::{FileUse, TurnTerms};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query, SetAttributes, XattrMode};
use holdfast_wire::open::{Access, HELD_BY_XATTR, OPEN_WAIT_XATTR, OPEN_XATTR, WAL_INDEX_XATTR};
use std::time::Duration;

const WRITE: Intent = Intent::Open(Access::Write);
const PAGE: ByteRange = ByteRange { start: 4096, end: 8192 };

fn world() -> (World, SessionId, SessionId, InodeId) {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let inode = world.create(first, InodeId::ROOT, "f", NewNode::File).inode;
    (world, first, second, inode)
}

fn guard(inode: InodeId, guard: Option<Guard>) -> Mutation {
    Mutation::Guard { inode, guard, is_running: false }
}

/// Whether a session may do something with a file. It closes the file again.
fn may(world: &mut World, session: SessionId, inode: InodeId, intent: Intent) -> bool {
    let lock = |kind| Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind };
    let mutation = match intent {
        Intent::Open(access) => Mutation::Open { inode, access },
        Intent::Execute => guard(inode, Some(Guard::Program)),
        Intent::Lock => Mutation::SetLock { inode, lock: lock(Some(LockKind::Shared)) },
        Intent::Pages(_) => unreachable!("a mount decides that itself"),
    };
    let is_allowed = match world.mutate(session, mutation) {
        Ok(Outcome::OpenElsewhere { .. }) | Err(MetadataError::Namespace(NamespaceError::Busy)) => false,
        Ok(_) => true,
        Err(error) => panic!("{error}"),
    };
    world.mutate(session, Mutation::SetLock { inode, lock: lock(None) }).unwrap();
    world.mutate(session, Mutation::Close { inode, keep_reading: false }).unwrap();
    is_allowed
}

/// Waits as `session`, while the sessions in `alive` renew. Returns the answer and how long it took.
fn wait(
    world: &mut World,
    session: SessionId,
    query: Query,
    alive: &[SessionId],
) -> (Result<Response, MetadataError>, Duration) {
    let (leader, begun) = (world.leader(ShardId::VOLUMES).unwrap(), world.now);
    let request = envelope(ShardId::VOLUMES, session, Request::Query(query));
    let waiting = world.ask_until(leader, Caller::Client, request, Duration::from_secs(60));
    while world.answer(waiting).is_none() {
        world.run(ticks(Duration::from_millis(200)));
        alive.iter().for_each(|session| drop(renew(world, *session, 1).unwrap()));
    }
    (world.take(waiting).unwrap().result, world.now.since(begun))
}

#[test]
fn a_guard_keeps_out_exactly_what_would_disturb_it() {
    let intents = [Intent::Open(Access::Read), WRITE, Intent::Execute, Intent::Lock];
    let cases = [
        (Access::Read, Some(Guard::Program), [true, false, true, true]),
        (Access::Write, None, [true, true, false, true]),
        (Access::Write, Some(Guard::Overwrites), [true, true, false, true]),
        (Access::Write, Some(Guard::SharedMemory), [true, false, false, false]),
        (Access::Write, Some(Guard::Pages(vec![PAGE])), [true, false, false, false]),
    ];
    for (access, held, expected) in cases {
        let (mut world, first, second, inode) = world();
        world.mutate(first, Mutation::Open { inode, access }).unwrap();
        world.return_all();
        assert_eq!(world.mutate(first, guard(inode, held.clone())), Ok(Outcome::Done));
        assert_eq!(intents.map(|intent| may(&mut world, second, inode, intent)), expected, "{held:?}");
        let cut = Mutation::SetAttributes { inode, set: SetAttributes { size: Some(0), ..Default::default() } };
        world.answering.insert(first);
        assert_eq!(world.mutate(second, cut).is_ok(), matches!(held, None | Some(Guard::Overwrites)));
        world.check();
        world.mutate(first, Mutation::Close { inode, keep_reading: false }).unwrap();
        world.mutate(first, Mutation::Open { inode, access: Access::Read }).unwrap();
        assert_eq!(intents.map(|intent| may(&mut world, second, inode, intent)), [true; 4], "it ends with the open");
    }
}

#[test]
fn a_session_that_honors_page_guards_is_refused_only_those_pages() {
    let (mut world, first, second, inode) = world();
    world.mutate(first, Mutation::Open { inode, access: Access::Write }).unwrap();
    world.return_all();
    world.mutate(first, guard(inode, Some(Guard::Pages(vec![PAGE])))).unwrap();
    world.mutate(second, Mutation::HonorPageGuards).unwrap();
    assert!(may(&mut world, second, inode, WRITE) && may(&mut world, second, inode, Intent::Lock));

    world.mutate(second, Mutation::Open { inode, access: Access::Write }).unwrap();
    let terms = TurnTerms { usage: FileUse::Read, is_contested: false };
    let taken = world.mutate(second, Mutation::TakeFile { inode, terms });
    assert!(matches!(&taken, Ok(Outcome::FileTaken { guarded, .. }) if *guarded == [PAGE]), "{taken:?}");
    let query = |pages| Query::AwaitAccess { inode, intent: Intent::Pages(pages), waited_ms: 0 };
    assert_eq!(world.query(second, query(ByteRange::new(0, 4096))), Ok(Outcome::Done));
    let (answer, waited) = wait(&mut world, second, query(PAGE), &[first, second]);
    assert_eq!((answer, waited.as_secs()), (Err(NamespaceError::Busy.into()), 5));

    let request = envelope(ShardId::VOLUMES, second, Request::Query(query(PAGE)));
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let waiting = world.ask_until(leader, Caller::Client, request, Duration::from_secs(60));
    world.run(2);
    renew(&mut world, first, 1).unwrap();
    while world.answer(waiting).is_none() {
        world.run(ticks(Duration::from_millis(200)));
        renew(&mut world, second, 1).unwrap();
    }
    let answer = world.take(waiting).unwrap().result;
    assert_eq!(answer, Ok(Response::Outcome(Outcome::Done)), "a holder that dies during the wait is fenced");
    world.check();
}

#[test]
fn only_a_reader_may_share_the_whole_of_another_hosts_shared_memory() {
    for access in [Access::Read, Access::Write] {
        let (mut world, first, second, inode) = world();
        world.mutate(second, Mutation::Open { inode, access }).unwrap();
        world.return_all();
        assert_eq!(world.mutate(first, guard(inode, Some(Guard::SharedMemory))), Ok(Outcome::Done));
        let granted = [LockKind::Exclusive, LockKind::Shared].map(|kind| {
            let lock =
                Lock { space: LockSpace::Whole, owner: 1, pid: 1, start: 0, end: i64::MAX as u64, kind: Some(kind) };
            world.mutate(second, Mutation::SetLock { inode, lock }).is_ok()
        });
        assert_eq!(granted, [false, access == Access::Read]);
    }
}

#[test]
fn a_guard_survives_a_leader_and_ends_when_it_is_cleared() {
    let (mut world, first, second, inode) = world();
    world.mutate(first, guard(inode, Some(Guard::Program))).unwrap();
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.crash(leader, 1);
    world.until("a new leader", |world| world.leader(ShardId::VOLUMES).is_some());
    assert!(!may(&mut world, second, inode, WRITE));
    world.mutate(first, guard(inode, None)).unwrap();
    assert!(may(&mut world, second, inode, WRITE));
}

#[test]
fn only_one_session_gets_shared_memory_unless_the_policy_is_shared() {
    let (mut world, first, second, inode) = world();
    let shared_memory = || guard(inode, Some(Guard::SharedMemory));
    assert_eq!(world.mutate(first, shared_memory()), Ok(Outcome::Done));
    assert_eq!(world.mutate(second, shared_memory()), Ok(Outcome::OpenElsewhere { inode, holder: first }));
    let (name, value) = (Bytes::from_static(OPEN_XATTR), Bytes::from_static(b"shared"));
    world.mutate(second, Mutation::SetXattr { inode, name, value, mode: XattrMode::Set }).unwrap();
    assert!(may(&mut world, second, inode, WRITE) && may(&mut world, second, inode, Intent::Lock));
}

#[test]
fn a_live_program_refuses_a_writer_and_a_dead_one_is_fenced() {
    let (mut world, first, second, inode) = world();
    world.mutate(first, guard(inode, Some(Guard::Program))).unwrap();
    let query = || Query::AwaitAccess { inode, intent: WRITE, waited_ms: 0 };
    let (answer, waited) = wait(&mut world, second, query(), &[first, second]);
    assert_eq!(answer, Err(NamespaceError::TextBusy.into()));
    assert!(waited >= GUARD_WAIT_MIN, "the program may have just ended");

    let of_old_mount = Query::AwaitOpen { inode, access: Access::Write, waited_ms: 0 };
    assert_eq!(wait(&mut world, second, of_old_mount, &[first, second]).0, Err(NamespaceError::Busy.into()));

    let (answer, waited) = wait(&mut world, second, query(), &[second]);
    assert_eq!(answer, Ok(Response::Outcome(Outcome::Done)));
    assert!(waited >= SESSION_TTL, "it might have lived");
    assert!(may(&mut world, second, inode, WRITE));
    world.check();
}

fn set(world: &mut World, session: SessionId, inode: InodeId, (name, value, mode): Setting) {
    let (name, value) = (Bytes::from_static(name), Bytes::from_static(value.as_bytes()));
    world.mutate(session, Mutation::SetXattr { inode, name, value, mode }).unwrap();
}

type Setting = (&'static [u8], &'static str, XattrMode);

#[test]
fn a_wait_on_a_directory_keeps_every_guard_and_replaces_the_default() {
    // What keeps the file on the first host: a guard, or the rule that a new or an old mount gives a WAL index.
    let holds = [
        (Some(Guard::SharedMemory), None, "uses it as shared memory", 1),
        (Some(Guard::Program), None, "runs it", 1),
        (None, Some((WAL_INDEX_XATTR, "", XattrMode::Create)), "has it open", 0),
        (None, Some((OPEN_XATTR, "exclusive", XattrMode::Create)), "has it open", 0),
    ];
    for (held, setting, usage, least) in holds {
        let default = if setting.is_some_and(|(name, ..)| name == OPEN_XATTR) { 0 } else { 5 };
        for (chosen, seconds) in [(None, default), (Some("0"), least), (Some("2"), 2)] {
            let (mut world, first, second, _) = world();
            if let Some(chosen) = chosen {
                set(&mut world, first, InodeId::ROOT, (OPEN_WAIT_XATTR, chosen, XattrMode::Set));
            }
            let inode = world.create(first, InodeId::ROOT, "g", NewNode::File).inode;
            if let Some(setting) = setting {
                set(&mut world, first, inode, setting);
            }
            world.mutate(first, Mutation::Open { inode, access: Access::Read }).unwrap();
            world.mutate(first, guard(inode, held.clone())).unwrap();
            assert!(!may(&mut world, second, inode, WRITE), "{usage}, {chosen:?}");
            let query = Query::AwaitAccess { inode, intent: WRITE, waited_ms: 0 };
            let (answer, waited) = wait(&mut world, second, query, &[first, second]);
            assert_eq!((answer.is_err(), waited.as_secs()), (true, seconds), "{usage}, {chosen:?}");
            let named = world.query(second, Query::GetXattr { inode, name: Bytes::from_static(HELD_BY_XATTR) });
            let expected = format!("(session {}) {usage}", first.0);
            assert!(matches!(&named, Ok(Outcome::Bytes(text)) if text.ends_with(expected.as_bytes())), "{named:?}");
        }
    }
}

#[test]
fn a_wal_index_that_was_set_to_shared_stays_shared_whatever_its_wait() {
    let (mut world, first, second, inode) = world();
    set(&mut world, first, inode, (OPEN_XATTR, "shared", XattrMode::Set));
    set(&mut world, first, inode, (OPEN_WAIT_XATTR, "3", XattrMode::Set));
    set(&mut world, first, inode, (WAL_INDEX_XATTR, "", XattrMode::Create));
    world.mutate(first, guard(inode, Some(Guard::SharedMemory))).unwrap();
    assert!(may(&mut world, second, inode, WRITE));
}

#[test]
fn a_lock_of_another_hosts_shared_memory_gets_only_the_shortest_wait() {
    let (mut world, first, second, inode) = world();
    world.mutate(first, guard(inode, Some(Guard::SharedMemory))).unwrap();
    let query = Query::AwaitAccess { inode, intent: Intent::Lock, waited_ms: 0 };
    let (answer, waited) = wait(&mut world, second, query, &[first, second]);
    assert_eq!((answer, waited.as_secs()), (Err(NamespaceError::Busy.into()), GUARD_WAIT_MIN.as_secs()));
}
