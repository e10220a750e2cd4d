//! Tests of write delegations on shared volumes.

use super::sessions::two_sessions;
use super::{World, envelope, name};
use crate::api::{Caller, ticks};
use crate::report::{Cause, Report, Takeover};
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{Generation, InodeId, LogIndex, SessionId, ShardId};
use holdfast_wire::admin::Holding;
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query};
use holdfast_wire::open::Access;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;

impl World {
    /// The takeovers that were reported to operators.
    pub(super) fn takeovers(&self) -> Vec<Takeover> {
        let told = self.reports.iter().filter_map(|report| match report {
            Report::TakenOver(takeover) => Some((**takeover).clone()),
            Report::Resumed { .. }
            | Report::Recalled { .. }
            | Report::Admission(_)
            | Report::AdmissionDelayed(_)
            | Report::Shortened { .. }
            | Report::Event(_) => None,
        });
        told.collect()
    }

    /// Returns every delegation, for tests of shared access.
    pub(super) fn return_all(&mut self) {
        let leader = self.leader(VOLUMES).expect("a leader exists");
        let delegations =
            self.core(leader).volumes.machine.logged_leases().all().filter_map(|(scope, lease)| match scope {
                Scope::Inode(inode) if lease.rights == Rights::DELEGATION => {
                    Some((lease.session, inode, LogIndex(lease.seq)))
                }
                Scope::Inode(_) | Scope::Volume => None,
            });
        let held: Vec<_> = delegations.collect();
        for (holder, inode, since) in held {
            self.mutate(holder, Mutation::ReturnDelegation { inode, since }).expect("returned");
        }
    }
}

fn open(world: &mut World, session: SessionId, inode: InodeId, access: Access) -> Answer {
    let request = world.mutation(session, Mutation::Open { inode, access });
    world.call_as(Caller::Client, request)
}

fn begin(world: &mut World, request: Envelope) -> u64 {
    let leader = world.leader(VOLUMES).expect("a leader exists");
    world.ask_until(leader, Caller::Client, request, Duration::from_secs(60))
}

fn look(world: &mut World, session: SessionId) -> u64 {
    let lookup = Request::Query(Query::Lookup { parent: ROOT, name: name("f") });
    begin(world, envelope(VOLUMES, session, lookup))
}

fn wanted(world: &mut World, session: SessionId) -> Vec<(InodeId, LogIndex)> {
    let renewal = envelope(VOLUMES, session, Request::Renew { seen: 99, wait: false, recalled: 0, unused: Vec::new() });
    match world.call_as(Caller::Client, Envelope { term: world.term(), ..renewal }).result {
        Ok(Response::Renewed { wanted, .. }) => wanted,
        other => panic!("{other:?}"),
    }
}

/// The first session holds a delegation for `f`, granted at the returned index.
fn delegated() -> (World, SessionId, SessionId, InodeId, LogIndex) {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    let answer = open(&mut world, first, f, Access::Write);
    assert_eq!(answer.delegated, Some(answer.applied));
    (world, first, second, f, answer.applied)
}

#[test]
fn only_the_holder_of_a_delegation_may_exceed_a_first_limit() {
    const MIB: u64 = 1 << 20;
    let (mut world, first, second, f, _) = delegated();
    super::limits::limit(&mut world, Some(MIB), None);
    let mut overdraws = |session| {
        let mutation = Mutation::Reserve { inode: f, generation: Generation(1), bound: 2 * MIB, least: 2 * MIB };
        let changes = vec![AsyncOp { stamp: Default::default(), inode: InodeId(0), mutation }];
        let outcome = world.mutate(session, Mutation::AsyncOps { first: 0, changes });
        matches!(outcome, Ok(Outcome::AsyncOps { refused, .. }) if refused.is_empty())
    };
    assert_eq!([second, first].map(&mut overdraws), [false, true]);
    world.check();
}

