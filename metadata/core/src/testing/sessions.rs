//! Tests of the volume lease and of the session lifecycle.

use super::{World, create, envelope, name};
use crate::api::{Caller, TICK, ticks};
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::size::MIB;
use holdfast_types::{Generation, InjectedBug, InjectedBugs, InodeId, Sequence, SessionId, ShardId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{ClientRecord, Envelope, Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, Query};
use holdfast_wire::open::Access;
use holdfast_wire::volume::{Labels, Limits, VolumeRecord};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const VOLUMES: ShardId = ShardId::VOLUMES;

pub(super) fn attach_request(volume: &VolumeRecord, client: ClientRecord) -> Request {
    Request::Attach { volume: volume.clone(), client, read_only: false }
}

pub(super) fn renew(
    world: &mut World,
    session: SessionId,
    seen: u64,
) -> Result<(Vec<(u64, Event)>, bool), MetadataError> {
    match world.call(
        world.shard_of(session),
        session,
        Request::Renew { seen, wait: false, recalled: 0, unused: Vec::new() },
    )? {
        Response::Renewed { events, holds_volume, .. } => Ok((events, holds_volume)),
        other => panic!("{other:?}"),
    }
}

/// Starts to attach a second session on the leader; returns it and the request number.
fn begin_attach(world: &mut World, patience: Duration) -> (SessionId, u64) {
    begin_attach_as(world, ClientRecord::default(), patience)
}

pub(super) fn begin_attach_as(world: &mut World, client: ClientRecord, patience: Duration) -> (SessionId, u64) {
    let (session, volume) = world.open(client.clone());
    let leader = world.leader(VOLUMES).unwrap();
    let request = envelope(VOLUMES, session, attach_request(&volume, client));
    (session, world.ask_until(leader, Caller::Client, request, patience))
}

#[test]
fn second_session_waits_for_the_volume_lease_release() {
    let mut world = World::formed(3, 3);
    let (first, holds_volume) = world.attach();
    assert!(holds_volume);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    // A renewal waits for an event.
    let leader = world.leader(VOLUMES).unwrap();
    let waiting = envelope(VOLUMES, first, Request::Renew { seen: 0, wait: true, recalled: 0, unused: Vec::new() });
    let waiting = Envelope { term: world.term(), ..waiting };
    let waiting = world.ask_until(leader, Caller::Client, waiting, Duration::from_secs(60));
    let (second, request) = begin_attach(&mut world, Duration::from_secs(120));
    world.run(4);
    let news = world.take(waiting).expect("told at once").result;
    let Ok(Response::Renewed { events, holds_volume: false, .. }) = news else { panic!("{news:?}") };
    assert_eq!(events, [(1, Event::RecallVolume)]);
    // The holder is slow, but keeps renewing.
    for _ in 0..10 {
        world.run(ticks(SESSION_TTL) / 3);
        assert_eq!(renew(&mut world, first, 1).unwrap(), (vec![], false));
        assert!(world.answer(request).is_none());
    }
    assert!(renew(&mut world, first, 0).unwrap().0 == [(1, Event::RecallVolume)], "told again if it was not heard");
    world.call(VOLUMES, first, Request::ReleaseVolume { event: 1, open: vec![(f, Access::Write)] }).unwrap();
    world.run(4);
    let Ok(Response::Attached { holds_volume, .. }) = world.take(request).expect("attached").result else { panic!() };
    assert!(!holds_volume);
    // The first session's open files are now recorded.
    world.answering.insert(first);
    let unlink = Mutation::Unlink { parent: ROOT, name: name("f"), open: None };
    assert!(matches!(world.mutate(second, unlink), Ok(Outcome::Removed { orphan: true, .. })));
    world.check();
    // One session is left and regains the volume lease. Its open files are no longer recorded, except the orphan.
    world.call(VOLUMES, second, Request::Detach).unwrap();
    world.run(10);
    assert_eq!(renew(&mut world, first, 1).unwrap(), (vec![(2, Event::GrantVolume)], true));
    world.mutate(first, Mutation::Close { inode: f, keep_reading: false }).unwrap();
    world.check();
}

/// Two sessions of a volume, neither with the volume lease.
pub(super) fn two_sessions(world: &mut World) -> (SessionId, SessionId) {
    let (first, _) = world.attach();
    let (second, request) = begin_attach(world, Duration::from_secs(120));
    world.run(4);
    world.call(VOLUMES, first, Request::ReleaseVolume { event: 1, open: vec![] }).unwrap();
    world.until("attached", |world| world.answer(request).is_some());
    (first, second)
}

fn reserve(inode: InodeId, bound: u64) -> Mutation {
    Mutation::Reserve { inode, generation: Generation(1), bound, least: bound }
}

fn publish(inode: InodeId, size: u64, release: bool) -> Mutation {
    let mtime = holdfast_types::Timestamp::default();
    Mutation::CommitSize { inode, generation: Generation(1), size, mtime, release, clear_set_ids: false, sparse: false }
}

#[test]
fn appends_to_a_shared_file_are_serialized() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    world.mutate(first, reserve(f, 10)).unwrap();
    // The first session is appending. The second gets its reply afterwards, with the new end of the file.
    let leader = world.leader(VOLUMES).unwrap();
    let request = world.mutation(second, reserve(f, 5));
    let waiting = world.ask_until(leader, Caller::Client, request, Duration::from_secs(60));
    world.run(10);
    assert!(world.answer(waiting).is_none(), "two write at the same place");
    world.mutate(first, publish(f, 10, false)).unwrap();
    world.until("the second's turn", |world| world.answer(waiting).is_some());
    let Ok(Response::Outcome(Outcome::Attributes { attributes, .. })) = world.take(waiting).unwrap().result else {
        panic!()
    };
    assert_eq!((attributes.size, attributes.size_bound), (10, 5), "it knows the end, and asks for more");
    world.mutate(second, reserve(f, 15)).unwrap();
    // It goes silent while appending. A session that waits for the end of the file must not wait for a day.
    let request = world.mutation(first, reserve(f, 30));
    let waiting = world.ask_until(leader, Caller::Client, request, Duration::from_secs(60));
    for _ in 0..40 {
        world.run(ticks(SESSION_TTL) / 10);
        let _ = renew(&mut world, first, 1);
        if world.answer(waiting).is_some() {
            break;
        }
    }
    let Ok(Response::Outcome(Outcome::Attributes { attributes, .. })) = world.take(waiting).expect("its turn").result
    else {
        panic!()
    };
    assert_eq!((attributes.size, attributes.size_bound), (10, 30));
    assert!(matches!(renew(&mut world, second, 0), Err(MetadataError::SessionEnded { .. })));
    world.check();
}

