//! Tests of instance generations, and of the labels that orchestrators store on volumes.

use super::sessions::{attach_request, renew};
use super::{World, envelope};
use crate::api::Caller;
use holdfast_types::{InstanceGeneration, SessionId, ShardId};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::volume::{LABEL_VALUE_BYTES_MAX, Labels, Limits, VolumeFacts};
use std::time::Duration;

const CLUSTER: ShardId = ShardId::CLUSTER;
const VOLUMES: ShardId = ShardId::VOLUMES;

fn as_admin(world: &mut World, shard: ShardId, request: Request) -> Result<Response, MetadataError> {
    world.call_as(Caller::Admin, envelope(shard, SessionId::NONE, request)).result
}

#[test]
fn later_generation_takes_over_at_once() {
    let mut world = World::formed(3, 3);
    let client = |generation| instance("db-0", generation);
    let (first, volume) = world.open(client(4));
    world.call(VOLUMES, first, attach_request(&volume, client(4))).unwrap();
    let begin = world.now;
    let (second, volume) = world.open(client(5));
    let attached = world.call(VOLUMES, second, attach_request(&volume, client(5)));
    assert!(matches!(attached, Ok(Response::Attached { holds_volume: true, .. })));
    assert!(world.now.since(begin) < Duration::from_secs(3), "no timeout to wait for");
    assert!(matches!(renew(&mut world, first, 0), Err(MetadataError::SessionEnded { .. })));
    let late = Request::OpenSession { volume: "main".into(), client: client(4), read_only: false, nonce: 99 };
    let refused = world.call(ShardId::CLUSTER, SessionId::NONE, late);
    assert_eq!(refused, Err(MetadataError::Superseded { by: InstanceGeneration(5) }));
}

#[test]
fn older_generation_stays_refused_after_the_newer_ends() {
    let mut world = World::formed(3, 3);
    let (fifth, volume) = world.open(instance("db-0", 5));
    world.call(VOLUMES, fifth, attach_request(&volume, instance("db-0", 5))).unwrap();
    world.call(VOLUMES, fifth, Request::Detach).unwrap();
    let (fourth, volume) = world.open(instance("db-0", 4));
    let refused = world.call(VOLUMES, fourth, attach_request(&volume, instance("db-0", 4)));
    assert_eq!(refused, Err(MetadataError::Superseded { by: InstanceGeneration(5) }));
    for (name, generation) in [("db-0", 5), ("db-1", 1)] {
        let (session, volume) = world.open(instance(name, generation));
        world.call(VOLUMES, session, attach_request(&volume, instance(name, generation))).unwrap();
        world.call(VOLUMES, session, Request::Detach).unwrap();
    }
}

#[test]
fn raised_generation_fences_and_refuses_older_sessions() {
    let mut world = World::formed(3, 3);
    let (first, volume) = world.open(instance("db-0", 4));
    world.call(VOLUMES, first, attach_request(&volume, instance("db-0", 4))).unwrap();
    let (other, volume) = world.open(instance("db-1", 1));
    let leader = world.leader(VOLUMES).unwrap();
    let request = envelope(VOLUMES, other, attach_request(&volume, instance("db-1", 1)));
    let waiting = world.ask_until(leader, Caller::Client, request, Duration::from_secs(60));
    world.run(4);
    world.call(VOLUMES, first, Request::ReleaseVolume { event: 1, open: vec![] }).unwrap();
    world.until("attached", |world| world.answer(waiting).is_some());
    let raise = |generation| Request::RaiseGeneration {
        volume: volume.id,
        instance: "db-0".into(),
        generation: InstanceGeneration(generation),
    };
    for generation in [5, 5, 3] {
        assert_eq!(as_admin(&mut world, VOLUMES, raise(generation)), Ok(Response::Done));
        let leader = world.leader(ShardId::CLUSTER).unwrap();
        assert!(!world.core(leader).map().sessions.contains_key(&first), "it is fenced when that is answered");
    }
    assert!(matches!(renew(&mut world, first, 0), Err(MetadataError::SessionEnded { .. })));
    assert!(renew(&mut world, other, 0).is_ok(), "another instance is left alone");
    let (late, volume) = world.open(instance("db-0", 4));
    let refused = world.call(VOLUMES, late, attach_request(&volume, instance("db-0", 4)));
    assert_eq!(refused, Err(MetadataError::Superseded { by: InstanceGeneration(5) }));
    world.run(25);
    let leader = world.leader(CLUSTER).unwrap();
    assert!(!world.core(leader).map().sessions.contains_key(&late), "its session would hold up snapshots");
}

