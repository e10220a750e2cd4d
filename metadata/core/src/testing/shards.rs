//! Tests of several shards of volumes. Shard N has the servers N1, N2 and N3, except that shard 1 has 1, 2 and 3.

use super::sessions::renew;
use super::snapshots::{ask, begin, finish, mount, new_snapshot, unmount};
use super::{World, address_of, envelope, name};
use crate::api::{Caller, Config, Input, ticks};
use holdfast_types::fault::{DiskFault, FaultKind};
use holdfast_types::{Generation, InjectedBug, InjectedBugs, InodeId, ServerId, SessionId, ShardId};
use holdfast_wire::admin::{ServerPlace, SessionState};
use holdfast_wire::codec;
use holdfast_wire::health::{CLUSTER, Health};
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::shards::{NewServer, ShardList};
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::upgrade::ClusterStatusV2;
use holdfast_wire::volume::VolumeRecord;
use std::collections::BTreeSet;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
pub(super) const TWO: ShardId = ShardId(2);

impl World {
    pub(crate) fn shard_of(&self, session: SessionId) -> ShardId {
        self.session_shards.get(&session).copied().unwrap_or(ShardId::VOLUMES)
    }

    fn announce(&mut self, shard: ShardId, id: u64, founds: bool) -> Result<Response, MetadataError> {
        self.admin(NewServer { server: ServerId(id), address: address_of(id), shard, founds }.request(None))
    }

    /// Adds a server, which founds its shard if its id ends with 1.
    pub(super) fn add_to_shard(&mut self, id: u64) {
        let (shard, founds) = (ShardId(id as u32 / 10), id % 10 == 1);
        self.announce(shard, id, founds).unwrap();
        self.make_server_of(shard, id, !founds);
        self.until_place(id, ServerPlace::Voter);
    }

    /// A cluster with this many complete shards.
    pub(super) fn sharded(shards: u64, change: impl FnOnce(&mut Config)) -> Self {
        let mut world = Self::new(3, 3, change).when_formed();
        (2..=shards).flat_map(|shard| [1, 2, 3].map(|n| 10 * shard + n)).for_each(|id| world.add_to_shard(id));
        world.run(25);
        world
    }

    pub(super) fn new_volume(&mut self, name: &str) -> VolumeRecord {
        let (limits, open, labels) = Default::default();
        match self.admin(Request::CreateVolume { name: name.into(), limits, open, labels }) {
            Ok(Response::Volume(record)) => record,
            other => panic!("{other:?}"),
        }
    }

    fn whole_status(&mut self) -> ClusterStatusV2 {
        let Ok(Response::StatusV2(status)) = self.admin(Request::StatusV2) else { panic!("no status") };
        *status
    }

    fn shard_list(&mut self) -> ShardList {
        self.whole_status().extensions.get().unwrap().unwrap_or_default()
    }

    pub(super) fn holds(&mut self, session: SessionId, text: &str) -> bool {
        matches!(self.query(session, Query::Lookup { parent: ROOT, name: name(text) }), Ok(Outcome::Entry { .. }))
    }
}

/// Two shards, and a session on the volume `b` in the second.
pub(super) fn with_volume_in_two(change: impl FnOnce(&mut Config)) -> (World, SessionId, VolumeRecord) {
    let mut world = World::sharded(2, change);
    assert_eq!(world.new_volume("b").shard, TWO);
    let (session, volume) = mount(&mut world, "b");
    (world, session, volume)
}

/// The servers of a shard.
pub(super) fn servers_of(shard: u64) -> [u64; 3] {
    [1, 2, 3].map(|n| if shard == 1 { n } else { 10 * shard + n })
}

/// Three shards, and a session on a volume in each.
pub(super) fn with_volumes_in_three(change: impl FnOnce(&mut Config)) -> (World, [SessionId; 3]) {
    let mut world = World::sharded(3, change);
    assert_eq!(["b", "c"].map(|name| world.new_volume(name).shard.0), [2, 3]);
    let sessions = ["main", "b", "c"].map(|name| mount(&mut world, name).0);
    (world, sessions)
}

fn refusal(result: Result<Response, MetadataError>) -> String {
    result.expect_err("refused").to_string()
}

