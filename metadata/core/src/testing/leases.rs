//! Tests of read leases: what is cached, what is recalled, and which requests wait.

use super::sessions::two_sessions;
use super::{World, create, envelope, name};
use crate::api::{Caller, TICK, ticks};
use crate::command::VolumesCommand;
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL};
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, SessionId, ShardId, Term};
use holdfast_wire::lease::{Leased, Recalled};
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{FileKind, Mutation, NewNode, Outcome, Query, RenameMode, SetAttributes};
use holdfast_wire::open::Access;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;
/// Enough ticks for an operation that waits for no other session.
const SOON: u64 = 4;

impl World {
    /// Returns the world once both shards have a leader and the pool is formed.
    pub(super) fn when_formed(mut self) -> Self {
        self.until("the pool is formed", |world| {
            world.leader(VOLUMES).is_some()
                && world.leader(ShardId::CLUSTER).is_some_and(|id| !world.core(id).map().views.is_empty())
        });
        self
    }

    /// The term of the volume shard's leader. A renewal that names another term gets an immediate reply.
    pub(super) fn term(&self) -> Term {
        self.core(self.leader(ShardId::VOLUMES).expect("a leader exists")).shards()[1].term
    }
}

/// Renews with the leader that the session knows, acknowledges recalls up to a number, and returns further recalls.
pub(super) fn renew(world: &mut World, session: SessionId, recalled: u64) -> Vec<(u64, Recalled)> {
    give_back(world, session, recalled, Vec::new())
}

