//! Tests of held names, of renames above held files, and of the volume lease beside an absent mount.

use super::sessions::renew;
use super::takings::{Hosts, close, make, open, rename, unlink};
use super::{World, create, envelope, name};
use crate::api::{Caller, ticks};
use crate::command::VolumesCommand;
use crate::tables::held;
use holdfast_store::{KeyRange, View};
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::lock::{Lock, LockKind};
use holdfast_wire::metadata::{ClientRecord, Request};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, RenameMode};
use holdfast_wire::open::Access;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const SECOND: u64 = ticks(Duration::from_secs(1));

fn plain(text: &str) -> Mutation {
    create(ROOT, text, NewNode::PlainFile, false)
}

fn mkdir(text: &str) -> Mutation {
    create(ROOT, text, NewNode::Directory, false)
}

fn link(text: &str) -> Mutation {
    Mutation::Link { inode: InodeId(2), parent: ROOT, name: name(text) }
}

fn rename_as(mode: RenameMode, from: &str, to: &str) -> Mutation {
    Mutation::Rename { from_parent: ROOT, from_name: name(from), to_parent: ROOT, to_name: name(to), mode, open: None }
}

fn rows(world: &World, table: u8) -> usize {
    world.table(1, ShardId::VOLUMES).range(KeyRange::prefix(vec![table])).count()
}

impl Hosts {
    /// The old host has no file open, and the others keep no lease.
    fn idle() -> Self {
        let mut hosts = Self::new();
        hosts.world.mutate(hosts.old, close(InodeId(2))).unwrap();
        hosts.claim.open.clear();
        hosts
    }

    fn does(&mut self, session: SessionId, mutations: impl IntoIterator<Item = Mutation>) {
        for mutation in mutations {
            self.world.mutate(session, mutation).unwrap();
        }
    }

    /// Lets the old host's time run out. Returns whether it then stays out.
    fn loses_its_name(&mut self) -> bool {
        self.wait(13);
        let is_fenced = !self.is_attached(self.old);
        if is_fenced {
            self.assert_stays_out("may have made as a lock");
        }
        self.world.check();
        is_fenced
    }

    /// The new host makes `top/sub`, with more names in each than one step of a search examines. Returns `sub`.
    fn make_tree(&mut self, top: &str) -> InodeId {
        let top = self.world.create(self.new, ROOT, top, NewNode::Directory).inode;
        let sub = self.world.create(self.new, top, "sub", NewNode::Directory).inode;
        for (parent, number) in (0..40).flat_map(|number| [(top, number), (sub, number)]) {
            self.world.create(self.new, parent, &number.to_string(), NewNode::PlainFile);
        }
        sub
    }

    /// The old host opens a new file in a directory.
    fn opens_in(&mut self, parent: InodeId, access: Access) -> InodeId {
        let inode = self.world.create(self.new, parent, "db", NewNode::PlainFile).inode;
        self.does(self.old, [Mutation::Open { inode, access }]);
        self.claim.open.push((inode, access));
        inode
    }

    fn unmount(&mut self, session: SessionId) {
        self.world.call(ShardId::VOLUMES, session, Request::Detach).unwrap();
    }

    fn has_volume_lease(&mut self, session: SessionId) -> bool {
        renew(&mut self.world, session, 0).unwrap();
        self.world.run(SECOND);
        self.world.core(1).volumes.machine.sessions()[&session].lease.is_held()
    }
}

#[test]
fn only_a_call_that_fails_where_the_name_exists_holds_that_name() {
    let cases = [
        (vec![make("lock")], true),
        (vec![link("lock")], true),
        (vec![create(ROOT, "lock", NewNode::Symlink("host".into()), false)], true),
        (vec![plain("mine"), rename_as(RenameMode::NoReplace, "mine", "lock")], true),
        (vec![make("lock"), plain("fresh"), rename("fresh", "lock")], true),
        (vec![plain("lock")], false),
        (vec![make("lock.new"), rename("lock.new", "lock")], false),
        (vec![make("lock"), rename("lock", "away"), rename("away", "lock")], false),
        (vec![make("lock"), unlink("lock"), plain("lock")], false),
    ];
    for (number, (before, is_held)) in cases.into_iter().enumerate() {
        let mut hosts = Hosts::idle();
        hosts.does(hosts.old, before);
        hosts.does(hosts.new, [unlink("lock"), make("lock")]);
        assert_eq!(hosts.loses_its_name(), is_held, "case {number}");
    }
}

