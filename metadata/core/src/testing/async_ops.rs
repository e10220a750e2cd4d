//! Tests of asynchronous directory operations: they commit as predicted, and only under a volume lease.

use super::sessions::two_sessions;
use super::{World, create, envelope, name, outcome};
use crate::api::Caller;
use holdfast_types::{Generation, InodeId, SessionId, ShardId, Timestamp};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, AsyncOp, BOUND_FIRST, NUMBERS_MARGIN, NUMBERS_MAX, created};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{
    Mutation, NamespaceError, NewNode, Outcome, Query, RenameMode, SetAttributes, SetTime, SizeCommit, XattrMode,
};
use holdfast_wire::open::Access;
use holdfast_wire::volume::Limits;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;

fn numbers(world: &mut World, session: SessionId) -> (u64, u32) {
    match world.mutate(session, Mutation::TakeNumbers { count: 10 * NUMBERS_MAX }) {
        Ok(Outcome::Numbers { first, count }) => (first.0, count),
        other => panic!("{other:?}"),
    }
}

fn change(inode: u64, second: i64, mutation: Mutation) -> AsyncOp {
    AsyncOp { stamp: Timestamp { seconds: 2_000_000_000 + second, nanos: 5 }, inode: InodeId(inode), mutation }
}

fn make(world: &mut World, session: SessionId, changes: Vec<AsyncOp>) -> Vec<(u32, NamespaceError)> {
    match world.mutate(session, Mutation::AsyncOps { first: 1, changes }) {
        Ok(Outcome::AsyncOps { refused, limited: false }) => refused,
        other => panic!("{other:?}"),
    }
}

#[test]
fn async_changes_commit_as_predicted() {
    let mut world = World::formed(1, 3);
    let (session, holds_volume) = world.attach();
    assert!(holds_volume);
    let (first, count) = numbers(&mut world, session);
    assert_eq!(count, NUMBERS_MAX);
    let set = SetAttributes { mode: Some(0o2775), gid: Some(77), ..SetAttributes::default() };
    let shared = world.create(session, ROOT, "shared", NewNode::Directory).inode;
    world.mutate(session, Mutation::SetAttributes { inode: shared, set }).expect("set");
    let nodes = [
        NewNode::File,
        NewNode::Directory,
        NewNode::Symlink("to".into()),
        NewNode::Fifo,
        NewNode::Socket,
        NewNode::CharDevice(0x105),
        NewNode::BlockDevice(0x801),
    ];
    let mut wanted = Vec::new();
    for parent in [ROOT, shared] {
        let directory = world.attributes(session, parent);
        for (n, node) in (0..).zip(&nodes) {
            let inode = first + wanted.len() as u64;
            let text = format!("n{n}");
            let mutation = Mutation::Create {
                parent,
                name: name(&text),
                node: node.clone(),
                mode: 0o4777,
                umask: 0o027,
                uid: 11,
                gid: 12,
                exclusive: true,
                open: None,
            };
            let early = change(inode, n, mutation);
            wanted.push((created(&directory, &early).expect("a creation"), early));
        }
    }
    assert_eq!(make(&mut world, session, wanted.iter().map(|(_, early)| early.clone()).collect()), []);
    for (wanted, _) in wanted {
        assert_eq!(world.attributes(session, wanted.inode), wanted);
    }
    world.check();
}

#[test]
fn async_changes_apply_in_order_and_fail_independently() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let (first, _) = numbers(&mut world, session);
    let file = |text: &str, open| create(ROOT, text, NewNode::File, open);
    let rename = Mutation::Rename {
        from_parent: ROOT,
        from_name: name("a"),
        to_parent: ROOT,
        to_name: name("b"),
        mode: RenameMode::NoReplace,
        open: None,
    };
    let time = Timestamp { seconds: 5, nanos: 6 };
    let set = SetAttributes { mtime: Some(SetTime::At(time)), ..SetAttributes::default() };
    let changes = vec![
        change(first, 1, file("a", true)),
        change(0, 2, rename.clone()),
        change(first + 1, 3, file("b", false)),
        change(0, 4, Mutation::SetAttributes { inode: InodeId(first), set }),
        change(first, 5, file("c", false)),
        change(first + NUMBERS_MAX as u64, 6, file("d", false)),
    ];
    let refused = make(&mut world, session, changes);
    assert_eq!(refused, [(2, NamespaceError::Exists), (4, NamespaceError::Invalid), (5, NamespaceError::Invalid)]);
    let found = world.attributes(session, InodeId(first));
    assert_eq!((found.size_bound, found.mtime, found.ctime.seconds), (BOUND_FIRST, time, 2_000_000_004));
    let listed = world.query(session, Query::ReadDirectory { inode: ROOT, after: 0, limit: 10, plus: false });
    assert!(matches!(&listed, Ok(Outcome::Directory { entries, .. }) if entries.len() == 1), "{listed:?}");
    world.check();
}

