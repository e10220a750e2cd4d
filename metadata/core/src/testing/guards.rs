//! The leaders' safety guards that random faults reach too rarely, or never.

use super::{World, envelope};
use crate::api::{Caller, ChunkFailure, Input, ticks};
use crate::command::{Trimmed, VolumesCommand};
use holdfast_types::limits::{DRIFT_MARGIN, NODE_TTL};
use holdfast_types::size::MIB;
use holdfast_types::{
    DiskId, Epoch, Generation, GroupId, InodeId, MapVersion, MemberId, NodeId, OpCount, OpNumber, SessionId, ShardId,
    Term, Timestamp,
};
use holdfast_wire::evidence::{DiskEvidence, NodeEvidence};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::map::View;
use holdfast_wire::metadata::{ClientRecord, Heartbeat, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, SetAttributes};
use std::collections::BTreeSet;

const GROUP: GroupId = GroupId(0);

/// Sends a request once to a cluster with one server. Returns its result, if it has one after two ticks.
fn once(world: &mut World, from: Caller, request: Request) -> Option<Result<Response, MetadataError>> {
    let request =
        world.ask_as(1, from, envelope(request.route().shard.unwrap_or(ShardId::VOLUMES), SessionId::NONE, request));
    world.run(2);
    world.take(request).map(|answer| answer.result)
}

fn heartbeat(node: u64) -> Heartbeat {
    Heartbeat {
        node: NodeId(node),
        address: format!("s{node}:1"),
        labels: Vec::new(),
        pid: 1,
        disks: Vec::new(),
        acknowledged: MapVersion(0),
        leaving: false,
        round_trip_us: None,
    }
}

fn evict(epoch: Epoch, member: MemberId, reporter: MemberId) -> Request {
    Request::Evict { group: GROUP, epoch, member, reporter, silent: Vec::new() }
}

/// A cluster in which a restarted member of [`GROUP`] is syncing, and that group's view.
fn with_syncing_member(replicas: u32) -> (World, View) {
    let mut world = World::new(1, replicas.into(), |config| config.replicas = replicas).when_formed();
    let view = world.map().views[0].clone();
    let backup = view.in_sync.iter().find(|member| **member != view.primary).unwrap();
    world.storage.get_mut(&backup.node.0).unwrap().incarnation = 2;
    world.until("it is syncing", |world| !world.map().views[0].syncing.is_empty());
    let view = world.map().views[0].clone();
    (world, view)
}

#[test]
fn only_the_primary_of_the_current_epoch_promotes() {
    let (mut world, view) = with_syncing_member(3);
    let (member, older) = (view.syncing[0], Epoch(view.epoch.0 - 1));
    for (from, epoch, in_sync) in [(member, view.epoch, 2), (view.primary, older, 2), (view.primary, view.epoch, 3)] {
        once(&mut world, Caller::Storage(from.node), Request::Promote { group: GROUP, epoch, member });
        assert_eq!(world.map().views[0].in_sync.len(), in_sync, "{from} in {epoch}");
    }
}

#[test]
fn only_current_reports_of_members_in_sync_count_against_a_primary() {
    let (mut world, view) = with_syncing_member(5);
    let backups: Vec<MemberId> = view.in_sync.iter().copied().filter(|member| *member != view.primary).collect();
    for (reporter, epoch, stays) in [
        (backups[0], Epoch(view.epoch.0 - 1), true),
        (view.syncing[0], view.epoch, true),
        (backups[1], view.epoch, true),
        (backups[2], view.epoch, false),
    ] {
        once(&mut world, Caller::Storage(reporter.node), evict(epoch, view.primary, reporter));
        assert_eq!(world.map().views[0].primary == view.primary, stays, "after the report of {reporter}");
    }
}

#[test]
fn nodes_and_clients_cannot_speak_for_others() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let (view, node) = (world.map().views[0].clone(), Caller::Storage(NodeId(9)));
    for (from, request) in [
        (node, Request::Heartbeat(heartbeat(1))),
        (node, evict(view.epoch, view.primary, view.primary)),
        (node, Request::ReportGone { node: NodeId(1), incarnations: Vec::new(), reporter: NodeId(2) }),
        (node, Request::LeaveViews { node: NodeId(1) }),
        (Caller::Client, Request::FenceSession { session }),
        (Caller::Client, Request::EndSession { session }),
        (Caller::Client, Request::LeadVolumes { term: Term(9) }),
    ] {
        let answer = once(&mut world, from, request.clone());
        assert!(matches!(answer, Some(Err(MetadataError::Denied { .. }))), "{request:?}: {answer:?}");
    }
}

