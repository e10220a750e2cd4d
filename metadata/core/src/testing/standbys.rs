//! Who may use a standby, and what its attempts and its promotion leave.

use super::snapshots::{admin, ask, finish, mount, new_snapshot, unmount};
use super::{World, envelope, name, restore};
use crate::api::Caller;
use crate::cluster::schedules::scheduling::scheduler;
use holdfast_types::{InodeId, InstanceGeneration, SessionId, ShardId, VolumeId};
use holdfast_wire::branches::{Branches, Cause, Descent};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::namespace::{NewNode, Query};
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, StandbyStatus, Target};
use holdfast_wire::snapshot::{Snapshot, SnapshotRequest};
use holdfast_wire::standby::{ATTEMPT_LABEL, Attempt, FOLLOWER_INSTANCE, Following, Point, StandbyChange};
use holdfast_wire::volume::{Labels, VolumeRecord};

const MAIN: VolumeId = VolumeId(1);

fn refuses<T: std::fmt::Debug>(result: Result<T, MetadataError>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

fn follower(world: &World) -> Caller {
    Caller::Issued(scheduler(&world.core(world.leader(ShardId::CLUSTER).unwrap()).cluster).unwrap())
}

fn change(world: &mut World, change: StandbyChange) -> Result<Response, MetadataError> {
    let from = if change.is_schedulers() { follower(world) } else { Caller::Admin };
    let request = Request::Schedule(Box::new(ScheduleRequest::ChangeStandby { volume: MAIN, change }));
    world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, request)).result
}

pub(super) fn follow(world: &mut World, source: &str, labels_version: u64) -> Result<Response, MetadataError> {
    let target = Some(Target { url: "/backups".into(), ..Target::default() });
    admin(world, Request::Schedule(Box::new(ScheduleRequest::SetTarget { name: "disk".into(), target }))).unwrap();
    let following = Following { target: "disk".into(), source: source.into(), every_seconds: 1, lag_seconds_max: 9 };
    let result = change(world, StandbyChange::Follow { labels_version, following });
    world.run(100);
    result
}

fn status(world: &mut World) -> Option<StandbyStatus> {
    match admin(world, Request::Schedule(Box::new(ScheduleRequest::Standbys { after: VolumeId(0) }))) {
        Ok(Response::Schedules(ScheduleAnswer::Standbys(mut all))) => all.pop(),
        other => panic!("{other:?}"),
    }
}

fn begin(world: &mut World) -> Result<Attempt, MetadataError> {
    let number = status(world).unwrap().standby.number;
    let Response::Schedules(ScheduleAnswer::Attempt(attempt)) = change(world, StandbyChange::Begin { number })? else {
        panic!()
    };
    Ok(attempt)
}

fn open(
    world: &mut World,
    from: Caller,
    attempt: u64,
    read_only: bool,
) -> Result<(SessionId, VolumeRecord), MetadataError> {
    let instance = if attempt > 0 { FOLLOWER_INSTANCE } else { "" }.into();
    let client = ClientRecord { instance, instance_generation: InstanceGeneration(attempt), ..ClientRecord::default() };
    let request = Request::OpenSession { volume: "main".into(), client, read_only, nonce: u128::from(world.requests) };
    let opened = world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, request)).result?;
    let Response::SessionOpened { session, volume, .. } = opened else { panic!("{opened:?}") };
    Ok((session, volume))
}

/// Creates a file as the follower, and leaves its session open.
fn write(world: &mut World, attempt: u64, file: &str) -> SessionId {
    let from = follower(world);
    let (session, volume) = open(world, from, attempt, false).unwrap();
    let attach = Request::Attach { volume, client: ClientRecord::default(), read_only: false };
    world.call_as(from, envelope(ShardId::VOLUMES, session, attach)).result.unwrap();
    let create = world.mutation(session, super::create(InodeId::ROOT, file, NewNode::File, false));
    world.call_as(from, create).result.unwrap();
    session
}

fn take(world: &mut World, attempt: Option<u64>) -> Result<Snapshot, MetadataError> {
    let mut new = new_snapshot(world, MAIN, &format!("s{}", world.requests));
    new.labels.extend(attempt.map(|attempt| (ATTEMPT_LABEL.into(), attempt.to_string())));
    finish(world, &new, None)
}

/// A whole attempt, which creates a file.
fn reach(world: &mut World, file: &str) -> Point {
    let attempt = begin(world).unwrap().number;
    write(world, attempt, file);
    change(world, StandbyChange::Fence).unwrap();
    world.run(100);
    let (snapshot, (source, order, taken, settings)) = (take(world, Some(attempt)).unwrap(), Default::default());
    let inventory = (snapshot.id, snapshot.full_name());
    let point = Point { attempt, snapshot: snapshot.id, inventory, backup: 1, source, order, taken, settings };
    change(world, StandbyChange::Reach(point.clone())).unwrap();
    point
}

pub(super) fn standby() -> World {
    let mut world = World::formed(3, 3);
    follow(&mut world, "db", 0).unwrap();
    world
}

