//! Tests of who must ask before it changes a file that another session holds, and of what a fenced holder then finds.

use super::sessions::{renew, two_sessions};
use super::{World, create, envelope, name, outcome};
use crate::api::{Caller, Input, ticks};
use crate::command::VolumesCommand;
use crate::tables::taking;
use holdfast_types::{Generation, InodeId, LogIndex, NodeId, SessionId, ShardId, Timestamp};
use holdfast_wire::build::Build;
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::footprint::{Contact, Footprint, LockName, ResumeRule, SharedLog};
use holdfast_wire::lease::{FileUse, Reservation, TurnTerms};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{ClientRecord, Envelope, Request};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query, RenameMode, SetAttributes};
use holdfast_wire::open::Access;
use holdfast_wire::replay::Regain;
use holdfast_wire::resume::{Claim, Resume};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const SECOND: u64 = ticks(Duration::from_secs(1));

/// Three mounts and a file. `old` has it open for writing without a lease, and is heard only when a test says so.
pub(super) struct Hosts {
    pub(super) world: World,
    pub(super) old: SessionId,
    pub(super) new: SessionId,
    pub(super) third: SessionId,
    file: InodeId,
    size: u64,
    pub(super) claim: Claim,
    pub(super) footprint: Footprint,
}

impl Hosts {
    pub(super) fn new() -> Self {
        Self::of(World::formed(1, 3))
    }

    /// In a cluster that a storage node of release 0.5.0 keeps at its level.
    fn at_level_5() -> Self {
        let mut world = World::new(1, 3, |_| {});
        for node in 1..=3 {
            world.step(1, Input::Connected { from: Caller::Storage(NodeId(node)), build: Build::RELEASE_0_5 });
        }
        Self::of(world.when_formed())
    }

    fn of(mut world: World) -> Self {
        let (old, new) = two_sessions(&mut world);
        let (third, _) = world.attach();
        let file = world.create(old, ROOT, "file", NewNode::File).inode;
        // The reader keeps the writer from a delegation.
        world.mutate(third, Mutation::Open { inode: file, access: Access::Read }).unwrap();
        world.mutate(old, open(file)).unwrap();
        world.mutate(third, close(file)).unwrap();
        let claim = Claim { previous: old, open: vec![(file, Access::Write)], ..Claim::default() };
        let mut hosts = Self { world, old, new, third, file, size: 0, claim, footprint: Footprint::default() };
        hosts.fall_silent(false);
        hosts
    }

    /// Gives the footprint the present moment as its last contact.
    fn fall_silent(&mut self, is_strict: bool) {
        let index = self.world.core(1).volumes.applied_index();
        self.footprint.contact = Contact { index, time: Timestamp::default() };
        self.footprint.extensions = Extensions::default().with(&ResumeRule { is_strict, mutated_at: LogIndex(0) });
    }

    pub(super) fn is_attached(&self, session: SessionId) -> bool {
        self.world.core(1).volumes.machine.sessions().contains_key(&session)
    }