#[test]
fn a_new_family_goes_to_the_least_loaded_shard_that_has_its_servers() {
    let mut world = World::formed(3, 3);
    assert_eq!(world.shard_list(), ShardList::default());
    [21, 22].into_iter().for_each(|id| world.add_to_shard(id));
    world.run(25);
    assert_eq!(world.new_volume("early").shard, ShardId::VOLUMES, "two servers survive no failure");
    world.add_to_shard(23);
    let shards = ["a", "b", "c", "d"].map(|name| world.new_volume(name).id.shard().0);
    assert_eq!(shards, [2, 2, 1, 2]);
    // Three volumes each, so the inodes decide.
    let (session, _) = mount(&mut world, "main");
    world.create(session, ROOT, "file", NewNode::File);
    world.run(25);
    assert_eq!(world.new_volume("e").shard, TWO);
    let listed = world.shard_list().0;
    assert_eq!(listed.iter().map(|shard| (shard.volumes, shard.inodes)).collect::<Vec<_>>(), [(3, 2), (4, 0)]);
    assert_eq!(world.core(21).cluster.members().learners, [21, 22, 23], "they do not vote in shard 0");
    world.check();
}

#[test]
fn a_server_that_is_added_at_the_first_election_leaves_the_founders_on_record() {
    let mut world = World::new(3, 3, |_| {});
    let machine = |world: &World| world.leader(ShardId::CLUSTER).map(|id| world.core(id).cluster.machine.servers.len());
    world.until("a server leads", |world| machine(world).is_some());
    assert_eq!(machine(&world), Some(0));
    let add = Request::AddServer { server: ServerId(4), address: address_of(4), replaces: None };
    world.ask_as(
        world.leader(ShardId::CLUSTER).unwrap(),
        Caller::Admin,
        envelope(ShardId::CLUSTER, SessionId::NONE, add),
    );
    world.run(25);
    assert!(machine(&world) >= Some(3), "{:?}", machine(&world));
}

#[test]
fn volumes_that_are_created_at_once_spread_over_the_shards() {
    let mut world = World::sharded(3, |_| {});
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    for number in 0..8 {
        let (limits, open, labels) = Default::default();
        let request = Request::CreateVolume { name: format!("v{number}"), limits, open, labels };
        world.ask_as(leader, Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, request));
    }
    world.run(5);
    assert_eq!(world.shard_list().0.iter().map(|shard| shard.volumes).collect::<Vec<_>>(), [3, 3, 3]);
}

/// Whether a session in each of two shards survives the time that an unattached one gets.
fn sessions_survive(bugs: InjectedBugs) -> bool {
    let (mut world, second, _) = with_volume_in_two(|config| config.bugs = bugs);
    let (first, _) = mount(&mut world, "main");
    (0..16).all(|_| {
        world.run(ticks(Duration::from_secs(4)));
        [first, second].into_iter().all(|session| renew(&mut world, session, 0).is_ok())
    }) && world.map().sessions.len() == 2
}

#[test]
fn a_shard_does_not_fence_the_sessions_of_another() {
    assert!(sessions_survive(InjectedBugs::default()));
    assert!(!sessions_survive(InjectedBugs::of([InjectedBug::OtherShardsSessionsEnded])));
}

#[test]
fn a_dead_or_halted_shard_leaves_the_others_serving() {
    let (mut world, second, _) = with_volume_in_two(|_| {});
    world.create(second, ROOT, "kept", NewNode::File);
    [21, 22, 23].into_iter().for_each(|id| world.crash(id, id));
    world.until("the status names it", |world| world.finding("shard_unavailable").is_some());
    assert_eq!(world.finding("shard_unavailable").unwrap().subject, "metadata shard 2");
    assert_eq!(["c", "d"].map(|name| world.new_volume(name).shard), [ShardId::VOLUMES; 2]);
    let (first, _) = mount(&mut world, "c");
    world.create(first, ROOT, "meanwhile", NewNode::File);

    [21, 22, 23].into_iter().for_each(|id| world.start(id));
    assert!(world.holds(second, "kept"));
    world.until("the finding ends", |world| world.finding("shard_unavailable").is_none());
    for id in 1..=3 {
        let fault = DiskFault { kind: FaultKind::Other, reason: "a test".into() };
        world.step(id, Input::PersistFailed { shard: ShardId::VOLUMES, fault });
    }
    world.run(25);
    assert_eq!(world.new_volume("e").shard, TWO);
    let (third, _) = mount(&mut world, "e");
    world.create(third, ROOT, "new", NewNode::File);
    assert!(world.holds(second, "kept") && world.holds(third, "new"));
}

