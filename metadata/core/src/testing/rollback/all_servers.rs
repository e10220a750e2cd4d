//! All metadata servers go back to a snapshot together. Only the storage nodes can tell.

use super::{ROOT, Snapshot, VOLUMES};
use crate::api::Caller;
use crate::testing::shards::{TWO, with_volume_in_two};
use crate::testing::{World, create, envelope, name};
use holdfast_types::{MapVersion, NodeId, SessionId, ShardId};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request};
use holdfast_wire::namespace::{Mutation, NewNode, Query};

impl World {
    fn snapshots(&self, servers: &[u64]) -> Vec<(u64, Snapshot)> {
        servers.iter().map(|id| (*id, self.snapshot(*id))).collect()
    }

    fn restart_from(&mut self, snapshots: Vec<(u64, Snapshot)>) {
        let servers: Vec<u64> = snapshots.iter().map(|(id, _)| *id).collect();
        snapshots.into_iter().for_each(|(id, snapshot)| self.roll_back(id, snapshot));
        servers.into_iter().for_each(|id| self.start(id));
    }

    /// Whether a shard's leader answers a request with `Unavailable`.
    fn is_refused(&mut self, from: Caller, shard: ShardId, session: SessionId, request: Request) -> bool {
        let leader = self.leader(shard).expect("a leader");
        let asked = self.ask_as(leader, from, envelope(shard, session, request));
        self.run(2);
        matches!(self.take(asked).map(|answer| answer.result), Some(Err(MetadataError::Unavailable { .. })))
    }

    /// Status names the rollback, and neither mounts nor storage nodes are served.
    pub(super) fn assert_refuses(&mut self, session: SessionId) {
        let finding = self.finding("metadata_rolled_back").expect("status names the rollback");
        assert!(finding.action.contains("holdfast admin metadata restore"), "{finding:?}");
        assert!(self.is_refused(Caller::Client, VOLUMES, session, Request::Query(Query::StatVolume)));
        let client = ClientRecord::default();
        let open = Request::OpenSession { volume: "main".into(), client, read_only: true, nonce: 99 };
        assert!(self.is_refused(Caller::Client, ShardId::CLUSTER, SessionId::NONE, open));
        let map = Request::GetMapV2 { have: MapVersion(0), wait: false };
        assert!(self.is_refused(Caller::Storage(NodeId(1)), ShardId::CLUSTER, SessionId::NONE, map));
    }
}

/// A cluster with one file that its snapshots lack. That has changed neither the map nor a disk.
fn with_newer_file(servers: &[u64]) -> (World, SessionId, Vec<(u64, Snapshot)>) {
    let mut world = World::formed(servers.len() as u64, 3);
    let (session, _) = world.attach();
    world.run(30);
    let old = world.snapshots(servers);
    world.create(session, ROOT, "newer", NewNode::File);
    world.run(30);
    (world, session, old)
}

#[test]
fn servers_that_were_all_rolled_back_serve_nothing_until_their_directories_are_back() {
    for servers in [&[1][..], &[1, 2, 3]] {
        let (mut world, session, old) = with_newer_file(servers);
        let current = world.snapshots(servers);
        world.restart_from(old);
        world.until("the volumes have a leader", |world| world.leader(VOLUMES).is_some());
        let early = Request::Mutate(create(ROOT, "early", NewNode::File, false));
        assert!(world.is_refused(Caller::Client, VOLUMES, session, early), "even before the rollback is on record");
        world.run(60);
        world.assert_refuses(session);
        // The record outlasts the witnesses and a restart.
        world.set_alive(&[1, 2, 3], false);
        world.cut_power(&[]);
        world.run(200);
        world.assert_refuses(session);
        world.set_alive(&[1, 2, 3], true);
        world.restart_from(current);
        assert!(world.has(session, "newer"));
        assert_eq!(world.finding("metadata_rolled_back"), None);
    }
}