    /// Lets time pass in which only the new and the third host renew.
    pub(super) fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for session in [self.new, self.third] {
                renew(&mut self.world, session, 0).unwrap();
            }
            self.world.run(SECOND);
        }
    }

    fn envelope(&mut self, session: SessionId, request: Request) -> Envelope {
        match request {
            Request::Mutate(mutation) => self.world.mutation(session, mutation),
            query => envelope(ShardId::VOLUMES, session, query),
        }
    }

    /// Repeats a request as a mount does, while the `live` sessions renew. Returns the whole seconds that it has waited.
    pub(super) fn send(&mut self, session: SessionId, request: impl Into<Asked>, live: &[SessionId]) -> u64 {
        let Asked(request) = request.into();
        for second in 0..30 {
            let envelope = self.envelope(session, request.clone());
            let asked = self.world.ask_until(1, Caller::Client, envelope, Duration::from_secs(1));
            self.world.deliver();
            for other in live.iter().chain([&session]) {
                renew(&mut self.world, *other, 0).unwrap();
            }
            self.world.until("it is answered", |world| world.answer(asked).is_some());
            if outcome(self.world.take(asked).unwrap()).is_ok_and(|outcome| outcome != Outcome::Aborted) {
                return second;
            }
            self.world.run(SECOND / 4);
        }
        panic!("{request:?} never succeeds");
    }

    /// Appends a byte. Returns the seconds that it has waited.
    fn append(&mut self, session: SessionId, live: &[SessionId]) -> u64 {
        self.size += 1;
        let (inode, generation, size) = (self.file, Generation(1), self.size);
        let end = Reservation { generation, bound: size, least: size };
        let mtime = Timestamp { seconds: size as i64, nanos: 0 };
        let commit =
            Mutation::CommitSize { inode, generation, size, mtime, release: true, clear_set_ids: false, sparse: false };
        self.send(session, Mutation::ReserveAppend { inode, end }, live) + self.send(session, commit, live)
    }

    /// Both hosts have the file open, and append in this order while all are live.
    fn append_in_turn(&mut self, order: &[SessionId]) {
        let live = [self.old, self.new];
        self.world.mutate(self.new, open(self.file)).unwrap();
        for session in order {
            assert_eq!(self.append(*session, &live), 0);
        }
        self.footprint.logs.push(SharedLog { inode: self.file, has_writers: true, commit: None });
    }

    /// Fences the old host as a reader of another file would.
    pub(super) fn fence(&mut self) {
        let old = self.old;
        self.world.command(1, VolumesCommand::End { sessions: vec![(old, EndReason::Displaced(Wanted::WriteLease))] });
        self.world.until("it is released", |world| !world.core(1).volumes.machine.sessions().contains_key(&old));
    }

    pub(super) fn resume(&mut self) -> Result<SessionId, String> {
        let client = ClientRecord::default();
        let (session, volume) = self.world.open(client.clone());
        let resume = Resume { volume, client, read_only: false, claim: self.claim.clone() };
        let request = Request::ResumeV2(Box::new(resume), Box::new(self.footprint.clone()));
        let result = self.world.call(ShardId::VOLUMES, session, request);
        self.world.check();
        result.map(|_| session).map_err(|error| error.to_string())
    }

    /// The request for the lease under which the old host replays its writes.
    fn replay(&self) -> Mutation {
        let (inodes, written) = (vec![self.file], vec![self.file]);
        let regain =
            Regain { origin: self.old, batch: None, inodes, if_volume_held: Vec::new(), entries: Vec::new(), written };
        Mutation::RegainShared(Box::new(regain), Box::new(self.footprint.clone()))
    }

    pub(super) fn assert_stays_out(&mut self, why: &str) {
        let refusal = self.resume().unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
}

pub(super) struct Asked(Request);

impl From<Mutation> for Asked {
    fn from(mutation: Mutation) -> Self {
        Self(Request::Mutate(mutation))
    }
}

impl From<Query> for Asked {
    fn from(query: Query) -> Self {
        Self(Request::Query(query))
    }
}

pub(super) fn open(inode: InodeId) -> Mutation {
    Mutation::Open { inode, access: Access::Write }
}

pub(super) fn close(inode: InodeId) -> Mutation {
    Mutation::Close { inode, keep_reading: false }
}

pub(super) fn make(text: &str) -> Mutation {
    create(ROOT, text, NewNode::File, false)
}

pub(super) fn unlink(text: &str) -> Mutation {
    Mutation::Unlink { parent: ROOT, name: name(text), open: None }
}

pub(super) fn rename(from: &str, to: &str) -> Mutation {
    let (from_name, to_name) = (name(from), name(to));
    Mutation::Rename { from_parent: ROOT, from_name, to_parent: ROOT, to_name, mode: RenameMode::Replace, open: None }
}

fn changes(inode: InodeId) -> [Request; 7] {
    let end = Reservation { generation: Generation(1), bound: 1, least: 1 };
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    [
        Request::Query(Query::Take { inode }),
        Request::Mutate(Mutation::reserve(inode, end)),
        Request::Mutate(Mutation::ReserveAppend { inode, end }),
        Request::Mutate(Mutation::SetAttributes { inode, set }),
        Request::Mutate(unlink("file")),
        Request::Mutate(rename("file", "moved")),
        Request::Mutate(rename("other", "file")),
    ]
}