#[test]
fn any_one_of_three_shards_fails_alone() {
    let (mut world, sessions) = with_volumes_in_three(|_| {});
    for (shard, session) in (1..=3).zip(sessions) {
        world.create(session, ROOT, "kept", NewNode::File);
        servers_of(shard).into_iter().for_each(|id| world.crash(id, id));
        world.until("shard 0 has a leader", |world| world.leader(ShardId::CLUSTER).is_some());
        world.until("the status names it", |world| world.finding("shard_unavailable").is_some());
        assert_eq!(world.finding("shard_unavailable").unwrap().subject, format!("metadata shard {shard}"));
        assert!(world.finding("no_quorum").is_none());
        let volume = world.new_volume(&format!("without-{shard}"));
        assert_ne!(u64::from(volume.shard.0), shard);
        let (other, _) = mount(&mut world, &volume.name);
        world.create(other, ROOT, "meanwhile", NewNode::File);

        servers_of(shard).into_iter().for_each(|id| world.start(id));
        assert!(world.holds(session, "kept"));
        world.until("the finding ends", |world| world.finding("shard_unavailable").is_none());
    }
    world.check();
}

#[test]
fn the_status_warns_when_shard_0_cannot_lose_another_server() {
    let mut world = World::sharded(3, |_| {});
    [21, 22, 23, 31].into_iter().for_each(|id| world.crash(id, id));
    world.until("both quorums are named", |world| {
        let health: Health = world.whole_status().extensions.get().unwrap().unwrap();
        let found = health.findings.iter().filter(|finding| finding.code == "no_spare_metadata_server");
        found.map(|finding| &*finding.subject).collect::<BTreeSet<_>>() == [CLUSTER, "metadata shard 3"].into()
    });
}

#[test]
fn each_of_three_shards_replaces_its_leader_at_once() {
    let mut world = World::sharded(3, |_| {});
    let leaders = [1, 2, 3].map(|shard| world.leader(ShardId(shard)).unwrap());
    for (shard, old) in (1..).zip(leaders) {
        world.join(old + 3, Some(old)).unwrap();
        world.make_server_of(ShardId(shard), old + 3, true);
    }
    leaders.into_iter().for_each(|old| world.until_place(old, ServerPlace::Gone));
    let members = world.core(world.leader(ShardId::CLUSTER).unwrap()).cluster.members();
    assert_eq!((members.voters.len(), members.learners.len()), (9, 0));
    assert!(leaders.iter().all(|old| members.voters.contains(&(old + 3))));
}

#[test]
fn a_family_stays_in_its_shard_through_its_whole_life() {
    let (mut world, session, volume) = with_volume_in_two(|_| {});
    let inode = world.create(session, ROOT, "file", NewNode::File).inode;
    world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound: 9, least: 9 }).unwrap();
    let new = new_snapshot(&mut world, volume.id, "s");
    let snapshot = finish(&mut world, &new, Some(session)).unwrap();
    assert_eq!((snapshot.id.shard(), snapshot.inodes), (TWO, 2));
    let (limits, open, labels) = Default::default();
    let clone = SnapshotRequest::Clone { snapshot: snapshot.id, name: "copy".into(), limits, open, labels, nonce: 5 };
    assert!(matches!(ask(&mut world, clone), Ok(Response::Volume(record)) if record.shard == TWO));
    for name in ["copy", "b@s"] {
        let (reader, _) = mount(&mut world, name);
        assert!(world.holds(reader, "file"), "{name}");
        unmount(&mut world, reader);
    }
    let state = world.whole_status().status.sessions.remove(0).state;
    assert!(matches!(state, SessionState::Attached { .. }), "{state:?}");
    unmount(&mut world, session);

    world.admin(Request::SetRetention { seconds: 0 }).unwrap();
    ask(&mut world, SnapshotRequest::Delete { snapshot: snapshot.id }).unwrap();
    for name in ["b", "copy"] {
        world.admin(Request::DeleteVolume { name: name.into(), seen: None }).unwrap();
    }
    let cluster = |world: &World| {
        world.core(1).cluster.machine.volumes.len() + world.core(1).cluster.machine.deleted.rows().len()
    };
    world.until("both are gone", |world| cluster(world) == 1);
    assert!(!world.chunks.is_empty() && world.chunks.iter().all(|request| request.session == TWO.session()));
    let terms = world.map().service_terms;
    assert_eq!((terms.of(ShardId::VOLUMES).0, terms.of(TWO)), (0, world.chunks.last().unwrap().term));
    let first = &world.core(1).volumes.machine;
    assert!(first.dropped().is_empty() && first.families().is_empty(), "shard 1 has taken part");
    world.check();
}

