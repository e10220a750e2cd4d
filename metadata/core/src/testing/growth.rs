//! Tests of the announcement of file sizes: whom the leader tells, and when it holds the committer's answer.

use super::sessions::{renew, two_sessions};
use super::{World, envelope, outcome};
use crate::api::{Caller, ticks};
use crate::volumes::growth::{BACKGROUND_DELAY, HOLD_MAX};
use holdfast_types::{Generation, InodeId, LogIndex, SessionId, ShardId, Timestamp};
use holdfast_wire::growth::Growth;
use holdfast_wire::lease::{FileLease, FileUse, TurnTerms};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query, SetAttributes};
use holdfast_wire::open::Access;
use std::time::Duration;

const VOLUMES: ShardId = ShardId::VOLUMES;
const PATIENCE: Duration = Duration::from_secs(10);

/// A file that `writer` extends while `watcher` has it open and asks for announcements.
struct Shared {
    world: World,
    writer: SessionId,
    watcher: SessionId,
    file: InodeId,
    /// The watcher's request.
    request: u64,
}

impl Shared {
    fn new(access: Access) -> Self {
        let mut world = World::formed(3, 3);
        let (writer, watcher) = two_sessions(&mut world);
        world.answering.extend([writer, watcher]);
        let file = world.create(writer, InodeId::ROOT, "f", NewNode::File).inode;
        let mut shared = Self { world, writer, watcher, file, request: 0 };
        shared.confirm(LogIndex(0));
        for (session, access) in [(writer, Access::Write), (watcher, access)] {
            shared.world.mutate(session, Mutation::Open { inode: file, access }).unwrap();
            shared.world.return_all();
        }
        // The read leases that came with those answers expire.
        shared.world.run(ticks(Duration::from_secs(5)));
        shared
    }

    /// Sends a mutation, and lets the servers do all that takes no time.
    fn begin(&mut self, session: SessionId, mutation: Mutation) -> u64 {
        let (leader, envelope) = (self.world.leader(VOLUMES).unwrap(), self.world.mutation(session, mutation));
        let request = self.world.ask_until(leader, Caller::Client, envelope, PATIENCE);
        self.world.deliver();
        request
    }

    fn confirm(&mut self, seen: LogIndex) {
        let (leader, query) = (self.world.leader(VOLUMES).unwrap(), Request::Query(Query::AwaitGrowth { seen }));
        self.request = self.world.ask_until(leader, Caller::Client, envelope(VOLUMES, self.watcher, query), PATIENCE);
        self.world.deliver();
    }

    fn reserve(&mut self, session: SessionId, bound: u64) -> u64 {
        self.begin(session, Mutation::Reserve { inode: self.file, generation: Generation(1), bound, least: bound })
    }

    fn commit(&mut self, size: u64) -> u64 {
        let (inode, generation, mtime) = (self.file, Generation(1), Timestamp::default());
        let commit =
            Mutation::CommitSize { inode, generation, size, mtime, release: true, clear_set_ids: false, sparse: false };
        self.begin(self.writer, commit)
    }

    fn append(&mut self, size: u64) -> u64 {
        self.reserve(self.writer, size);
        self.commit(size)
    }

    fn resize(&mut self, size: u64) -> u64 {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        self.begin(self.writer, Mutation::SetAttributes { inode: self.file, set })
    }

    fn is_answered(&self, request: u64) -> bool {
        self.world.answer(request).inspect(|answer| assert!(answer.result.is_ok(), "{answer:?}")).is_some()
    }

    /// Takes the announcement, which must name this size. Returns the index that confirms it.
    fn announced(&mut self, size: u64) -> LogIndex {
        match self.world.take(self.request).map(outcome) {
            Some(Ok(Outcome::Grown(Growth { through, sizes }))) if sizes == [(self.file, size)] => through,
            other => panic!("size {size} is not announced: {other:?}"),
        }
    }
}

#[test]
fn growth_is_answered_once_the_other_writer_has_the_size() {
    let mut shared = Shared::new(Access::Write);
    for (size, grow) in [(10, Shared::append as fn(&mut Shared, u64) -> u64), (20, Shared::resize)] {
        let growth = grow(&mut shared, size);
        let through = shared.announced(size);
        shared.confirm(LogIndex(through.0 - 1));
        assert_eq!(shared.announced(size), through, "an announcement that was lost is repeated");
        assert!(!shared.is_answered(growth));
        shared.confirm(through);
        assert!(shared.is_answered(growth));
    }
}