#[test]
fn each_change_of_a_held_file_waits_for_the_holders_answer_or_its_fence() {
    for (number, is_live) in (0..7).flat_map(|number| [(number, true), (number, false)]) {
        let mut hosts = Hosts::new();
        let (old, new) = (hosts.old, hosts.new);
        hosts.world.mutate(new, make("other")).unwrap();
        assert_eq!(hosts.send(new, open(hosts.file), &[]), 0, "an open takes nothing");
        let change = Asked(changes(hosts.file)[number].clone());
        let waited = hosts.send(new, change, if is_live { std::slice::from_ref(&old) } else { &[] });
        assert_eq!((waited >= 10, hosts.is_attached(old)), (!is_live, is_live), "change {number} after {waited} s");
        if !is_live {
            // The last change also replaces a name that the old host has made.
            hosts.assert_stays_out(if number == 6 { "as a lock" } else { "which this mount held" });
        }
    }
}

#[test]
fn a_lock_holds_a_file_whose_open_is_not_reported_yet() {
    let mut hosts = Hosts::new();
    let (old, inode) = (hosts.old, hosts.file);
    let lock = Lock {
        space: LockSpace::Whole,
        owner: 1,
        pid: 1,
        start: 0,
        end: i64::MAX as u64,
        kind: Some(LockKind::Shared),
    };
    hosts.world.mutate(old, close(inode)).unwrap();
    hosts.world.mutate(old, Mutation::SetLock { inode, lock }).unwrap();
    // A delegation would let it write without asking.
    hosts.world.mutate(hosts.new, open(inode)).unwrap();
    assert!(hosts.send(hosts.new, Query::Take { inode }, &[]) >= 10);
}

#[test]
fn a_host_that_is_fenced_for_a_taking_stays_out_even_if_it_returns_first() {
    let mut hosts = Hosts::new();
    hosts.wait(9);
    let removal = hosts.world.mutation(hosts.new, unlink("file"));
    // The leader aborts the request before the fence, and the new host has yet to repeat it.
    hosts.world.ask_until(1, Caller::Client, removal, Duration::from_secs(1));
    hosts.wait(4);
    assert!(!hosts.is_attached(hosts.old));
    assert!(hosts.world.query(hosts.new, Query::Lookup { parent: ROOT, name: name("file") }).is_ok());
    hosts.assert_stays_out("which this mount held");
}

#[test]
fn a_holder_is_no_longer_heard_after_10_s_although_its_fence_waits_for_the_drift_margin() {
    for (ticks_more, is_heard) in [(SECOND - 2, true), (SECOND + 2, false)] {
        let mut hosts = Hosts::new();
        renew(&mut hosts.world, hosts.old, 0).unwrap();
        hosts.wait(9);
        let removal = hosts.world.mutation(hosts.new, unlink("file"));
        let asked = hosts.world.ask_until(1, Caller::Client, removal, Duration::from_secs(3));
        hosts.world.run(ticks_more);
        assert!(hosts.is_attached(hosts.old));
        assert_eq!(renew(&mut hosts.world, hosts.old, 0).is_ok(), is_heard);
        hosts.world.until("it is removed", |world| world.answer(asked).is_some());
    }
}

#[test]
fn a_taking_lasts_until_the_holder_changes_the_file() {
    for holder_writes in [false, true] {
        let mut hosts = Hosts::new();
        let (old, new, inode) = (hosts.old, hosts.new, hosts.file);
        hosts.world.mutate(new, open(inode)).unwrap();
        hosts.send(new, Query::Take { inode }, &[old]);
        if holder_writes {
            hosts.send(old, Query::Take { inode }, &[new]);
        }
        assert_eq!(hosts.send(new, Query::Take { inode }, &[]) >= 10, holder_writes);
    }
}

#[test]
fn a_change_of_attributes_gives_no_leave_for_later_writes() {
    let mut hosts = Hosts::new();
    let (old, new, inode) = (hosts.old, hosts.new, hosts.file);
    hosts.world.mutate(new, open(inode)).unwrap();
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    assert_eq!(hosts.send(new, Mutation::SetAttributes { inode, set }, &[old]), 0);
    assert!(hosts.send(new, Query::Take { inode }, &[]) >= 10);
}

#[test]
fn a_mere_open_takes_nothing_from_a_fenced_holder_and_gets_no_lease() {
    let mut hosts = Hosts::new();
    let (new, inode) = (hosts.new, hosts.file);
    hosts.fence();
    hosts.world.wall_ahead = Duration::from_secs(3600);
    hosts.wait(1);
    hosts.world.mutate(new, open(inode)).unwrap();
    assert_eq!(hosts.world.mutate(new, Mutation::Acquire { inodes: vec![inode] }), Ok(Outcome::Leases(Vec::new())));
    hosts.claim.buffered.push(inode);
    let session = hosts.resume().unwrap();
    let replay = hosts.replay();
    assert_eq!(hosts.send(session, replay, &[new]), 0);
    hosts.world.check();
    let release = Mutation::Release { inodes: vec![(inode, Some(Access::Write))] };
    assert_eq!(hosts.world.mutate(session, release), Ok(Outcome::Leases(Vec::new())), "no read lease beside a writer");
}