#[test]
fn two_shards_take_snapshots_at_once() {
    let mut world = World::sharded(3, |_| {});
    let volumes = ["b", "c"].map(|name| world.new_volume(name).id);
    let asked = volumes.map(|volume| {
        let new = new_snapshot(&mut world, volume, "s");
        begin(&mut world, &new)
    });
    world.until("both have a result", |world| asked.iter().all(|request| world.answer(*request).is_some()));
    asked.into_iter().for_each(|request| _ = world.take(request).unwrap().result.unwrap());
}

#[test]
fn the_usage_survives_lost_reports_and_a_new_leader() {
    let (mut world, session, _) = with_volume_in_two(|_| {});
    let inodes = |world: &mut World| {
        let leader = world.leader(ShardId::CLUSTER)?;
        Some(world.core(leader).usage(Some("b")).pop()?.inodes)
    };
    world.until("the root is reported", |world| inodes(world) == Some(1));
    world.create(session, ROOT, "one", NewNode::File);
    for _ in 0..30 {
        world.tick_servers();
        world.messages.retain(|(.., message)| !matches!(message, PeerMessage::Report(_)));
        world.deliver_while(|world| {
            world.messages.retain(|(.., message)| !matches!(message, PeerMessage::Report(_)));
            true
        });
    }
    assert_eq!(inodes(&mut world), Some(1));
    world.until("a whole report follows", |world| inodes(world) == Some(2));
    let old = world.leader(ShardId::CLUSTER).unwrap();
    world.crash(old, 1);
    world.until("the new leader knows it", |world| inodes(world) == Some(2));
    world.run(100);
    assert!(world.recorded("shard_unavailable").is_empty());
}

#[test]
fn a_server_sends_requests_for_other_shards_on_and_refuses_misdirected_ones() {
    let (mut world, session, volume) = with_volume_in_two(|_| {});
    let asked = world.ask_as(1, Caller::Client, envelope(TWO, session, Request::Detach));
    let result = world.take(asked).unwrap().result;
    assert!(matches!(result, Err(MetadataError::NotLeader { hint: Some(ServerId(21..=23)) })), "{result:?}");
    let attach = Request::Attach { volume, client: ClientRecord::default(), read_only: false };
    assert!(refusal(world.call(ShardId::VOLUMES, session, attach)).contains("another metadata shard"));
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let end = envelope(ShardId::VOLUMES, SessionId::NONE, Request::EndSession { session });
    let asked = world.ask_as(leader, Caller::Admin, end);
    world.run(5);
    assert!(world.take(asked).unwrap().result.is_err() && renew(&mut world, session, 0).is_ok());

    assert_eq!(codec::decode::<ClusterMap>(&codec::encode(&world.map())).unwrap(), world.map());
}

#[test]
fn a_learner_stops_naming_a_silent_leader() {
    let mut world = World::sharded(2, |_| {});
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    let named = |world: &mut World| {
        let asked = world.ask_as(21, Caller::Admin, envelope(ShardId::CLUSTER, SessionId::NONE, Request::Status));
        matches!(world.take(asked).unwrap().result, Err(MetadataError::NotLeader { hint }) if hint == Some(ServerId(leader)))
    };
    assert!(named(&mut world));
    (1..=3).for_each(|id| world.crash(id, 1));
    world.run(25);
    assert!(!named(&mut world));
}