#[test]
fn silent_holder_is_fenced_and_failover_restarts_timers() {
    let mut world = World::formed(3, 3);
    let (first, _) = world.attach();
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    world.mutate(first, Mutation::Open { inode: f, access: Access::Write }).unwrap();
    let begin = world.now;
    let (_, request) = begin_attach(&mut world, Duration::from_secs(120));
    let patience = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);
    world.run(patience - 20);
    assert!(world.answer(request).is_none());
    // The leader fails, and the next one restarts the holder's timeout.
    let leader = world.leader(VOLUMES).unwrap();
    world.crash(leader, 1);
    world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != leader));
    world.start(leader);
    let again = world.now;
    let (second, _) = world.attach();
    let waited = world.now.since(again);
    assert!(
        waited + TICK * 4 >= SESSION_TTL + DRIFT_MARGIN - TICK * 30 && waited < Duration::from_secs(13),
        "{waited:?}"
    );
    assert!(world.now.since(begin) > SESSION_TTL + SESSION_TTL / 2);
    // The first session has ended everywhere.
    let over = world.mutate(first, create(ROOT, "g", NewNode::File, false));
    assert!(matches!(over, Err(MetadataError::SessionEnded { .. })));
    assert!(matches!(renew(&mut world, first, 0), Err(MetadataError::SessionEnded { .. })));
    let cluster = world.leader(ShardId::CLUSTER).unwrap();
    let live = world.core(cluster).map().sessions;
    assert!(live.contains_key(&second) && !live.contains_key(&first));
    // Its files are no longer open.
    let unlink = Mutation::Unlink { parent: ROOT, name: name("f"), open: None };
    assert!(matches!(world.mutate(second, unlink), Ok(Outcome::Removed { orphan: false, .. })));
    world.check();
}