#[test]
fn an_overwrite_after_a_readers_fence_keeps_the_holder_out_before_its_commit() {
    let mut hosts = Hosts::new();
    let (new, inode) = (hosts.new, hosts.file);
    hosts.world.mutate(new, open(inode)).unwrap();
    hosts.fence();
    assert_eq!(hosts.send(new, Query::Take { inode }, &[]), 0);
    hosts.assert_stays_out("which this mount held");
}

#[test]
fn a_partner_appends_without_waiting_however_long_ago_the_holder_did() {
    let mut hosts = Hosts::new();
    let (old, new) = (hosts.old, hosts.new);
    hosts.append_in_turn(&[new, old]);
    hosts.wait(30);
    assert_eq!(hosts.append(new, &[]), 0);
    hosts.fence();
    hosts.append(new, &[]);
    hosts.old = hosts.resume().unwrap();
    // It is still a partner under its new session.
    hosts.claim.previous = hosts.old;
    hosts.fence();
    hosts.append(new, &[]);
    hosts.resume().unwrap();
}

#[test]
fn a_partner_that_commits_between_the_resume_and_the_replay_stays_one() {
    let mut hosts = Hosts::new();
    let (old, new, inode) = (hosts.old, hosts.new, hosts.file);
    hosts.append_in_turn(&[new, old]);
    hosts.fence();
    hosts.append(new, &[]);
    // With that lease elsewhere, the resume leaves the open to the mount.
    assert_eq!(hosts.world.mutate(new, Mutation::Acquire { inodes: vec![inode] }), Ok(Outcome::Leases(vec![inode])));
    hosts.claim.buffered.push(inode);
    let session = hosts.resume().unwrap();
    hosts.append(new, &[]);
    hosts.world.mutate(new, Mutation::Release { inodes: vec![(inode, Some(Access::Write))] }).unwrap();
    let replay = hosts.replay();
    hosts.send(session, replay, &[new]);
}

#[test]
fn a_replay_takes_its_log_from_a_silent_standby() {
    let mut hosts = Hosts::new();
    hosts.fence();
    hosts.append_in_turn(&[]);
    hosts.claim.buffered.push(hosts.file);
    let session = hosts.resume().unwrap();
    let replay = hosts.replay();
    assert!(hosts.send(session, replay, &[]) >= 9);
    assert!(!hosts.is_attached(hosts.new));
}

#[test]
fn a_partner_that_resumes_with_the_log_closed_is_still_a_partner() {
    let mut hosts = Hosts::new();
    let (old, new) = (hosts.old, hosts.new);
    hosts.append_in_turn(&[old, new, old]);
    hosts.world.mutate(new, Mutation::Close { inode: hosts.file, keep_reading: false }).unwrap();
    let own = (hosts.claim.clone(), std::mem::take(&mut hosts.footprint));
    hosts.fence();
    hosts.old = new;
    hosts.fence();
    hosts.claim = Claim { previous: new, ..Claim::default() };
    let partner = hosts.resume().unwrap();
    hosts.world.mutate(partner, open(hosts.file)).unwrap();
    hosts.append(partner, &[]);
    (hosts.claim, hosts.footprint) = own;
    hosts.resume().unwrap();
}

#[test]
fn only_a_partners_append_leaves_a_shared_log_to_its_holder() {
    let acts: [fn(&mut Hosts) -> u64; 2] = [
        |hosts| hosts.send(hosts.new, Query::Take { inode: hosts.file }, &[]),
        |hosts| {
            hosts.world.mutate(hosts.third, open(hosts.file)).unwrap();
            hosts.append(hosts.third, &[hosts.new])
        },
    ];
    for (is_fenced, act) in [false, true].into_iter().flat_map(|is_fenced| acts.map(|act| (is_fenced, act))) {
        let mut hosts = Hosts::new();
        hosts.append_in_turn(&[hosts.old, hosts.new, hosts.old]);
        if is_fenced {
            hosts.fence();
        }
        assert_eq!(act(&mut hosts) >= 10, !is_fenced);
        hosts.assert_stays_out("which this mount held");
    }
}