#[test]
fn the_servers_of_a_further_shard_are_replaced_and_removed_within_it() {
    let (mut world, session, _) = with_volume_in_two(|_| {});
    world.create(session, ROOT, "kept", NewNode::File);
    let lost = world.leader(TWO).unwrap();
    world.crash(lost, 1);
    world.until("it counts as down", |world| world.finding("no_spare_metadata_server").is_some());
    let other = (21..=23).find(|id| *id != lost).unwrap();
    assert!(refusal(world.admin(Request::RemoveServer { server: ServerId(other) })).contains("no majority"));
    assert_eq!(world.finding("no_spare_metadata_server").unwrap().subject, "metadata shard 2");
    world.join(24, Some(lost)).unwrap();
    world.make_server_of(TWO, 24, true);
    world.until_place(lost, ServerPlace::Gone);
    for id in (21..=23).filter(|id| *id != lost) {
        world.admin(Request::RemoveServer { server: ServerId(id) }).unwrap();
        world.until("it is told", |world| world.servers[&id].stopped.is_some());
    }
    assert!(refusal(world.admin(Request::RemoveServer { server: ServerId(24) })).contains("last metadata server"));
    assert!(world.holds(session, "kept"));
    let members = world.core(1).cluster.members();
    assert_eq!((members.voters, members.learners), (vec![1, 2, 3], vec![24]));
    world.check();
}

#[test]
fn a_shard_has_one_founder_which_may_be_called_off() {
    let mut world = World::formed(3, 3);
    assert!(refusal(world.announce(TWO, 22, false)).contains("run the command again"));
    assert!(refusal(world.announce(ShardId(9), 91, true)).contains("at most 8"));
    world.announce(TWO, 29, true).unwrap();
    world.announce(TWO, 29, true).expect("a retry");
    assert!(refusal(world.announce(TWO, 21, true)).contains("run the command again"));
    world.admin(Request::RemoveServer { server: ServerId(29) }).unwrap();
    world.until_place(29, ServerPlace::Gone);
    // All three are announced before the first starts, as the chart does it.
    (21..=23).for_each(|id| _ = world.announce(TWO, id, id == 21).unwrap());
    (21..=23).rev().for_each(|id| world.make_server_of(TWO, id, id != 21));
    (21..=23).for_each(|id| world.until_place(id, ServerPlace::Voter));

    world.announce(TWO, 24, false).unwrap();
    world.make_server_of(ShardId(3), 24, true);
    world.until("it stops", |world| world.servers[&24].stopped.as_ref().is_some_and(|why| why.contains("shard 2")));
}

#[test]
fn only_an_empty_shard_that_cannot_go_on_is_abandoned() {
    let (mut world, session, _) = with_volume_in_two(|_| {});
    let abandon = |world: &mut World, id| world.admin(Request::AbandonShard { server: ServerId(id) });
    [31, 32].into_iter().for_each(|id| world.add_to_shard(id));
    world.until("all vote in shard 0", |world| world.core(1).cluster.members().voters.len() == 8);
    assert!(refusal(abandon(&mut world, 32)).contains("can go on"));
    assert!(refusal(abandon(&mut world, 21)).contains("in use"));
    world.crash(32, 1);
    world.run(40);
    // The other voter cannot carry this out alone.
    world.admin(Request::RemoveServer { server: ServerId(32) }).unwrap();
    assert!(refusal(abandon(&mut world, 31)).contains("can go on"));
    abandon(&mut world, 32).unwrap();
    world.until("shard 2 only follows shard 0 again", |world| {
        let members = world.core(1).cluster.members();
        members.voters == [1, 2, 3] && members.learners == [21, 22, 23]
    });
    assert_eq!(world.shard_list().ids(), [ShardId::VOLUMES, TWO]);
    assert!(refusal(world.announce(ShardId(3), 33, true)).contains("cannot be used again"));
    world.create(session, ROOT, "after", NewNode::File);
}