#[test]
fn a_node_with_a_newer_map_or_epoch_exposes_rolled_back_metadata() {
    for (map_seen, epoch) in [(u64::MAX, 1), (0, 2)] {
        let mut world = World::formed(1, 3);
        let groups = vec![(GROUP, OpNumber { epoch: Epoch(epoch), count: OpCount(1) })];
        let disks = vec![DiskEvidence { disk: DiskId(0), earlier: Vec::new(), groups }];
        let extensions = Extensions::default().with(&NodeEvidence { map_seen: MapVersion(map_seen), disks });
        let client = ClientRecord::default();
        for (from, request) in [
            (Caller::Storage(NodeId(1)), Request::HeartbeatV2 { heartbeat: heartbeat(1), extensions }),
            (Caller::Storage(NodeId(2)), Request::GetMap { have: MapVersion(0), wait: false }),
            (Caller::Client, Request::OpenSession { volume: "main".into(), client, read_only: false, nonce: 1 }),
        ] {
            let result = once(&mut world, from, request);
            assert!(matches!(result, Some(Err(MetadataError::Unavailable { .. }))), "{from:?}: {result:?}");
        }
    }
}

/// The fence would be reported complete, and the session opened afterwards.
#[test]
fn a_session_that_is_not_open_yet_is_neither_fenced_nor_ended() {
    let mut world = World::formed(1, 3);
    let session = SessionId(1);
    for request in [Request::FenceSession { session }, Request::EndSession { session }] {
        let result = once(&mut world, Caller::Admin, request);
        assert!(matches!(result, Some(Err(_))), "{result:?}");
    }
}

/// Members that reach each other acknowledge writes without the leader.
#[test]
fn time_alone_completes_no_fence_in_a_replicated_pool() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    world.storage.values_mut().for_each(|node| node.alive = false);
    world.run(2 * ticks(NODE_TTL + DRIFT_MARGIN));
    assert_eq!(once(&mut world, Caller::Admin, Request::FenceSession { session }), None);
}

/// Creates a file of `size` bytes, whose session keeps a reservation up to `bound`.
fn written(world: &mut World, session: SessionId, size: u64, bound: u64) -> InodeId {
    let inode = world.create(session, InodeId::ROOT, "f", NewNode::File).inode;
    let (generation, mtime) = (Generation(1), Timestamp::default());
    world.mutate(session, Mutation::Reserve { inode, generation, bound, least: bound }).unwrap();
    let (release, clear_set_ids, sparse) = (false, false, false);
    world
        .mutate(session, Mutation::CommitSize { inode, generation, size, mtime, release, clear_set_ids, sparse })
        .unwrap();
    inode
}

#[test]
fn trim_requests_go_one_at_a_time_until_they_succeed_and_their_sequences_rise_across_leaders() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let inode = written(&mut world, session, 2 * MIB, 2 * MIB);
    world.chunks_stuck = true;
    let set = SetAttributes { size: Some(MIB), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode, set }).unwrap();
    let mut sequences = Vec::new();
    for attempt in 0..4 {
        if attempt == 3 {
            world.crash(1, 1);
            world.start(1);
        }
        world.until("a request is sent", |world| !world.chunks.is_empty());
        world.run(10);
        let sent = std::mem::take(&mut world.chunks);
        assert_eq!(sent.iter().map(|request| request.group).collect::<BTreeSet<_>>().len(), sent.len());
        assert_eq!(world.attributes(session, inode).trim_from, Some(MIB));
        for request in sent {
            sequences.push(request.sequence);
            let result = Err(ChunkFailure { reason: "timed out".into() });
            world.step(1, Input::ChunkDone { job: request.sequence.0, result });
        }
    }
    assert!(sequences.is_sorted_by(|earlier, later| earlier < later), "{sequences:?}");
}

#[test]
fn a_recovered_size_stays_within_the_reservation() {
    let mut world = World::formed(1, 3);
    let (first, _) = world.attach();
    let inode = written(&mut world, first, MIB, 2 * MIB);
    world.end = 3 * MIB;
    world.call(ShardId::VOLUMES, first, Request::Detach).unwrap();
    let (second, _) = world.attach();
    assert_eq!(world.attributes(second, inode).size, 2 * MIB);
}

#[test]
fn a_report_of_an_earlier_trim_does_not_end_the_current_one() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let inode = written(&mut world, session, 3 * MIB, 3 * MIB);
    world.chunks_stuck = true;
    for size in [2 * MIB, MIB] {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        world.mutate(session, Mutation::SetAttributes { inode, set }).unwrap();
    }
    let volume = world.core(1).volumes.machine.sessions()[&session].volume;
    let trimmed = vec![Trimmed { volume, inode, generation: Generation(1), from: 2 * MIB, to: 3 * MIB }];
    world.command(1, VolumesCommand::Cleaned { purged: Vec::new(), trimmed, measured: Vec::new() });
    assert_eq!(world.attributes(session, inode).trim_from, Some(MIB));
}

#[test]
fn a_reservation_for_an_earlier_generation_is_refused() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let inode = written(&mut world, session, MIB, MIB);
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode, set }).unwrap();
    let reserve = Mutation::Reserve { inode, generation: Generation(1), bound: MIB, least: MIB };
    assert_eq!(world.mutate(session, reserve), Err(NamespaceError::Stale.into()));
}
