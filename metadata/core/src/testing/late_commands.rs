//! Tests that `apply` checks a command again: the state may have changed since its leader proposed it.

use super::World;
use super::sessions::two_sessions;
use crate::api::{Caller, Input};
use crate::command::{
    ClusterCommand, Command, FamilyChange, FamilyCommand, Move, NodeChange, TakeSnapshot, ViewChange, ViewStep,
    VolumesCommand, home,
};
use crate::tables::session::{Phase, SessionRow};
use holdfast_store::View;
use holdfast_types::{DiskId, GroupId, Incarnation, InodeId, MemberId, NodeId, SessionId, ShardId, Term};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::build::Build;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::family::Family;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::namespace::{NamespaceError, NewNode};
use holdfast_wire::volume::{Limits, VolumeRecord};

const GROUP: GroupId = GroupId(0);

/// Applies a command to shard 0 of a cluster with one server.
fn apply(world: &mut World, command: ClusterCommand) {
    let core = world.servers.get_mut(&1).and_then(|server| server.core.as_mut()).unwrap();
    core.cluster.propose(u64::MAX, Command::Cluster(command));
    world.tick();
}

fn change_view(world: &mut World, change: ViewChange) {
    apply(world, ClusterCommand::Update { nodes: Vec::new(), views: vec![change] });
}

/// A pool of four nodes, and the disk that has no part in [`GROUP`].
fn with_outsider() -> (World, MemberId) {
    let world = World::formed(1, 4);
    let member = |node| MemberId { node: NodeId(node), disk: DiskId(0), incarnation: Incarnation(1) };
    let outsider = (1..=4).map(member).find(|member| !world.map().views[0].has(*member)).unwrap();
    (world, outsider)
}

fn row(world: &World, session: SessionId) -> Option<SessionRow> {
    world.core(1).volumes.machine.sessions().get(&session).cloned()
}

/// Applies an attach command, and returns whether the session is attached.
fn attaches(world: &mut World, session: SessionId, volume: &VolumeRecord, client: ClientRecord) -> bool {
    world.command(1, VolumesCommand::Attach { session, volume: volume.clone(), client, read_only: false });
    row(world, session).is_some()
}

fn end(world: &mut World, sessions: impl IntoIterator<Item = SessionId>) {
    let sessions = sessions.into_iter().map(|session| (session, EndReason::Other("ended".into()))).collect();
    world.command(1, VolumesCommand::End { sessions });
}

#[test]
fn of_two_view_changes_for_one_epoch_only_the_first_applies() {
    let mut world = World::formed(1, 3);
    let view = world.map().views[0].clone();
    for member in view.in_sync.iter().copied().filter(|member| *member != view.primary) {
        change_view(
            &mut world,
            ViewChange { group: GROUP, epoch: view.epoch, steps: vec![ViewStep::Remove { member }] },
        );
    }
    assert_eq!(world.map().views[0].in_sync.len(), 2);
}

/// Such a disk may be discarding its replica.
#[test]
fn a_disk_that_is_no_home_joins_no_view() {
    let (mut world, member) = with_outsider();
    let view = world.map().views[0].clone();
    for step in [ViewStep::Add { member }, ViewStep::Replace { member }] {
        change_view(&mut world, ViewChange { group: GROUP, epoch: view.epoch, steps: vec![step] });
        assert_eq!(world.map().views[0], view);
    }
}

#[test]
fn a_group_moves_only_to_a_node_in_use_and_keeps_its_former_home_meanwhile() {
    let (mut world, outsider) = with_outsider();
    let (from, to) = (world.map().homes[0][1], home(outsider));
    for (place, moves) in [(StoragePlace::Draining, false), (StoragePlace::In, true)] {
        apply(&mut world, ClusterCommand::PlaceStorage { node: outsider.node, place });
        apply(&mut world, ClusterCommand::Rehome { moves: vec![Move { group: GROUP, from, to }] });
        assert_eq!(world.map().homes[0].contains(&to), moves);
    }
    let (epoch, member) = (world.map().views[0].epoch, MemberId { node: from.0, ..outsider });
    change_view(&mut world, ViewChange { group: GROUP, epoch, steps: vec![ViewStep::Remove { member }] });
    assert!(world.map().homes[0].contains(&from), "the new home is not in sync yet");
}

#[test]
fn a_leaving_node_is_not_gone_while_it_holds_a_group() {
    let (mut world, MemberId { node, .. }) = with_outsider();
    apply(&mut world, ClusterCommand::PlaceStorage { node, place: StoragePlace::Leaving { successor: None } });
    apply(&mut world, ClusterCommand::Update { nodes: vec![NodeChange::Gone { node }], views: Vec::new() });
    assert!(world.map().nodes.contains_key(&node));
}

#[test]
fn a_pool_is_formed_once() {
    let mut world = World::formed(1, 3);
    let before = world.map();
    let views = before.views[..1].to_vec();
    apply(&mut world, ClusterCommand::Form { replicas: 1, feature_level: 1, views, volume: "main".into() });
    assert_eq!(world.map(), before);
}

#[test]
fn the_service_term_never_falls() {
    let mut world = World::formed(1, 3);
    [9, 8].into_iter().for_each(|term| apply(&mut world, ClusterCommand::ServiceLeads { term: Term(term) }));
    assert_eq!(world.map().service_terms.of(ShardId::VOLUMES), Term(9));
}