#[test]
fn a_silent_maker_is_fenced_for_good_once_its_name_is_given_away_but_not_for_a_removal() {
    let cases = [
        (vec![unlink("lock"), plain("lock")], true),
        (vec![unlink("lock"), link("lock")], true),
        (vec![rename("lock", "stale"), make("lock"), unlink("lock")], true),
        (vec![plain("next"), rename("next", "lock")], true),
        (vec![plain("next"), rename_as(RenameMode::Exchange, "lock", "next")], true),
        (vec![unlink("lock")], false),
        (vec![rename("lock", "done"), make("other")], false),
    ];
    for (number, (during, is_lost)) in cases.into_iter().enumerate() {
        for is_absent in [false, true] {
            let mut hosts = Hosts::idle();
            hosts.does(hosts.old, [link("lock")]);
            if is_absent {
                hosts.fence();
            }
            hosts.does(hosts.new, during.clone());
            assert_eq!(
                if is_absent { hosts.resume().is_err() } else { hosts.loses_its_name() },
                is_lost,
                "case {number}"
            );
        }
    }
}

#[test]
fn hearing_the_maker_clears_the_mark_only_before_ten_seconds_of_silence() {
    for (seconds, is_heard) in [(9, true), (10, false)] {
        let mut hosts = Hosts::idle();
        hosts.does(hosts.old, [make("lock")]);
        hosts.does(hosts.new, [unlink("lock"), make("lock")]);
        hosts.wait(seconds);
        hosts.world.run(SECOND / 4);
        assert!(hosts.is_attached(hosts.old), "the margin for its clock has not passed");
        assert_eq!(renew(&mut hosts.world, hosts.old, 0).is_ok(), is_heard);
        assert_eq!(hosts.loses_its_name(), !is_heard);
    }
}

#[test]
fn a_removal_counts_for_as_long_as_the_maker_is_silent_and_no_longer() {
    for is_heard in [false, true] {
        let mut hosts = Hosts::idle();
        let jobs = || (0..600).map(|number| format!("job-{number}"));
        hosts.does(hosts.old, jobs().map(|job| make(&job)).chain([make("lock")]));
        hosts.does(hosts.new, [unlink("lock")].into_iter().chain(jobs().map(|job| unlink(&job))));
        hosts.wait(20);
        if is_heard {
            renew(&mut hosts.world, hosts.old, 0).unwrap();
        }
        hosts.wait(2);
        assert_eq!(rows(&hosts.world, held::REMOVAL), if is_heard { 0 } else { 601 });
        hosts.does(hosts.new, [make("lock")]);
        assert_eq!(hosts.loses_its_name(), !is_heard);
        hosts.world.command(1, VolumesCommand::End { sessions: vec![(hosts.old, EndReason::Fenced)] });
        hosts.wait(2);
        hosts.unmount(hosts.new);
        assert_eq!([held::MOUNT, held::REMOVED, held::REMOVAL].map(|table| rows(&hosts.world, table)), [0; 3]);
    }
}

#[test]
fn a_name_stays_held_through_resumes_and_a_restart_of_the_leader() {
    let mut hosts = Hosts::idle();
    hosts.does(hosts.old, [make("lock")]);
    for _ in 0..2 {
        hosts.fence();
        hosts.old = hosts.resume().unwrap();
        hosts.claim.previous = hosts.old;
    }
    hosts.does(hosts.new, [unlink("lock"), make("lock")]);
    hosts.world.crash(1, 0);
    hosts.world.start(1);
    hosts.world.until("it leads", |world| world.leader(ShardId::VOLUMES).is_some());
    assert!(hosts.loses_its_name());
}