#[test]
fn a_late_witness_is_heard_after_the_servers_have_used_its_term_and_index_again() {
    let (mut world, session, old) = with_newer_file(&[1, 2, 3]);
    world.cut_power(&[]);
    assert!(world.has(session, "newer"));
    world.run(60);
    let seen = world.storage[&1].point.expect("a point");
    world.set_alive(&[1, 2, 3], false);
    world.restart_from(old);
    for round in 0..3 {
        for n in 0..5 {
            world.create(session, ROOT, &format!("other-{round}-{n}"), NewNode::File);
            world.run(10);
        }
        world.cut_power(&[]);
    }
    world.run(60);
    let status = &world.core(1).shards()[0];
    assert!(status.term > seen.term && status.applied > seen.index, "{status:?} has not passed {seen:?}");
    world.set_alive(&[2], true);
    world.run(30);
    world.assert_refuses(session);
}

#[test]
fn rolled_back_servers_change_no_chunk() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let inode = world.create(session, ROOT, "file", NewNode::File).inode;
    let generation = holdfast_types::Generation(1);
    world.mutate(session, Mutation::Reserve { inode, generation, bound: 4096, least: 4096 }).unwrap();
    // The snapshot has a purge to do.
    world.chunks_stuck = true;
    world.mutate(session, Mutation::Unlink { parent: ROOT, name: name("file"), open: None }).unwrap();
    world.call_as(Caller::Admin, envelope(VOLUMES, SessionId::NONE, Request::EndSession { session }));
    world.until("the leader sends a change", |world| !world.chunks.is_empty());
    let old = world.snapshots(&[1]);
    world.attach();
    world.run(30);
    world.restart_from(old);
    (world.chunks, world.chunks_stuck) = (Vec::new(), false);
    world.run(400);
    assert_eq!(world.chunks, []);
}

#[test]
fn the_rollback_ends_when_the_storage_nodes_go_back_too() {
    let mut world = World::formed(3, 3);
    let (session, _) = world.attach();
    world.run(30);
    let (old, mut nodes) = (world.snapshots(&[1, 2, 3]), world.storage.clone());
    world.create(session, ROOT, "newer", NewNode::File);
    world.run(30);
    world.restart_from(old);
    world.run(100);
    world.assert_refuses(session);
    nodes.values_mut().for_each(|node| node.incarnation += 1);
    world.storage = nodes;
    assert!(!world.has(session, "newer"));
    assert_eq!(world.finding("metadata_rolled_back"), None);
}

#[test]
fn a_power_cut_waits_for_no_storage_node() {
    let (mut world, session, _) = with_newer_file(&[1, 2, 3]);
    world.set_alive(&[1, 2, 3], false);
    world.cut_power(&[]);
    world.run(40);
    let query = Request::Query(Query::StatVolume);
    let asked = world.ask_as(world.leader(VOLUMES).unwrap(), Caller::Client, envelope(VOLUMES, session, query));
    world.run(2);
    assert!(matches!(world.take(asked).map(|answer| answer.result), Some(Ok(_))));
    world.set_alive(&[1, 2, 3], true);
    world.run(60);
    assert_eq!(world.finding("metadata_rolled_back"), None);
}

#[test]
fn a_change_in_a_further_shard_is_witnessed_too() {
    let (mut world, session, _) = with_volume_in_two(|_| {});
    world.run(60);
    let old = world.snapshots(&[1, 2, 3, 21, 22, 23]);
    world.create(session, ROOT, "newer", NewNode::File);
    world.run(40);
    world.restart_from(old);
    world.run(100);
    assert!(world.finding("metadata_rolled_back").is_some());
    assert!(world.is_refused(Caller::Client, TWO, session, Request::Query(Query::StatVolume)));
}

#[test]
fn the_other_shards_keep_out_a_shard_whose_servers_were_all_rolled_back() {
    let (mut world, session, _) = with_volume_in_two(|_| {});
    world.run(60);
    let old = world.snapshots(&[21, 22, 23]);
    world.create(session, ROOT, "newer", NewNode::File);
    world.run(60);
    let current = world.snapshots(&[21, 22, 23]);
    world.restart_from(old);
    for _ in 0..2 {
        world.run(200);
        assert_eq!(world.leader(TWO), None);
        assert!(world.core(21).waiting().is_some_and(|text| text.contains("--unconfirmed 21")));
        world.attach();
        world.cut_power(&[]);
    }
    world.restart_from(current);
    assert!(world.holds(session, "newer"));
}
