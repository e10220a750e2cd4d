//! One sample of each message that protocol level 2 has added.

use crate::{Fixtures, samples};
use holdfast_types::{
    DiskId, Epoch, GroupId, Incarnation, MapVersion, NodeId, OpCount, OpNumber, ServerId, SessionId, Timestamp,
};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::build::{Build, Commit, Version};
use holdfast_wire::evidence::{BlockedGroups, DiskEvidence, DiskFaults, Life, NodeEvidence, Risk};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::upgrade::{ClusterStatusV2, MountBuild, ServerUpgrade, TakeoverFailure};

fn build() -> Build {
    let version = Version { major: 1, minor: 2, patch: 3 };
    Build { version, commit: Commit::new("0123abc"), lowest: Level(4), highest: Level(5) }
}

fn extensions() -> Extensions {
    Extensions::default().with(&TakeoverFailure { reason: "why".into() })
}

fn requests() -> Vec<(&'static str, Request)> {
    let heartbeat = samples::requests().into_iter().find_map(|(_, request)| match request {
        Request::Heartbeat(heartbeat) => Some(heartbeat),
        _ => None,
    });
    vec![
        ("heartbeat-v2", Request::HeartbeatV2 { heartbeat: heartbeat.expect("a sample"), extensions: extensions() }),
        ("status-v2", Request::StatusV2),
        ("raise-level", Request::RaiseLevel { to: Level(6) }),
        ("recover-groups", Request::RecoverGroups { risk: Risk::DataLoss }),
    ]
}

fn responses() -> Vec<(&'static str, Response)> {
    let status = samples::results().into_iter().find_map(|(_, result)| match result {
        Ok(Response::Status(status)) => Some(*status),
        _ => None,
    });
    let status = ClusterStatusV2 {
        status: status.expect("a sample"),
        level: Level(6),
        metadata_builds: [(ServerId(7), build())].into(),
        storage_builds: [(NodeId(8), Build::RELEASE_0_1)].into(),
        extensions: extensions(),
    };
    let now = Timestamp { seconds: 8, nanos: 9 };
    vec![
        ("heard-v2", Response::HeardV2 { version: MapVersion(7), now, level: Level(6), extensions: extensions() }),
        ("status-v2", Response::StatusV2(Box::new(status))),
    ]
}

/// The extensions of a heartbeat and of a status that describe storage disks.
fn disks() -> Extensions {
    let earlier = vec![Life { incarnation: Incarnation(3), closed: true }];
    let groups = vec![(GroupId(4), OpNumber { epoch: Epoch(5), count: OpCount(6) })];
    let evidence =
        NodeEvidence { map_seen: MapVersion(1), disks: vec![DiskEvidence { disk: DiskId(2), earlier, groups }] };
    let (absent, outdated) = (vec![(NodeId(8), DiskId(9))], vec![(NodeId(10), DiskId(11))]);
    let blocked = vec![BlockedGroups { risk: Risk::Unconfirmed, groups: 7, absent, outdated }];
    Extensions::default().with(&evidence).with(&DiskFaults { blocked, refused: vec![(NodeId(12), "why".into())] })
}

#[test]
fn messages_of_level_2_are_read_and_written_the_same() {
    let mut fixtures = Fixtures::load("0.2.0");
    for (name, request) in requests() {
        fixtures.check(&format!("envelope.{name}"), &samples::envelope(request));
    }
    for (name, response) in responses() {
        fixtures.check(&format!("answer.{name}"), &samples::answer(Ok(response)));
    }
    let mounts = [(SessionId(7), MountBuild { build: build(), age_ms: 8, report: extensions() })].into();
    let upgrade = ServerUpgrade { level: Level(6), mounts, extensions: Extensions::default() };
    fixtures.check("admin.upgrade-status", &AdminRequest::UpgradeStatus);
    fixtures.check("admin.upgrade", &AdminAnswer::Upgrade(upgrade));
    fixtures.check("admin.report-mount", &AdminRequest::ReportMount(extensions()));
    fixtures.check("admin.noted", &AdminAnswer::Noted);
    fixtures.check("extensions.disks", &disks());
    fixtures.finish();
}