#[test]
fn a_shared_outage_gives_no_more_time_to_a_maker_whose_lock_is_broken() {
    let mut hosts = Hosts::idle();
    hosts.does(hosts.old, [make("lock")]);
    hosts.world.run(15 * SECOND);
    hosts.does(hosts.new, [unlink("lock"), make("lock")]);
    let renewal = Request::Renew { seen: 0, wait: false, recalled: 0, unused: Vec::new() };
    let asked = hosts.world.ask_as(1, Caller::Client, envelope(ShardId::VOLUMES, hosts.old, renewal));
    assert!(hosts.world.take(asked).unwrap().result.is_err());
    assert!(hosts.loses_its_name());
}

#[test]
fn a_name_is_lost_with_its_path_while_the_maker_still_holds_it() {
    for (is_released, is_remade) in [(false, true), (true, true), (false, false)] {
        let mut hosts = Hosts::idle();
        let sub = hosts.make_tree("data");
        hosts.world.create(hosts.old, sub, "lock", NewNode::File);
        hosts.does(hosts.old, is_released.then(|| Mutation::Unlink { parent: sub, name: name("lock"), open: None }));
        assert_eq!(hosts.send(hosts.new, rename("data", "data.old"), &[]), 0);
        hosts.does(hosts.new, is_remade.then(|| mkdir("data")));
        assert_eq!(hosts.loses_its_name(), is_remade && !is_released);
    }
}

#[test]
fn a_name_is_lost_with_a_tree_that_is_removed_and_made_again() {
    let mut hosts = Hosts::idle();
    let top = hosts.world.create(hosts.new, ROOT, "data", NewNode::Directory).inode;
    hosts.world.create(hosts.old, top, "lock", NewNode::File);
    let removals = [
        Mutation::Unlink { parent: top, name: name("lock"), open: None },
        Mutation::RemoveDirectory { parent: ROOT, name: name("data") },
    ];
    hosts.does(hosts.new, removals.into_iter().chain([mkdir("data")]));
    assert!(hosts.loses_its_name());
}

#[test]
fn the_rename_of_a_directory_waits_for_the_answer_or_the_fence_of_a_holder_below_it() {
    let renames = [rename("data", "data.old"), rename_as(RenameMode::Exchange, "next", "data")];
    for (moving, is_live) in renames.into_iter().flat_map(|moving| [(moving.clone(), true), (moving, false)]) {
        let mut hosts = Hosts::idle();
        let (old, new) = (hosts.old, hosts.new);
        hosts.does(new, [mkdir("next")]);
        let sub = hosts.make_tree("data");
        hosts.opens_in(sub, Access::Write);
        let waited = hosts.send(new, moving, if is_live { std::slice::from_ref(&old) } else { &[] });
        assert_eq!((waited >= 9, hosts.is_attached(old)), (!is_live, is_live), "after {waited} s");
        if !is_live {
            hosts.assert_stays_out("renamed a directory above");
        }
    }
}

#[test]
fn a_host_that_is_fenced_for_a_rename_above_its_file_stays_out_even_if_it_returns_first() {
    let mut hosts = Hosts::idle();
    let sub = hosts.make_tree("data");
    hosts.opens_in(sub, Access::Write);
    hosts.wait(9);
    let moving = hosts.world.mutation(hosts.new, rename("data", "data.old"));
    hosts.world.ask_until(1, Caller::Client, moving, Duration::from_secs(1));
    hosts.wait(4);
    assert!(!hosts.is_attached(hosts.old));
    hosts.assert_stays_out("renamed a directory above");
}

#[test]
fn the_rename_of_a_directory_takes_only_what_is_held_below_it() {
    let cases = [("data", Access::Write, false), ("logs", Access::Write, true), ("data", Access::Read, true)];
    for (top, access, resumes) in cases {
        let mut hosts = Hosts::idle();
        let sub = hosts.make_tree(top);
        if top != "data" {
            hosts.make_tree("data");
        }
        let inode = hosts.opens_in(sub, access);
        hosts.footprint.programs.extend((access == Access::Read).then_some(inode));
        if resumes {
            hosts.wait(12);
            assert_eq!(hosts.send(hosts.new, rename("data", "first"), &[]), 0);
            assert_eq!(hosts.send(hosts.new, rename("first", "data"), &[]), 0);
            assert!(hosts.is_attached(hosts.old));
        }
        hosts.fence();
        assert_eq!(hosts.send(hosts.new, rename("data", "data.old"), &[]), 0);
        assert_eq!(hosts.resume().is_ok(), resumes, "{top} {access:?}");
    }
}

