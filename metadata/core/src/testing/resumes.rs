//! Tests of the decision whether a mount may resume after its session was ended for silence, and replay its changes.

use super::sessions::{begin_attach_as, renew, two_sessions};
use super::{World, envelope, name};
use crate::api::Caller;
use crate::command::VolumesCommand;
use crate::tables::absence;
use crate::txn::decode;
use holdfast_types::{InodeId, InstanceGeneration, Sequence, SessionId, ShardId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome};
use holdfast_wire::open::{Access, OPEN_XATTR};
use holdfast_wire::replay::{Regain, Regained};
use holdfast_wire::resume::{Claim, Resume, Resumed, Use, UseReport};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;

fn lock(byte: u64, kind: Option<LockKind>) -> Lock {
    Lock { space: LockSpace::Range, owner: 1, pid: 1, start: byte, end: byte, kind }
}

/// A session that was ended with `f` open for writing and its first byte locked, and the one that is left.
struct Outage {
    world: World,
    other: SessionId,
    f: InodeId,
    claim: Claim,
    client: ClientRecord,
}

impl Outage {
    /// The other session has the volume lease, granted by event 1.
    fn new() -> Self {
        let mut world = World::formed(1, 3);
        let (previous, other) = two_sessions(&mut world);
        let f = world.create(previous, ROOT, "f", NewNode::File).inode;
        let held = lock(0, Some(LockKind::Exclusive));
        world.mutate(previous, Mutation::SetLock { inode: f, lock: held }).unwrap();
        let claim = Claim { previous, open: vec![(f, Access::Write)], locks: vec![(f, held)], buffered: Vec::new() };
        let mut outage = Self { world, other, f, claim, client: ClientRecord::default() };
        outage.silence(previous);
        assert!(renew(&mut outage.world, other, 0).unwrap().1);
        outage
    }

    fn silence(&mut self, session: SessionId) {
        self.world.command(1, VolumesCommand::End { sessions: vec![(session, EndReason::Expired)] });
        self.world.until("it is released", |world| !world.core(1).volumes.machine.sessions().contains_key(&session));
        self.world.run(4);
    }

    fn does(mut self, mutation: impl FnOnce(InodeId) -> Mutation) -> Self {
        self.world.mutate(self.other, mutation(self.f)).unwrap();
        self
    }

    fn locks(self, byte: u64) -> Self {
        let set = |kind| move |inode| Mutation::SetLock { inode, lock: lock(byte, kind) };
        self.does(set(Some(LockKind::Shared))).does(set(None))
    }

    fn report(&mut self, event: u64, uses: Option<Vec<(InodeId, Use)>>) {
        self.world.call(VOLUMES, self.other, Request::ReportUses(UseReport { event, uses })).unwrap();
    }

    /// Asks to resume. When the other session's lease is recalled, it calls `report` and releases the lease.
    fn resume_with(&mut self, report: impl FnOnce(&mut Self)) -> Result<(SessionId, Resumed), String> {
        let (session, volume) = self.world.open(self.client.clone());
        let resume = Resume { volume, client: self.client.clone(), read_only: false, claim: self.claim.clone() };
        let request = envelope(VOLUMES, session, Request::Resume(Box::new(resume)));
        let asked = self.world.ask_until(1, Caller::Client, request.clone(), Duration::from_secs(60));
        self.world.run(4);
        if self.world.answer(asked).is_none() {
            report(self);
            self.world.call(VOLUMES, self.other, Request::ReleaseVolume { event: 2, open: vec![] }).unwrap();
        }
        self.world.until("it is answered", |world| world.answer(asked).is_some());
        let result = self.world.take(asked).unwrap().result;
        self.world.check();
        match result {
            Ok(Response::Resumed(resumed)) => {
                let again = self.world.call_as(Caller::Client, request).result;
                assert!(matches!(again, Ok(Response::Resumed(again)) if again.gone == resumed.gone), "a retry");
                Ok((session, *resumed))
            }
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        }
    }

    fn resume(&mut self) -> Result<(SessionId, Resumed), String> {
        self.resume_with(|outage| outage.report(2, Some(Vec::new())))
    }