/// The same, and also releases some leases.
fn give_back(world: &mut World, session: SessionId, recalled: u64, unused: Vec<InodeId>) -> Vec<(u64, Recalled)> {
    let request = Request::Renew { seen: 99, wait: false, recalled, unused };
    let answer = world.call_as(Caller::Client, Envelope { term: world.term(), ..envelope(VOLUMES, session, request) });
    match answer.result {
        Ok(Response::Renewed { recalls, .. }) => {
            recalls.into_iter().map(|recall| (recall.number, recall.what)).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn ask(world: &mut World, session: SessionId, query: Query) -> Answer {
    world.call_as(Caller::Client, envelope(VOLUMES, session, Request::Query(query)))
}

fn lookup(world: &mut World, session: SessionId, text: &str) -> Option<Vec<InodeId>> {
    ask(world, session, Query::Lookup { parent: ROOT, name: name(text) }).leased.map(|leased| leased.but)
}

/// Starts a mutation on the leader and returns its request number.
pub(super) fn begin(world: &mut World, session: SessionId, mutation: Mutation, bypassed: Vec<InodeId>) -> u64 {
    let request = Envelope { bypassed, ..world.mutation(session, mutation) };
    let leader = world.leader(VOLUMES).unwrap();
    world.ask_until(leader, Caller::Client, request, Duration::from_secs(60))
}

fn done(world: &mut World, request: u64) -> Option<Answer> {
    world.run(SOON);
    world.take(request)
}

fn mkdir(text: &str) -> Mutation {
    create(ROOT, text, NewNode::Directory, false)
}

pub(super) fn chmod(inode: InodeId, mode: u16) -> Mutation {
    Mutation::SetAttributes { inode, set: SetAttributes { mode: Some(mode), ..SetAttributes::default() } }
}

/// Two sessions that have renewed with the leader, so they can be granted leases.
pub(super) fn two_holders(world: &mut World) -> (SessionId, SessionId) {
    let (first, second) = two_sessions(world);
    assert!(renew(world, first, 0).is_empty() && renew(world, second, 0).is_empty());
    (first, second)
}

#[test]
fn leases_are_recalled_before_a_change() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    assert_eq!(lookup(&mut world, second, "f"), Some(vec![]));
    assert_eq!(lookup(&mut world, second, "d"), Some(vec![]), "that there is no such name is kept as well");
    // A waiting renewal is answered at once.
    let leader = world.leader(VOLUMES).unwrap();
    let waits = Request::Renew { seen: 99, wait: true, recalled: 0, unused: Vec::new() };
    let waits = Envelope { term: world.term(), ..envelope(VOLUMES, second, waits) };
    let waits = world.ask_until(leader, Caller::Client, waits, Duration::from_secs(60));
    let made = begin(&mut world, first, mkdir("d"), vec![ROOT]);
    let Some(Response::Renewed { recalls, .. }) = done(&mut world, waits).and_then(|answer| answer.result.ok()) else {
        panic!("no recall was sent")
    };
    assert_eq!(recalls[0].what, Recalled::Entry { directory: ROOT, name: name("d") });
    assert!(world.answer(made).is_none(), "changed while another host shows the old state");
    // No lease is granted on what is about to change; everything else still gets one.
    assert_eq!(lookup(&mut world, second, "f"), Some(vec![ROOT]));
    let number = recalls[0].number;
    assert!(renew(&mut world, second, number - 1).len() == 1, "told again if it was not heard");
    assert!(done(&mut world, made).is_none());
    assert!(renew(&mut world, second, number).is_empty());
    let answer = done(&mut world, made).expect("made");
    assert!(matches!(answer.result, Ok(Response::Outcome(Outcome::Created { new: true, .. }))));
    assert_eq!(answer.leased, Some(Leased::default()), "the only writer keeps its lease");
    assert_eq!(world.waits[&made].entry, Some(answer.applied));
    assert!(world.waits[&made].held >= TICK * SOON as u32, "the wait for the recall is reported");
    // Its attributes are still leased, and are recalled separately.
    let changed = begin(&mut world, first, chmod(f, 0o600), vec![f]);
    assert!(done(&mut world, changed).is_none());
    let recalls = renew(&mut world, second, number);
    assert_eq!(recalls.len(), 1);
    assert_eq!(recalls[0].1, Recalled::Inode(f));
    renew(&mut world, second, recalls[0].0);
    assert!(done(&mut world, changed).is_some());
    world.check();
}

#[test]
fn lease_is_not_granted_again_during_its_recall() {
    let mut world = World::formed(3, 3);
    let (first, _) = two_holders(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    assert_eq!(lookup(&mut world, first, "f"), Some(vec![]));
    // The request does not release the session's own lease on the file, so that lease is recalled too.
    let changed = begin(&mut world, first, chmod(f, 0o600), vec![]);
    assert!(done(&mut world, changed).is_none());
    // A lease granted now would stay cached after the leader has dropped its record.
    assert_eq!(lookup(&mut world, first, "f"), Some(vec![f]));
    let recalls = renew(&mut world, first, 0);
    renew(&mut world, first, recalls.last().expect("called back").0);
    assert!(done(&mut world, changed).is_some());
    world.check();
}

#[test]
fn silent_holders_lease_expires_without_a_fence() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    lookup(&mut world, second, "d");
    let begun = world.now;
    let made = begin(&mut world, first, mkdir("d"), vec![ROOT]);
    world.until("its time has run out", |world| world.answer(made).is_some());
    let waited = world.now.since(begun);
    assert!(waited > LEASE_TTL - Duration::from_millis(500) && waited < LEASE_TTL + DRIFT_MARGIN * 2, "{waited:?}");
    // A second change does not wait for the lapsed session, which continues once it renews.
    let again = begin(&mut world, first, mkdir("e"), vec![ROOT]);
    assert!(done(&mut world, again).is_some());
    assert!(renew(&mut world, second, 0).is_empty());
    world.run(ticks(Duration::from_secs(2)));
    assert_eq!(lookup(&mut world, second, "e"), Some(vec![]));
    world.check();
}

#[test]
fn unacknowledged_recall_expires_despite_renewals() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    lookup(&mut world, second, "d");
    let begun = world.now;
    let made = begin(&mut world, first, mkdir("d"), vec![ROOT]);
    while world.answer(made).is_none() {
        assert!(world.now.since(begun) < Duration::from_secs(10), "for ever");
        renew(&mut world, second, 0);
        world.run(ticks(Duration::from_millis(500)));
    }
    // Every reply carried the recall. Either the session got one and dropped its cache, or it got none and its lease
    // has expired.
    assert!(world.now.since(begun) > LEASE_TTL, "{:?}", world.now.since(begun));
    world.check();
}

#[test]
fn full_lease_table_resets_the_largest_holder() {
    let mut world = World::new(3, 3, |config| config.limits.leases = 6).when_formed();
    let (first, second) = two_sessions(&mut world);
    let files: Vec<InodeId> =
        (0..8).map(|n| world.create(first, ROOT, &format!("f{n}"), NewNode::File).inode).collect();
    assert!(renew(&mut world, first, 0).is_empty() && renew(&mut world, second, 0).is_empty());
    let granted =
        |world: &mut World, session, inode| ask(world, session, Query::GetAttributes { inode }).leased.is_some();
    assert!(granted(&mut world, first, files[0]));
    let kept = files.iter().filter(|inode| granted(&mut world, second, **inode)).count();
    assert_eq!(kept, 5);
    assert!(renew(&mut world, first, 0).is_empty());
    let recalls = renew(&mut world, second, 0);
    assert_eq!(recalls.last().expect("told").1, Recalled::Everything);
    renew(&mut world, second, recalls.last().expect("told").0);
    world.run(ticks(Duration::from_secs(1)));
    assert!(granted(&mut world, first, files[7]));
    world.check();
}

#[test]
fn new_leader_waits_for_the_old_leaders_leases() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    lookup(&mut world, second, "d");
    let old = world.leader(VOLUMES).unwrap();
    world.crash(old, 1);
    world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != old));
    world.start(old);
    // Immediately: the new leader may not have applied the old leader's changes yet.
    let made = begin(&mut world, first, mkdir("d"), vec![ROOT]);
    assert!(done(&mut world, made).is_none(), "the second may still show that there is none");
    // A renewal that names the old leader does not count: the session still caches under that leader's leases.
    let request = Request::Renew { seen: 99, wait: true, recalled: 0, unused: Vec::new() };
    let late = Envelope { term: Term(1), ..envelope(VOLUMES, second, request) };
    assert!(matches!(world.call_as(Caller::Client, late).result, Ok(Response::Renewed { .. })), "answered at once");
    assert!(done(&mut world, made).is_none());
    renew(&mut world, second, 0);
    assert!(done(&mut world, made).is_some());
    world.check();
}