#[test]
fn neither_a_standby_nor_a_service_that_has_moved_back_shares_its_log() {
    for has_moved in [false, true] {
        let mut hosts = Hosts::new();
        let (old, new, file) = (hosts.old, hosts.new, hosts.file);
        hosts.append_in_turn(&[old, old]);
        if has_moved {
            hosts.world.mutate(old, close(file)).unwrap();
            hosts.append(new, &[]);
            hosts.world.mutate(old, open(file)).unwrap();
            hosts.append(old, &[new]);
        }
        assert!(hosts.append(new, &[]) >= 10);
        hosts.assert_stays_out("which this mount held");
    }
}

#[test]
fn at_level_5_a_lock_name_counts_only_if_it_was_removed_and_made_again_during_the_silence() {
    let cases = [
        (vec![], vec![unlink("lock"), make("lock")], false),
        (vec![], vec![rename("lock", "stale"), make("lock"), unlink("lock"), make("lock"), unlink("lock")], false),
        (vec![], vec![unlink("lock")], true),
        (vec![], vec![make("edited"), rename("edited", "lock")], true),
        (vec![unlink("lock"), make("lock")], vec![unlink("lock"), make("lock")], true),
    ];
    for (number, (earlier, during, resumes)) in cases.into_iter().enumerate() {
        let mut hosts = Hosts::at_level_5();
        let inode = hosts.world.create(hosts.old, ROOT, "lock", NewNode::File).inode;
        hosts.footprint.lock_names.push(LockName {
            parent: ROOT,
            name: name("lock"),
            inode,
            linked_at: None,
            removal: None,
        });
        for mutation in earlier {
            hosts.world.mutate(hosts.new, mutation).unwrap();
        }
        hosts.fall_silent(false);
        for mutation in during {
            hosts.world.mutate(hosts.new, mutation).unwrap();
        }
        hosts.fence();
        assert_eq!(hosts.resume().is_ok(), resumes, "case {number}");
    }
}

fn strict() -> Hosts {
    let mut hosts = Hosts::new();
    hosts.world.mutate(hosts.new, make("before")).unwrap();
    hosts.world.mutate(hosts.old, Mutation::FenceStrictly).unwrap();
    renew(&mut hosts.world, hosts.old, 0).unwrap();
    hosts.fall_silent(true);
    hosts
}

#[test]
fn a_strict_mount_is_fenced_for_good_once_it_is_silent_and_anything_has_changed() {
    let mut hosts = strict();
    hosts.wait(2);
    hosts.world.mutate(hosts.new, make("early")).unwrap();
    hosts.wait(7);
    assert!(hosts.is_attached(hosts.old));
    hosts.wait(4);
    assert!(!hosts.is_attached(hosts.old));
    hosts.assert_stays_out("strict_fence");

    // It wakes right after a late change, before the leader's next periodic look.
    let mut hosts = strict();
    hosts.wait(20);
    assert!(hosts.is_attached(hosts.old), "nothing has changed");
    hosts.world.mutate(hosts.new, make("late")).unwrap();
    assert!(renew(&mut hosts.world, hosts.old, 0).is_err());
    hosts.assert_stays_out("strict_fence");
}

#[test]
fn a_strict_mount_that_a_reader_has_fenced_resumes_as_a_strict_one() {
    let mut hosts = strict();
    hosts.fence();
    hosts.world.mutate(hosts.new, open(hosts.file)).unwrap();
    let session = hosts.resume().unwrap();
    hosts.world.mutate(hosts.new, make("later")).unwrap();
    hosts.wait(13);
    assert!(!hosts.is_attached(session));
}

#[test]
fn a_change_from_before_a_strict_mount_was_last_heard_does_not_count() {
    let mut hosts = strict();
    let (old, inode) = (hosts.old, hosts.file);
    hosts.world.mutate(hosts.new, make("after-the-contact")).unwrap();
    let lock = Lock {
        space: LockSpace::Whole,
        owner: 1,
        pid: 1,
        start: 0,
        end: i64::MAX as u64,
        kind: Some(LockKind::Exclusive),
    };
    hosts.world.mutate(old, Mutation::SetLock { inode, lock }).unwrap();
    while hosts.is_attached(old) {
        hosts.world.mutate(hosts.new, Mutation::SetLock { inode, lock }).unwrap();
        hosts.wait(1);
    }
    hosts.claim.open.clear();
    hosts.resume().unwrap();
}