#[test]
fn access_to_a_delegated_file_waits_for_its_return() {
    let (mut world, first, second, f, since) = delegated();
    // A listing omits the file's attributes.
    let listing = Query::ReadDirectory { inode: ROOT, after: 0, limit: 10, plus: true };
    let Ok(Outcome::Directory { entries, .. }) = world.query(second, listing) else { panic!("a listing") };
    assert_eq!(entries.iter().map(|entry| (entry.inode, entry.attributes.is_some())).collect::<Vec<_>>(), [(f, false)]);
    assert!(wanted(&mut world, first).is_empty(), "a listing recalls nothing");

    let looked = look(&mut world, second);
    let opening = world.mutation(second, Mutation::Open { inode: f, access: Access::Read });
    let opened = begin(&mut world, opening);
    world.run(ticks(Duration::from_secs(1)));
    assert!(world.answer(looked).is_none() && world.answer(opened).is_none());
    assert_eq!(wanted(&mut world, first), [(f, since)]);
    // Returning an older delegation does not affect this one.
    let early = Mutation::ReturnDelegation { inode: f, since: LogIndex(since.0 - 1) };
    world.mutate(first, early).unwrap();
    world.run(3);
    assert!(world.answer(looked).is_none());
    world.mutate(first, Mutation::ReturnDelegation { inode: f, since }).unwrap();
    world.run(3);
    assert!(matches!(world.take(looked), Some(Answer { result: Ok(_), delegated: None, .. })));
    assert!(matches!(world.take(opened), Some(Answer { result: Ok(_), delegated: None, .. })));
    // Two sessions have it open now. When only one is left, it may request a delegation again.
    assert_eq!(open(&mut world, first, f, Access::Write).delegated, None);
    world.mutate(second, Mutation::Close { inode: f, keep_reading: false }).unwrap();
    let again = open(&mut world, first, f, Access::Write);
    assert_eq!(again.delegated, Some(again.applied));
    world.check();
}

#[test]
fn a_recall_ends_with_its_delegation_and_spares_the_next_one() {
    let (mut world, first, second, f, since) = delegated();
    look(&mut world, second);
    world.run(3);
    assert_eq!(wanted(&mut world, first), [(f, since)]);
    world.mutate(first, Mutation::ReturnDelegation { inode: f, since }).unwrap();
    world.run(3);
    let again = open(&mut world, first, f, Access::Write);
    assert_eq!(again.delegated, Some(again.applied));
    assert_eq!(wanted(&mut world, first), []);
}

#[test]
fn new_leader_knows_the_delegations() {
    let (mut world, first, second, f, since) = delegated();
    let old = world.leader(VOLUMES).unwrap();
    world.crash(old, 1);
    world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != old));
    world.start(old);
    let looked = look(&mut world, second);
    world.run(ticks(Duration::from_secs(1)));
    assert!(world.answer(looked).is_none());
    assert_eq!(wanted(&mut world, first), [(f, since)]);
    world.mutate(first, Mutation::Close { inode: f, keep_reading: false }).unwrap();
    world.run(3);
    assert!(world.take(looked).is_some_and(|answer| answer.result.is_ok()), "who closes it returns it");
    world.check();
}

#[test]
fn silent_holder_is_fenced_for_an_open_but_not_a_lookup() {
    let (mut world, first, second, f, since) = delegated();
    let passes = |world: &mut World, until: u64| {
        let begun = world.now;
        while world.answer(until).is_none() {
            world.run(ticks(Duration::from_secs(1)));
            wanted(world, second);
        }
        world.now.since(begun)
    };
    let looked = look(&mut world, second);
    assert!(passes(&mut world, looked) >= SESSION_TTL, "it might have lived");
    let published = world.take(looked).unwrap();
    assert!(published.result.is_ok() && published.leased.is_none());
    assert_eq!(published.delegated, Some(since), "the committed size is not leased");
    world.run(ticks(Duration::from_secs(5)));
    let looked = look(&mut world, second);
    assert!(passes(&mut world, looked) <= Duration::from_secs(1), "it is known to be silent");
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    assert!(world.core(leader).map().sessions.contains_key(&first), "a lookup fences no session");

    let opening = world.mutation(second, Mutation::Open { inode: f, access: Access::Read });
    let opened = begin(&mut world, opening);
    assert!(passes(&mut world, opened) <= SESSION_TTL + DRIFT_MARGIN + Duration::from_secs(3));
    assert!(world.take(opened).is_some_and(|answer| answer.result.is_ok()));
    assert!(!world.core(leader).map().sessions.contains_key(&first), "storage nodes refuse it");
    let late = world.mutate(first, Mutation::ReturnDelegation { inode: f, since });
    assert!(matches!(late, Err(MetadataError::SessionEnded { .. })));
    let taken: Vec<_> = world.takeovers();
    assert_eq!(taken.len(), 1, "told once: {taken:?}");
    let by = taken[0].by.as_ref().map(|(session, _)| *session);
    assert_eq!((taken[0].session, by, taken[0].cause), (first, Some(second), Cause::Silence));
    assert!(taken[0].took > Duration::from_secs(1) && taken[0].took < SESSION_TTL * 2, "{:?}", taken[0].took);
    world.check();
}