/// The session may have come back, and got a lease, just before the election.
#[test]
fn new_leader_waits_for_a_parked_session_unless_it_was_parked_two_leases_ago() {
    let lease = LEASE_TTL + DRIFT_MARGIN;
    for (parked_for, waits) in [(lease, true), (lease * 2, false)] {
        let mut world = World::formed(3, 3);
        let (first, second) = two_holders(&mut world);
        let old = world.leader(VOLUMES).unwrap();
        world.command(old, VolumesCommand::Park { sessions: vec![(second, true)] });
        world.wall_ahead = parked_for;
        world.crash(old, 1);
        world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != old));
        let made = begin(&mut world, first, mkdir("d"), vec![ROOT]);
        world.run(ticks(Duration::from_secs(1)));
        assert_eq!(world.answer(made).is_none(), waits, "parked for {parked_for:?}");
    }
}

#[test]
fn ignoring_an_old_leaders_leases_is_detected() {
    let mut world =
        World::new(3, 3, |config| config.bugs = InjectedBugs::of([InjectedBug::OlderLeasesForgotten])).when_formed();
    let (first, second) = two_holders(&mut world);
    lookup(&mut world, second, "d");
    let old = world.leader(VOLUMES).unwrap();
    world.crash(old, 1);
    world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != old));
    world.start(old);
    let made = begin(&mut world, first, mkdir("d"), vec![ROOT]);
    world.run(ticks(Duration::from_secs(1)));
    assert!(world.take(made).is_some(), "the second shows still that there is none");
}