#[test]
fn a_holder_is_not_heard_after_ten_seconds_in_which_its_lock_was_wanted() {
    let mut hosts = Hosts::new();
    let (old, inode, kind) = (hosts.old, hosts.file, Some(LockKind::Exclusive));
    let lock = Lock { space: LockSpace::Whole, owner: 1, pid: 1, start: 0, end: i64::MAX as u64, kind };
    hosts.world.mutate(old, Mutation::SetLock { inode, lock }).unwrap();
    hosts.world.mutate(hosts.new, Mutation::SetLock { inode, lock }).unwrap();
    hosts.wait(10);
    hosts.world.run(SECOND / 4);
    assert!(hosts.is_attached(old), "the margin for its clock has not passed");
    assert!(renew(&mut hosts.world, old, 0).is_err(), "it keeps its lock");
}

#[test]
fn a_shared_outage_fences_no_strict_mount() {
    for is_first_back in [true, false] {
        let mut hosts = strict();
        hosts.world.mutate(hosts.new, make("last")).unwrap();
        hosts.world.run(15 * SECOND);
        if !is_first_back {
            hosts.wait(8);
        }
        renew(&mut hosts.world, hosts.old, 0).unwrap();
        hosts.wait(3);
        assert!(hosts.is_attached(hosts.old));
    }
}

#[test]
fn a_replay_does_not_move_a_log_to_which_its_partner_has_appended() {
    let mut hosts = Hosts::new();
    let (old, new) = (hosts.old, hosts.new);
    hosts.append_in_turn(&[new, old]);
    hosts.fence();
    hosts.append(new, &[]);
    hosts.claim.buffered.push(hosts.file);
    let session = hosts.resume().unwrap();
    hosts.world.answering.insert(new);
    let mut replay = hosts.replay();
    if let Mutation::RegainShared(regain, _) = &mut replay {
        regain.entries.push((ROOT, super::name("file")));
    }
    assert_eq!(hosts.world.mutate(session, replay), Err(NamespaceError::Stale.into()));
}

#[test]
fn a_log_is_not_replayed_if_the_record_of_recovered_lengths_has_overflowed() {
    let mut hosts = Hosts::new();
    hosts.append_in_turn(&[hosts.new, hosts.old]);
    hosts.fence();
    let recovered = taking::RecoveredRow { lengths: Vec::new(), is_incomplete: true };
    hosts.world.put_row(taking::recovered(hosts.old), &recovered);
    hosts.claim.buffered.push(hosts.file);
    let session = hosts.resume().unwrap();
    hosts.world.answering.insert(hosts.new);
    assert_eq!(hosts.world.mutate(session, hosts.replay()), Err(NamespaceError::Stale.into()));
}

#[test]
fn only_a_turn_for_changes_keeps_an_absent_holder_out() {
    for usage in [FileUse::Read, FileUse::Change, FileUse::Buffer] {
        let mut hosts = Hosts::new();
        let (new, inode) = (hosts.new, hosts.file);
        hosts.send(new, open(inode), &[]);
        hosts.fence();
        hosts.send(new, Mutation::TakeFile { inode, terms: TurnTerms { usage, is_contested: false } }, &[]);
        assert_eq!(hosts.resume().is_ok(), usage == FileUse::Read, "{usage:?}");
    }
}

#[test]
fn a_turn_for_reading_takes_nothing_and_its_holder_asks_before_it_writes() {
    for writes in [false, true] {
        let mut hosts = Hosts::new();
        let (new, inode) = (hosts.new, hosts.file);
        let take = |usage| Mutation::TakeFile { inode, terms: TurnTerms { usage, is_contested: false } };
        hosts.send(new, open(inode), &[]);
        assert_eq!(hosts.send(new, take(FileUse::Read), &[]), 0);
        assert!(hosts.is_attached(hosts.old));
        if writes {
            assert!(hosts.send(new, take(FileUse::Change), &[]) > 0, "it waits for the silent holder");
            assert!(!hosts.is_attached(hosts.old));
            assert!(hosts.resume().is_err());
        } else {
            hosts.fence();
            hosts.resume().unwrap();
        }
    }
}