    #[track_caller]
    fn stays_out(mut self, why: &str) {
        let error = self.resume().unwrap_err();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn a_mount_resumes_once_with_its_files_and_locks_after_readers() {
    let mut outage = Outage::new().does(|inode| Mutation::Open { inode, access: Access::Read }).locks(1);
    outage.world.create(outage.other, ROOT, "unrelated", NewNode::File);
    outage.claim.buffered.push(InodeId(999));
    outage.world.crash(1, 1);
    outage.world.start(1);
    outage.world.until("it leads", |world| world.leader(VOLUMES).is_some());
    let (session, resumed) = outage.resume().unwrap();
    assert_eq!((resumed.unapplied_from, resumed.gone), (Sequence(3), vec![InodeId(999)]));
    let asked = Mutation::SetLock { inode: outage.f, lock: lock(0, Some(LockKind::Shared)) };
    let locked = outage.world.mutate(outage.other, asked).unwrap();
    assert_eq!(locked, Outcome::Locked { in_the_way: Some(session), replaced: false });
    outage.world.until("it is on the list", |world| !world.recorded("mount_resumed").is_empty());
    assert_eq!(outage.world.recorded("mount_resumed").len(), 1, "the retry is no second event");
    outage.stays_out("has already resumed");
}

#[test]
fn a_mount_may_resume_for_a_day() {
    let absent_for = |hours: u64| {
        let mut outage = Outage::new();
        outage.world.wall_ahead = Duration::from_secs(hours * 3600);
        outage.world.tick();
        outage.world.create(outage.other, ROOT, "unrelated", NewNode::File);
        outage
    };
    absent_for(23).resume().unwrap();
    absent_for(25).stays_out("over a day ago");
}

#[test]
fn a_use_of_what_it_held_keeps_a_mount_out_even_if_it_was_undone() {
    let written = "changed inode 2";
    let unlink = |text| move |_| Mutation::Unlink { parent: ROOT, name: name(text), open: None };
    Outage::new()
        .does(|inode| Mutation::Link { inode, parent: ROOT, name: name("g") })
        .does(unlink("g"))
        .stays_out(written);
    Outage::new().does(unlink("f")).stays_out(written);
    Outage::new().locks(0).stays_out("has locked inode 2");
    (1..20).fold(Outage::new().locks(0), Outage::locks).stays_out("has locked inode 2");
    let mut outage = Outage::new();
    outage.claim.buffered.push(ROOT);
    outage.world.create(outage.other, ROOT, "g", NewNode::File);
    outage.stays_out("changed inode 1");
}

#[test]
fn a_volume_lease_counts_against_a_mount_unless_its_uses_are_reported() {
    let fails = |why: &str, report: &dyn Fn(&mut Outage)| {
        let error = Outage::new().resume_with(report).unwrap_err();
        assert!(error.contains(why), "{error}");
    };
    fails("did not report", &|_| {});
    fails("did not report", &|outage| outage.report(2, None));
    fails("did not report", &|outage| outage.report(0, Some(Vec::new())));
    let taken = Use::of_lock(&lock(0, Some(LockKind::Shared))).unwrap();
    fails("has locked", &|outage| outage.report(2, Some(vec![(outage.f, taken)])));
    let mut outage = Outage::new();
    outage.report(1, Some(Vec::new()));
    outage.silence(outage.other);
    outage.stays_out("did not report");
}

#[test]
fn the_holder_of_the_volume_lease_stays_out_after_any_change() {
    let mut outage = Outage::new();
    outage.claim = Claim { previous: outage.other, ..Claim::default() };
    outage.silence(outage.other);
    outage.other = outage.world.attach().0;
    outage.world.create(outage.other, ROOT, "g", NewNode::File);
    outage.stays_out("has changed the volume");
}

#[test]
fn a_fence_a_generation_or_an_exclusive_mount_keeps_a_mount_out() {
    let admin = |outage: &mut Outage, request| {
        outage.world.call_as(Caller::Admin, envelope(VOLUMES, SessionId::NONE, request)).result.unwrap()
    };
    let mut outage = Outage::new();
    let session = outage.claim.previous;
    let listed = admin(&mut outage, Request::ListResumable);
    assert!(matches!(listed, Response::Resumable(all) if all.len() == 1 && all[0].session == session));
    admin(&mut outage, Request::EndSession { session });
    assert_eq!(admin(&mut outage, Request::ListResumable), Response::Resumable(Vec::new()));
    outage.stays_out("was fenced");

    let mut outage = Outage::new();
    let (resumed, _) = outage.resume().unwrap();
    admin(&mut outage, Request::EndSession { session });
    let renewed = renew(&mut outage.world, resumed, 0);
    assert!(matches!(renewed, Err(MetadataError::SessionEnded { .. })), "a fence of the old id follows the mount");

    let mut outage = Outage::new();
    outage.client.instance = "db".into();
    let volume = outage.world.core(1).volumes.machine.sessions()[&outage.other].volume;
    admin(&mut outage, Request::RaiseGeneration { volume, instance: "db".into(), generation: InstanceGeneration(2) });
    outage.stays_out("superseded");

    let mut outage = Outage::new();
    outage.report(1, Some(Vec::new()));
    outage.world.call(VOLUMES, outage.other, Request::Detach).unwrap();
    let client = ClientRecord { exclusive: true, ..ClientRecord::default() };
    let (_, asked) = begin_attach_as(&mut outage.world, client, Duration::from_secs(60));
    outage.world.until("it is attached", |world| world.answer(asked).is_some());
    outage.stays_out("exclusive");
}

#[test]
fn an_open_policy_keeps_a_mount_out_while_a_reader_excludes_it() {
    let mut world = World::formed(1, 3);
    let (previous, other) = two_sessions(&mut world);
    let f = world.create(previous, ROOT, "f", NewNode::File).inode;
    let (name, value, mode) = (OPEN_XATTR.into(), "exclusive".into(), holdfast_wire::namespace::XattrMode::Set);
    world.mutate(previous, Mutation::SetXattr { inode: f, name, value, mode }).unwrap();
    let claim = Claim { previous, open: vec![(f, Access::Read)], ..Claim::default() };
    let mut outage = Outage { world, other, f, claim, client: ClientRecord::default() };
    outage.silence(previous);
    let mut outage = outage.does(|inode| Mutation::Open { inode, access: Access::Read });
    assert!(outage.resume().unwrap_err().contains("which excludes this mount"));
    let mut outage = outage.does(|inode| Mutation::Close { inode, keep_reading: false });
    outage
        .resume_with(|outage| {
            outage.report(4, Some(Vec::new()));
            outage.world.call(VOLUMES, outage.other, Request::ReleaseVolume { event: 4, open: vec![] }).unwrap();
        })
        .unwrap();
}

/// An outage whose mount had buffered writes to `f`, and has resumed.
fn resumed_with_changes() -> (Outage, SessionId, Regain) {
    let mut outage = Outage::new().does(|inode| Mutation::Open { inode, access: Access::Read });
    outage.claim.buffered = vec![outage.f, InodeId(999)];
    let (origin, inodes) = (outage.claim.previous, outage.claim.buffered.clone());
    let (session, _) = outage.resume().unwrap();
    (
        outage,
        session,
        Regain { origin, batch: None, inodes, if_volume_held: Vec::new(), entries: Vec::new(), written: Vec::new() },
    )
}

impl Outage {
    fn regain(&mut self, session: SessionId, regain: &Regain) -> Result<Regained, NamespaceError> {
        let result = self.world.mutate(session, Mutation::Regain(Box::new(regain.clone())));
        self.world.check();
        match result {
            Ok(Outcome::Regained(regained)) => Ok(regained),
            Err(MetadataError::Namespace(error)) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    fn holder(&mut self, inode: InodeId) -> Option<SessionId> {
        let machine = &self.world.core(1).volumes.machine;
        machine.logged_leases().get(machine.sessions()[&self.other].volume, inode).map(|lease| lease.session)
    }

    fn changes_mode(self) -> Self {
        let set = holdfast_wire::namespace::SetAttributes { mode: Some(0o600), ..Default::default() };
        self.does(|inode| Mutation::SetAttributes { inode, set })
    }
}

#[test]
fn a_replay_gets_its_write_leases_although_a_reader_has_the_file_open() {
    let (mut outage, session, mut regain) = resumed_with_changes();
    regain.inodes.clear();
    regain.entries.push((ROOT, name("f")));
    let granted = Ok(Regained { is_batch_applied: false, held_volume: false });
    assert_eq!(outage.regain(session, &regain), granted);
    assert_eq!([outage.holder(ROOT), outage.holder(outage.f)], [Some(session); 2]);
    assert_eq!(outage.regain(session, &regain), granted, "a new worker asks again");
    assert_eq!(outage.regain(outage.other, &Regain { entries: Vec::new(), ..regain }), Err(NamespaceError::Stale));
}

#[test]
fn a_replay_makes_the_reads_of_other_hosts_start_again() {
    let (mut outage, session, regain) = resumed_with_changes();
    let before = outage.world.attributes(session, outage.f).cuts;
    outage.regain(session, &Regain { written: vec![outage.f], ..regain }).unwrap();
    assert_eq!(outage.world.attributes(session, outage.f).cuts, before + 1);
}

#[test]
fn a_change_between_the_resume_and_the_replay_refuses_all_leases() {
    let (mut outage, session, mut regain) = resumed_with_changes();
    regain.inodes.push(ROOT);
    outage.world.answering.insert(session);
    let mut outage = outage.changes_mode();
    assert_eq!(outage.regain(session, &regain), Err(NamespaceError::Stale));
    assert_eq!([outage.holder(ROOT), outage.holder(outage.f)], [None; 2]);

    // The mount falls silent again before it has asked, or heard the refusal.
    outage.silence(session);
    outage.claim.previous = session;
    let resumed = outage.resume_with(|outage| {
        outage.report(4, Some(Vec::new()));
        outage.world.call(VOLUMES, outage.other, Request::ReleaseVolume { event: 4, open: vec![] }).unwrap();
    });
    assert_eq!(outage.regain(resumed.unwrap().0, &regain), Err(NamespaceError::Stale));
}

#[test]
fn a_replay_does_not_write_to_a_program_that_another_host_runs() {
    let (outage, session, regain) = resumed_with_changes();
    let guard = Some(holdfast_wire::guard::Guard::Program);
    let mut outage = outage.does(|inode| Mutation::Guard { inode, guard, is_running: true });
    let writing = Regain { written: vec![outage.f], ..regain.clone() };
    assert_eq!(outage.regain(session, &writing), Err(NamespaceError::Stale));
    assert!(outage.regain(session, &regain).is_ok(), "it may be renamed or removed");
}

#[test]
fn a_mount_that_has_gone_on_cannot_replay() {
    let (mut outage, session, regain) = resumed_with_changes();
    outage.world.create(session, ROOT, "later", NewNode::File);
    assert_eq!(outage.regain(session, &regain), Err(NamespaceError::Stale));
}

#[test]
fn a_replay_learns_whether_its_unanswered_batch_was_applied() {
    let mut world = World::formed(1, 3);
    let (previous, _) = world.attach();
    let batch = || Request::Mutate(Mutation::AsyncOps { first: 1, changes: Vec::new() });
    // The batch with sequence 1 is lost, and a later mutation is applied.
    for (sequence, request) in [(2, batch()), (3, Request::Mutate(Mutation::TakeNumbers { count: 1 }))] {
        let numbered = holdfast_wire::metadata::Envelope {
            sequence: Sequence(sequence),
            answered_below: Sequence(1),
            ..envelope(VOLUMES, previous, request)
        };
        world.call_as(Caller::Client, numbered).result.unwrap();
    }
    let claim = Claim { previous, buffered: vec![ROOT], ..Claim::default() };
    let mut outage = Outage { world, other: previous, f: ROOT, claim, client: ClientRecord::default() };
    outage.silence(previous);
    let (session, _) = outage.resume().unwrap();
    for (sequence, is_batch_applied) in [(1, false), (2, true), (3, false)] {
        let (batch, inodes) = (Some(Sequence(sequence)), vec![ROOT]);
        let regain = Regain {
            origin: previous,
            batch,
            inodes,
            if_volume_held: Vec::new(),
            entries: Vec::new(),
            written: Vec::new(),
        };
        assert_eq!(outage.regain(session, &regain), Ok(Regained { is_batch_applied, held_volume: true }));
    }
}

#[test]
fn a_sole_mount_that_falls_silent_again_before_its_replay_still_replays() {
    let mut world = World::formed(1, 3);
    let (origin, _) = world.attach();
    let claim = Claim { previous: origin, buffered: vec![ROOT], ..Claim::default() };
    let mut outage = Outage { world, other: origin, f: ROOT, claim, client: ClientRecord::default() };
    for _ in 0..2 {
        outage.silence(outage.claim.previous);
        outage.claim.previous = outage.resume().unwrap().0;
    }
    let (if_volume_held, entries, written) = Default::default();
    let regain = Regain { origin, batch: None, inodes: vec![ROOT], if_volume_held, entries, written };
    assert!(outage.regain(outage.claim.previous, &regain).is_ok());
}

#[test]
fn a_mount_stays_out_while_a_claimed_lock_is_held_since_before_its_fence() {
    let mut world = World::formed(1, 3);
    let (previous, other) = two_sessions(&mut world);
    let f = world.create(previous, ROOT, "f", NewNode::File).inode;
    let held = lock(0, Some(LockKind::Exclusive));
    world.mutate(other, Mutation::SetLock { inode: f, lock: held }).unwrap();
    let claim = Claim { previous, locks: vec![(f, held)], ..Claim::default() };
    let mut outage = Outage { world, other, f, claim, client: ClientRecord::default() };
    outage.silence(previous);
    outage.stays_out("has locked inode 2");
}

#[test]
fn a_mount_learns_nothing_about_the_batches_of_another_mounts_session() {
    let (mut outage, session, regain) = resumed_with_changes();
    outage.regain(session, &regain).unwrap();
    outage.silence(outage.other);
    assert_eq!(outage.regain(session, &Regain { origin: outage.other, ..regain }), Err(NamespaceError::Stale));
}

#[test]
fn a_replay_that_names_no_inode_is_refused_after_uses_that_were_not_reported() {
    let (mut outage, session, regain) = resumed_with_changes();
    let volumes = &outage.world.core(1).volumes;
    let (key, unknown) = (absence::watch(volumes.machine.sessions()[&session].volume), volumes.applied_index());
    let watch: absence::WatchRow = decode(&key, &volumes.table().get(&key).unwrap().unwrap()).unwrap();
    outage.world.put_row(key, &absence::WatchRow { unknown, ..watch });
    assert_eq!(outage.regain(session, &Regain { inodes: Vec::new(), ..regain }), Err(NamespaceError::Stale));
}