#[test]
fn no_request_waits_for_its_own_session() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    let l = Mutation::Link { inode: f, parent: ROOT, name: name("l") };
    assert_eq!(begin_and_end(&mut world, first, l, vec![f, ROOT]), Some(Leased::default()));
    // The request releases the leases on the inodes in `bypassed`. It omits the file, so that lease is recalled.
    let gone = Mutation::Unlink { parent: ROOT, name: name("l"), open: None };
    let unlinked = begin(&mut world, first, gone, vec![ROOT]);
    assert!(done(&mut world, unlinked).is_none());
    let recalls = renew(&mut world, first, 0);
    assert_eq!(recalls.iter().map(|(_, what)| what.clone()).collect::<Vec<_>>(), [Recalled::Inode(f)]);
    renew(&mut world, first, recalls[0].0);
    assert!(done(&mut world, unlinked).is_some());
    assert!(renew(&mut world, second, 0).is_empty());
    world.check();
}

fn begin_and_end(world: &mut World, session: SessionId, mutation: Mutation, bypassed: Vec<InodeId>) -> Option<Leased> {
    let request = begin(world, session, mutation, bypassed);
    done(world, request).expect("nothing conflicts").leased
}

#[test]
fn data_lease_lasts_until_another_session_opens_for_writing() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let [f, g] = ["f", "g"].map(|text| world.create(first, ROOT, text, NewNode::File).inode);
    assert!(renew(&mut world, first, 0).is_empty() && renew(&mut world, second, 0).is_empty());
    let data_lease = |world: &mut World, session, inode| {
        ask(world, session, Query::GetAttributes { inode }).leased.and_then(|leased| leased.data)
    };
    assert_eq!(data_lease(&mut world, second, f), Some(f));
    assert_eq!(lookup(&mut world, second, "g"), Some(vec![]));
    // Reading it recalls nothing.
    let opened = begin_and_end(&mut world, first, Mutation::Open { inode: f, access: Access::Read }, vec![]);
    assert_eq!(opened.and_then(|leased| leased.data), Some(f));
    let mut last = 0;
    for file in [g, f] {
        let opened = begin(&mut world, first, Mutation::Open { inode: file, access: Access::Write }, vec![]);
        assert!(done(&mut world, opened).is_none(), "the other one would go on showing what it was like");
        assert_eq!(data_lease(&mut world, second, file), None);
        let (number, what) = renew(&mut world, second, last).pop().expect("called back");
        assert_eq!(what, Recalled::Inode(file));
        last = number;
        renew(&mut world, second, last);
        assert!(done(&mut world, opened).is_some());
        world.return_all();
    }
    assert_eq!(data_lease(&mut world, second, g), None, "it is written to");
    assert_eq!(data_lease(&mut world, second, f), None);
    let rest = |world: &mut World| {
        world.run(ticks(Duration::from_secs(2)));
        renew(world, first, 0);
        renew(world, second, last);
    };
    rest(&mut world);
    let leased = ask(&mut world, second, Query::GetAttributes { inode: f }).leased;
    assert_eq!(leased, Some(Leased::default()), "what is said of it is kept, its bytes are not");
    begin_and_end(&mut world, first, Mutation::Close { inode: f, keep_reading: true }, vec![]);
    assert_eq!(data_lease(&mut world, second, f), Some(f));
    world.check();
}

/// Without the lease, each path through the directory would cost two queries.
#[test]
fn a_directory_is_leased_again_at_once_after_one_change_but_not_while_it_keeps_changing() {
    let mut world = World::formed(3, 3);
    let (writer, reader) = two_holders(&mut world);
    let (mut recalled, mut leased) = (0, Vec::new());
    for round in 0..10 {
        leased.push(lookup(&mut world, reader, "absent").is_some());
        let made = begin(&mut world, writer, mkdir(&format!("d{round}")), vec![ROOT]);
        recalled = renew(&mut world, reader, recalled).last().map_or(recalled, |(number, _)| *number);
        renew(&mut world, reader, recalled);
        renew(&mut world, writer, 0);
        world.until("it is made", |world| world.answer(made).is_some());
    }
    assert!(leased[..2] == [true; 2] && leased.iter().filter(|is| **is).count() <= 5, "{leased:?}");
    world.check();
}