#[test]
fn a_silent_writer_delays_one_append() {
    let mut shared = Shared::new(Access::Write);
    let first = shared.append(10);
    shared.world.run(ticks(HOLD_MAX) - 1);
    assert!(!shared.is_answered(first));
    shared.world.run(1);
    let second = shared.append(20);
    assert!(shared.is_answered(first) && shared.is_answered(second));

    shared.announced(10);
    shared.confirm(LogIndex(0));
    let third = shared.append(30);
    assert!(shared.is_answered(third), "a request that confirms nothing shows no progress");

    let through = shared.announced(20);
    shared.confirm(through);
    let fourth = shared.append(40);
    assert!(!shared.is_answered(fourth), "it is awaited again once it has caught up");
    shared.announced(40);
}

#[test]
fn hosts_that_append_at_once_do_not_wait_for_announcements() {
    let mut shared = Shared::new(Access::Write);
    shared.reserve(shared.writer, 10);
    let waiting = shared.reserve(shared.watcher, 20);
    assert!(!shared.is_answered(waiting));
    let commit = shared.commit(10);
    assert!(shared.is_answered(commit) && !shared.is_answered(shared.request));
    shared.world.run(ticks(BACKGROUND_DELAY));
    shared.announced(10);
}

#[test]
fn every_change_is_answered_once_a_reader_has_confirmed_it() {
    let mut shared = Shared::new(Access::Read);
    let append = Shared::append as fn(&mut Shared, u64) -> u64;
    for (size, change) in [(10, append), (10, Shared::commit), (5, Shared::resize), (0, Shared::resize)] {
        let request = change(&mut shared, size);
        let through = shared.announced(size);
        assert!(!shared.is_answered(request));
        shared.confirm(through);
        assert!(shared.is_answered(request) && !shared.is_answered(shared.request));
    }
}

#[test]
fn a_reader_that_finds_the_new_leader_late_learns_what_it_has_missed() {
    let mut shared = Shared::new(Access::Read);
    let old = shared.world.leader(VOLUMES).unwrap();
    shared.world.crash(old, 1);
    shared.world.until("a new leader", |world| world.leader(VOLUMES).is_some());
    shared.world.run(ticks(Duration::from_secs(5)));
    let append = shared.append(10);
    assert!(shared.is_answered(append), "a session that has not asked is not awaited");
    shared.confirm(LogIndex(0));
    shared.announced(10);
}

#[test]
fn a_truncation_waits_for_the_append_of_another_host() {
    for (size, is_writer_alive) in [(0, true), (50, true), (500, true), (50, false)] {
        let mut shared = Shared::new(Access::Write);
        shared.reserve(shared.writer, 100);
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        let truncation = Mutation::SetAttributes { inode: shared.file, set };
        let request = shared.begin(shared.watcher, truncation.clone());
        shared.world.run(ticks(Duration::from_secs(1)));
        assert!(!shared.is_answered(request), "the append may still land at the old size");
        if is_writer_alive {
            shared.commit(100);
            shared.world.until("it is truncated", |world| world.answer(request).is_some());
            assert!(shared.is_answered(request));
        } else {
            shared.world.answering.clear();
            shared.world.until("the silent writer is fenced", |world| {
                renew(world, shared.watcher, 0).unwrap();
                world.mutate(shared.watcher, truncation.clone()).is_ok()
            });
        }
        assert_eq!(shared.world.attributes(shared.watcher, shared.file).size, size);
        shared.world.check();
    }
}

#[test]
fn a_new_leader_announces_what_a_writer_may_have_missed() {
    let mut shared = Shared::new(Access::Write);
    let old = shared.world.leader(VOLUMES).unwrap();
    shared.append(10);
    shared.announced(10);
    shared.world.crash(old, 1);
    shared.world.until("a new leader", |world| world.leader(VOLUMES).is_some());
    shared.world.run(4);
    shared.confirm(LogIndex(0));
    shared.announced(10);
}

#[test]
fn a_request_ends_before_its_deadline_and_with_its_session() {
    let mut shared = Shared::new(Access::Write);
    shared.confirm(LogIndex(0));
    shared.world.run(ticks(PATIENCE) - 1);
    assert_eq!(shared.world.take(shared.request).map(outcome), Some(Ok(Outcome::Grown(Growth::default()))));
    shared.world.call(VOLUMES, shared.watcher, Request::Detach).unwrap();
    shared.confirm(LogIndex(0));
    let refusal = shared.world.take(shared.request).map(outcome);
    assert!(matches!(refusal, Some(Err(MetadataError::SessionEnded { .. }))), "{refusal:?}");
}