/// Each session holds what the other waits for, and returns nothing before it gets a reply. This happens when two
/// mounts replace their workers at the same time.
#[test]
fn long_wait_is_aborted_and_never_applied() {
    let (mut world, first, second, f, since) = delegated();
    let g = world.create(second, ROOT, "g", NewNode::File).inode;
    let held = open(&mut world, second, g, Access::Write).delegated.expect("delegated");
    let ask = |world: &mut World, request: &Envelope| {
        let leader = world.leader(VOLUMES).expect("a leader exists");
        world.ask_until(leader, Caller::Client, request.clone(), Duration::from_secs(1))
    };
    let requests = [(first, g), (second, f)]
        .map(|(session, inode)| world.mutation(session, Mutation::Open { inode, access: Access::Read }));
    let asked = requests.each_ref().map(|request| ask(&mut world, request));
    world.run(ticks(Duration::from_millis(600)));
    assert!(asked.iter().all(|request| world.answer(*request).is_none()), "the other one may be quick");
    world.run(ticks(Duration::from_millis(400)));
    let aborted =
        |answer: Option<Answer>| matches!(answer, Some(Answer { result: Ok(Response::Outcome(Outcome::Aborted)), .. }));
    assert!(asked.into_iter().all(|request| aborted(world.take(request))));
    // Now they return the recalled delegations, and a long-delayed duplicate arrives.
    world.mutate(first, Mutation::ReturnDelegation { inode: f, since }).unwrap();
    let late = ask(&mut world, &requests[1]);
    world.run(3);
    assert!(aborted(world.take(late)));
    let alone = open(&mut world, first, f, Access::Write);
    assert_eq!(alone.delegated, Some(alone.applied), "no other session has it open");
    world.mutate(second, Mutation::ReturnDelegation { inode: g, since: held }).unwrap();
    assert!(open(&mut world, first, g, Access::Read).result.is_ok());
    world.check();
}

#[test]
fn administrators_see_holders_and_waiters() {
    let (mut world, first, second, f, _) = delegated();
    world.run(ticks(Duration::from_secs(3)));
    look(&mut world, second);
    let opening = world.mutation(second, Mutation::Open { inode: f, access: Access::Read });
    begin(&mut world, opening);
    let leader = world.leader(VOLUMES).unwrap();
    let volume = world.core(leader).volumes.machine.sessions()[&first].volume;
    let request = envelope(VOLUMES, SessionId::NONE, Request::ListHolders { volume, path: vec![name("f")] });
    let Ok(Response::Holders(found)) = world.call_as(Caller::Admin, request).result else { panic!("no holders") };
    let of = |what: Holding| found[0].held.iter().find(|held| (held.session, held.what) == (first, what)).copied();
    for what in [Holding::Open(Access::Write), Holding::Delegated] {
        let held = of(what).expect("it has");
        let now = 1_700_000_000 + (world.now.0 / 1_000_000_000) as i64;
        assert!((2..=4).contains(&(now - held.since.expect("noted down").seconds)), "{held:?}");
        assert!(held.left_ms > 5_000 && held.left_ms < 8_000, "{held:?}");
    }
    assert_eq!(found[0].wanted, [(second, Holding::Kept { bytes: false }), (second, Holding::Open(Access::Read))]);
}

#[test]
fn a_lookup_fences_the_silent_holder_of_a_file_whose_first_content_may_be_stored() {
    let (mut world, first, second, f, _) = delegated();
    world.mutate(first, Mutation::Reserve { inode: f, generation: Generation(1), bound: 100, least: 100 }).unwrap();
    let looked = look(&mut world, second);
    while world.answer(looked).is_none() {
        world.run(ticks(Duration::from_secs(1)));
        wanted(&mut world, second);
    }
    assert_eq!(world.take(looked).unwrap().delegated, None, "it does not get the committed size");
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    assert!(!world.core(leader).map().sessions.contains_key(&first));
    world.check();
}
