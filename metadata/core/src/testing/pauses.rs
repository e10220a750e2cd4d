//! Tests of who may cause a fence, and of mounts that resume with a footprint of release 0.4.0. `takings.rs` has the
//! later rule.

use super::sessions::{renew, two_sessions};
use super::{World, create, name};
use crate::api::{Caller, ticks};
use crate::command::VolumesCommand;
use crate::tables::lease;
use holdfast_store::View;
use holdfast_types::{Generation, InodeId, Sequence, SessionId, ShardId, Timestamp};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::footprint::{Contact, Footprint, LockName, SharedDirectory, SharedLog};
use holdfast_wire::lease::Reservation;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{ClientRecord, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query, SetAttributes};
use holdfast_wire::open::Access;
use holdfast_wire::replay::Regain;
use holdfast_wire::resume::{Claim, Resume};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;

/// A host that pauses with `file` open, and another. A third mount keeps that one from the volume lease.
struct Hosts {
    world: World,
    paused: SessionId,
    other: SessionId,
    file: InodeId,
    claim: Claim,
    footprint: Footprint,
}

impl Hosts {
    fn new(access: Access) -> Self {
        let mut world = World::formed(1, 3);
        let (paused, other) = two_sessions(&mut world);
        world.attach();
        let file = world.create(paused, ROOT, "file", NewNode::File).inode;
        world.mutate(paused, Mutation::Open { inode: file, access }).unwrap();
        let lock = world.create(paused, ROOT, "lock", NewNode::File);
        let contact = Contact { index: world.core(1).volumes.applied_index(), time: lock.ctime };
        let lock = LockName { parent: ROOT, name: name("lock"), inode: lock.inode, linked_at: None, removal: None };
        let footprint = Footprint { contact, lock_names: vec![lock], has_all_lock_names: true, ..Footprint::default() };
        let claim = Claim { previous: paused, open: vec![(file, access)], ..Claim::default() };
        Self { world, paused, other, file, claim, footprint }
    }

    /// The paused host shares `file` as a log, and has buffered the create of `mine` in the shared root.
    fn sharing() -> Self {
        let mut hosts = Self::new(Access::Write);
        hosts.claim.buffered = vec![ROOT, hosts.file];
        hosts.footprint.logs.push(SharedLog { inode: hosts.file, has_writers: true, commit: None });
        hosts.footprint.directories.push(SharedDirectory { inode: ROOT, names: vec![name("mine")] });
        hosts
    }

    fn end(&mut self, reason: EndReason) {
        self.world.command(1, VolumesCommand::End { sessions: vec![(self.paused, reason)] });
        self.world
            .until("it is released", |world| !world.core(1).volumes.machine.sessions().contains_key(&self.paused));
        self.world.run(4);
    }

    fn fence(&mut self) {
        self.end(EndReason::Displaced(Wanted::WriteLease));
    }

    fn other_does(&mut self, mutations: impl IntoIterator<Item = Mutation>) {
        for mutation in mutations {
            self.world.mutate(self.other, mutation).unwrap();
        }
    }

    fn resume(&mut self) -> Result<SessionId, String> {
        let client = ClientRecord::default();
        let (session, volume) = self.world.open(client.clone());
        let resume = Resume { volume, client, read_only: false, claim: self.claim.clone() };
        let request = Request::ResumeV2(Box::new(resume), Box::new(self.footprint.clone()));
        let result = self.world.call(ShardId::VOLUMES, session, request);
        self.world.check();
        result.map(|_| session).map_err(|error| error.to_string())
    }

    fn regain(&self) -> Mutation {
        let regain = Regain {
            origin: self.paused,
            batch: None,
            inodes: self.claim.buffered.clone(),
            if_volume_held: Vec::new(),
            entries: Vec::new(),
            written: vec![self.file],
        };
        Mutation::RegainShared(Box::new(regain), Box::new(self.footprint.clone()))
    }

    fn has_file(&mut self) -> bool {
        self.world.run(ticks(Duration::from_secs(2)));
        self.world.check();
        self.world.query(self.other, Query::GetAttributes { inode: self.file }).is_ok()
    }

    /// The other host keeps asking for the paused one's lock. Returns after how many seconds it has got it.
    fn contend(&mut self, seconds: u64) -> Option<u64> {
        (0..seconds).find(|_| {
            let locked = self.world.mutate(self.other, lock(self.file)).unwrap();
            renew(&mut self.world, self.other, 0).unwrap();
            self.world.run(ticks(Duration::from_secs(1)));
            matches!(locked, Outcome::Locked { in_the_way: None, .. })
        })
    }
}

