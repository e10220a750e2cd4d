//! Tests of grace periods: a removed file stays for a mount that may have opened it under a lease which has lapsed.

use super::leases::{begin, renew};
use super::limits::{limit, publish, reserve};
use super::sessions::two_sessions;
use super::{World, create, envelope, name};
use crate::api::{Caller, Input, ticks};
use crate::command::VolumesCommand;
use crate::volumes::OPEN_REPORT_GRACE;
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, NewNode, Query};
use holdfast_wire::open::Access;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;

/// Two hosts, of which `reader` has read leases on the files `0` to `4`.
struct Hosts {
    world: World,
    remover: SessionId,
    reader: SessionId,
    files: Vec<InodeId>,
}

impl Hosts {
    fn new() -> Self {
        Self::in_world(World::new(3, 3, |config| config.limits.rows_per_command = 2).when_formed())
    }

    fn in_world(mut world: World) -> Self {
        let (remover, reader) = two_sessions(&mut world);
        let files: Vec<InodeId> =
            (0..5).map(|number| world.create(remover, ROOT, &number.to_string(), NewNode::File).inode).collect();
        renew(&mut world, reader, 0);
        for inode in &files {
            let query = envelope(VOLUMES, reader, Request::Query(Query::GetAttributes { inode: *inode }));
            assert_eq!(world.call_as(Caller::Client, query).leased.unwrap().data, Some(*inode));
        }
        Self { world, remover, reader, files }
    }

    /// Lets seconds pass in which only these sessions renew.
    fn pass(&mut self, seconds: u64, renewing: &[SessionId]) {
        for _ in 0..seconds {
            for session in renewing {
                renew(&mut self.world, *session, 0);
            }
            self.world.run(ticks(Duration::from_secs(1)));
        }
    }

    fn change(&mut self, mutation: Mutation) {
        let bypassed = self.files.iter().copied().chain([ROOT]).collect();
        let request = begin(&mut self.world, self.remover, mutation, bypassed);
        self.world.until("it is answered", |world| world.answer(request).is_some());
        self.world.take(request).unwrap().result.unwrap();
        self.world.check();
    }

    fn remove(&mut self, text: &str) {
        self.change(Mutation::Unlink { parent: ROOT, name: name(text), open: None });
    }

    /// The number of files that exist, with or without a name.
    fn left(&self) -> usize {
        let leader = self.world.leader(VOLUMES).unwrap();
        let table = self.world.table(leader, VOLUMES);
        let volume = self.world.core(leader).volumes.machine.sessions().get(&self.remover).unwrap().volume;
        let key = |inode: &InodeId| crate::tables::inode::key(volume, *inode);
        self.files.iter().filter(|inode| holdfast_store::View::get(&table, &key(inode)).unwrap().is_some()).count()
    }

    fn replace_leader(&mut self) {
        let old = self.world.leader(VOLUMES).unwrap();
        self.world.crash(old, 1);
        self.world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != old));
        self.world.start(old);
        self.world.run(4);
    }

    fn end_reader(&mut self, reason: EndReason) {
        let leader = self.world.leader(VOLUMES).unwrap();
        self.world.command(leader, VolumesCommand::End { sessions: vec![(self.reader, reason)] });
    }

    fn reports_open(&mut self, number: usize) {
        self.world.mutate(self.reader, Mutation::Open { inode: self.files[number], access: Access::Read }).unwrap();
    }
}

#[test]
fn a_removed_file_stays_until_the_silent_reader_has_reported_its_opens() {
    // The leases expire while the first removal waits, or before it arrives. After two minutes, both hosts were away.
    for silence in [0, 6, 120] {
        let mut hosts = Hosts::new();
        hosts.pass(silence, &[]);
        (0..5).for_each(|number| hosts.remove(&number.to_string()));
        hosts.pass(3, &[hosts.remover]);
        hosts.pass(3, &[hosts.remover, hosts.reader]);
        assert_eq!(hosts.left(), 5, "after {silence} s");
        hosts.reports_open(3);
        hosts.pass(5, &[hosts.remover, hosts.reader]);
        assert_eq!(hosts.left(), 1, "after {silence} s");
        hosts.world.mutate(hosts.reader, Mutation::Close { inode: hosts.files[3], keep_reading: false }).unwrap();
        hosts.world.check();
        assert_eq!(hosts.left(), 0);
    }
}

