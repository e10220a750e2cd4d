//! Findings and events: each change is noted once, and start times survive elections.

use super::{World, envelope};
use crate::api::{Caller, Input, ticks};
use crate::cluster::events::EVENTS_MAX;
use crate::report::Report;
use holdfast_types::fault::DiskFault;
use holdfast_types::{InstanceGeneration, SessionId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::events::{ClusterEvent, Phase};
use holdfast_wire::health::{DiskReports, Finding, Health, State};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::volume::{Labels, Limits};
use std::time::Duration;

const SECOND: u64 = ticks(Duration::from_secs(1));
const CLUSTER: ShardId = ShardId::CLUSTER;

impl World {
    fn as_admin(&mut self, request: Request) -> Result<Response, MetadataError> {
        self.call_as(Caller::Admin, envelope(CLUSTER, SessionId::NONE, request)).result
    }

    fn findings(&mut self) -> Vec<Finding> {
        let Ok(Response::StatusV2(status)) = self.as_admin(Request::StatusV2) else { panic!("no status") };
        status.extensions.get::<Health>().unwrap().expect("an assessment").findings
    }

    pub(super) fn finding(&mut self, code: &str) -> Option<Finding> {
        self.findings().into_iter().find(|finding| finding.code == code)
    }

    /// The events with this code in the leader's replicated list.
    pub(super) fn recorded(&self, code: &str) -> Vec<ClusterEvent> {
        let events = self.core(self.leader(CLUSTER).unwrap()).events(0).recorded;
        events.into_iter().map(|(_, event)| event).filter(|event| event.code == code).collect()
    }

    fn phases(&self, code: &str) -> Vec<Phase> {
        self.recorded(code).iter().map(|event| event.phase).collect()
    }

    fn logged(&self, code: &str) -> usize {
        self.reports.iter().filter(|report| matches!(report, Report::Event(event) if event.code == code)).count()
    }
}

fn create(name: &str) -> Request {
    Request::CreateVolume {
        name: name.into(),
        limits: Limits::default(),
        open: Default::default(),
        labels: Labels::new(),
    }
}

#[test]
fn a_finding_keeps_its_start_through_elections_and_restarts() {
    let mut world = World::formed(3, 3);
    world.run(2 * SECOND);
    assert_eq!(world.findings(), []);
    world.storage.get_mut(&3).unwrap().alive = false;
    world.storage.get_mut(&2).unwrap().free = 0;
    world.run(5 * SECOND);
    let starts = |world: &mut World| ["node_down", "pool_full"].map(|code| world.finding(code).expect(code).since);
    let before = starts(&mut world);
    for _ in 0..3 {
        let leader = world.leader(CLUSTER).unwrap();
        world.crash(leader, 1);
        world.until("another leader", |world| world.leader(CLUSTER).is_some());
        assert_eq!(starts(&mut world), before, "before the first heartbeat");
        world.start(leader);
        world.run(5 * SECOND);
        assert_eq!(starts(&mut world), before);
    }
    world.storage.get_mut(&3).unwrap().alive = true;
    world.run(5 * SECOND);
    assert_eq!((world.phases("node_down"), world.logged("node_down")), (vec![Phase::Started, Phase::Ended], 2));
    assert_eq!(world.phases("pool_full"), [Phase::Started]);
}

#[test]
fn a_server_without_a_quorum_says_so_and_records_it_afterwards() {
    let mut world = World::formed(3, 3);
    world.run(2 * SECOND);
    world.crash(1, 1);
    world.crash(2, 1);
    world.run(7 * SECOND);
    let survivor = world.core(3);
    assert_eq!((State::of(&survivor.own_findings()), survivor.overview().is_some()), (State::Unavailable, false));
    assert!(survivor.events(0).pending.iter().any(|event| event.code == "no_quorum"));
    world.start(1);
    world.start(2);
    world.run(7 * SECOND);
    assert_eq!((world.phases("no_quorum"), world.logged("no_quorum")), (vec![Phase::Started, Phase::Ended], 2));
    assert_eq!((world.findings(), world.core(3).events(0).pending), (Vec::new(), Vec::new()));
}

#[test]
fn a_restarted_server_is_behind_until_it_has_applied_what_it_missed() {
    let mut world = World::formed(3, 3);
    world.run(2 * SECOND);
    assert_eq!([1, 2, 3].map(|id| world.core(id).behind()), [None, None, None]);
    let follower = world.leader(CLUSTER).unwrap() % 3 + 1;
    world.crash(follower, 1);
    world.run(3 * SECOND);
    world.attach();
    let missed = world.core(world.leader(CLUSTER).unwrap()).shards()[0].applied;
    world.start(follower);
    assert!(world.core(follower).behind().is_some());
    world.until("it has caught up", |world| world.core(follower).behind().is_none());
    assert!(world.core(follower).shards()[0].applied >= missed);
}

#[test]
fn a_halted_server_says_so_and_the_leader_records_it_once() {
    let mut world = World::formed(3, 3);
    world.run(2 * SECOND);
    let leader = world.leader(CLUSTER).unwrap();
    world.step(leader, Input::PersistFailed { shard: CLUSTER, fault: DiskFault::other("cannot sync".into()) });
    world.run(7 * SECOND);
    let [finding] = &world.core(leader).own_findings()[..] else { panic!("not one finding") };
    assert!(finding.code == "metadata_server_halted" && finding.since.is_some(), "{finding:?}");
    assert_eq!((world.phases(&finding.code), world.logged(&finding.code)), (vec![Phase::Once], 1));
}

#[test]
fn a_node_that_is_down_with_an_empty_disk_is_not_just_to_be_started() {
    let mut world = World::formed(1, 3);
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(5 * SECOND);
    assert!(world.finding("node_down").unwrap().action.starts_with("Read the end of its log"));
    let reports = DiskReports { empty: vec![holdfast_types::DiskId(0)], ..DiskReports::default() };
    world.step(1, Input::Disks { from: holdfast_types::NodeId(3), reports });
    assert!(world.finding("node_down").unwrap().action.starts_with("Follow the finding about its disk"));
}

#[test]
fn only_a_request_that_changes_something_is_an_event() {
    let mut world = World::formed(3, 3);
    let limit = Request::LimitVolume { name: "main".into(), limits: Limits { bytes: Some(1 << 30), inodes: None } };
    let (session, _) = world.attach();
    let delete = Request::DeleteVolume { name: "main".into(), seen: None };
    assert!(world.as_admin(delete.clone()).is_err(), "it is mounted");
    for request in [limit, Request::FenceSession { session }] {
        world.as_admin(request.clone()).and_then(|_| world.as_admin(request)).unwrap();
    }
    assert_eq!(world.recorded("volume_deleted"), []);
    world.as_admin(delete).unwrap();
    // The event is proposed in the step that answers the request.
    world.crash(world.leader(CLUSTER).unwrap(), 1);
    world.run(3 * SECOND);
    let actors = |code| world.recorded(code).iter().map(|event| event.actor.to_string()).collect::<Vec<_>>();
    assert_eq!(["volume_limited", "session_fenced", "volume_deleted"].map(actors), [["admin-1"]; 3]);
}

#[test]
fn a_takeover_is_recorded_with_its_actor_when_the_shards_have_different_leaders() {
    let mut world = World::formed(3, 3);
    while world.leader(CLUSTER) == world.leader(ShardId::VOLUMES) {
        let leader = world.leader(CLUSTER).unwrap();
        world.crash(leader, 1);
        world.run(3 * SECOND);
        world.start(leader);
        world.run(3 * SECOND);
    }
    let sessions = [1, 2].map(|generation| {
        let (host, instance) = ("é".repeat(1000), "db".into());
        let client =
            ClientRecord { host, instance, instance_generation: InstanceGeneration(generation), ..Default::default() };
        let (session, volume) = world.open(client.clone());
        world.call(ShardId::VOLUMES, session, Request::Attach { volume, client, read_only: false }).unwrap();
        session
    });
    world.run(2 * SECOND);
    let [event] = &world.recorded("session_taken_over")[..] else { panic!("not one event") };
    assert_eq!(event.subject, format!("session {}", sessions[0].0));
    assert_eq!(event.actor.to_string(), format!("session-{}", sessions[1].0));
    assert!(event.cause.contains("superseded") && event.message.len() < 700, "{event:?}");
}

#[test]
fn an_unfinalized_upgrade_is_a_notice_and_its_end_an_event() {
    let mut world = World::new(1, 3, |_| {});
    let node = |id| Caller::Storage(holdfast_types::NodeId(id));
    world.step(1, Input::Connected { from: node(1), build: Build::RELEASE_0_5 });
    let mut world = world.when_formed();
    world.as_admin(create("a")).unwrap();
    assert_eq!(State::of(&world.findings()), State::Healthy);
    assert!(
        ["mixed_builds", "upgrade_not_finalized", "single_metadata_server"]
            .iter()
            .all(|code| world.finding(code).is_some())
    );
    (1..=3).for_each(|id| world.step(1, Input::Connected { from: node(id), build: Build::THIS }));
    world.as_admin(Request::RaiseLevel { to: Level::V6 }).unwrap();
    world.run(SECOND);
    assert_eq!(
        ["volume_created", "upgrade_finalized"].map(|code| (world.recorded(code).len(), world.logged(code))),
        [(1, 1); 2]
    );
}

#[test]
fn the_list_drops_its_oldest_events_but_no_open_finding() {
    let mut world = World::formed(1, 3);
    world.storage.get_mut(&3).unwrap().alive = false;
    world.run(5 * SECOND);
    let since = world.finding("node_down").unwrap().since;
    for bytes in 0..EVENTS_MAX as u64 {
        let limits = Limits { bytes: Some(bytes + (1 << 30)), inodes: None };
        world.as_admin(Request::LimitVolume { name: "main".into(), limits }).unwrap();
    }
    world.crash(1, 1);
    world.start(1);
    world.run(10 * SECOND);
    let events = world.core(1).events(0).recorded;
    assert_eq!((events.len(), events[EVENTS_MAX - 1].0 - events[0].0), (EVENTS_MAX, EVENTS_MAX as u64 - 1));
    assert_eq!((world.recorded("node_down"), world.finding("node_down").unwrap().since), (Vec::new(), since));
}

#[test]
fn a_restart_too_short_to_be_a_failure_is_an_event() {
    let mut world = World::formed(1, 3);
    world.run(2 * SECOND);
    world.storage.get_mut(&2).unwrap().incarnation += 1;
    world.run(2 * SECOND);
    let subjects: Vec<String> = world.recorded("node_restarted").into_iter().map(|event| event.subject).collect();
    assert_eq!((subjects, world.logged("node_down")), (vec!["storage node 2".to_owned()], 0));
}
