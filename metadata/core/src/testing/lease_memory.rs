//! Tests that the leader's lease tables stay within their limits, however many files are leased.

use super::figures::{figure, is_long};
use super::sessions::two_sessions;
use super::{World, create, envelope, outcome};
use crate::api::{Caller, Limits, ticks};
use holdfast_types::{InodeId, SessionId, ShardId, Timestamp};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, AsyncOp, NUMBERS_MAX};
use holdfast_wire::lease::BATCH_MAX;
use holdfast_wire::metadata::{Envelope, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query};
use std::time::Duration;

const VOLUMES: ShardId = ShardId::VOLUMES;
/// The files of one directory.
const PAGE: usize = NUMBERS_MAX as usize;

/// Renews, and acknowledges all recalls. The sessions never give a read lease back by themselves.
fn renew(world: &mut World, session: SessionId) {
    let mut recalled = 0;
    loop {
        let request = Request::Renew { seen: 99, wait: false, recalled, unused: Vec::new() };
        let request = Envelope { term: world.term(), ..envelope(VOLUMES, session, request) };
        let Ok(Response::Renewed { recalls, .. }) = world.call_as(Caller::Client, request).result else { panic!() };
        let Some(last) = recalls.last() else { return };
        recalled = last.number;
    }
}

/// Makes a directory of files under write leases, as a mount does, and releases the leases.
fn fill(world: &mut World, session: SessionId, number: usize) -> InodeId {
    let request = world.mutation(session, create(InodeId::ROOT, &format!("d{number}"), NewNode::Directory, false));
    let made = outcome(world.call_as(Caller::Client, Envelope { bypassed: vec![InodeId::ROOT], ..request }));
    let directory = made.unwrap().attributes().next().expect("created").inode;
    let granted = world.mutate(session, Mutation::Acquire { inodes: vec![directory] });
    assert_eq!(granted, Ok(Outcome::Leases(vec![directory])));
    let Ok(Outcome::Numbers { first, .. }) = world.mutate(session, Mutation::TakeNumbers { count: NUMBERS_MAX }) else {
        panic!("no inode numbers")
    };
    let files: Vec<InodeId> = (first.0..).take(PAGE).map(InodeId).collect();
    for batch in files.chunks(ASYNC_BATCH_MAX) {
        let change = |inode: &InodeId| {
            let mutation = create(directory, &format!("f{}", inode.0), NewNode::File, false);
            AsyncOp { stamp: Timestamp::default(), inode: *inode, mutation }
        };
        let made = world.mutate(session, Mutation::AsyncOps { first: 1, changes: batch.iter().map(change).collect() });
        assert_eq!(made, Ok(Outcome::AsyncOps { refused: Vec::new(), limited: false }));
    }
    assert_eq!(world.core(1).volumes.machine.lease_records(), PAGE + 1, "only the leases that are held now");
    for batch in files.chunks(BATCH_MAX).chain([&[directory][..]]) {
        world
            .mutate(session, Mutation::Release { inodes: batch.iter().map(|inode| (*inode, None)).collect() })
            .unwrap();
    }
    directory
}

/// A million files with `HOLDFAST_TEST_LONG=1` and the default limits, otherwise 4,096 with limits in proportion.
#[test]
fn lease_tables_stay_within_their_limits() {
    let (directories, defaults) = (if is_long() { 1024 } else { 4 }, Limits::default());
    let (per_session, total) = if is_long() { (defaults.leases_per_session, defaults.leases) } else { (2000, 4000) };
    let limited = |config: &mut crate::api::Config| {
        (config.limits.leases_per_session, config.limits.leases) = (per_session, total);
    };
    let mut world = World::new(1, 3, limited).when_formed();
    let (writer, second) = two_sessions(&mut world);
    let sessions = [writer, second, world.attach().0];
    let (mut most, mut leased) = (0, 0);
    for number in 0..directories {
        sessions.iter().for_each(|session| renew(&mut world, *session));
        let inode = fill(&mut world, writer, number);
        for session in sessions {
            let list = Query::ReadDirectory { inode, after: 0, limit: PAGE as u32, plus: true };
            let answer = world.call_as(Caller::Client, envelope(VOLUMES, session, Request::Query(list)));
            leased += answer.leased.map_or(0, |leased| PAGE + 1 - leased.but.len());
            most = most.max(world.core(1).lease_records());
            // Beyond the leases, each session has a record and at most one recall.
            assert!(most <= total + 2 * sessions.len(), "{most} records after {number} directories");
            renew(&mut world, session);
        }
        world.tick();
    }
    figure(&format!("{} files, {leased} read leases granted, at most {most} records", directories * PAGE));
    assert!(leased >= directories * PAGE && most >= total * 9 / 10, "{leased} leases, {most} records");
    // The sessions fall silent, so their leases expire. Each keeps its own record, and two of them a lapse.
    world.run(ticks(Duration::from_secs(30)));
    assert_eq!(world.core(1).lease_records(), sessions.len() + 2);
}

#[test]
fn a_full_table_costs_only_one_session_its_leases() {
    let mut world = World::new(1, 3, |config| config.limits.leases = 3 * PAGE / 2).when_formed();
    let (first, second) = two_sessions(&mut world);
    [first, second].into_iter().for_each(|session| renew(&mut world, session));
    let inode = fill(&mut world, first, 0);
    let list = || Query::ReadDirectory { inode, after: 0, limit: PAGE as u32, plus: true };
    world.query(second, list()).unwrap();
    renew(&mut world, first);
    // The first session's records are void now, but still take their space.
    world.query(second, list()).unwrap();
    let request = Request::Renew { seen: 99, wait: false, recalled: 0, unused: Vec::new() };
    let renewed = world.call(VOLUMES, second, request);
    assert!(matches!(&renewed, Ok(Response::Renewed { recalls, .. }) if recalls.is_empty()), "{renewed:?}");
    world.tick();
    let answer = world.call_as(Caller::Client, envelope(VOLUMES, second, Request::Query(list())));
    assert_eq!(answer.leased.map(|leased| leased.but), Some(Vec::new()));
}
