//! The messages of level 4 about hosts, and the request for that level. The other subjects have files of their own.

use crate::{Fixtures, samples};
use holdfast_types::{DiskId, LogIndex, SessionId, ShardId};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::hosts::{
    Amendment, Host, HostAnswer, HostList, HostRequest, HostStatus, Permit, Profile, Purpose, Reading, Roster, Stage,
};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::shards::HeldShard;

fn host(stage: Stage) -> Host {
    let profile = Profile {
        name: "name".into(),
        address: "address".into(),
        registrar: "registrar".into(),
        disks: vec!["disk".into()],
        metrics_port: Some(1),
        version: "version".into(),
        uses_shared: true,
    };
    Host {
        secret: "secret".into(),
        metadata_address: "a:1".into(),
        storage_address: "a:2".into(),
        stage,
        metadata_id: Some(2),
        shard: HeldShard(ShardId(3)),
        founds: false,
        profile,
        credential: Some(CredentialId(4)),
        admin: Some(CredentialId(5)),
        has_voted: true,
        retired_disks: [DiskId(6)].into(),
        extensions: Extensions::default(),
    }
}

fn roster() -> Roster {
    Roster {
        hosts: (7..).zip([Stage::Member, Stage::Lost, Stage::Leaving, Stage::Left].map(host)).collect(),
        metadata_ids: [11].into(),
        has_formed: true,
        last_shard: HeldShard(ShardId(12)),
        dismissed: [13].into(),
        never_shared: false,
        tokens: [(14, Permit { is_for_clients: true, until: 15 })].into(),
        extensions: Extensions::default(),
    }
}

#[test]
fn messages_of_level_4_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.4.0");
    fixtures.check("envelope.raise-level-4", &samples::envelope(Request::RaiseLevel { to: Level(4) }));
    let version = LogIndex(16);
    for (name, request) in [
        ("begin", HostRequest::Begin),
        ("read", HostRequest::Read { registrar: 17, silent: [18].into() }),
        ("heard", HostRequest::Heard { host: Some(17) }),
        ("amend", HostRequest::Amend(Box::new(Amendment { version, changed: roster(), forgotten: vec![17] }))),
        ("issue-mount", HostRequest::Issue { version, host: 17, purpose: Purpose::Mount }),
        ("issue-administer", HostRequest::Issue { version, host: 17, purpose: Purpose::Administer }),
    ] {
        fixtures.check(&format!("envelope.hosts.{name}"), &samples::envelope(Request::Hosts(request)));
    }
    let (present, revoked) = ([17].into(), [CredentialId(18)].into());
    let reading = Reading { version, roster: roster(), present, revoked, has_duty: true };
    for (name, answer) in [
        ("version", HostAnswer::Version(version)),
        ("outdated", HostAnswer::Outdated),
        ("reading", HostAnswer::Reading(Box::new(reading))),
    ] {
        fixtures.check(&format!("answer.hosts.{name}"), &samples::answer(Ok(Response::Hosts(answer))));
    }
    let host = host(Stage::Member);
    let status = HostStatus { id: 17, host, silent_seconds: 18, is_heard: true, is_candidate_silent: false };
    let list = HostList { hosts: vec![status], shared_sessions: Some(19), sessions: [(SessionId(20), 21)].into() };
    fixtures.check("extensions.host-list", &Extensions::default().with(&list));
    fixtures.finish();
}
