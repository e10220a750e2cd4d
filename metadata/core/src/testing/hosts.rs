//! The replicated roster: its version, the hosts' credentials, and the level that it needs.

use super::credentials::open;
use super::levels::{finalize, formed_with};
use super::{World, envelope};
use crate::api::Caller;
use holdfast_types::{LogIndex, ServerId, SessionId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::hosts::{Amendment, Host, HostAnswer, HostRequest, Purpose, Reading, Roster, Stage};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};

pub(super) fn ask(world: &mut World, request: HostRequest) -> Result<Response, MetadataError> {
    world.call_as(Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, Request::Hosts(request))).result
}

pub(super) fn read(world: &mut World, registrar: u64) -> Reading {
    match ask(world, HostRequest::Read { registrar, silent: [].into() }) {
        Ok(Response::Hosts(HostAnswer::Reading(reading))) => *reading,
        other => panic!("no roster: {other:?}"),
    }
}

/// Stores these hosts without credentials. Returns whether the version was current.
fn store(world: &mut World, version: LogIndex, ids: &[u64]) -> bool {
    let changed = Roster { hosts: ids.iter().map(|id| (*id, Host::default())).collect(), ..Roster::default() };
    let amendment = Amendment { version, changed, forgotten: Vec::new() };
    ask(world, HostRequest::Amend(amendment.into())).expect("answered") != Response::Hosts(HostAnswer::Outdated)
}

#[test]
fn of_two_registrars_one_has_the_duty_and_one_changes_a_version() {
    let mut world = World::formed(3, 3);
    let (first, second) = (read(&mut world, 1), read(&mut world, 2));
    assert!(first.has_duty && !second.has_duty);
    assert!(store(&mut world, second.version, &[2]) && !store(&mut world, first.version, &[3]));
    let leader = world.leader(ShardId::CLUSTER).expect("a leader");
    world.crash(leader, 1);
    assert!(read(&mut world, 2).roster.hosts.keys().eq([&2]));
}

#[test]
fn taking_a_credential_from_a_host_ends_only_its_own_sessions() {
    let mut world = World::formed(3, 3);
    assert!(store(&mut world, LogIndex(0), &[1, 2]));
    let mount = |world: &mut World, from| open(world, from, "main", &ClientRecord::default(), false);
    let [(removed, ended), (_, kept)] = [1, 2].map(|host| {
        let version = read(&mut world, 1).version;
        ask(&mut world, HostRequest::Issue { version, host, purpose: Purpose::Mount }).expect("issued");
        let from = Caller::Issued(read(&mut world, 1).roster.hosts[&host].credential.expect("recorded"));
        (from, mount(&mut world, from).expect("mounted").0)
    });
    let version = read(&mut world, 1).version;
    assert!(store(&mut world, version, &[1]));
    assert_eq!([ended, kept].map(|session| world.map().sessions.contains_key(&session)), [false, true]);
    assert!(matches!(mount(&mut world, removed), Err(MetadataError::Denied { .. })));
}

#[test]
fn a_servers_new_address_is_recorded() {
    let request = || HostRequest::MoveServer { server: ServerId(2), address: "new:4100".into() };
    let mut world = World::formed(3, 3);
    ask(&mut world, request()).expect("recorded");
    assert_eq!(world.map().servers[&ServerId(2)], "new:4100");
}

#[test]
fn a_removed_host_that_waits_for_its_replacement_does_not_hold_the_level_down() {
    let mut world = formed_with(Build::RELEASE_0_5);
    world.storage.get_mut(&3).expect("a node").alive = false;
    world.run(100);
    assert!(finalize(&mut world, Caller::Admin, Level::V6).is_err());
    let changed = Roster { hosts: [(3, Host { stage: Stage::Lost, ..Host::default() })].into(), ..Roster::default() };
    let amendment = Amendment { version: LogIndex(0), changed, forgotten: Vec::new() };
    ask(&mut world, HostRequest::Amend(amendment.into())).expect("stored");
    assert_eq!(finalize(&mut world, Caller::Admin, Level::V6), Ok(Response::Done));
}

#[test]
fn a_registrar_does_not_finalize_the_upgrade_of_a_formed_cluster() {
    let mut world = formed_with(Build::RELEASE_0_5);
    ask(&mut world, HostRequest::Begin).expect("nothing to do");
    assert_eq!(world.map().level(), Level::V5);
}
