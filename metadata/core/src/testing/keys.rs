//! The recorded keys, what a retired authority may vouch for, and what a restore does with ended rights.

use super::World;
use super::credentials::{issue, open};
use super::hosts::{ask, read};
use super::restore::{backup, plan, restored, survey};
use crate::api::{Caller, Input};
use crate::authority::{KeyFacts, Recording};
use crate::restore::{Plan, RestoreError};
use holdfast_types::{NodeId, ServerId, SessionId, ShardId};
use holdfast_wire::authority::Holder;
use holdfast_wire::credential::Scope;
use holdfast_wire::hosts::{Amendment, Host, HostRequest, Purpose, Roster, Stage};
use holdfast_wire::metadata::{ClientRecord, Request, Response};
use holdfast_wire::retirement::{KeyId, KeyRecord};
use holdfast_wire::revocations::Revocations;

const NODE: Holder = Holder::Storage(NodeId(3));

fn leader(world: &World) -> u64 {
    world.leader(ShardId::CLUSTER).expect("a leader")
}

fn amend(world: &mut World, change: impl FnOnce(&mut Roster)) {
    let before = read(world, 1);
    let mut roster = before.roster.clone();
    change(&mut roster);
    ask(world, HostRequest::Amend(Amendment::between(before.version, &before.roster, &roster).into())).expect("stored");
}

fn with_hosts() -> World {
    let mut world = World::formed(3, 3);
    let host = Host { has_voted: true, secret: "first".into(), storage_address: "a:1".into(), ..Host::default() };
    amend(&mut world, |roster| roster.hosts.extend((1..=3).map(|id| (id, host.clone()))));
    world
}

fn remove_third(world: &mut World) {
    world.storage.get_mut(&3).expect("a node").alive = false;
    world.run(100);
    amend(world, |roster| {
        let host = roster.hosts.get_mut(&3).expect("a host");
        (host.stage, host.credential) = (Stage::Lost, None);
    });
}

/// A follower asks for a record.
fn record(world: &mut World, record: KeyRecord) {
    let follower = (1..=3).find(|id| *id != leader(world)).expect("a follower");
    world.step(follower, Input::RecordKey(record));
    world.run(20);
}

fn certify(world: &mut World, holder: Holder, key: u128, generation: u64) {
    record(world, KeyRecord::Certified { holder, key: KeyId(key), generation });
}

fn facts(world: &World) -> KeyFacts {
    world.core(leader(world)).key_facts().expect("keys are recorded")
}

fn keys_of(world: &World, holder: Holder) -> Vec<u128> {
    facts(world).keys.iter().filter(|(of, ..)| *of == holder).map(|(_, key, _)| key.0).collect()
}

fn holder(caller: Caller) -> Holder {
    Holder::Client(caller.credential().expect("a credential").0)
}

/// What a storage node is sent.
fn revocations(world: &mut World) -> Revocations {
    let request = Request::GetMapV2 { have: Default::default(), wait: false };
    match world.call_as(Caller::Storage(NodeId(1)), super::envelope(ShardId::CLUSTER, SessionId::NONE, request)).result
    {
        Ok(Response::MapWithRevocations(_, _, revocations)) => *revocations,
        other => panic!("no revocations: {other:?}"),
    }
}

#[test]
fn a_key_that_was_only_seen_counts_for_a_holder_without_one() {
    let mut world = with_hosts();
    let old = holder(issue(&mut world, "old", Scope::Observer));
    certify(&mut world, NODE, 1, 0);
    let new = holder(issue(&mut world, "new", Scope::Observer));
    assert!(facts(&world).unrecorded.contains(&old) && !facts(&world).unrecorded.contains(&new));
    certify(&mut world, new, 2, 0);
    for (holder, key) in [(old, 3), (old, 4), (new, 5), (NODE, 6), (Holder::Admin(1), 7)] {
        record(&mut world, KeyRecord::Seen { holder, key: KeyId(key) });
    }
    let recorded = [old, new, NODE, Holder::Admin(1)].map(|holder| keys_of(&world, holder));
    assert_eq!(recorded, [vec![3], vec![2], vec![1], vec![]]);
    assert!(!facts(&world).unrecorded.contains(&old));
}