#[test]
fn a_newcomer_that_falls_silent_fences_no_session() {
    for exclusive in [false, true] {
        let mut world = World::formed(1, 3);
        let (holder, _) = world.attach();
        let client = ClientRecord { exclusive, ..ClientRecord::default() };
        let (_, request) = begin_attach_as(&mut world, client, Duration::from_secs(120));
        world.run(2 * ticks(SESSION_TTL));
        assert!(matches!(world.take(request).unwrap().result, Err(MetadataError::Unavailable { .. })));
        renew(&mut world, holder, 0).expect("it is still attached");
    }
}

#[test]
fn waiting_to_attach_does_not_count_as_silence() {
    let mut world = World::formed(3, 3);
    let (holder, _) = world.attach();
    let waiting = [(); 2].map(|()| begin_attach(&mut world, Duration::from_secs(120)));
    for _ in 0..4 {
        world.run(ticks(SESSION_TTL) / 3);
        renew(&mut world, holder, 1).unwrap();
    }
    world.call(VOLUMES, holder, Request::Detach).unwrap();
    let is_in = |world: &World| waiting.iter().find(|(_, request)| world.answer(*request).is_some()).copied();
    world.until("one of them is let in", |world| is_in(world).is_some());
    let (session, _) = is_in(&world).expect("just seen");
    world.run(10);
    assert_eq!(
        renew(&mut world, session, 0).unwrap().0,
        [(1, Event::RecallVolume)],
        "it is live, and the other one is next"
    );
}

/// A session with the volume lease wrote 2 MiB of a file, and committed a size of 1 MiB.
fn one_leaves_before_it_has_told(world: &mut World) -> InodeId {
    let (first, _) = world.attach();
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    world.mutate(first, reserve(f, 6 * MIB)).unwrap();
    world.mutate(first, publish(f, MIB, false)).unwrap();
    world.create(first, ROOT, "other", NewNode::Directory);
    world.end = 2 * MIB;
    world.call(VOLUMES, first, Request::Detach).unwrap();
    f
}

#[test]
fn uncommitted_size_is_recovered_from_storage() {
    let mut world = World::formed(3, 3);
    let f = one_leaves_before_it_has_told(&mut world);
    let (second, _) = world.attach();
    assert_eq!(world.attributes(second, f).size, 2 * MIB, "and no session saw a smaller size");
    world.run(10);
    assert!(world.chunks.iter().any(|c| matches!(c.op, ChunkOp::Cut { length, .. } if u64::from(length) == 2 * MIB)));
    world.check();
}

/// With the injected bug, synced data is lost.
#[test]
fn skipping_size_recovery_loses_data() {
    let mut world =
        World::new(3, 3, |config| config.bugs = InjectedBugs::of([InjectedBug::LengthNotAsked])).when_formed();
    let f = one_leaves_before_it_has_told(&mut world);
    let (second, _) = world.attach();
    assert_eq!(world.attributes(second, f).size, MIB);
}

