//! Tests of membership changes, and of detecting a server that has lost its log.

use super::{World, address_of, create, envelope};
use crate::api::{Caller, Input, Limits};
use holdfast_types::{InodeId, ServerId, SessionId, ShardId};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::peer::PeerMessage;

const ROOT: InodeId = InodeId::ROOT;
const CLUSTER: ShardId = ShardId::CLUSTER;

impl World {
    pub(super) fn admin(&mut self, request: Request) -> Result<Response, MetadataError> {
        self.call_as(Caller::Admin, envelope(CLUSTER, SessionId::NONE, request)).result
    }

    pub(super) fn join(&mut self, server: u64, replaces: Option<u64>) -> Result<Response, MetadataError> {
        let replaces = replaces.map(ServerId);
        self.admin(Request::AddServer { server: ServerId(server), address: address_of(server), replaces })
    }

    pub(super) fn place(&self, server: u64) -> Option<ServerPlace> {
        let leader = self.leader(CLUSTER)?;
        Some(self.core(leader).cluster.machine.servers.get(&ServerId(server))?.place)
    }

    /// Voters of both shards, as their leaders have applied them.
    fn voters(&self) -> [Vec<u64>; 2] {
        let of = |shard| match self.leader(shard) {
            Some(leader) if shard == CLUSTER => self.core(leader).cluster.members().voters,
            Some(leader) => self.core(leader).volumes.members().voters,
            None => Vec::new(),
        };
        [of(CLUSTER), of(ShardId::VOLUMES)]
    }

    pub(super) fn until_place(&mut self, server: u64, place: ServerPlace) {
        self.until(&format!("{server} is {place:?}"), |world| world.place(server) == Some(place));
    }
}

#[test]
fn replacement_for_a_lost_server_joins_the_quorum() {
    let limits = Limits { persist_tables_after: 8, log_kept: 4, snapshot_part_bytes: 512, ..Limits::default() };
    for small in [false, true] {
        let mut world = World::new(3, 3, |config| {
            if small {
                config.limits = limits.clone();
            }
        });
        let (s, _) = world.attach();
        for n in 0..30 {
            world.create(s, ROOT, &format!("f{n}"), NewNode::File);
        }
        let lost = world.leader(ShardId::VOLUMES).unwrap();
        world.crash(lost, 1);
        world.join(4, Some(lost)).unwrap();
        assert!(matches!(world.join(5, None), Err(MetadataError::Invalid { .. })), "one at a time");
        // The change has no effect yet: the old majority continues without the new server.
        world.create(s, ROOT, "meanwhile", NewNode::File);
        world.make_server(4, true);
        world.until_place(4, ServerPlace::Voter);
        let left: Vec<u64> = (1..=4).filter(|id| *id != lost).collect();
        world.run(20);
        assert_eq!(world.voters(), [left.clone(), left.clone()]);
        assert_eq!(world.place(lost), Some(ServerPlace::Gone));
        assert!(world.core(4).counters().snapshots_installed >= 2, "it began with a snapshot of each shard");
        // An original server stops too. The new one is now needed for every majority, and has all the data.
        world.crash(left[0], 2);
        let late = world.create(s, ROOT, "late", NewNode::File);
        assert_eq!(world.attributes(s, late.inode).links, 1);
        world.crash(4, 3);
        world.start(4);
        world.create(s, ROOT, "later", NewNode::File);
        // The lost server returns. The others ignore it, and it learns why.
        world.start(left[0]);
        world.start(lost);
        world.until("it is told", |world| world.servers[&lost].stopped.is_some());
        assert!(world.servers[&lost].stopped.as_ref().unwrap().contains("removed"));
        assert!(world.join(lost, None).is_err(), "an id is used once");
        world.run(20);
        world.check();
    }
}

#[test]
fn a_new_voter_survives_a_power_cut_that_another_host_does_not() {
    let mut world = World::formed(3, 3);
    world.attach();
    let replaced = world.leader(ShardId::VOLUMES).unwrap() % 3 + 1;
    world.crash(replaced, 1);
    world.join(4, Some(replaced)).unwrap();
    world.make_server(4, true);
    world.until_place(4, ServerPlace::Voter);
    let knows_the_change = |id: &u64| {
        let disk = &world.servers[id].disks[1];
        let change = disk.entries.iter().rfind(|entry| entry.kind != 0);
        change.map_or(disk.base.index, |entry| entry.at.index) <= disk.hard_state.commit
    };
    assert!((1..=4).filter(|id| *id != replaced).filter(knows_the_change).count() >= 2);
}

/// Raft's own acknowledgement of the snapshot arrives first, and no later entry ends the probing that follows it.
#[test]
fn a_server_joins_an_idle_shard_although_the_end_of_its_snapshot_transfer_is_lost() {
    let mut world = World::formed(3, 3);
    world.attach();
    world.join(4, None).unwrap();
    world.run(40);
    world.make_server(4, true);
    for _ in 0..200 {
        world.tick_servers();
        while let Some((from, to, message)) = world.messages.pop_front() {
            if !matches!(message, PeerMessage::SnapshotSeen { done: true, .. }) {
                world.step(to, Input::Peer { from: ServerId(from), message });
            }
        }
    }
    assert_eq!(world.voters(), [vec![1, 2, 3, 4], vec![1, 2, 3, 4]]);
}