#[test]
fn async_changes_need_a_write_lease_and_a_supported_kind() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let invalid = Err(MetadataError::Namespace(NamespaceError::Invalid));
    let early = |changes| Mutation::AsyncOps { first: 1, changes };
    let open = change(0, 1, Mutation::Open { inode: ROOT, access: Access::Read });
    assert_eq!(world.mutate(session, early(vec![open.clone()])), invalid);
    assert_eq!(world.mutate(session, early(vec![change(0, 1, early(vec![]))])), invalid);
    let removed = change(0, 1, Mutation::Unlink { parent: ROOT, name: name("a"), open: None });
    assert_eq!(world.mutate(session, early(vec![removed; ASYNC_BATCH_MAX + 1])), invalid);
    let mut world = World::formed(1, 3);
    let (session, _) = super::sessions::two_sessions(&mut world);
    let (first, _) = numbers(&mut world, session);
    let file = change(first, 1, create(ROOT, "a", NewNode::File, false));
    let refused = vec![(0, NamespaceError::Invalid)];
    assert_eq!(world.mutate(session, early(vec![file])), Ok(Outcome::AsyncOps { refused, limited: false }));
}

#[test]
fn async_links_and_xattrs_need_the_lease_of_their_inode() {
    let mut world = World::formed(1, 3);
    let (session, _) = two_sessions(&mut world);
    let inode = world.create(session, ROOT, "f", NewNode::File).inode;
    let changes = vec![
        change(0, 1, Mutation::Link { inode, parent: ROOT, name: name("g") }),
        change(0, 2, Mutation::SetXattr { inode, name: "user.a".into(), value: "b".into(), mode: XattrMode::Set }),
    ];
    for (leased, refusals) in [(ROOT, 2), (inode, 0)] {
        let inodes = vec![leased];
        assert_eq!(world.mutate(session, Mutation::Acquire { inodes: inodes.clone() }), Ok(Outcome::Leases(inodes)));
        assert_eq!(make(&mut world, session, changes.clone()).len(), refusals);
    }
    let found = world.attributes(session, inode);
    assert_eq!((found.links, found.xattrs, found.ctime), (2, true, changes[1].stamp));
    world.check();
}

#[test]
fn volume_near_its_limit_grants_no_async_changes() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    for (inodes, given) in [(NUMBERS_MARGIN + 1, NUMBERS_MAX), (NUMBERS_MARGIN, 0)] {
        let limits = Limits { bytes: None, inodes: Some(inodes) };
        let request = Request::LimitVolume { name: "main".into(), limits };
        let envelope = super::envelope(holdfast_types::ShardId::CLUSTER, SessionId::NONE, request);
        let answer = world.call_as(crate::api::Caller::Admin, envelope);
        assert!(matches!(answer.result, Ok(Response::Volume(_))));
        world.run(crate::api::ticks(std::time::Duration::from_secs(1)));
        assert_eq!(numbers(&mut world, session).1, given);
    }
}

#[test]
fn the_next_change_corrects_the_times_that_a_wrong_clock_has_left() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let (first, _) = numbers(&mut world, session);
    let now = world.attributes(session, ROOT).ctime;
    let wrong = change(first, 0, create(ROOT, "wrong", NewNode::Directory, false));
    assert!(wrong.stamp.is_far_ahead_of(now));
    let right = AsyncOp { stamp: now, ..change(first + 1, 0, create(ROOT, "right", NewNode::Directory, false)) };
    assert_eq!(make(&mut world, session, vec![wrong, right]), []);
    let root = world.attributes(session, ROOT);
    assert_eq!((root.mtime, root.ctime), (now, now));
    let set = SetAttributes { mode: Some(0o700), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode: InodeId(first), set }).unwrap();
    assert!(!world.attributes(session, InodeId(first)).ctime.is_far_ahead_of(now));
}