#[test]
fn only_the_current_attempt_writes_a_standby_and_readers_get_its_point() {
    let mut world = standby();
    take(&mut world, None).expect("it still has its own contents");
    refuses(open(&mut world, Caller::Client, 0, true), "no complete backup");
    let point = reach(&mut world, "first");
    let (attempt, scheduler) = (begin(&mut world).unwrap(), follower(&world));
    assert_eq!(attempt.base.as_ref(), Some(&point));
    for (from, attempt) in
        [(Caller::Client, attempt.number), (Caller::Admin, attempt.number), (scheduler, point.attempt)]
    {
        refuses(open(&mut world, from, attempt, false), "is a standby");
    }
    assert_eq!(open(&mut world, Caller::Client, 0, true).unwrap().1.id, point.snapshot);
    refuses(take(&mut world, None), "is a standby");
    refuses(take(&mut world, Some(point.attempt)), "is a standby");
    super::snapshot_groups::assert_refused_with(&mut world, VolumeId(1), "is a standby");
    refuses(ask(&mut world, SnapshotRequest::Delete { snapshot: point.snapshot }), "last point");
    let rollback = SnapshotRequest::Rollback { snapshot: point.snapshot, labels_version: 0, nonce: 5 };
    refuses(ask(&mut world, rollback), "is a standby");
    refuses(follow(&mut world, "other", 0), "would overwrite");
    world.check();
}

#[test]
fn a_promotion_gives_the_last_point_whatever_the_follower_has_done_since() {
    let mut world = standby();
    let number = status(&mut world).unwrap().standby.number;
    refuses(change(&mut world, StandbyChange::Stop { number }), "no complete backup");
    reach(&mut world, "first");
    let killed = begin(&mut world).unwrap().number;
    write(&mut world, killed, "killed");
    assert!(matches!(begin(&mut world), Err(MetadataError::Busy { .. })));
    change(&mut world, StandbyChange::Fence).unwrap();
    let point = reach(&mut world, "second");
    let attempt = begin(&mut world).unwrap().number;
    write(&mut world, attempt, "unfinished");

    refuses(change(&mut world, StandbyChange::Promote { number }), "not promoted");
    change(&mut world, StandbyChange::Stop { number }).unwrap();
    let scheduler = follower(&world);
    refuses(open(&mut world, scheduler, attempt, false), "is a standby");
    refuses(begin(&mut world), "no longer follows");
    refuses(change(&mut world, StandbyChange::Reach(Point { attempt, ..point.clone() })), "no longer follows");
    let promoted = |point| Ok(Response::Schedules(ScheduleAnswer::Promoted(point)));
    assert_eq!(change(&mut world, StandbyChange::Promote { number }), promoted(Some(point)));
    refuses(open(&mut world, scheduler, attempt, false), "no longer follows");
    refuses(take(&mut world, Some(attempt)), "no longer follows");

    let (session, _) = mount(&mut world, "main");
    world.create(session, InodeId::ROOT, "own", NewNode::File);
    for late in [StandbyChange::Fence, StandbyChange::Stop { number }] {
        change(&mut world, late).unwrap();
    }
    assert_eq!(change(&mut world, StandbyChange::Promote { number }), promoted(None));
    let exists = |file| world.query(session, Query::Lookup { parent: InodeId::ROOT, name: name(file) }).is_ok();
    assert_eq!(["first", "killed", "second", "unfinished", "own"].map(exists), [true, false, true, false, true]);
    assert!(matches!(follow(&mut world, "db", 2), Err(MetadataError::Busy { .. })));
    unmount(&mut world, session);
    refuses(follow(&mut world, "db", 0), "was changed");
    world.check();
}

#[test]
fn a_standby_can_be_cancelled_only_before_its_first_attempt() {
    let mut world = standby();
    let number = status(&mut world).unwrap().standby.number;
    change(&mut world, StandbyChange::Cancel { number }).unwrap();
    refuses(change(&mut world, StandbyChange::Begin { number }), "no longer follows");
    let (session, _) = mount(&mut world, "main");
    unmount(&mut world, session);
    follow(&mut world, "db", 0).unwrap();
    begin(&mut world).unwrap();
    let number = status(&mut world).unwrap().standby.number;
    refuses(change(&mut world, StandbyChange::Cancel { number }), "has begun");
    world.check();
}

#[test]
fn a_metadata_restore_stops_a_standby_which_may_have_been_promoted_since() {
    let mut world = standby();
    reach(&mut world, "first");
    let mut world = restore::restored(&restore::backup(&world, 1), &restore::plan(), &world);
    let stopped = status(&mut world).unwrap();
    assert!(stopped.standby.is_stopped && stopped.task.is_none() && stopped.standby.attempt == 0, "{stopped:?}");
}

#[test]
fn a_promotion_starts_a_branch_that_no_user_can_remove() {
    let mut world = World::formed(3, 3);
    follow(&mut world, "db", 0).unwrap();
    reach(&mut world, "first");
    let (cluster, source) = reach(&mut world, "second").source;
    let number = status(&mut world).unwrap().standby.number;
    change(&mut world, StandbyChange::Stop { number }).unwrap();
    change(&mut world, StandbyChange::Promote { number }).unwrap();
    // The first request has an old version, and so only reads.
    for (version, version_after) in [(0, 1), (1, 2)] {
        let answer = admin(&mut world, Request::LabelVolume { volume: MAIN, version, labels: Labels::new() });
        let Ok(Response::VolumeFacts(facts)) = answer else { panic!("{answer:?}") };
        let found: Vec<Cause> = Branches::of(&facts[0].labels).0.iter().map(|branch| branch.cause).collect();
        assert_eq!((&found[..], facts[0].labels_version), (&[Cause::Replacement, Cause::Promotion][..], version_after));
        assert!(Descent::of(&facts[0].labels).has_ancestor(cluster, source));
    }
    world.check();
}
