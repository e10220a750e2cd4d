//! Tests of rate limits: what the leader tells mounts and storage nodes, and its own rate cap.

use super::sessions::{renew, two_sessions};
use super::{World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::{FileName, InodeId, SessionId, ShardId};
use holdfast_wire::metadata::{Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};
use holdfast_wire::rates::{Rates, Resource, Spent};
use holdfast_wire::volume::Labels;
use std::time::Duration;

const VOLUMES: ShardId = ShardId::VOLUMES;

fn label(world: &mut World, labels: Labels) -> Result<Response, MetadataError> {
    let mut ask = |request| world.call_as(Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, request)).result;
    let Ok(Response::VolumeFacts(one)) = ask(Request::DescribeVolume { name: "main".into() }) else { panic!() };
    ask(Request::LabelVolume { volume: one[0].record.id, version: one[0].labels_version, labels })
}

pub(super) fn limit(world: &mut World, requests: Option<u64>) {
    let mut labels = Labels::new();
    Rates::default().with(Resource::Requests, requests).write(&mut labels);
    label(world, labels).unwrap();
    world.run(3);
}

/// Returns the wait in tenths of a second.
pub(super) fn spend(world: &mut World, session: SessionId, id: u64, requests: u64) -> u64 {
    let spent = Spent { id, amounts: [(Resource::Requests, requests)].into() };
    let Ok(Outcome::Allowed(allowance)) = world.query(session, Query::Spent(spent)) else { panic!("refused") };
    allowance[&Resource::Requests].wait_us.div_ceil(100_000)
}

pub(super) fn is_told(world: &mut World, session: SessionId) -> bool {
    renew(world, session, u64::MAX).unwrap().0.iter().any(|(_, event)| matches!(event, Event::Limited(_)))
}

#[test]
fn mounts_share_one_bucket_and_a_repeated_report_is_charged_once() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    limit(&mut world, Some(10));
    assert_eq!(spend(&mut world, first, 1, 10), 0, "the burst");
    assert!((19..=20).contains(&spend(&mut world, second, 1, 20)));
    assert!((28..=30).contains(&spend(&mut world, first, 2, 10)));
    assert!((16..=20).contains(&spend(&mut world, second, 1, 20)), "it keeps its place");
    limit(&mut world, Some(1000));
    assert!(spend(&mut world, first, 2, 10) <= 1, "a higher limit shortens the wait");
    limit(&mut world, None);
    assert!(!is_told(&mut world, first));
}

#[test]
fn a_mount_learns_of_limits_at_once() {
    let mut world = World::formed(3, 3);
    limit(&mut world, Some(10));
    let (session, _) = world.attach();
    let leader = world.leader(VOLUMES).unwrap();
    let mut renewal = envelope(VOLUMES, session, Request::Renew { seen: 0, wait: true, recalled: 0, unused: vec![] });
    renewal.term = world.core(leader).shards()[1].term;
    let mut ask = || {
        let request = world.ask_until(leader, Caller::Client, renewal.clone(), Duration::from_secs(3));
        world.run(ticks(Duration::from_millis(500)));
        world.take(request).map(|answer| answer.result)
    };
    let answer = ask().expect("the first renewal is not held");
    assert_eq!(ask(), None, "the next one is");
    assert!(matches!(&answer, Ok(Response::Renewed { events, .. }) if matches!(events[..], [(0, Event::Limited(_))])));
}

#[test]
fn a_session_that_ignores_the_limit_meets_the_rate_cap() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    limit(&mut world, Some(1));
    let leader = world.leader(VOLUMES).unwrap();
    let lookup = Query::Lookup { parent: InodeId::ROOT, name: FileName::new(b"none".as_slice()).unwrap() };
    let is_served = |world: &mut World| {
        let lookup = envelope(VOLUMES, session, Request::Query(lookup.clone()));
        let request = world.ask_until(leader, Caller::Client, lookup, Duration::from_secs(3));
        world.deliver();
        !matches!(world.take(request).expect("answered").result, Err(MetadataError::Unavailable { .. }))
    };
    assert!((0..100).all(|_| is_served(&mut world)) && is_told(&mut world, session), "it is told first");
    assert_eq!((0..5000).filter(|_| is_served(&mut world)).count(), 4096 + 62 + 1);
    assert!(is_told(&mut world, session), "it can still renew");
}

#[test]
fn a_label_with_an_invalid_limit_is_refused() {
    let mut world = World::formed(1, 3);
    let refusal = label(&mut world, [("holdfast.io/write-rate".into(), "fast".into())].into());
    assert!(matches!(refusal, Err(MetadataError::Invalid { reason }) if reason.contains("write-rate")));
}