#[test]
fn file_access_waits_for_size_recovery() {
    let mut world = World::formed(3, 3);
    world.chunks_stuck = true;
    let f = one_leaves_before_it_has_told(&mut world);
    let (second, request) = begin_attach(&mut world, Duration::from_secs(120));
    world.run(ticks(Duration::from_secs(4)));
    assert!(world.answer(request).is_none(), "it waits for a while");
    world.until("it is let in, for it may want other files", |world| world.answer(request).is_some());
    let leader = world.leader(VOLUMES).unwrap();
    let once = |world: &mut World, envelope: Envelope| {
        let request = world.ask_until(leader, Caller::Client, envelope, SESSION_TTL);
        world.run(4);
        world.take(request).expect("answered at once").result
    };
    let ask = |world: &mut World, query: Query| once(world, envelope(VOLUMES, second, Request::Query(query)));
    let refused = |result: Result<Response, MetadataError>| matches!(result, Err(MetadataError::Unavailable { .. }));
    assert!(refused(ask(&mut world, Query::GetAttributes { inode: f })));
    let busy = ask(&mut world, Query::Lookup { parent: ROOT, name: name("f") });
    assert_eq!(busy, Err(NamespaceError::Busy.into()), "the kernel holds the directory meanwhile");
    let listing = Query::ReadDirectory { inode: ROOT, after: 0, limit: 100, plus: true };
    let Ok(Response::Outcome(Outcome::Directory { entries, .. })) = ask(&mut world, listing) else { panic!() };
    let shown: Vec<bool> = entries.iter().map(|entry| entry.attributes.is_some()).collect();
    assert_eq!(shown, [false, true], "a name without a size, and everything of the other");
    let open = Request::Mutate(create(ROOT, "f", NewNode::File, false));
    let open = Envelope { sequence: Sequence(1), ..envelope(VOLUMES, second, open) };
    assert!(refused(once(&mut world, open)), "nor is it opened");
    world.create(second, ROOT, "g", NewNode::File);
    world.check();
    world.chunks_stuck = false;
    // A request to a server that never replies is retried.
    world.run(ticks(Duration::from_secs(35)));
    assert_eq!(world.attributes(second, f).size, 2 * MIB);
    world.check();
}

#[test]
fn ended_sessions_writes_beyond_the_end_are_trimmed() {
    let mut world = World::formed(3, 3);
    let (first, _) = world.attach();
    let Ok(Outcome::Created { attributes: f, .. }) = world.mutate(first, create(ROOT, "f", NewNode::File, true)) else {
        panic!()
    };
    let publish = Mutation::CommitSize {
        inode: f.inode,
        generation: Generation(1),
        size: MIB,
        mtime: f.mtime,
        release: false,
        clear_set_ids: false,
        sparse: false,
    };
    world.mutate(first, publish).unwrap();
    world.call(VOLUMES, first, Request::Detach).unwrap();
    let (second, holds_volume) = world.attach();
    assert!(holds_volume);
    let reserve = Mutation::Reserve { inode: f.inode, generation: Generation(1), bound: 2 * MIB, least: 2 * MIB };
    world.mutate(second, reserve).unwrap();
    let now = world.attributes(second, f.inode);
    assert_eq!((now.size, now.trim_from, now.size_bound), (MIB, None, 2 * MIB));
    assert!(world.chunks.iter().any(|c| matches!(c.op, ChunkOp::Cut { length, .. } if u64::from(length) == MIB)));
    world.check();
}

#[test]
fn extending_a_file_never_exposes_an_ended_sessions_writes() {
    use holdfast_wire::namespace::SetAttributes;
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    // The second session has finished appending and keeps a used-up size reservation. The first ends while appending.
    world.mutate(second, reserve(f, 10)).unwrap();
    world.mutate(second, publish(f, 10, false)).unwrap();
    world.mutate(first, reserve(f, 500)).unwrap();
    world.chunks_stuck = true;
    world.call(VOLUMES, first, Request::Detach).unwrap();
    world.run(10);
    let set = SetAttributes { size: Some(200), ..SetAttributes::default() };
    world.mutate(second, Mutation::SetAttributes { inode: f, set }).unwrap();
    let now = world.attributes(second, f);
    assert_eq!((now.size, now.trim_from), (200, Some(10)), "from where the first may have written");
    assert!(world.chunks.iter().any(|c| matches!(c.op, ChunkOp::Cut { length: 10, .. })));
    world.check();
}