#[test]
fn repeated_renewals_do_not_push_out_the_key_of_an_earlier_generation() {
    let mut world = with_hosts();
    certify(&mut world, NODE, 1, 0);
    (2..20).for_each(|key| certify(&mut world, NODE, key, 4));
    assert_eq!(keys_of(&world, NODE), [1, 16, 17, 18, 19]);
}

#[test]
fn a_removed_hosts_node_is_neither_vouched_for_nor_certified_until_the_host_is_back() {
    let mut world = with_hosts();
    certify(&mut world, NODE, 1, 0);
    remove_third(&mut world);
    let renewal = KeyRecord::Certified { holder: NODE, key: KeyId(2), generation: 0 };
    assert_eq!(world.core(leader(&world)).recording(renewal), Recording::Refused);
    assert_eq!((facts(&world).departed, keys_of(&world, NODE)), ([3].into(), vec![]));
    amend(&mut world, |roster| roster.hosts.get_mut(&3).expect("a host").stage = Stage::Member);
    assert_eq!((facts(&world).departed, keys_of(&world, NODE)), ([].into(), vec![1]));
    amend(&mut world, |roster| roster.hosts.get_mut(&3).expect("a host").secret = "reinstalled".into());
    assert!(keys_of(&world, NODE).is_empty() && !facts(&world).unrecorded.contains(&NODE));
}

#[test]
fn a_withdrawn_candidate_has_no_rights() {
    let mut world = with_hosts();
    let mut is_served = |metadata_id| {
        amend(&mut world, |roster| {
            roster.metadata_ids.insert(9);
            roster.hosts.get_mut(&3).expect("a host").metadata_id = metadata_id;
        });
        let request = Request::GetMap { have: Default::default(), wait: false };
        let envelope = super::envelope(ShardId::CLUSTER, SessionId::NONE, request);
        world.call_as(Caller::Server(ServerId(9)), envelope).result.is_ok()
    };
    assert!(is_served(Some(9)) && !is_served(None));
}

#[test]
fn a_restore_revives_no_credential_host_or_signing_key() {
    let mut world = with_hosts();
    let version = read(&mut world, 1).version;
    ask(&mut world, HostRequest::Issue { version, host: 3, purpose: Purpose::Mount }).expect("issued");
    let of_host = Caller::Issued(read(&mut world, 1).roster.hosts[&3].credential.expect("recorded"));
    let [kept, former] = ["kept", "former"].map(|name| issue(&mut world, name, Scope::Provisioner));
    certify(&mut world, NODE, 1, 0);
    record(&mut world, KeyRecord::Authority(KeyId(10)));
    let rows = backup(&world, leader(&world));

    let later = issue(&mut world, "later", Scope::Administrator);
    remove_third(&mut world);
    for name in ["former", "admin-1"] {
        let request = Request::RevokeCredential { name: name.into() };
        world.call_as(later, super::envelope(ShardId::CLUSTER, SessionId::NONE, request)).result.expect("revoked");
    }
    record(&mut world, KeyRecord::Authority(KeyId(11)));
    let plan = Plan { revocations: revocations(&mut world), authority: Some(KeyId(11)), ..plan() };

    let retired = Plan { authority: Some(KeyId(10)), ..plan.clone() };
    assert!(matches!(survey(&rows).plan(&retired), Err(RestoreError::RetiredKey)));
    let outcome = survey(&rows).plan(&plan).expect("planned").outcome().clone();
    assert_eq!((outcome.revoked.join(" "), outcome.hosts_removed), ("admin-1 host/3 former".into(), vec![3]));
    let mut new = restored(&rows, &plan, &world);
    new.run(20);
    let mounts = |from| open(&mut new, from, "main", &ClientRecord::default(), false).is_ok();
    assert_eq!([kept, later, former, of_host, Caller::Admin].map(mounts), [true, true, false, false, false]);
    assert_eq!(facts(&new).departed, [3].into());
    assert!(facts(&new).unrecorded.contains(&holder(later)));
    let anew = restored(&rows, &Plan { authority: Some(KeyId(12)), ..plan }, &world);
    assert!(facts(&anew).departed.is_empty(), "the host has never known the new authority");
}
