//! What a move of a volume admits, refuses and carries along.

mod recovery;

use super::shards::TWO;
use super::snapshots::{ask, finish, mount, new_snapshot, unmount};
use super::{World, envelope, restore};
use crate::api::{Caller, ticks};
use crate::cluster::Cluster;
use holdfast_types::{InodeId, InstanceGeneration, SessionId, ShardId, VolumeId};
use holdfast_wire::credential::{NewCredential, Publication, Scope};
use holdfast_wire::deletion::INLINE_LABEL;
use holdfast_wire::lineage::VOLUME_LABEL;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::moves::{
    ATTEMPT_LABEL, Activity, BACKUP_MOUNT_POINT, Destination, MOVER_INSTANCE, Move, MoveChange, MoveRequest,
    ORIGINAL_LABEL, SILENCE_MAX,
};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::pools::Placement;
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest};
use holdfast_wire::snapshot::{Snapshot, SnapshotRequest};
use holdfast_wire::volume::{Labels, Limits, VolumeFacts, VolumeRecord};

const MAIN: VolumeId = VolumeId(1);

#[track_caller]
fn refuses<T: std::fmt::Debug>(result: Result<T, MetadataError>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

fn cluster(world: &World) -> &Cluster {
    &world.core(world.leader(ShardId::CLUSTER).unwrap()).cluster.machine
}

fn facts(world: &World, name: &str) -> VolumeFacts {
    cluster(world).described(name).unwrap()
}

fn send(world: &mut World, request: MoveRequest) -> Result<Response, MetadataError> {
    let request = Request::Move(Box::new(request));
    world.call_as(Caller::Admin, envelope(request.route().shard.unwrap(), SessionId::NONE, request)).result
}

fn replicas(replicas: u32) -> Destination {
    Destination { placement: Placement::of_replicas(Some(replicas)), shard: None }
}

fn begin_request(world: &World, name: &str, destination: Destination) -> MoveRequest {
    let VolumeFacts { record, labels_version, .. } = facts(world, name);
    MoveRequest::Begin { volume: record.id, labels_version, destination, nonce: world.requests.into() }
}

fn begin(world: &mut World, name: &str, destination: Destination) -> Result<Option<Move>, MetadataError> {
    let request = begin_request(world, name, destination);
    let Response::Moves(mut begun) = send(world, request)? else { panic!() };
    Ok(begun.pop())
}

fn listed(world: &mut World) -> Vec<Move> {
    let Ok(Response::Moves(all)) = send(world, MoveRequest::List) else { panic!() };
    all
}

fn change(world: &mut World, own: &Move, change: MoveChange) -> Result<Response, MetadataError> {
    send(world, MoveRequest::Change { volume: own.volume.id, change })
}

fn renew(world: &mut World, own: &Move, activity: Activity) {
    change(world, own, MoveChange::Renew { attempt: own.attempt, activity }).unwrap();
}

fn open(world: &mut World, name: &str, attempt: Option<u64>) -> Result<(SessionId, VolumeRecord), MetadataError> {
    let instance = attempt.map(|_| MOVER_INSTANCE.into()).unwrap_or_default();
    let instance_generation = InstanceGeneration(attempt.unwrap_or(0));
    let client = ClientRecord { instance, instance_generation, ..ClientRecord::default() };
    let (read_only, nonce) = (name.contains('@'), world.requests.into());
    let request = Request::OpenSession { volume: name.into(), client: client.clone(), read_only, nonce };
    let opened = world.call_as(Caller::Client, envelope(ShardId::CLUSTER, SessionId::NONE, request));
    let Response::SessionOpened { session, volume, .. } = opened.result? else { panic!() };
    world.session_shards.insert(session, volume.shard);
    world.call(volume.shard, session, Request::Attach { volume: volume.clone(), client, read_only })?;
    Ok((session, volume))
}

fn write(world: &mut World, name: &str, attempt: Option<u64>, file: &str) {
    let (session, _) = open(world, name, attempt).unwrap();
    world.create(session, InodeId::ROOT, file, NewNode::File);
    unmount(world, session);
}

fn holds(world: &mut World, name: &str, file: &str) -> bool {
    let (session, _) = mount(world, name);
    let found = world.holds(session, file);
    unmount(world, session);
    found
}

fn take(world: &mut World, volume: VolumeId, labels: &[(&str, u64)]) -> Result<Snapshot, MetadataError> {
    let mut new = new_snapshot(world, volume, &format!("s{}", world.requests));
    new.labels.extend(labels.iter().map(|(name, number)| ((*name).to_owned(), number.to_string())));
    finish(world, &new, None)
}

fn pass(world: &mut World, own: &Move) -> VolumeId {
    take(world, own.volume.id, &[(ATTEMPT_LABEL, own.attempt)]).unwrap().id
}

fn copy_snapshot(world: &mut World, own: &Move, original: VolumeId) {
    take(world, own.copy.id, &[(ATTEMPT_LABEL, own.attempt), (ORIGINAL_LABEL, original.0)]).unwrap();
}

fn switch_request(world: &mut World, own: &Move, holds: VolumeId) -> MoveChange {
    let labels_version = facts(world, &own.volume.name).labels_version;
    let last_writer = listed(world)[0].last_writer;
    MoveChange::Switch { attempt: own.attempt, copy: own.copy.id, holds, last_writer, labels_version }
}

fn switches(world: &mut World, own: &Move, request: MoveChange) -> bool {
    matches!(change(world, own, request).unwrap(), Response::Volume(_))
}

fn switch(world: &mut World, own: &Move, holds: VolumeId) -> bool {
    let request = switch_request(world, own, holds);
    switches(world, own, request)
}

fn label(world: &mut World, name: &str, change: impl FnOnce(&mut Labels)) {
    let VolumeFacts { record, labels_version: version, mut labels } = facts(world, name);
    change(&mut labels);
    world.admin(Request::LabelVolume { volume: record.id, version, labels }).unwrap();
}

fn snapshots(world: &World) -> Vec<Snapshot> {
    cluster(world)
        .families
        .snapshots()
        .values()
        .filter(|row| !row.is_hidden())
        .map(|row| row.snapshot.clone())
        .collect()
}

fn moving() -> (World, Move) {
    let mut world = World::formed(3, 3);
    write(&mut world, "main", None, "old");
    let own = begin(&mut world, "main", replicas(2)).unwrap().unwrap();
    write(&mut world, &own.copy.name, Some(own.attempt), "copied");
    (world, own)
}

#[test]
fn the_copy_gets_the_name_the_snapshots_the_settings_and_the_rights() {
    let mut world = World::sharded(2, |_| {});
    write(&mut world, "main", None, "old");
    let original = take(&mut world, MAIN, &[("mine", 7)]).unwrap();
    let (name, (limits, open, labels)) = ("clone".into(), Default::default());
    ask(&mut world, SnapshotRequest::Clone { snapshot: original.id, name, limits, open, labels, nonce: 1 }).unwrap();
    let limits = Limits { bytes: Some(1 << 30), inodes: Some(99) };
    world.admin(Request::LimitVolume { name: "main".into(), limits }).unwrap();
    label(&mut world, "main", |labels| Schedule::parse(Some("hourly=1"), None, None).unwrap().write(labels));
    let scope = |volume| Scope::Mount { volume, read_only: true, root_squash: true };
    let new = NewCredential { name: "reader".into(), scope: scope(MAIN), lifetime_seconds: None, nonce: 1 };
    world.admin(Request::CreateCredential(new)).unwrap();
    let given = Publication { read_only: false, instance: "one".into(), generation: InstanceGeneration(4) };
    let publication = Some(given.clone());
    world.admin(Request::PublishVolume { volume: MAIN, node: "node".into(), publication, if_label: None }).unwrap();
    let raise = Request::RaiseGeneration { volume: MAIN, instance: "db".into(), generation: InstanceGeneration(9) };
    world.call_as(Caller::Admin, envelope(ShardId::VOLUMES, SessionId::NONE, raise)).result.unwrap();
    world.run(100);

    let own = begin(&mut world, "main", Destination { shard: Some(TWO), ..replicas(2) }).unwrap().unwrap();
    write(&mut world, &own.copy.name, Some(own.attempt), "early");
    copy_snapshot(&mut world, &own, original.id);
    copy_snapshot(&mut world, &own, VolumeId(999));
    write(&mut world, &own.copy.name, Some(own.attempt), "late");
    let generations = send(&mut world, MoveRequest::Generations { volume: MAIN });
    assert_eq!(generations, Ok(Response::Generations(vec![("db".into(), InstanceGeneration(9))])));
    let last = pass(&mut world, &own);
    let request = switch_request(&mut world, &own, last);
    assert!(switches(&mut world, &own, request.clone()));
    assert!(switches(&mut world, &own, request), "a retry finds the result");
    refuses(change(&mut world, &own, MoveChange::Cancel { copy: own.copy.id }), "has moved already");

    let now = facts(&world, "main");
    let id = now.record.id;
    assert_eq!((id, id.shard(), now.record.replicas(), now.record.limits()), (own.copy.id, TWO, Some(2), limits));
    assert_eq!(now.first_id(), MAIN);
    let [moved] = &snapshots(&world)[..] else { panic!("{:?}", snapshots(&world)) };
    assert_eq!((moved.full_name(), moved.created, moved.source), (original.full_name(), original.created, id));
    assert_eq!((moved.first_id(), moved.first_source(), &moved.labels["mine"][..]), (original.id, MAIN, "7"));
    assert_eq!(["old", "early", "late"].map(|file| holds(&mut world, "main", file)), [false, true, true]);
    assert_eq!(["early", "late"].map(|file| holds(&mut world, &moved.full_name(), file)), [true, false]);
    let credentials = &cluster(&world).credentials;
    assert_eq!(credentials.named("reader").unwrap().1.scope, scope(id));
    assert_eq!([MAIN, id].map(|volume| credentials.publication(volume, "node")), [None, Some(&given)]);
    let tasks = world.admin(Request::Schedule(Box::new(ScheduleRequest::List { after: VolumeId(0) })));
    assert!(matches!(&tasks, Ok(Response::Schedules(ScheduleAnswer::Tasks(all))) if all[0].age_ms > 1000), "{tasks:?}");
    let later = take(&mut world, id, &[]).unwrap();
    assert_eq!(later.first_source(), MAIN);
    for former in [&now.labels, &moved.labels, &later.labels].map(FormerPlaces::of) {
        assert!(former.has_pool("default") && former.has_replicas(3) && !former.has_replicas(1), "{former:?}");
    }

    world.admin(Request::UndeleteVolume { volume: MAIN, name: "before".into() }).unwrap();
    assert!(holds(&mut world, "before", "old"));
    let before = facts(&world, "before");
    assert!(before.first_id() != MAIN && Schedule::of(&before.labels).unwrap().is_empty(), "{before:?}");
    let revived = cluster(&world).families.named("before", &original.name).unwrap().snapshot.clone();
    assert!(revived.first_id() != original.id && revived.first_source() == before.first_id(), "{revived:?}");
    assert!(holds(&mut world, &revived.full_name(), "old"));
    world.admin(Request::DeleteVolume { name: "before".into(), seen: None }).unwrap();
    world.admin(Request::PurgeVolume { volume: MAIN }).unwrap();
    world.run(200);
    assert!(holds(&mut world, "clone", "old"));
    world.check();
}

#[test]
fn no_switch_takes_a_copy_that_may_lack_something() {
    let (mut world, own) = moving();
    let stale = pass(&mut world, &own);
    write(&mut world, "main", None, "new");
    assert!(!switch(&mut world, &own, stale), "it was written");
    let last = pass(&mut world, &own);
    assert!(!switch(&mut world, &own, stale), "only the later snapshot has that write");

    let snapshot = take(&mut world, MAIN, &[]).unwrap();
    assert!(!switch(&mut world, &own, last), "a snapshot has no copy");
    copy_snapshot(&mut world, &own, snapshot.id);
    let (reader, _) = open(&mut world, &snapshot.full_name(), None).unwrap();
    assert!(!switch(&mut world, &own, last), "a snapshot is mounted");
    unmount(&mut world, reader);

    let request = switch_request(&mut world, &own, last);
    label(&mut world, "main", |_| {});
    assert!(!switches(&mut world, &own, request), "a plugin may have raised a generation");
    let request = switch_request(&mut world, &own, last);
    write(&mut world, &own.copy.name, Some(own.attempt), "half");
    assert!(!switches(&mut world, &own, request), "the copy was changed");

    let labels_version = facts(&world, "main").labels_version;
    ask(&mut world, SnapshotRequest::Rollback { snapshot: snapshot.id, labels_version, nonce: 1 }).unwrap();
    assert!(!switch(&mut world, &own, last), "it was rolled back");

    let (writer, _) = mount(&mut world, "main");
    let mut new = new_snapshot(&mut world, MAIN, "beside-a-writer");
    new.labels.insert(ATTEMPT_LABEL.into(), own.attempt.to_string());
    let early = finish(&mut world, &new, Some(writer)).unwrap().id;
    unmount(&mut world, writer);
    assert!(!switch(&mut world, &own, early), "its writer went on");
    let last = pass(&mut world, &own);
    assert!(switch(&mut world, &own, last));
    world.check();
}

/// Lets a session with a file open for writing fall silent, until another one displaces it.
fn displace(world: &mut World, name: &str, client: ClientRecord, successor: ClientRecord) {
    for (client, is_last) in [(client, false), (successor, true)] {
        let nonce = world.requests.into();
        let request = Request::OpenSession { volume: name.into(), client: client.clone(), read_only: false, nonce };
        let opened = world.call(ShardId::CLUSTER, SessionId::NONE, request);
        let Ok(Response::SessionOpened { session, volume, .. }) = opened else { panic!("{opened:?}") };
        world.call(ShardId::VOLUMES, session, Request::Attach { volume, client, read_only: false }).unwrap();
        if is_last {
            return unmount(world, session);
        }
        world.mutate(session, super::create(InodeId::ROOT, "open", NewNode::File, true)).unwrap();
        world.run(ticks(SILENCE_MAX));
    }
}

#[test]
fn a_move_waits_for_a_mount_that_may_resume_but_not_for_a_superseded_one_or_a_dead_mover() {
    let (mut world, own) = moving();
    let client = |instance: &str, generation| ClientRecord {
        instance: instance.into(),
        instance_generation: InstanceGeneration(generation),
        ..ClientRecord::default()
    };
    displace(&mut world, &own.copy.name, client(MOVER_INSTANCE, own.attempt), client(MOVER_INSTANCE, own.attempt));
    displace(&mut world, "main", client("db", 1), ClientRecord::default());
    let lacking = pass(&mut world, &own);
    assert!(!switch(&mut world, &own, lacking));
    let raise = Request::RaiseGeneration { volume: MAIN, instance: "db".into(), generation: InstanceGeneration(2) };
    world.call_as(Caller::Admin, envelope(ShardId::VOLUMES, SessionId::NONE, raise)).result.unwrap();
    let last = pass(&mut world, &own);
    assert!(switch(&mut world, &own, last));
    assert_eq!(take(&mut world, own.copy.id, &[]).unwrap().lacks_writes_of(), None);
}

#[test]
fn a_volume_is_closed_only_while_a_ready_mover_lives_and_nothing_has_it_mounted() {
    let (mut world, own) = moving();
    let (first, _) = mount(&mut world, "main");
    renew(&mut world, &own, Activity::Ready);
    let (second, _) = mount(&mut world, "main");
    [first, second].into_iter().for_each(|session| unmount(&mut world, session));
    let is_closed = |world: &mut World| {
        let nonce = world.requests.into();
        let request =
            Request::OpenSession { volume: "main".into(), client: Default::default(), read_only: false, nonce };
        let leader = world.leader(ShardId::CLUSTER).unwrap();
        let asked = world.ask_as(leader, Caller::Client, envelope(ShardId::CLUSTER, SessionId::NONE, request));
        world.until("it is answered", |world| world.answer(asked).is_some());
        matches!(world.take(asked).unwrap().result, Err(MetadataError::Unavailable { .. }))
    };
    assert!(is_closed(&mut world));
    refuses(take(&mut world, MAIN, &[]), "last step");
    super::snapshot_groups::assert_refused_with(&mut world, MAIN, "last step");
    world.run(ticks(SILENCE_MAX) + 10);
    assert_eq!(listed(&mut world)[0].activity, Activity::Stopped);
    assert!(!is_closed(&mut world));
}

#[test]
fn a_backup_neither_keeps_the_volume_open_nor_holds_up_the_switch() {
    let mut world = World::formed(3, 3);
    let own = begin(&mut world, "main", replicas(2)).unwrap().unwrap();
    let snapshot = take(&mut world, MAIN, &[]).unwrap();
    copy_snapshot(&mut world, &own, snapshot.id);
    let client = ClientRecord { mount_point: BACKUP_MOUNT_POINT.into(), ..ClientRecord::default() };
    let request = Request::OpenSession { volume: snapshot.full_name(), client, read_only: true, nonce: 7 };
    let opened = world.call_as(Caller::Client, envelope(ShardId::CLUSTER, SessionId::NONE, request));
    let Ok(Response::SessionOpened { session, .. }) = opened.result else { panic!("{opened:?}") };
    let last = pass(&mut world, &own);
    assert_eq!(listed(&mut world)[0].mounts, 0);
    assert!(switch(&mut world, &own, last));
    assert!(!cluster(&world).live.contains_key(&session));
    world.check();
}

#[test]
fn only_the_current_attempt_changes_the_copy() {
    let (mut world, first) = moving();
    let copy = first.copy.name.clone();
    refuses(open(&mut world, &copy, None), "unfinished copy");
    refuses(take(&mut world, first.copy.id, &[]), "unfinished copy");
    refuses(world.admin(Request::DeleteVolume { name: copy.clone(), seen: None }), "unfinished copy");
    refuses(begin(&mut world, &copy, replicas(1)), "unfinished copy");
    refuses(begin(&mut world, "main", replicas(1)), "is being moved to pool=default replicas=2 shard=1");
    let last = pass(&mut world, &first);
    let late = switch_request(&mut world, &first, last);
    let (zombie, _) = open(&mut world, &copy, Some(first.attempt)).unwrap();

    let request = begin_request(&world, "main", Destination::default());
    let answer = send(&mut world, request.clone());
    assert_eq!(send(&mut world, request.clone()), answer, "a retry finds its attempt");
    assert!(!cluster(&world).live.contains_key(&zombie) && snapshots(&world).is_empty());
    refuses(open(&mut world, &copy, Some(first.attempt)), "taken it over");
    refuses(take(&mut world, first.copy.id, &[(ATTEMPT_LABEL, first.attempt)]), "taken it over");
    refuses(change(&mut world, &first, late), "taken it over");

    let third = begin(&mut world, "main", replicas(2)).unwrap().unwrap();
    assert!(matches!(send(&mut world, request), Ok(Response::VolumeFacts(_))), "a late duplicate begins nothing");
    renew(&mut world, &third, Activity::Stopped);
    renew(&mut world, &third, Activity::Ready);
    refuses(open(&mut world, &copy, Some(third.attempt)), "taken it over");
    assert!(holds(&mut world, "main", "old"));
    world.check();
}

#[test]
fn a_cancellation_and_a_deletion_purge_the_copy() {
    for deletes in [false, true] {
        let (mut world, own) = moving();
        let kept = take(&mut world, MAIN, &[]).unwrap();
        copy_snapshot(&mut world, &own, kept.id);
        pass(&mut world, &own);
        open(&mut world, &own.copy.name, Some(own.attempt)).unwrap();
        match deletes {
            true => world.admin(Request::DeleteVolume { name: "main".into(), seen: None }).unwrap(),
            false => change(&mut world, &own, MoveChange::Cancel { copy: own.copy.id }).unwrap(),
        };
        world.until("the copy is gone", |world| !cluster(world).volumes.contains_key(&own.copy.id));
        assert_eq!((listed(&mut world), snapshots(&world)), (vec![], vec![kept]));
        world.check();
    }
}

#[test]
fn a_silent_mover_keeps_no_snapshot_from_being_deleted() {
    let (mut world, own) = moving();
    let snapshot = take(&mut world, MAIN, &[]).unwrap();
    let (session, _) = open(&mut world, &snapshot.full_name(), Some(own.attempt)).unwrap();
    let delete = SnapshotRequest::Delete { snapshot: snapshot.id };
    assert!(matches!(ask(&mut world, delete.clone()), Err(MetadataError::Busy { .. })));
    world.run(ticks(SILENCE_MAX) + 10);
    assert!(cluster(&world).live.contains_key(&session));
    ask(&mut world, delete).unwrap();
}

#[test]
fn what_cannot_move_is_refused_with_its_reason() {
    let mut world = World::formed(3, 3);
    assert_eq!(begin(&mut world, "main", replicas(3)), Ok(None));
    refuses(begin(&mut world, "main", replicas(4)), "need 4 storage nodes");
    refuses(begin(&mut world, "main", Destination { shard: Some(TWO), ..replicas(3) }), "no metadata shard 2");
    let placement = Placement { pool: Some("hdd".into()), replicas: None };
    refuses(begin(&mut world, "main", Destination { placement, shard: None }), "no pool hdd");
    label(&mut world, "main", |labels| _ = labels.insert(INLINE_LABEL.into(), "node".into()));
    refuses(begin(&mut world, "main", replicas(2)), "inline volume");
    refuses(begin(&mut super::standbys::standby(), "main", replicas(2)), "is a standby");
    refuses(super::standbys::follow(&mut moving().0, "db", 1), "part of a move");
}

#[test]
fn only_a_move_sets_a_lineage() {
    let (mut world, own) = moving();
    label(&mut world, "main", |labels| _ = labels.insert(VOLUME_LABEL.into(), "77".into()));
    assert_eq!(facts(&world, "main").first_id(), MAIN);
    let forged = take(&mut world, MAIN, &[(VOLUME_LABEL, 77), (ATTEMPT_LABEL, own.attempt)]).unwrap();
    assert_eq!(forged.first_source(), MAIN);
    assert!(switch(&mut world, &own, forged.id));
    label(&mut world, "main", Labels::clear);
    let back = begin(&mut world, "main", replicas(3)).unwrap().unwrap();
    let last = pass(&mut world, &back);
    assert!(switch(&mut world, &back, last));
    assert_eq!(facts(&world, "main").first_id(), MAIN);
}

#[test]
fn a_metadata_restore_keeps_both_volumes_of_a_move_that_may_have_ended_since() {
    let (mut world, own) = moving();
    copy_snapshot(&mut world, &own, VolumeId(999));
    let mut world = restore::restored(&restore::backup(&world, 1), &restore::plan(), &world);
    assert_eq!(listed(&mut world), []);
    assert!(holds(&mut world, "main", "old") && holds(&mut world, &own.copy.name, "copied"));
    refuses(open(&mut world, &own.copy.name, Some(own.attempt)), "taken it over");
    begin(&mut world, &own.copy.name, replicas(3)).unwrap().unwrap();
    assert_eq!(snapshots(&world).len(), 1, "a move of the former copy keeps its snapshots");
}