#[test]
fn leader_removes_chunks_only_once_the_map_names_it() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    for round in 0..2 {
        world.chunks.clear();
        let text = format!("f{round}");
        let Ok(Outcome::Created { attributes: f, .. }) = world.mutate(s, create(ROOT, &text, NewNode::File, true))
        else {
            panic!()
        };
        world.mutate(s, publish(f.inode, MIB, true)).unwrap();
        world.mutate(s, Mutation::Unlink { parent: ROOT, name: name(&text), open: None }).unwrap();
        world.until("its chunks go", |world| !world.chunks.is_empty());
        let leader = world.leader(VOLUMES).unwrap();
        let term = world.core(leader).shards()[1].term;
        let map = world.core(world.leader(ShardId::CLUSTER).unwrap()).map();
        assert_eq!(map.service_terms.of(ShardId::VOLUMES), term);
        assert!(world.chunks.iter().all(|chunk| chunk.term == term && chunk.map_min <= map.version));
        // The node that serves it has a map that refuses every earlier leader.
        let said = world.core(leader).counters().chunk_requests;
        assert!(said > 0 && world.chunks.iter().all(|chunk| chunk.map_min.0 > 0));
        world.crash(leader, round);
        world.until("another leads", |world| world.leader(VOLUMES).is_some_and(|other| other != leader));
        world.start(leader);
    }
    world.check();
}

#[test]
fn killed_mount_does_not_block_the_volume_lease() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let alone = |world: &mut World, seconds: u64| {
        for _ in 0..seconds / 2 {
            world.run(ticks(Duration::from_secs(2)));
            renew(world, first, 1).unwrap();
        }
    };
    // A partition keeps the second session silent for minutes. It has not been replaced, so it continues unaffected.
    alone(&mut world, 240);
    assert!(!renew(&mut world, first, 1).unwrap().1);
    assert!(matches!(renew(&mut world, second, 0), Ok((_, false))));
    world.create(second, ROOT, "f", NewNode::File);
    // Then it stays silent forever, and no new session attaches.
    alone(&mut world, 240);
    assert!(!renew(&mut world, first, 1).unwrap().1, "its minutes are counted afresh");
    alone(&mut world, 120);
    assert!(renew(&mut world, first, 1).unwrap().1, "it is alone, and caches");
    assert!(matches!(renew(&mut world, second, 0), Err(MetadataError::SessionEnded { .. })));
    world.check();
}

#[test]
fn sessions_that_are_silent_together_lose_nothing() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    world.run(ticks(SESSION_TTL) * 5);
    // Both come back, one a little later than the other.
    for session in [first, second] {
        let leader = world.leader(VOLUMES).unwrap();
        let request =
            envelope(VOLUMES, session, Request::Renew { seen: 1, wait: false, recalled: 0, unused: Vec::new() });
        world.ask_as(leader, Caller::Client, request);
        world.run(ticks(SESSION_TTL) / 2);
    }
    assert_eq!(renew(&mut world, first, 1).unwrap(), (vec![], false));
    assert_eq!(renew(&mut world, second, 1).unwrap(), (vec![], false));
    world.check();
}

#[test]
fn unattached_sessions_leave_bounded_state() {
    let mut world = World::new(1, 1, |config| config.replicas = 1);
    let (s, _) = world.attach();
    let leader = world.leader(VOLUMES).unwrap();
    for from in (0..3000).step_by(500) {
        let ended = (from..from + 500).map(|n| (SessionId(1_000_000 + n), EndReason::NeverAttached)).collect();
        world.command(leader, crate::command::VolumesCommand::End { sessions: ended });
        world.run(2);
    }
    let table = world.table(leader, VOLUMES);
    let rows = holdfast_store::View::range(&table, holdfast_store::KeyRange::prefix(vec![0x10])).count();
    assert_eq!(rows, 1024);
    world.create(s, ROOT, "f", NewNode::File);
    world.check();
}