#[test]
fn the_level_rises_only_for_the_members_that_were_checked_and_never_falls() {
    let mut world = World::new(1, 3, |_| {});
    world.step(1, Input::Connected { from: Caller::Storage(NodeId(1)), build: Build::RELEASE_0_5 });
    let mut world = world.when_formed();
    for (to, checked, level) in [(Level::V6, 3, 5), (Level::V6, 4, 6), (Level::V5, 4, 6)] {
        apply(&mut world, ClusterCommand::RaiseLevel { to, checked });
        assert_eq!(world.map().feature_level, level);
    }
}

#[test]
fn a_session_that_has_ended_never_attaches_even_after_its_record_is_dropped() {
    let mut world = World::formed(1, 3);
    let (session, volume) = world.open(ClientRecord::default());
    end(&mut world, [session]);
    assert!(!attaches(&mut world, session, &volume, ClientRecord::default()));
    end(&mut world, (1_000..2_030).map(SessionId));
    assert!(!attaches(&mut world, SessionId(1_000), &volume, ClientRecord::default()));
    assert!(attaches(&mut world, SessionId(3_000), &volume, ClientRecord::default()));
}

/// This server's replica of shard 0 may lag behind the one that opened the session.
#[test]
fn a_session_that_shard_0_does_not_know_yet_is_not_taken_for_fenced() {
    let mut world = World::formed(1, 3);
    let (_, volume) = world.open(ClientRecord::default());
    assert!(attaches(&mut world, SessionId(9), &volume, ClientRecord::default()));
    world.run(40);
    assert_eq!(row(&world, SessionId(9)).unwrap().phase, Phase::Attached);
}

#[test]
fn no_session_attaches_beside_a_volume_lease() {
    let mut world = World::formed(1, 3);
    world.attach();
    let (second, volume) = world.open(ClientRecord::default());
    assert!(!attaches(&mut world, second, &volume, ClientRecord::default()));
}

#[test]
fn no_session_attaches_beside_one_whose_fence_is_incomplete() {
    let mut world = World::formed(1, 3);
    let (first, second) = two_sessions(&mut world);
    let (third, volume) = world.open(ClientRecord::default());
    world.storage.get_mut(&3).unwrap().deaf = true;
    end(&mut world, [second]);
    world.run(40);
    assert!(!row(&world, first).unwrap().lease.is_held(), "the second may still write");
    assert!(!attaches(&mut world, third, &volume, ClientRecord::default()));
}

#[test]
fn a_volume_lease_is_not_granted_beside_another_session() {
    let mut world = World::formed(1, 3);
    let (session, _) = two_sessions(&mut world);
    world.command(1, VolumesCommand::GrantVolume { session });
    assert!(!row(&world, session).unwrap().lease.is_held());
}

#[test]
fn the_release_of_an_earlier_volume_lease_does_not_end_the_current_one() {
    let mut world = World::formed(1, 3);
    let (session, second) = two_sessions(&mut world);
    end(&mut world, [second]);
    world.until("the lease is granted again", |world| row(world, session).unwrap().lease.is_held());
    world.command(1, VolumesCommand::RecallVolume { session });
    world.command(1, VolumesCommand::ReleaseVolume { session, event: 1, open: Vec::new() });
    let now = row(&world, session).unwrap();
    assert_eq!(
        (now.lease.is_held(), now.lease.seq()),
        (true, 3),
        "a release would have led to a fourth event, the next grant"
    );
}

#[test]
fn an_exclusive_sessions_volume_lease_is_never_recalled() {
    let mut world = World::formed(1, 3);
    let client = ClientRecord { exclusive: true, ..ClientRecord::default() };
    let (session, volume) = world.open(client.clone());
    assert!(attaches(&mut world, session, &volume, client));
    world.command(1, VolumesCommand::RecallVolume { session });
    assert_eq!(row(&world, session).unwrap().lease.seq(), 0);
}

#[test]
fn a_volume_is_dropped_only_without_sessions_and_then_admits_none() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let (late, volume) = world.open(ClientRecord::default());
    world.command(1, VolumesCommand::DropVolume { volume: volume.id });
    assert!(world.core(1).volumes.machine.dropped().is_empty());
    end(&mut world, [session]);
    world.until("the session is released", |world| row(world, session).is_none());
    world.command(1, VolumesCommand::DropVolume { volume: volume.id });
    assert!(!attaches(&mut world, late, &volume, ClientRecord::default()));
}

#[test]
fn older_limits_do_not_replace_newer_ones() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let volume = row(&world, session).unwrap().volume;
    for (version, inodes) in [(9, None), (8, Some(1))] {
        let limits = Limits { bytes: None, inodes };
        world.command(1, VolumesCommand::Limit { volume, version, limits, open: Default::default() });
    }
    world.create(session, InodeId::ROOT, "f", NewNode::File);
}

#[test]
fn a_read_only_session_changes_nothing() {
    let mut world = World::formed(1, 3);
    let (session, volume) = world.open(ClientRecord::default());
    world.command(1, VolumesCommand::Attach { session, volume, client: ClientRecord::default(), read_only: true });
    let create = super::create(InodeId::ROOT, "f", NewNode::File, false);
    assert_eq!(world.mutate(session, create), Err(NamespaceError::ReadOnly.into()));
}

#[test]
fn a_snapshot_whose_writers_were_paused_in_another_term_is_not_committed() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let (_, volume) = world.open(ClientRecord::default());
    let snapshot = VolumeRecord { id: volume.id.next(), ..volume.clone() };
    let key = crate::tables::volume::key(snapshot.id);
    let change = FamilyChange { family: Family::of(volume.id), records: Vec::new() };
    let take = TakeSnapshot { term: Term(0), change, volume, snapshot, writers: vec![session] };
    world.command(1, VolumesCommand::Family(Box::new(FamilyCommand::Take(take))));
    assert!(world.table(1, ShardId::VOLUMES).get(&key).unwrap().is_none());
}
