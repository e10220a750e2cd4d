//! Schedules keep their pace through restarts, and are a finding if they do not.

use super::{World, envelope};
use crate::api::{Caller, ticks};
use crate::cluster::schedules::scheduling::scheduler;
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::{Job, Outcome, ScheduleAnswer, ScheduleRequest};
use holdfast_wire::volume::{Labels, Limits};
use std::time::Duration;

const SECOND: u64 = ticks(Duration::from_secs(1));
const CLUSTER: ShardId = ShardId::CLUSTER;

fn schedule(world: &mut World, name: &str, schedule: Result<Schedule, String>) {
    let mut labels = Labels::new();
    schedule.unwrap().write(&mut labels);
    let request =
        Request::CreateVolume { name: name.into(), limits: Limits::default(), open: Default::default(), labels };
    world.call_as(Caller::Admin, envelope(CLUSTER, SessionId::NONE, request)).result.unwrap();
}

fn scheduled(servers: u64, snapshots: &str) -> World {
    let mut world = World::formed(servers, 3);
    schedule(&mut world, "db", Schedule::parse(Some(snapshots), None, None));
    world
}

fn as_scheduler(world: &mut World, request: ScheduleRequest) -> Response {
    let appointed = |world: &World| scheduler(&world.core(world.leader(CLUSTER)?).cluster);
    world.until("a scheduler is appointed", |world| appointed(world).is_some());
    let from = Caller::Issued(appointed(world).unwrap());
    world.call_as(from, envelope(CLUSTER, SessionId::NONE, Request::Schedule(Box::new(request)))).result.unwrap()
}

pub(super) fn jobs(world: &mut World) -> Vec<Job> {
    match as_scheduler(world, ScheduleRequest::Jobs) {
        Response::Schedules(ScheduleAnswer::Jobs(jobs)) => jobs,
        other => panic!("{other:?}"),
    }
}

/// Lets the open runs succeed, and returns their number.
pub(super) fn work(world: &mut World) -> usize {
    let jobs = jobs(world);
    for Job { volume, task, run, .. } in &jobs {
        let (volume, task, number) = (*volume, *task, run.number);
        as_scheduler(world, ScheduleRequest::Finish { volume, task, number, outcome: Outcome::Done });
    }
    jobs.len()
}

fn restart_leader(world: &mut World) {
    let leader = world.leader(CLUSTER).unwrap();
    world.crash(leader, 1);
    world.start(leader);
    world.until("there is a leader", |world| world.leader(CLUSTER).is_some());
}

/// The whole seconds until the next run, if the leader restarts after every `period` seconds.
fn seconds_to_next_run(world: &mut World, period: u64) -> u64 {
    let began = world.now;
    assert_eq!(work(world), 1);
    for second in 1..100 {
        world.run(SECOND);
        if !jobs(world).is_empty() {
            break;
        }
        if second % period == 0 {
            restart_leader(world);
        }
    }
    world.now.since(began).as_secs()
}

#[test]
fn restarts_of_the_leader_hardly_delay_a_run() {
    for period in [3, 20] {
        let seconds = seconds_to_next_run(&mut scheduled(3, "30s=5"), period);
        assert!((29..=33).contains(&seconds), "{seconds} s with a restart every {period} s");
    }
}

#[test]
fn a_run_that_never_ends_is_a_finding_although_no_leader_lasts() {
    let mut world = scheduled(1, "30s=5");
    // Only the uptime can tell.
    world.wall_ahead = Duration::from_secs(86_400);
    assert_eq!(jobs(&mut world).len(), 1);
    world.wall_ahead = Duration::ZERO;
    for _ in 0..12 {
        world.run(4 * SECOND);
        restart_leader(&mut world);
    }
    assert!(world.finding("snapshot_overdue").is_some());
    assert_eq!(work(&mut world), 1);
}

#[test]
fn a_run_that_an_outage_has_missed_begins_at_once() {
    let mut world = scheduled(1, "hourly=5");
    world.run(40 * SECOND);
    assert_eq!(work(&mut world), 1);
    world.crash(1, 1);
    world.wall_ahead = Duration::from_secs(8 * 3600);
    world.start(1);
    world.run(5 * SECOND);
    assert!(world.finding("snapshot_overdue").is_some());
    assert_eq!(work(&mut world), 1);
    world.run(SECOND);
    assert_eq!((world.finding("snapshot_overdue"), jobs(&mut world)), (None, Vec::new()));
}

#[test]
fn the_backlog_of_one_target_hides_no_other_targets_run() {
    let mut world = World::formed(1, 3);
    for number in 0..260 {
        schedule(&mut world, &format!("v{number}"), Schedule::parse(None, Some("daily=1"), Some("hung")));
    }
    world.run(SECOND);
    schedule(&mut world, "db", Schedule::parse(None, Some("daily=1"), Some("healthy")));
    world.run(SECOND);
    let jobs = jobs(&mut world);
    assert_eq!(jobs.iter().take(4).map(|job| job.name.as_str()).collect::<Vec<_>>(), ["v0", "v1", "db", "v2"]);
}