#[test]
fn a_host_that_often_walks_a_changing_directory_loses_only_entries_and_an_idle_one_its_lease() {
    let mut world = World::formed(3, 3);
    let (writer, reader) = two_holders(&mut world);
    let mut recalled = 0;
    let mut change = |world: &mut World, mutation, bypassed| {
        let made = begin(world, writer, mutation, bypassed);
        let recalls = renew(world, reader, recalled);
        assert!(recalls.is_empty() || done(world, made).is_none(), "it waits for the reader");
        recalled = recalls.last().map_or(recalled, |(number, _)| *number);
        renew(world, reader, recalled);
        renew(world, writer, 0);
        world.until("it is made", |world| world.answer(made).is_some());
        recalls.into_iter().map(|(_, what)| what).collect::<Vec<_>>()
    };
    let entry = |text: &str| Recalled::Entry { directory: ROOT, name: name(text) };
    for text in ["a", "b", "c", "d", "e"] {
        // The walks between the first two changes earn the lease for the later ones.
        for _ in 0..if text == "b" { 4 } else { 1 } {
            assert_eq!(lookup(&mut world, reader, "absent"), Some(vec![]));
        }
        assert_eq!(change(&mut world, mkdir(text), vec![ROOT]), [entry(text)]);
    }
    let moved = world.query(writer, Query::Lookup { parent: ROOT, name: name("a") }).unwrap();
    let bypassed = moved.attributes().map(|moved| moved.inode).chain([ROOT]).collect();
    lookup(&mut world, reader, "absent");
    let (from_name, to_name, mode) = (name("a"), name("z"), RenameMode::Replace);
    let rename = Mutation::Rename { from_parent: ROOT, from_name, to_parent: ROOT, to_name, mode, open: None };
    assert_eq!(change(&mut world, rename, bypassed), [entry("a"), entry("z")]);
    assert_eq!(change(&mut world, mkdir("f"), vec![ROOT]), [Recalled::Inode(ROOT)]);
    assert_eq!(change(&mut world, mkdir("g"), vec![ROOT]), []);
    world.check();
}

#[test]
fn alternating_directory_writers_avoid_repeated_recalls() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let mut waited = 0;
    let mut recalled = [0, 0];
    for round in 0..20 {
        let (at, session) = [first, second].into_iter().enumerate().nth(round % 2).unwrap();
        let other = [first, second][1 - at];
        let made = begin(&mut world, session, mkdir(&format!("d{round}")), vec![ROOT]);
        if done(&mut world, made).is_none() {
            waited += 1;
            recalled[1 - at] = renew(&mut world, other, recalled[1 - at]).last().expect("called back").0;
            renew(&mut world, other, recalled[1 - at]);
            assert!(done(&mut world, made).is_some());
        }
        renew(&mut world, session, recalled[at]);
    }
    assert!((1..4).contains(&waited), "{waited} of 20");
    world.check();
}

