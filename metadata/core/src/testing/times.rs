//! Tests of the recovery of modification times after a session's end.

use super::sessions::two_sessions;
use super::{World, envelope};
use crate::api::{Caller, ticks};
use crate::command::VolumesCommand;
use holdfast_types::{Generation, InodeId, Sequence, SessionId, ShardId, Timestamp};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{MetadataError, Request};
use holdfast_wire::namespace::{MTIME_UNCHANGED, Mutation, NewNode, Query, SetAttributes, SetTime};
use holdfast_wire::overwrites::Declaration;
use std::time::Duration;

const SET_BY_PROGRAM: Timestamp = Timestamp { seconds: 1_000, nanos: 0 };

/// Two mounts, and a file of one byte that the writer has declared.
struct Hosts {
    world: World,
    writer: SessionId,
    other: SessionId,
    file: InodeId,
}

impl Hosts {
    fn new(servers: u64) -> Self {
        let mut world = World::formed(servers, 3);
        let (writer, other) = two_sessions(&mut world);
        let file = world.create(writer, InodeId::ROOT, "file", NewNode::File).inode;
        let mut hosts = Self { world, writer, other, file };
        hosts.set(SetAttributes { size: Some(1), ..SetAttributes::default() });
        let first = hosts.world.sequence(writer);
        hosts.mutate(Mutation::Declare(Declaration { added: vec![(file, first)], withdrawn: Vec::new() }));
        hosts.world.last_change = first;
        hosts
    }

    fn mutate(&mut self, mutation: Mutation) {
        self.world.mutate(self.writer, mutation).unwrap();
    }

    fn set(&mut self, set: SetAttributes) {
        self.mutate(Mutation::SetAttributes { inode: self.file, set });
    }

    fn set_mtime(&mut self, mtime: Timestamp) {
        self.set(SetAttributes { mtime: Some(SetTime::At(mtime)), ..SetAttributes::default() });
    }

    fn commit(&mut self, mtime: Timestamp) {
        let (inode, generation) = (self.file, Generation(1));
        let (release, clear_set_ids, sparse) = (false, false, false);
        self.mutate(Mutation::CommitSize { inode, generation, size: 1, mtime, release, clear_set_ids, sparse });
    }

    fn withdrawal(&self) -> Mutation {
        Mutation::Declare(Declaration { added: Vec::new(), withdrawn: vec![self.file] })
    }

    /// Lets storage apply one more overwrite.
    fn overwrite(&mut self) {
        self.world.last_change = self.world.sequence(self.writer);
    }

    fn leader(&self) -> u64 {
        self.world.leader(ShardId::VOLUMES).unwrap()
    }

    fn times(&mut self, session: SessionId) -> [Timestamp; 2] {
        let file = self.world.attributes(session, self.file);
        [file.mtime, file.ctime]
    }

    fn end(&mut self, reason: EndReason) {
        let (leader, writer) = (self.leader(), self.writer);
        self.world.command(leader, VolumesCommand::End { sessions: vec![(writer, reason)] });
        self.world
            .until("it is released", |world| !world.core(leader).volumes.machine.sessions().contains_key(&writer));
    }

    /// The times that the other host finds once they are recovered.
    fn recovered_times(&mut self) -> [Timestamp; 2] {
        self.world.until("the times are known", |world| {
            world.leader(ShardId::VOLUMES).is_some_and(|id| world.core(id).volumes.machine.untimed().is_empty())
        });
        self.world.check();
        self.times(self.other)
    }

    /// Fences the writer, and returns whether that has changed each of the times.
    fn fence_changes_times(&mut self) -> [bool; 2] {
        let before = self.times(self.writer);
        self.end(EndReason::Fenced);
        let after = self.recovered_times();
        [0, 1].map(|at| after[at] != before[at])
    }

    fn questions(&self) -> usize {
        self.world.chunks.iter().filter(|request| matches!(request.op, ChunkOp::LastChange { .. })).count()
    }
}