#[test]
fn a_deposed_leader_does_not_end_a_session_that_its_successor_has_admitted() {
    let mut world = World::formed(3, 3);
    let old = world.leader(VOLUMES).unwrap();
    let (session, _) = world.open(Default::default());
    world.isolated.insert(old);
    let query = envelope(VOLUMES, session, Request::Query(Query::AwaitGrowth { seen: LogIndex(0) }));
    let request = world.ask_until(old, Caller::Client, query, PATIENCE);
    world.until("it answers", |world| world.answer(request).is_some());
    let refusal = world.take(request).map(outcome);
    assert!(matches!(refusal, Some(Err(MetadataError::NotLeader { .. }))), "{refusal:?}");
}

#[test]
fn a_turn_beside_a_reader_begins_once_its_pages_are_dropped_and_makes_its_reads_start_again() {
    let mut shared = Shared::new(Access::Read);
    let turn = shared.begin(shared.writer, Mutation::TakeTurn { inode: shared.file, end: None });
    assert!(shared.world.answer(turn).is_none() && shared.world.answer(shared.request).is_some());
    shared.confirm(LogIndex(u64::MAX));
    let granted = shared.world.take(turn).expect("answered").result;
    assert!(matches!(granted, Ok(Response::Outcome(Outcome::Turn { attributes })) if attributes.cuts == 1));

    let leader = shared.world.leader(VOLUMES).unwrap();
    let query = envelope(VOLUMES, shared.watcher, Request::Query(Query::GetAttributes { inode: shared.file }));
    let read = shared.world.ask_until(leader, Caller::Client, query, PATIENCE);
    let commit = shared.append(100);
    assert!(shared.world.answer(read).is_none(), "it waits for the release");
    assert!(shared.world.answer(commit).is_some(), "a waiting read may keep its mount from confirming");
    shared.world.check();
}

#[test]
fn no_turn_at_a_whole_file_is_granted_beside_a_writer_or_a_read_that_may_have_started_again() {
    let asks: fn(InodeId) -> Query = |inode| Query::GetAttributes { inode };
    let cases = [
        (Access::Read, asks, true),
        (Access::Read, |inode| Query::Reread { inode }, false),
        (Access::Write, asks, false),
    ];
    for (access, query, is_granted) in cases {
        let mut shared = Shared::new(access);
        let inode = shared.file;
        shared.world.query(shared.watcher, query(inode)).unwrap();
        let turn = shared.begin(shared.writer, Mutation::TakeTurn { inode, end: None });
        shared.confirm(LogIndex(u64::MAX));
        shared.world.until("it is answered", |world| world.answer(turn).is_some());
        let answer = shared.world.take(turn).expect("answered").result;
        assert_eq!(matches!(answer, Ok(Response::Outcome(Outcome::Turn { .. }))), is_granted, "{answer:?}");
    }
}

fn take(inode: InodeId, usage: FileUse) -> Mutation {
    Mutation::TakeFile { inode, terms: TurnTerms { usage, is_contested: false } }
}

#[test]
fn a_commit_does_not_wait_for_a_host_that_waits_for_the_next_turn() {
    let mut shared = Shared::new(Access::Write);
    shared.world.mutate(shared.writer, take(shared.file, FileUse::Read)).unwrap();
    let commit = shared.append(100);
    assert!(!shared.is_answered(commit));
    let next = shared.begin(shared.watcher, take(shared.file, FileUse::Read));
    assert!(shared.is_answered(commit) && !shared.is_answered(next));
}

#[test]
fn a_reservation_without_a_turn_and_a_turn_exclude_each_other() {
    let mut shared = Shared::new(Access::Write);
    shared.reserve(shared.writer, 100);
    let turn = shared.begin(shared.watcher, take(shared.file, FileUse::Read));
    assert!(!shared.is_answered(turn));
    shared.commit(100);
    shared.world.until("the turn is granted", |world| world.answer(turn).is_some());
    let reserve = shared.reserve(shared.writer, 200);
    assert!(!shared.is_answered(reserve));
}

#[test]
fn a_read_that_has_started_again_keeps_a_turn_from_buffering_overwrites() {
    for (is_reread, granted, cuts) in [(false, FileUse::Buffer, 1), (true, FileUse::Change, 0)] {
        let mut shared = Shared::new(Access::Read);
        let inode = shared.file;
        if is_reread {
            shared.world.query(shared.watcher, Query::Reread { inode }).unwrap();
        }
        let answer = shared.world.mutate(shared.writer, take(inode, FileUse::Buffer)).unwrap();
        let Outcome::FileTaken { attributes, lease: FileLease::Turn { terms, has_other_writers }, .. } = answer else {
            panic!("{answer:?}")
        };
        assert_eq!((terms.usage, attributes.cuts, has_other_writers), (granted, cuts, false));
    }
}
