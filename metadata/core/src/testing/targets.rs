//! The repository that a backup target remembers.

use super::levels::formed_with;
use super::{World, envelope};
use crate::api::Caller;
use crate::cluster::scheduling::scheduler;
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, Target};

fn ask(world: &mut World, from: Caller, request: ScheduleRequest) -> Result<Response, MetadataError> {
    world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, Request::Schedule(Box::new(request)))).result
}

fn at(url: &str) -> Target {
    Target { url: url.into(), ..Target::default() }
}

fn set(world: &mut World, from: Caller, url: &str, id: Option<&str>) -> Result<Response, MetadataError> {
    let repository = id.map(str::to_owned);
    ask(world, from, ScheduleRequest::SetRepository { name: "disk".into(), target: at(url), repository })
}

fn define(world: &mut World, target: Target) {
    ask(world, Caller::Admin, ScheduleRequest::SetTarget { name: "disk".into(), target: Some(target) }).unwrap();
}

fn remembered(world: &mut World) -> Option<String> {
    match ask(world, Caller::Admin, ScheduleRequest::Repositories) {
        Ok(Response::Schedules(ScheduleAnswer::Repositories(mut all))) => all.remove("disk"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_target_remembers_its_first_repository_until_it_moves_or_is_told_to_forget() {
    let (mut world, mut labels) = (World::formed(3, 3), Default::default());
    Schedule::parse(None, Some("daily=1"), Some("disk")).unwrap().write(&mut labels);
    define(&mut world, at("/a"));
    let create = Request::CreateVolume { name: "scheduled".into(), limits: Default::default(), labels };
    world.call_as(Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, create)).result.unwrap();
    world.run(100);
    let scheduler = Caller::Issued((1..=3).find_map(|id| scheduler(&world.core(id).cluster)).unwrap());
    assert!(set(&mut world, Caller::Admin, "/a", Some("forged")).is_err());
    for (url, id) in [("/before", "stale"), ("/a", "first"), ("/a", "second")] {
        set(&mut world, scheduler, url, Some(id)).unwrap();
    }
    define(&mut world, Target { key_file: Some("/key".into()), ..at("/a") });
    assert_eq!(remembered(&mut world).as_deref(), Some("first"));
    set(&mut world, Caller::Admin, "/a", None).unwrap();
    set(&mut world, scheduler, "/a", Some("third")).unwrap();
    assert_eq!(remembered(&mut world).as_deref(), Some("third"));
    define(&mut world, at("/b"));
    assert_eq!(remembered(&mut world), None);
    world.check();
}

#[test]
fn no_repository_is_recorded_below_level_3() {
    let mut world = formed_with(Build::RELEASE_0_2);
    define(&mut world, at("/a"));
    let refusal = set(&mut world, Caller::Admin, "/a", None);
    assert!(matches!(&refusal, Err(MetadataError::Invalid { reason }) if reason.contains("level 3")), "{refusal:?}");
}

#[test]
fn a_time_of_day_needs_level_3() {
    for (mut world, is_allowed) in [(formed_with(Build::RELEASE_0_2), false), (World::formed(3, 3), true)] {
        let mut labels = Default::default();
        Schedule::parse(Some("0 2 * * *=1"), None, None).unwrap().write(&mut labels);
        let create = Request::CreateVolume { name: "scheduled".into(), limits: Default::default(), labels };
        let result = world.call_as(Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, create)).result;
        assert_eq!(result.is_ok(), is_allowed, "{result:?}");
    }
}