#[test]
fn a_replacement_that_is_cancelled_halfway_gives_the_old_server_its_vote_back() {
    for servers in [1, 3] {
        let mut world = World::formed(servers, 3);
        let (s, _) = world.attach();
        let founders: Vec<u64> = (1..=servers).collect();
        world.join(4, Some(servers)).unwrap();
        world.make_server(4, true);
        world.until("shard 1 has made the change", |world| {
            let voters = &world.voters()[1];
            voters.contains(&4) && !voters.contains(&servers)
        });
        world.admin(Request::RemoveServer { server: ServerId(4) }).unwrap();
        world.until_place(4, ServerPlace::Gone);
        assert_eq!(world.place(servers), Some(ServerPlace::Voter));
        world.until("the founders vote", |world| world.voters() == [founders.clone(), founders.clone()]);
        world.create(s, ROOT, "after", NewNode::File);
    }
}

#[test]
fn a_sole_server_can_be_replaced() {
    let mut world = World::formed(1, 3);
    let (s, _) = world.attach();
    let before = world.create(s, ROOT, "before", NewNode::File);
    world.join(2, Some(1)).unwrap();
    world.make_server(2, true);
    world.until_place(1, ServerPlace::Gone);
    world.until("only the new server votes", |world| world.voters() == [vec![2], vec![2]]);
    world.crash(1, 1);
    assert_eq!(world.attributes(s, before.inode).links, 1);
    world.create(s, ROOT, "after", NewNode::File);
}

#[test]
fn any_server_can_be_added_or_removed() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    for id in [4, 5] {
        world.join(id, None).unwrap();
        world.make_server(id, true);
        world.until_place(id, ServerPlace::Voter);
        world.create(s, ROOT, &format!("with{id}"), NewNode::File);
    }
    assert_eq!(world.voters(), [vec![1, 2, 3, 4, 5], vec![1, 2, 3, 4, 5]]);
    // Two of five may stop now.
    (1..=2).for_each(|id| world.crash(id, id));
    world.create(s, ROOT, "three of five", NewNode::File);
    (1..=2).for_each(|id| world.start(id));
    world.run(60);
    for _ in 0..3 {
        let leader = world.leader(CLUSTER).unwrap();
        world.admin(Request::RemoveServer { server: ServerId(leader) }).unwrap();
        world.until_place(leader, ServerPlace::Gone);
        world.create(s, ROOT, &format!("without{leader}"), NewNode::File);
        world.until("it is told", |world| world.servers[&leader].stopped.is_some());
        assert!(world.servers[&leader].stopped.as_ref().unwrap().contains("removed"));
        world.servers.remove(&leader);
    }
    assert_eq!(world.voters()[0].len(), 2);
    assert_eq!(world.voters()[0], world.voters()[1]);
    world.check();
}

#[test]
fn removal_is_refused_without_a_reachable_majority() {
    let mut world = World::formed(3, 3);
    let leader = world.leader(CLUSTER).unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    world.crash(others[0], 1);
    world.run(60);
    let refused = world.admin(Request::RemoveServer { server: ServerId(others[1]) });
    assert!(matches!(refused, Err(MetadataError::Invalid { reason }) if reason.contains("majority")));
    let refused = world.join(4, Some(leader));
    assert!(refused.is_ok(), "a new one in its place makes two of three");
    let client = world.call(CLUSTER, SessionId::NONE, Request::RemoveServer { server: ServerId(1) });
    assert!(matches!(client, Err(MetadataError::Denied { .. })));
}

#[test]
fn server_that_lost_its_log_cannot_rejoin() {
    let mut world = World::formed(3, 3);
    let (s, _) = world.attach();
    world.create(s, ROOT, "kept", NewNode::File);
    world.run(40);
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    // The server is wiped and set up again under its old id. Its only running peer lacks acknowledged entries.
    world.crash(others[0], 1);
    world.create(s, ROOT, "acknowledged by two", NewNode::File);
    world.crash(leader, 2);
    world.make_server(leader, false);
    world.start(others[0]);
    world.isolated.insert(others[1]);
    world.until("it is told", |world| world.servers[&leader].stopped.is_some());
    assert!(world.servers[&leader].stopped.as_ref().unwrap().contains("lost"));
    world.run(100);
    assert_eq!(world.leader(ShardId::VOLUMES), None, "no majority of those who remember");
    world.isolated.clear();
    // The two servers that kept their logs form a majority, and one of them has the acknowledged entries.
    let again = world.mutation(s, create(ROOT, "acknowledged by two", NewNode::File, false));
    let answer = world.call_as(Caller::Client, again).result;
    assert!(matches!(answer, Err(MetadataError::Namespace(_))), "{answer:?}: it exists");
    world.check();
}