fn size_commit(inode: InodeId, size: u64) -> SizeCommit {
    let (generation, mtime) = (Generation(1), Timestamp::default());
    SizeCommit { inode, generation, size, mtime, release: true, clear_set_ids: false, sparse: false }
}

/// Creates files that have a size reservation.
fn reserved_files(world: &mut World, session: SessionId, count: u64) -> Vec<InodeId> {
    let (first, _) = numbers(world, session);
    let file = |n| change(first + n, 0, create(ROOT, &format!("f{n}"), NewNode::File, true));
    let changes: Vec<AsyncOp> = (0..count).map(file).collect();
    changes.chunks(ASYNC_BATCH_MAX).for_each(|batch| assert_eq!(make(world, session, batch.to_vec()), []));
    changes.iter().map(|change| change.inode).collect()
}

#[test]
fn a_refused_size_does_not_undo_its_batch() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let files = reserved_files(&mut world, session, 3);
    let sizes = files.iter().zip([10, BOUND_FIRST + 1, 30]).map(|(inode, size)| size_commit(*inode, size)).collect();
    let Ok(Outcome::SizesCommitted(results)) = world.mutate(session, Mutation::CommitSizes { sizes }) else {
        panic!("refused")
    };
    let answered: Vec<_> = results.into_iter().map(|result| result.map(|file| file.size)).collect();
    assert_eq!(answered, [Ok(10), Err(NamespaceError::Stale), Ok(30)]);
    let stored: Vec<_> =
        files.iter().map(|inode| world.attributes(session, *inode)).map(|file| (file.size, file.size_bound)).collect();
    assert_eq!(stored, [(10, 0), (0, BOUND_FIRST), (30, 0)]);
    world.check();
}

#[test]
fn a_size_commit_without_a_write_keeps_the_time() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let (inode, time) = (reserved_files(&mut world, session, 1)[0], Timestamp { seconds: 1000, nanos: 0 });
    let set = SetAttributes { mtime: Some(SetTime::At(time)), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode, set }).expect("set");
    let release = SizeCommit { mtime: holdfast_wire::namespace::MTIME_UNCHANGED, ..size_commit(inode, 0) };
    world.mutate(session, release.into()).expect("committed");
    let found = world.attributes(session, inode);
    assert_eq!((found.mtime, found.size_bound), (time, 0));
}

#[test]
fn a_backlog_of_purges_does_not_wait_for_ticks() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let count = ASYNC_BATCH_MAX as u64;
    reserved_files(&mut world, session, count);
    let unlink = |n| change(0, 1, Mutation::Unlink { parent: ROOT, name: name(&format!("f{n}")), open: None });
    assert_eq!(make(&mut world, session, (0..count).map(unlink).collect()), []);
    world.run(2);
    assert!(world.chunks.len() >= 192, "{} files were purged", world.chunks.len());
    world.until("all are purged", |world| world.chunks.len() as u64 == count);
    world.check();
}

#[test]
fn a_query_by_number_waits_only_for_a_create_that_may_be_uncommitted() {
    let mut world = World::formed(1, 3);
    let (creator, other) = two_sessions(&mut world);
    assert_eq!(world.mutate(creator, Mutation::Acquire { inodes: vec![ROOT] }), Ok(Outcome::Leases(vec![ROOT])));
    let (first, _) = numbers(&mut world, creator);
    let ask = |world: &mut World, inode| {
        let query = envelope(ShardId::VOLUMES, other, Request::Query(Query::GetAttributes { inode: InodeId(inode) }));
        let leader = world.leader(ShardId::VOLUMES).unwrap();
        let request = world.ask_until(leader, Caller::Client, query, Duration::from_secs(10));
        world.deliver();
        request
    };
    let stale = Some(Err(NamespaceError::Stale.into()));
    let new = ask(&mut world, first + 1);
    let never_used = ask(&mut world, first + 2);
    assert!(world.answer(new).is_none() && world.answer(never_used).is_none());

    assert_eq!(make(&mut world, creator, vec![change(first + 1, 0, create(ROOT, "f", NewNode::File, false))]), []);
    let passed = ask(&mut world, first);
    assert_eq!(world.take(passed).map(outcome), stale);
    world.mutate(creator, Mutation::Release { inodes: vec![(ROOT, None), (InodeId(first + 1), None)] }).unwrap();
    world.run(1);
    assert!(matches!(world.take(new).map(outcome), Some(Ok(Outcome::Attributes { .. }))));
    assert_eq!(world.take(never_used).map(outcome), stale);
}