#[test]
fn mutations_of_the_same_name_are_serialized() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_holders(&mut world);
    let a = world.create(first, ROOT, "a", NewNode::File).inode;
    let b = world.create(first, ROOT, "b", NewNode::File).inode;
    world.run(ticks(Duration::from_secs(2)));
    renew(&mut world, first, 0);
    renew(&mut world, second, 0);
    // The second session caches both files. A rename waits for it, and an unlink of the rename's target waits for the
    // rename, because it will remove a different file than is there now.
    assert_eq!((lookup(&mut world, second, "a"), lookup(&mut world, second, "b")), (Some(vec![]), Some(vec![])));
    let rename = Mutation::Rename {
        from_parent: ROOT,
        from_name: name("b"),
        to_parent: ROOT,
        to_name: name("a"),
        mode: holdfast_wire::namespace::RenameMode::Replace,
        open: None,
    };
    let renamed = begin(&mut world, first, rename, vec![ROOT, a, b]);
    let removed =
        begin(&mut world, first, Mutation::Unlink { parent: ROOT, name: name("a"), open: None }, vec![ROOT, a]);
    assert!(done(&mut world, renamed).is_none() && world.answer(removed).is_none());
    let last = renew(&mut world, second, 0).last().expect("called back").0;
    renew(&mut world, second, last);
    assert!(done(&mut world, renamed).is_some());
    // The first session did not release `b` with its unlink, and the second no longer caches it.
    for session in [first, second] {
        let recalls = renew(&mut world, session, last);
        renew(&mut world, session, recalls.last().map_or(last, |(number, _)| *number));
    }
    let Some(Ok(Response::Outcome(Outcome::Removed { attributes, .. }))) = done(&mut world, removed).map(|a| a.result)
    else {
        panic!("not removed")
    };
    assert_eq!((attributes.inode, attributes.kind), (b, FileKind::File));
    world.check();
}

#[test]
fn session_over_its_lease_limit_is_reset() {
    let mut world = World::new(3, 3, |config| config.limits.leases_per_session = 3).when_formed();
    let (first, second) = two_sessions(&mut world);
    let files: Vec<InodeId> =
        (0..5).map(|n| world.create(first, ROOT, &format!("f{n}"), NewNode::File).inode).collect();
    assert!(renew(&mut world, first, 0).is_empty() && renew(&mut world, second, 0).is_empty());
    let granted = |world: &mut World, inode| ask(world, second, Query::GetAttributes { inode }).leased.is_some();
    let kept: Vec<bool> = files.iter().map(|inode| granted(&mut world, *inode)).collect();
    assert_eq!(kept, [true, true, true, false, false]);
    let recalls = renew(&mut world, second, 0);
    assert_eq!(recalls.last().expect("told").1, Recalled::Everything);
    assert!(!granted(&mut world, files[4]), "not before it has");
    renew(&mut world, second, recalls.last().expect("told").0);
    assert!(granted(&mut world, files[4]));
    // Its earlier leases are not waited for.
    assert!(begin_and_end(&mut world, first, chmod(files[0], 0o600), vec![files[0]]).is_some());
    world.check();
}

#[test]
fn no_lease_is_granted_before_a_renewal() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    assert_eq!(lookup(&mut world, second, "d"), None);
    assert!(begin_and_end(&mut world, first, mkdir("d"), vec![]).is_none());
    let refused = world.mutate(first, mkdir("d"));
    assert!(matches!(refused, Err(MetadataError::Namespace(_))), "and errors are errors");
}

#[test]
fn releasing_leases_preserves_the_remaining_ones() {
    let mut world = World::new(3, 3, |config| config.limits.leases_per_session = 3).when_formed();
    let (first, second) = two_sessions(&mut world);
    let files: Vec<InodeId> =
        (0..10).map(|n| world.create(first, ROOT, &format!("f{n}"), NewNode::File).inode).collect();
    assert!(renew(&mut world, second, 0).is_empty());
    let granted = |world: &mut World, inode| ask(world, second, Query::GetAttributes { inode }).leased.is_some();
    assert!(granted(&mut world, files[0]));
    for inode in &files[1..] {
        assert!(granted(&mut world, *inode));
        let recalls = give_back(&mut world, second, 0, vec![*inode, InodeId(999)]);
        let [(number, what)] = recalls.as_slice() else { panic!("{recalls:?}") };
        assert_eq!(*what, Recalled::Inode(*inode));
        assert!(!granted(&mut world, *inode), "it would be struck from the record when the recall is answered");
        assert!(renew(&mut world, second, *number).is_empty());
    }
    let change = begin(&mut world, first, chmod(files[0], 0o600), vec![files[0]]);
    assert!(done(&mut world, change).is_none(), "the first one is kept still");
}