#[test]
fn a_rename_under_the_volume_lease_counts_for_all_held_files() {
    let mut hosts = Hosts::idle();
    let sub = hosts.make_tree("data");
    hosts.opens_in(sub, Access::Write);
    hosts.fence();
    hosts.unmount(hosts.new);
    hosts.unmount(hosts.third);
    let client = ClientRecord { exclusive: true, ..ClientRecord::default() };
    let (session, volume) = hosts.world.open(client.clone());
    hosts.world.call(ShardId::VOLUMES, session, Request::Attach { volume, client, read_only: false }).unwrap();
    hosts.does(session, [rename("data", "data.old")]);
    hosts.unmount(session);
    hosts.assert_stays_out("renamed a directory above");
}

#[test]
fn the_only_mount_gets_no_volume_lease_while_an_absent_one_has_holds() {
    let mut hosts = Hosts::new();
    hosts.fence();
    hosts.unmount(hosts.third);
    assert!(!hosts.has_volume_lease(hosts.new));
    // The survivor is killed, and its host mounts again.
    hosts.does(hosts.new, [open(InodeId(2))]);
    hosts.world.command(1, VolumesCommand::End { sessions: vec![(hosts.new, EndReason::Displaced(Wanted::Place))] });
    let (next, _) = hosts.world.attach();
    assert!(!hosts.has_volume_lease(next));
    assert_eq!(hosts.world.mutate(next, close(InodeId(2))), Ok(Outcome::Done));
    let resumed = hosts.resume().unwrap();
    hosts.unmount(resumed);
    assert!(hosts.has_volume_lease(next));
}

#[test]
fn the_volume_lease_is_not_withheld_for_a_mount_that_holds_nothing_or_cannot_return() {
    let endings: [fn(&mut Hosts); 2] = [
        |hosts| hosts.world.command(1, VolumesCommand::End { sessions: vec![(hosts.old, EndReason::Fenced)] }),
        |hosts| hosts.world.wall_ahead = Duration::from_secs(25 * 3600),
    ];
    for ending in endings.map(Some).into_iter().chain([None]) {
        let mut hosts = if ending.is_some() { Hosts::new() } else { Hosts::idle() };
        hosts.fence();
        hosts.unmount(hosts.third);
        assert_eq!(hosts.has_volume_lease(hosts.new), ending.is_none());
        if let Some(ending) = ending {
            ending(&mut hosts);
            assert!(hosts.has_volume_lease(hosts.new));
        }
    }
}

#[test]
fn the_volume_lease_is_no_longer_withheld_once_the_absent_mount_has_been_refused() {
    let mut hosts = Hosts::idle();
    let sub = hosts.make_tree("data");
    hosts.opens_in(sub, Access::Write);
    hosts.fence();
    hosts.unmount(hosts.third);
    hosts.send(hosts.new, rename("data", "data.old"), &[]);
    assert!(!hosts.has_volume_lease(hosts.new));
    hosts.assert_stays_out("renamed a directory above");
    assert!(hosts.has_volume_lease(hosts.new));
}

#[test]
fn the_rename_of_a_directory_takes_the_token_of_one_below_it() {
    for is_renamed in [false, true] {
        let mut hosts = Hosts::idle();
        let (inode, lock) = (hosts.make_tree("data"), Lock::token(Some(LockKind::Exclusive), true));
        hosts.does(hosts.old, [Mutation::SetLock { inode, lock }]);
        hosts.claim.locks.push((inode, lock));
        hosts.fence();
        hosts.world.create(hosts.new, inode, "added", NewNode::PlainFile);
        if is_renamed {
            hosts.send(hosts.new, rename("data", "data.old"), &[]);
            hosts.assert_stays_out("renamed a directory above");
        } else {
            hosts.resume().unwrap();
        }
    }
}