#[test]
fn a_fence_advances_the_times_only_if_storage_has_an_uncovered_change() {
    type Steps = fn(&mut Hosts);
    let cases: [(&str, Steps, bool); 9] = [
        ("stored", |_| {}, true),
        ("only declared", |hosts| hosts.world.last_change = Sequence(0), false),
        ("committed", |hosts| hosts.commit(SET_BY_PROGRAM), false),
        ("committed without a time", |hosts| hosts.commit(MTIME_UNCHANGED), true),
        ("time set", |hosts| hosts.set_mtime(SET_BY_PROGRAM), false),
        ("mode set", |hosts| hosts.set(SetAttributes { mode: Some(0o600), ..SetAttributes::default() }), true),
        ("withdrawn", |hosts| hosts.mutate(hosts.withdrawal()), false),
        (
            "stored after a commit",
            |hosts| {
                hosts.commit(SET_BY_PROGRAM);
                hosts.overwrite();
            },
            true,
        ),
        (
            "stored after a time in the future was set",
            |hosts| {
                hosts.set_mtime(Timestamp { seconds: 1 << 40, nanos: 0 });
                hosts.overwrite();
            },
            true,
        ),
    ];
    for (case, steps, is_advanced) in cases {
        let mut hosts = Hosts::new(1);
        steps(&mut hosts);
        assert_eq!(hosts.fence_changes_times(), [is_advanced; 2], "{case}");
    }
}

#[test]
fn a_late_withdrawal_leaves_a_file_that_was_declared_again() {
    let mut hosts = Hosts::new(1);
    let late = hosts.world.mutation(hosts.writer, hosts.withdrawal());
    let again = Declaration { added: vec![(hosts.file, hosts.world.last_change)], withdrawn: Vec::new() };
    let mut again = hosts.world.mutation(hosts.writer, Mutation::Declare(again));
    again.answered_below = late.answered_below;
    for envelope in [again, late] {
        hosts.world.call_as(Caller::Client, envelope).result.unwrap();
    }
    assert_eq!(hosts.fence_changes_times(), [true; 2]);
}

#[test]
fn an_unmount_asks_storage_nothing() {
    let mut hosts = Hosts::new(1);
    hosts.end(EndReason::Detached);
    hosts.recovered_times();
    assert_eq!(hosts.questions(), 0);
}

#[test]
fn a_file_is_hidden_until_its_times_are_known_also_under_a_new_leader() {
    let mut hosts = Hosts::new(3);
    let before = hosts.times(hosts.writer);
    hosts.world.chunks_stuck = true;
    hosts.end(EndReason::Fenced);
    hosts.world.run(ticks(Duration::from_secs(1)));
    assert_eq!(hosts.questions(), 1);
    let leader = hosts.leader();
    let stat = envelope(ShardId::VOLUMES, hosts.other, Request::Query(Query::GetAttributes { inode: hosts.file }));
    let asked = hosts.world.ask_as(leader, Caller::Client, stat);
    hosts.world.until("it is answered", |world| world.answer(asked).is_some());
    let result = hosts.world.take(asked).unwrap().result;
    assert!(matches!(result, Err(MetadataError::Unavailable { .. })), "{result:?}");

    hosts.world.crash(leader, 1);
    hosts.world.chunks_stuck = false;
    let after = hosts.recovered_times();
    assert!(after[0] > before[0] && after[1] > before[1], "{before:?} and {after:?}");
}

#[test]
fn a_file_that_was_removed_since_its_declaration_ends_its_recovery() {
    let mut hosts = Hosts::new(1);
    hosts.mutate(Mutation::Unlink { parent: InodeId::ROOT, name: super::name("file"), open: None });
    hosts.end(EndReason::Fenced);
    hosts.world.until("nothing is hidden", |world| world.core(1).volumes.machine.untimed().is_empty());
    assert_eq!(hosts.questions(), 0);
}

#[test]
fn a_recovered_time_waits_until_its_readers_have_dropped_the_old_one() {
    let mut hosts = Hosts::new(1);
    super::leases::renew(&mut hosts.world, hosts.other, 0);
    let before = hosts.times(hosts.other);
    hosts.end(EndReason::Fenced);
    hosts.world.run(4);
    assert_eq!(hosts.world.core(1).volumes.machine.untimed().len(), 1);
    let recalls = super::leases::renew(&mut hosts.world, hosts.other, 0);
    super::leases::renew(&mut hosts.world, hosts.other, recalls[0].0);
    assert_ne!(hosts.recovered_times(), before);
}

#[test]
fn a_snapshot_waits_until_the_times_are_known() {
    use super::snapshots::{begin, new_snapshot, obey};
    let mut hosts = Hosts::new(1);
    hosts.world.chunks_stuck = true;
    hosts.end(EndReason::Fenced);
    let Hosts { mut world, other, .. } = hosts;
    let volume = world.core(1).volumes.machine.sessions()[&other].volume;
    let new = new_snapshot(&mut world, volume, "first");
    let request = begin(&mut world, &new);
    for _ in 0..ticks(Duration::from_secs(1)) {
        obey(&mut world, other);
        world.run(1);
    }
    assert_eq!(world.answer(request), None);
}