fn lock(inode: InodeId) -> Mutation {
    let lock = Lock { space: LockSpace::Range, owner: 1, pid: 1, start: 0, end: 0, kind: Some(LockKind::Exclusive) };
    Mutation::SetLock { inode, lock }
}

fn make(text: &str) -> Mutation {
    create(ROOT, text, NewNode::File, false)
}

fn unlink(text: &str) -> Mutation {
    Mutation::Unlink { parent: ROOT, name: name(text), open: None }
}

fn append(inode: InodeId, size: u64) -> [Mutation; 2] {
    let generation = Generation(1);
    let mtime = Timestamp::default();
    [
        Mutation::ReserveAppend { inode, end: Reservation { generation, bound: size, least: size } },
        Mutation::CommitSize { inode, generation, size, mtime, release: true, clear_set_ids: false, sparse: false },
    ]
}

#[test]
fn a_shared_outage_fences_only_a_host_that_does_not_return() {
    for returns in [true, false] {
        let mut hosts = Hosts::new(Access::Read);
        hosts.world.mutate(hosts.paused, lock(hosts.file)).unwrap();
        assert_eq!(hosts.contend(1), None);
        hosts.world.run(ticks(Duration::from_secs(15)));
        assert_eq!(hosts.contend(9), None, "neither a silent waiter nor the first host back causes a fence");
        if returns {
            renew(&mut hosts.world, hosts.paused, 0).unwrap();
        }
        assert_eq!(hosts.contend(5).is_none(), returns);
    }
}

#[test]
fn a_later_outage_of_the_waiter_does_not_protect_a_dead_host() {
    let mut hosts = Hosts::new(Access::Read);
    hosts.world.mutate(hosts.paused, lock(hosts.file)).unwrap();
    for seconds in [4, 4, 4, 15] {
        renew(&mut hosts.world, hosts.other, 0).unwrap();
        hosts.world.run(ticks(Duration::from_secs(seconds)));
    }
    assert!(hosts.contend(3).is_some());
}

#[test]
fn a_reader_resumes_while_another_host_writes_its_file() {
    let mut hosts = Hosts::new(Access::Read);
    hosts.fence();
    hosts.other_does([Mutation::Open { inode: hosts.file, access: Access::Write }]);
    hosts.other_does(append(hosts.file, 10));
    hosts.footprint.programs.push(hosts.file);
    assert!(hosts.resume().unwrap_err().contains("has changed"), "a running program was overwritten");
    hosts.footprint.programs.clear();
    hosts.resume().unwrap();
}

#[test]
fn an_open_file_without_a_name_is_kept_while_its_mount_may_resume() {
    let endings: [fn(&mut Hosts); 3] = [
        |hosts| {
            let session = hosts.resume().unwrap();
            assert!(hosts.has_file());
            hosts.world.mutate(session, Mutation::Close { inode: hosts.file, keep_reading: false }).unwrap();
        },
        |hosts| hosts.end(EndReason::Fenced),
        |hosts| {
            hosts.world.wall_ahead = Duration::from_secs(25 * 3600);
            renew(&mut hosts.world, hosts.other, 0).unwrap();
        },
    ];
    for (is_own_removal, ending) in [true, false].into_iter().flat_map(|own| endings.map(|ending| (own, ending))) {
        let mut hosts = Hosts::new(if is_own_removal { Access::Write } else { Access::Read });
        if is_own_removal {
            hosts.world.mutate(hosts.paused, unlink("file")).unwrap();
        }
        hosts.fence();
        hosts.other_does((!is_own_removal).then(|| unlink("file")));
        assert!(hosts.has_file());
        ending(&mut hosts);
        assert!(!hosts.has_file());
    }
}