#[test]
fn a_reader_that_renews_and_gets_no_answers_keeps_its_file() {
    let mut hosts = Hosts::new();
    let unlink = Mutation::Unlink { parent: ROOT, name: name("0"), open: None };
    let request = begin(&mut hosts.world, hosts.remover, unlink, vec![ROOT]);
    hosts.pass(7, &[hosts.remover, hosts.reader]);
    hosts.world.take(request).unwrap().result.unwrap();
    assert_eq!(hosts.left(), 5);
    hosts.pass(6, &[hosts.remover, hosts.reader]);
    assert_eq!(hosts.left(), 4);
}

#[test]
fn a_dead_reader_keeps_only_older_files_and_only_for_a_minute() {
    let mut hosts = Hosts::new();
    hosts.remove("0");
    hosts.change(create(ROOT, "new", NewNode::File, false));
    let new = hosts.world.query(hosts.remover, Query::Lookup { parent: ROOT, name: name("new") }).unwrap();
    hosts.files.extend(new.attributes().map(|attributes| attributes.inode));
    assert_eq!(hosts.left(), 6);
    hosts.remove("new");
    hosts.pass(OPEN_REPORT_GRACE.as_secs() - 5, &[hosts.remover]);
    assert_eq!(hosts.left(), 5);
    hosts.pass(8, &[hosts.remover]);
    assert_eq!(hosts.left(), 4);
    hosts.remove("1");
    assert_eq!(hosts.left(), 3, "the same lapse begins no second period");
}

#[test]
fn a_new_leader_keeps_files_for_the_readers_of_the_old_one() {
    for (silence, is_removed_before) in [(0, false), (30, false), (0, true)] {
        let mut hosts = Hosts::new();
        hosts.pass(silence, &[hosts.remover]);
        if is_removed_before {
            hosts.remove("1");
        }
        hosts.replace_leader();
        hosts.pass(2, &[hosts.remover]);
        hosts.remove("0");
        hosts.pass(10, &[hosts.remover]);
        assert_eq!(hosts.left(), 5, "{silence} s, {is_removed_before}");
        hosts.reports_open(0);
    }
}

/// The other host then gets the volume lease, under which its changes recall nothing.
#[test]
fn files_stay_for_a_fenced_reader_only_if_it_may_resume() {
    for (reason, left) in [(EndReason::Displaced(Wanted::Lock), 5), (EndReason::Fenced, 4)] {
        let mut hosts = Hosts::new();
        hosts.pass(11, &[hosts.remover]);
        hosts.end_reader(reason);
        hosts.pass(3, &[hosts.remover]);
        let leader = hosts.world.leader(VOLUMES).unwrap();
        assert!(hosts.world.core(leader).volumes.machine.sessions().get(&hosts.remover).unwrap().lease.is_held());
        hosts.replace_leader();
        hosts.pass(3, &[hosts.remover]);
        hosts.remove("0");
        assert_eq!(hosts.left(), left);
    }
}

/// Checks that `fill` ends a grace period, and that no other begins afterwards.
#[track_caller]
fn assert_nothing_is_kept_after(fill: impl FnOnce(&mut Hosts)) {
    let mut hosts = Hosts::new();
    hosts.remove("0");
    assert_eq!(hosts.left(), 5);
    fill(&mut hosts);
    hosts.pass(2, &[hosts.remover]);
    assert_eq!(hosts.left(), 4);
    hosts.remove("1");
    assert_eq!(hosts.left(), 3);
}

#[test]
fn a_volume_near_its_inode_limit_keeps_nothing() {
    assert_nothing_is_kept_after(|hosts| limit(&mut hosts.world, None, Some(5)));
}

#[test]
fn a_volume_near_its_size_limit_keeps_nothing() {
    const MIB: u64 = 1 << 20;
    assert_nothing_is_kept_after(|hosts| {
        let (world, session, inode) = (&mut hosts.world, hosts.remover, hosts.files[4]);
        reserve(world, session, inode, 9 * MIB, 9 * MIB).unwrap();
        publish(world, session, inode, 9 * MIB, true);
        limit(world, Some(12 * MIB), None);
        hosts.pass(2, &[hosts.remover]);
        assert_eq!(hosts.left(), 5, "three quarters are in use");
        limit(&mut hosts.world, Some(10 * MIB), None);
    });
}

#[test]
fn metadata_servers_that_are_low_on_space_keep_nothing() {
    assert_nothing_is_kept_after(|hosts| {
        for server in 1..=3 {
            hosts.world.step(server, Input::Room { low: true });
        }
    });
}