#[test]
fn label_updates_require_the_current_version() {
    let mut world = World::formed(3, 3);
    let labels = |value: &str| Labels::from([("owner".to_owned(), value.to_owned())]);
    let create = |name: &str| Request::CreateVolume {
        name: name.into(),
        limits: Limits::default(),
        open: Default::default(),
        labels: labels("a"),
    };
    let mut make = |name| match as_admin(&mut world, CLUSTER, create(name)) {
        Ok(Response::Volume(made)) => made.id,
        other => panic!("{other:?}"),
    };
    let [v2, v1] = ["v2", "v1"].map(&mut make);
    let label = |version, value: &str| Request::LabelVolume { volume: v1, version, labels: labels(value) };
    let facts = |answer| match answer {
        Ok(Response::VolumeFacts(facts)) => facts,
        other => panic!("{other:?}"),
    };
    let told = facts(as_admin(&mut world, CLUSTER, label(0, "b")));
    assert_eq!((told[0].labels_version, &told[0].labels), (1, &labels("b")));
    let told = facts(as_admin(&mut world, CLUSTER, label(0, "c")));
    assert_eq!((told[0].labels_version, &told[0].labels), (1, &labels("b")), "another update came first");
    let after = |after: &str, limit| Request::DescribeVolumes { after: after.into(), limit };
    let names = |facts: Vec<VolumeFacts>| facts.into_iter().map(|facts| facts.record.name).collect::<Vec<_>>();
    assert_eq!(names(facts(as_admin(&mut world, CLUSTER, after("", 2)))), ["main", "v1"]);
    assert_eq!(names(facts(as_admin(&mut world, CLUSTER, after("v1", 2)))), ["v2"]);
    assert!(facts(as_admin(&mut world, CLUSTER, after("v2", 2))).is_empty());
    let none = as_admin(&mut world, CLUSTER, Request::DescribeVolume { name: "v3".into() });
    assert_eq!(none, Err(MetadataError::NoVolume { name: "v3".into() }));
    let large = Labels::from([("owner".to_owned(), "x".repeat(LABEL_VALUE_BYTES_MAX + 1))]);
    let refused = Request::LabelVolume { volume: v1, version: 1, labels: large };
    assert!(matches!(as_admin(&mut world, CLUSTER, refused), Err(MetadataError::Invalid { .. })));

    // A deletion is conditional on the labels that the caller saw, and applies only to that volume.
    let delete = |volume, version| Request::DeleteVolume { name: "v1".into(), seen: Some((volume, version)) };
    let told = facts(as_admin(&mut world, CLUSTER, delete(v1, 0)));
    assert_eq!((told[0].record.id, told[0].labels_version), (v1, 1), "it stays");
    let none = Err(MetadataError::NoVolume { name: "v1".into() });
    assert_eq!(as_admin(&mut world, CLUSTER, delete(v2, 0)), none, "another one of that name was meant");
    assert_eq!(as_admin(&mut world, CLUSTER, delete(v1, 1)), Ok(Response::Done));
    assert_eq!(as_admin(&mut world, CLUSTER, delete(v1, 1)), none);
    as_admin(&mut world, CLUSTER, create("v1")).unwrap();
    assert_eq!(as_admin(&mut world, CLUSTER, delete(v1, 1)), none, "the new one is not the one that was seen");
    let late = as_admin(&mut world, CLUSTER, label(0, "late"));
    assert!(matches!(late, Err(MetadataError::NoVolume { .. })), "nor is it labelled: {late:?}");
}

fn instance(name: &str, generation: u64) -> ClientRecord {
    ClientRecord {
        instance: name.into(),
        instance_generation: InstanceGeneration(generation),
        ..ClientRecord::default()
    }
}