#[test]
fn open_file_survives_an_unlink_racing_the_volume_lease() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    let f = world.create(first, ROOT, "f", NewNode::File).inode;
    world.mutate(first, Mutation::Open { inode: f, access: Access::Write }).unwrap();
    world.call(VOLUMES, second, Request::Detach).unwrap();
    world.run(10);
    // It does not know yet that it has the volume lease. It assumes that its open files are recorded, and does not list
    // them.
    let unlink = Mutation::Unlink { parent: ROOT, name: name("f"), open: None };
    assert!(matches!(world.mutate(first, unlink), Ok(Outcome::Removed { orphan: true, .. })));
    world.mutate(first, Mutation::Close { inode: f, keep_reading: false }).unwrap();
    assert!(world.query(first, holdfast_wire::namespace::Query::GetAttributes { inode: f }).is_err());
    world.check();
}

#[test]
fn silence_alone_does_not_end_a_session() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    world.run(ticks(Duration::from_secs(60)));
    assert!(matches!(renew(&mut world, s, 0), Ok((events, true)) if events.is_empty()));
    world.create(s, ROOT, "f", NewNode::File);
    // It is silent and parked again, so a new session does not wait.
    world.run(ticks(Duration::from_secs(60)));
    let begin = world.now;
    let (_, holds_volume) = world.attach();
    assert!(world.now.since(begin) < Duration::from_secs(2));
    assert!(!holds_volume, "the silent mount may resume until the new one changes something");
    world.check();
}

#[test]
fn opening_a_session_is_idempotent() {
    let mut world = World::formed(3, 3);
    let open =
        Request::OpenSession { volume: "main".into(), client: ClientRecord::default(), read_only: false, nonce: 5 };
    let first = world.call(ShardId::CLUSTER, SessionId::NONE, open.clone()).unwrap();
    assert_eq!(world.call(ShardId::CLUSTER, SessionId::NONE, open).unwrap(), first);
    let Response::SessionOpened { session, .. } = first else { panic!() };
    // A session that is opened but never attached expires.
    world.until("it is forgotten", |world| {
        world.tick();
        let leader = world.leader(ShardId::CLUSTER).unwrap();
        !world.core(leader).map().sessions.contains_key(&session)
    });
}

#[test]
fn a_purged_volume_leaves_nothing_behind() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    for n in 0..20 {
        world.create(s, ROOT, &format!("f{n}"), NewNode::File);
    }
    let delete = || Request::DeleteVolume { name: "main".into(), seen: None };
    let busy = world.call_as(Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, delete())).result;
    assert_eq!(busy, Err(MetadataError::Busy { name: "main".into(), sessions: 1 }));
    world.call(VOLUMES, s, Request::Detach).unwrap();
    world.call_as(Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, delete())).result.unwrap();
    let purge = super::envelope(ShardId::CLUSTER, SessionId::NONE, Request::PurgeVolume { volume: 1.into() });
    world.call_as(crate::api::Caller::Admin, purge).result.unwrap();
    let create = Request::CreateVolume {
        name: "main".into(),
        limits: Limits::default(),
        open: Default::default(),
        labels: Labels::new(),
    };
    world.call(ShardId::CLUSTER, SessionId::NONE, create).unwrap();
    world.until("its chunks go", |world| {
        use holdfast_wire::chunk::ChunkOp;
        world.chunks.iter().filter(|c| matches!(c.op, ChunkOp::DeleteVolume { .. })).count() == 8
    });
    world.run(20);
    let table = world.table(1, VOLUMES);
    let left = |prefix: u8| holdfast_store::View::range(&table, holdfast_store::KeyRange::prefix(vec![prefix])).count();
    assert_eq!((left(1), left(2), left(3), left(0x0c)), (0, 0, 0, 0));
    let (_, holds_volume) = world.attach();
    assert!(holds_volume, "the new volume of that name is empty and usable");
    world.check();
}
