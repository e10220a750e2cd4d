//! The repository that a backup target remembers, and its tasks.

use super::levels::formed_with;
use super::schedules::work;
use super::{World, envelope};
use crate::api::Caller;
use crate::cluster::schedules::scheduling::scheduler;
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse, Secrecy, TargetState, Terms};
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, Target, Task};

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
    let create = Request::CreateVolume {
        name: "scheduled".into(),
        limits: Default::default(),
        labels,
        open: Default::default(),
    };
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
fn a_task_of_a_target_runs_like_one_of_a_volume_and_leaves_nothing_behind() {
    let mut world = World::formed(3, 3);
    let set = |rules: Option<&str>| ScheduleRequest::SetTargetTask {
        name: "disk".into(),
        task: Task::MetadataBackup,
        rules: rules.map(Into::into),
    };
    assert!(ask(&mut world, Caller::Admin, set(Some("daily=1"))).is_err(), "there is no target");
    define(&mut world, at("/a"));
    assert!(ask(&mut world, Caller::Admin, set(Some("daily"))).is_err());
    ask(&mut world, Caller::Admin, set(Some("daily=1"))).unwrap();
    world.run(100);
    let scheduler = Caller::Issued((1..=3).find_map(|id| scheduler(&world.core(id).cluster)).unwrap());
    let read = |world: &mut World, request| match ask(world, scheduler, request) {
        Ok(Response::Schedules(answer)) => answer,
        other => panic!("{other:?}"),
    };
    let ScheduleAnswer::Jobs(jobs) = read(&mut world, ScheduleRequest::Jobs) else { panic!("jobs") };
    assert_eq!((jobs.len(), &jobs[0].target), (1, &Some(("disk".into(), Some(at("/a"))))));
    let released = read(&mut world, ScheduleRequest::List { after: Default::default() });
    assert_eq!(released, ScheduleAnswer::Tasks(Vec::new()), "release 0.2.0 could not decode it");
    assert_eq!(read(&mut world, ScheduleRequest::Purged), ScheduleAnswer::Purged(Vec::new()));
    let remove = ScheduleRequest::SetTarget { name: "disk".into(), target: None };
    assert!(ask(&mut world, Caller::Admin, remove.clone()).is_err());
    ask(&mut world, Caller::Admin, set(None)).unwrap();
    assert_eq!(read(&mut world, ScheduleRequest::Jobs), ScheduleAnswer::Jobs(Vec::new()));
    assert_eq!(read(&mut world, ScheduleRequest::Purged), ScheduleAnswer::Purged(vec![jobs[0].volume]));
    ask(&mut world, Caller::Admin, remove).unwrap();
    world.check();
}

const PLACE: PlaceId = PlaceId([1; 16]);

fn define_with(world: &mut World, url: &str, terms: Terms) -> Result<Response, MetadataError> {
    ask(world, Caller::Admin, ScheduleRequest::DefineTarget { name: "disk".into(), target: at(url), terms })
}

fn use_repository(world: &mut World, url: &str, id: &str, is_encrypted: bool) -> Result<Response, MetadataError> {
    let (places, target) = (vec![PLACE], Some(("disk".into(), at(url))));
    let used = RepositoryUse { places, repository: id.into(), is_encrypted, target, extensions: Default::default() };
    ask(world, Caller::Admin, ScheduleRequest::UseRepository(used))
}

fn state(world: &mut World) -> TargetState {
    match ask(world, Caller::Admin, ScheduleRequest::TargetStates) {
        Ok(Response::Schedules(ScheduleAnswer::TargetStates(mut all))) => all.remove("disk").unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_consent_is_used_once_and_a_place_outlives_its_target_and_a_restart() {
    let mut world = World::formed(1, 3);
    let consents = Terms { secrecy: Secrecy::Plain, allows_new: true, ..Terms::default() };
    define_with(&mut world, "/a", consents.clone()).unwrap();
    use_repository(&mut world, "/before", "stale", false).unwrap();
    assert_eq!(state(&mut world), TargetState { target: at("/a"), repository: None, terms: consents.clone() });
    use_repository(&mut world, "/a", "first", false).unwrap();
    assert_eq!(state(&mut world).terms, Terms::default());
    define_with(&mut world, "/a", consents).unwrap();
    use_repository(&mut world, "/a", "second", true).unwrap();
    world.crash(1, 1);
    world.start(1);
    world.until("there is a leader", |world| world.leader(ShardId::CLUSTER).is_some());
    let TargetState { repository, terms, .. } = state(&mut world);
    assert_eq!((repository.as_deref(), terms.secrecy, terms.allows_new), (Some("second"), Secrecy::Key, false));
    ask(&mut world, Caller::Admin, ScheduleRequest::SetTarget { name: "disk".into(), target: None }).unwrap();
    let repositories = ["second", "first", "stale"].map(String::from).into();
    let memory = PlaceMemory { repositories, was_encrypted: true, ..PlaceMemory::default() };
    let answer = ask(&mut world, Caller::Admin, ScheduleRequest::Place(vec![PlaceId([2; 16]), PLACE]));
    assert_eq!(answer, Ok(Response::Schedules(ScheduleAnswer::Place(memory))));
    world.check();
}

#[test]
fn no_place_and_no_terms_are_recorded_below_level_6() {
    let mut world = formed_with(Build::RELEASE_0_5);
    for refusal in [define_with(&mut world, "/a", Terms::default()), use_repository(&mut world, "/a", "id", false)] {
        assert!(
            matches!(&refusal, Err(MetadataError::Invalid { reason }) if reason.contains("level 6")),
            "{refusal:?}"
        );
    }
}

#[test]
fn a_target_shows_only_the_successes_that_it_had_itself() {
    let mut world = World::formed(3, 3);
    let set_rules = |world: &mut World, rules: &str| {
        let (task, rules) = (Task::MetadataBackup, Some(rules.into()));
        ask(world, Caller::Admin, ScheduleRequest::SetTargetTask { name: "disk".into(), task, rules }).unwrap();
    };
    // Both before the leader's next look, and after it.
    let shows_success = |world: &mut World| {
        [0, 100].map(|ticks| {
            world.run(ticks);
            match ask(world, Caller::Admin, ScheduleRequest::TargetTasks) {
                Ok(Response::Schedules(ScheduleAnswer::Tasks(tasks))) => tasks[0].last_success.is_some(),
                other => panic!("{other:?}"),
            }
        })
    };
    define(&mut world, at("/a"));
    set_rules(&mut world, "daily=1");
    world.run(100);
    assert_eq!(work(&mut world), 1);
    set_rules(&mut world, "daily=2");
    assert_eq!(shows_success(&mut world), [true; 2], "other rules");
    define(&mut world, at("/b"));
    assert_eq!(shows_success(&mut world), [false; 2], "another place");
    use_repository(&mut world, "/b", "id", false).unwrap();
    assert_eq!(work(&mut world), 1);
    define_with(&mut world, "/b", Terms::default()).unwrap();
    assert_eq!(shows_success(&mut world), [true; 2], "the same definition");
    define_with(&mut world, "/b", Terms { allows_new: true, ..Terms::default() }).unwrap();
    assert_eq!(shows_success(&mut world), [false; 2], "another repository");
    assert_eq!(work(&mut world), 1, "which gets a backup at once");
    world.check();
}