/// The other host is not told that the file lives on, so it must lose its lease by a recall.
#[test]
fn the_removal_of_a_kept_file_leaves_its_write_lease() {
    let mut hosts = Hosts::new(Access::Read);
    hosts.fence();
    let file = hosts.file;
    // However long ago the fence was, the leader withholds a kept file's lease until the file is changed.
    hosts.world.wall_ahead = Duration::from_secs(600);
    hosts.world.run(ticks(Duration::from_secs(2)));
    let withheld = hosts.world.mutate(hosts.other, Mutation::Acquire { inodes: vec![file] });
    assert_eq!(withheld, Ok(Outcome::Leases(Vec::new())));
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    hosts.other_does([Mutation::SetAttributes { inode: file, set }]);
    let granted = hosts.world.mutate(hosts.other, Mutation::Acquire { inodes: vec![file] });
    assert_eq!(granted, Ok(Outcome::Leases(vec![file])));
    let mut removal = hosts.world.mutation(hosts.other, unlink("file"));
    removal.bypassed.push(file);
    hosts.world.call_as(Caller::Client, removal).result.unwrap();
    let volume = hosts.world.core(1).volumes.machine.sessions()[&hosts.other].volume;
    assert!(hosts.world.table(1, ShardId::VOLUMES).get(&lease::key(volume, file)).unwrap().is_some());
    hosts.world.check();
}

#[test]
fn a_mount_that_shared_a_log_and_a_directory_stays_out_only_if_it_was_replaced() {
    let set = |inode, set| Mutation::SetAttributes { inode, set };
    let file = Hosts::sharing().file;
    // What the other host does before the fence and after it, and why the mount stays out.
    let cases = [
        (vec![], vec![make("theirs"), unlink("theirs")], None),
        (vec![], vec![make("mine")], Some("changed inode 1")),
        (vec![], vec![make("mine"), unlink("mine")], Some("changed inode 1")),
        (
            vec![],
            vec![set(ROOT, SetAttributes { mode: Some(0o500), ..SetAttributes::default() })],
            Some("changed inode 1"),
        ),
        (vec![], vec![set(file, SetAttributes { size: Some(0), ..SetAttributes::default() })], Some("changed inode 2")),
        (vec![], vec![unlink("file")], Some("changed inode 2")),
        (vec![], vec![unlink("lock"), make("lock"), unlink("lock")], Some("as a lock")),
        (vec![unlink("lock"), make("lock")], vec![], Some("as a lock")),
        (vec![unlink("lock")], vec![], Some("changed inode 2")),
    ];
    for (number, (before, after, why)) in cases.into_iter().enumerate() {
        let mut hosts = Hosts::sharing();
        hosts.other_does(before);
        hosts.fence();
        hosts.other_does(append(file, 10).into_iter().chain(after));
        match (hosts.resume(), why) {
            (Ok(session), None) => {
                hosts.other_does([make("mine")]);
                assert!(hosts.world.mutate(session, hosts.regain()).is_err(), "the replay is checked again");
            }
            (Err(error), Some(why)) if error.contains(why) => {}
            (result, _) => panic!("case {number}: {result:?}"),
        }
    }
}

#[test]
fn a_mount_that_has_forgotten_lock_names_shares_nothing_after_a_removal() {
    for removes in [false, true] {
        let mut hosts = Hosts::sharing();
        hosts.footprint.lock_names.clear();
        hosts.footprint.has_all_lock_names = false;
        hosts.other_does(removes.then(|| unlink("lock")));
        hosts.fence();
        hosts.other_does(append(hosts.file, 10));
        assert_eq!(hosts.resume().is_err(), removes);
    }
}

#[test]
fn a_replay_waits_for_the_end_of_a_log_and_learns_what_it_has() {
    for is_applied in [true, false] {
        let mut hosts = Hosts::sharing();
        for mutation in append(hosts.file, 10) {
            hosts.world.mutate(hosts.paused, mutation).unwrap();
        }
        let next = hosts.world.sequence(hosts.paused);
        hosts.footprint.logs[0].commit = Some(Sequence(next.0 - u64::from(is_applied)));
        hosts.fence();
        let [reserve, commit] = append(hosts.file, 30);
        hosts.other_does([reserve]);
        let session = hosts.resume().unwrap();
        hosts.world.answering.insert(session);
        let regain = hosts.world.mutation(session, hosts.regain());
        let asked = hosts.world.ask_until(1, Caller::Client, regain, Duration::from_secs(60));
        hosts.world.run(ticks(Duration::from_secs(6)));
        assert!(hosts.world.answer(asked).is_none());
        hosts.other_does([commit]);
        hosts.world.until("it is answered", |world| world.answer(asked).is_some());
        let result = hosts.world.take(asked).unwrap().result;
        let Ok(Response::Outcome(Outcome::RegainedShared(_, ends))) = result else { panic!("{result:?}") };
        assert_eq!((ends[0].attributes.size, ends[0].is_commit_applied), (30, is_applied));
        hosts.world.check();
    }
}
