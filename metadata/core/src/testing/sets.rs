//! Tests of volumes with their own number of replicas, and of sets of groups that grow with the pool.

use super::fences::begin_fence;
use super::rebuild::{place, pool, work};
use super::snapshots::{admin, ask, mount, new_snapshot, unmount};
use super::{RESERVE, World, envelope, restore};
use crate::api::Caller;
use crate::restore::RestoreError;
use holdfast_types::{Generation, GroupRange, InodeId, NodeId, SessionId, SetId, ShardId};
use holdfast_wire::admin::{HeldByNode, StoragePlace};
use holdfast_wire::codec;
use holdfast_wire::health::Health;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::{MetadataError, Request, Response, create_volume};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query, VolumeUsage};
use holdfast_wire::pools::Placement;
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::volume::{Labels, VolumeRecord};
use std::collections::BTreeSet;

pub(super) const REMOVED: StoragePlace = StoragePlace::Leaving { successor: None };

fn create(world: &mut World, name: &str, replicas: Option<u32>) -> Result<VolumeRecord, MetadataError> {
    match admin(
        world,
        create_volume(
            name.into(),
            Default::default(),
            Default::default(),
            Labels::new(),
            &Placement::of_replicas(replicas),
        ),
    )? {
        Response::Volume(record) => Ok(record),
        other => panic!("no volume: {other:?}"),
    }
}

pub(super) fn purge(world: &mut World, record: &VolumeRecord) {
    admin(world, Request::DeleteVolume { name: record.name.clone(), seen: None }).unwrap();
    admin(world, Request::PurgeVolume { volume: record.id }).unwrap();
}

/// The number of in-sync members of each group of a set.
fn in_sync(world: &World, set: u32) -> Vec<usize> {
    world.map().groups().filter(|(group, _)| group.set() == SetId(set)).map(|(_, view)| view.in_sync.len()).collect()
}

pub(super) fn health(world: &mut World) -> Health {
    let Ok(Response::StatusV2(status)) = admin(world, Request::StatusV2) else { panic!("no status") };
    status.extensions.get().unwrap().unwrap()
}

pub(super) fn usage(world: &mut World, session: SessionId) -> VolumeUsage {
    let Ok(Outcome::Usage(usage)) = world.query(session, Query::StatVolume) else { panic!("no usage") };
    usage
}

#[test]
fn a_volume_its_snapshots_and_its_clones_use_one_set() {
    let mut world = World::formed(3, 3);
    let scratch = create(&mut world, "scratch", Some(1)).unwrap();
    assert_eq!((scratch.replicas(), scratch.groups, in_sync(&world, 1)), (Some(1), 8, vec![1; 8]));
    assert_eq!(create(&mut world, "usual", Some(3)).unwrap().id.0, 3, "it has the groups of the first volume");
    for (replicas, said) in [(0, "from 1 to 7"), (8, "from 1 to 7"), (4, "need 4 storage nodes, and 3 are in use")] {
        let error = create(&mut world, "wrong", Some(replicas)).unwrap_err().to_string();
        assert!(error.contains(said), "{error}");
    }
    assert!(create(&mut world, "scratch", Some(2)).is_err() && in_sync(&world, 2).is_empty());

    let new = new_snapshot(&mut world, scratch.id, "s");
    let Ok(Response::Snapshots(taken)) = ask(&mut world, SnapshotRequest::Create(new)) else { panic!("not taken") };
    let (limits, open, labels) = Default::default();
    let clone = SnapshotRequest::Clone { snapshot: taken[0].id, name: "clone".into(), limits, open, labels, nonce: 1 };
    ask(&mut world, clone).unwrap();
    let (session, snapshot) = mount(&mut world, "scratch@s");
    unmount(&mut world, session);
    purge(&mut world, &scratch);
    let (session, clone) = mount(&mut world, "clone");
    assert_eq!([snapshot.replicas(), clone.replicas()], [Some(1); 2]);
    let inode = world.create(session, InodeId::ROOT, "file", NewNode::File).inode;
    let (generation, bound) = (Generation(1), 1 << 30);
    world.mutate(session, Mutation::Reserve { inode, generation, bound, least: bound }).unwrap();
    world.chunks.clear();
    admin(&mut world, Request::FenceSession { session }).unwrap();
    world.run(100);
    let asked: BTreeSet<_> = world.chunks.iter().map(|request| request.group).collect();
    assert!(
        asked.into_iter().eq(GroupRange { set: SetId(1), groups: 8 }.ids()),
        "the trim goes to the family's groups"
    );
    world.check();
}

#[test]
fn a_large_pool_gives_new_volumes_more_groups() {
    let mut world = World::formed(3, 9);
    let (large, scratch) = (create(&mut world, "large", None).unwrap(), create(&mut world, "one", Some(1)).unwrap());
    let (_, main) = mount(&mut world, "main");
    assert_eq!([main.groups, large.groups, scratch.groups], [8, 512, 512]);
    let map = world.map();
    assert_eq!(codec::decode::<ClusterMap>(&codec::encode(&map)).unwrap(), map);
    for node in (1..=9).map(NodeId) {
        let homes = map.homes.iter().flatten().filter(|place| place.0 == node).count();
        assert!((160..=180).contains(&homes), "{node} has {homes} of 1536 homes");
    }
    assert_eq!(map.views.len(), 512);
}

#[test]
fn a_lost_node_blocks_only_the_volume_that_had_one_replica() {
    let mut world = pool(4);
    let scratch = create(&mut world, "scratch", Some(1)).unwrap();
    create(&mut world, "wide", Some(4)).unwrap();
    let (session, _) = world.attach();
    // Its disk has failed, and it acknowledges no map. It stays the only member of its groups in set 1.
    let node = world.storage.get_mut(&2).unwrap();
    (node.failed, node.deaf) = (true, true);
    work(&mut world, 5);
    let fence = begin_fence(&mut world, session);
    world.run(20);
    assert!(matches!(world.take(fence).map(|answer| answer.result), Some(Ok(Response::Fenced { .. }))));
    let now = health(&mut world);
    let blocked: Vec<_> = now.findings.iter().filter(|finding| finding.code.ends_with("blocked")).collect();
    assert!(
        blocked.len() == 1 && blocked[0].summary.starts_with("volume scratch (replicas=1): 4 of its 16"),
        "{now:?}"
    );
    assert_eq!(["scratch", "wide", "main"].map(|name| now.blocks(Some(name))), [true, false, false]);

    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 45);
    assert_eq!(in_sync(&world, 0), [3; 16], "the default set is rebuilt");
    let now = health(&mut world);
    let needs_recovery = |name| now.affecting(name, None).any(|finding| finding.code == "groups_need_recovery");
    assert_eq!([needs_recovery("scratch"), needs_recovery("main")], [true, false], "{now:?}");
    // Without the volume, its groups need no operator.
    purge(&mut world, &scratch);
    work(&mut world, 5);
    assert!(world.map().groups().all(|(_, view)| view.primary.node != NodeId(2)));
    create(&mut world, "scratch", Some(1)).unwrap();
    assert!(!health(&mut world).blocks(Some("scratch")));
    world.check();
}

#[test]
fn unpublishing_waits_only_for_the_volumes_own_set() {
    let mut world = pool(4);
    let scratch = create(&mut world, "scratch", Some(2)).unwrap();
    // Some groups of two lose all their members. Every group of three keeps one.
    for node in [2, 3] {
        world.storage.get_mut(&node).unwrap().alive = false;
    }
    work(&mut world, 10);
    let (_, main) = mount(&mut world, "main");
    let leader = world.leader(ShardId::CLUSTER).unwrap();
    let asked = [main.id, scratch.id].map(|volume| {
        let request = Request::PublishVolume { volume, node: "host".into(), publication: None, if_label: None };
        let request = envelope(ShardId::CLUSTER, SessionId::NONE, request);
        world.ask_until(leader, Caller::Admin, request, std::time::Duration::from_secs(60))
    });
    world.run(20);
    let answers = asked.map(|asked| world.take(asked).map(|answer| answer.result));
    assert!(matches!(answers, [Some(Ok(Response::Fenced { .. })), None]), "{answers:?}");
}

#[test]
fn only_sets_that_hold_data_keep_nodes_in_the_pool() {
    let mut world = pool(4);
    create(&mut world, "scratch", Some(1)).unwrap();
    let wide = create(&mut world, "wide", Some(4)).unwrap();
    assert!(place(&mut world, 2, REMOVED).unwrap_err().to_string().contains("for 4 replicas"));
    purge(&mut world, &wide);
    place(&mut world, 2, StoragePlace::Draining).unwrap();
    work(&mut world, 20);
    let map = world.map();
    assert!(map.groups().all(|(group, _)| map.homes_of(group).iter().all(|place| place.0 != NodeId(2))));
    assert_eq!((in_sync(&world, 1), in_sync(&world, 4)), (vec![1; 16], vec![3; 16]));
    place(&mut world, 2, StoragePlace::In).unwrap();
    create(&mut world, "wide", Some(4)).unwrap();
    work(&mut world, 5);
    assert_eq!(in_sync(&world, 4), [4; 16]);
    world.check();
}

#[test]
fn a_restored_volume_gets_back_the_homes_that_its_vacant_set_gave_up() {
    let mut world = pool(4);
    let wide = create(&mut world, "wide", Some(4)).unwrap();
    mount(&mut world, "wide");
    let before = restore::backup(&world, 1);
    let sessions: Vec<SessionId> = world.map().sessions.keys().copied().collect();
    for session in sessions {
        unmount(&mut world, session);
    }
    purge(&mut world, &wide);
    place(&mut world, 2, StoragePlace::Draining).unwrap();
    work(&mut world, 20);
    assert_eq!(in_sync(&world, 4), [3; 16]);
    let mut plan = restore::plan();
    plan.held.insert(NodeId(1), HeldByNode { map: world.map(), groups: Vec::new() });
    let mut restored = restore::restored(&before, &plan, &world);
    work(&mut restored, 20);
    assert_eq!(in_sync(&restored, 4), [4; 16]);
    restored.check();
}

#[test]
fn space_follows_a_volumes_replicas_and_its_disks() {
    let mut world = World::new(3, 4, |config| config.groups = 2).when_formed();
    create(&mut world, "scratch", Some(1)).unwrap();
    let (session, _) = mount(&mut world, "scratch");
    world.run(40);
    let shown = usage(&mut world, session);
    let two_disks = (2 << 40, 2 << 39, 2 * ((1 << 39) - RESERVE));
    assert_eq!((shown.bytes_max, shown.bytes_free, shown.bytes_available), two_disks);
    let family = world.core(1).cluster.machine.volume_named("scratch").unwrap().id;
    assert!((1..=3).all(|id| world.core(id).pool().of(family).space().available == two_disks.2));
}

#[test]
fn a_restore_keeps_the_groups_of_every_volume() {
    let mut world = World::formed(1, 3);
    world.attach();
    let before = restore::backup(&world, 1);
    create(&mut world, "scratch", Some(2)).unwrap();
    mount(&mut world, "scratch");
    let after = restore::backup(&world, 1);
    let mut informed = restore::plan();
    informed.held.insert(NodeId(1), HeldByNode { map: world.map(), groups: Vec::new() });
    // In a backup that no leader confirmed, shard 0 may lag shard 1.
    let lagging = [before[0].clone(), after[1].clone()];
    assert!(
        matches!(restore::survey(&lagging).plan(&restore::plan()), Err(RestoreError::Unknown(all)) if all.len() == 8)
    );
    let accepting = crate::restore::Plan { accept_unknown: true, ..restore::plan() };
    for (rows, plan) in
        [(&after, &restore::plan()), (&before, &informed), (&lagging, &informed), (&lagging, &accepting)]
    {
        let mut restored = restore::restored(rows, plan, &world);
        assert_eq!(in_sync(&restored, 2), [2; 8]);
        assert_eq!(create(&mut restored, "next", None).unwrap().replicas(), None);
        restored.check();
    }
}

#[test]
fn a_blocked_sets_purges_do_not_hide_those_of_another() {
    let mut world = World::new(1, 3, |_| {}).when_formed();
    let sessions = [("one", 1), ("two", 2)].map(|(name, replicas)| {
        create(&mut world, name, Some(replicas)).unwrap();
        mount(&mut world, name).0
    });
    world.chunks_stuck = true;
    for (session, files) in sessions.into_iter().zip([5, 1]) {
        for _ in 0..files {
            let inode = world.create(session, InodeId::ROOT, "file", NewNode::File).inode;
            world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound: 9, least: 9 }).unwrap();
            super::limits::publish(&mut world, session, inode, 9, true);
            world
                .mutate(session, Mutation::Unlink { parent: InodeId::ROOT, name: super::name("file"), open: None })
                .unwrap();
        }
    }
    let (volumes, nothing) = (&world.core(1).volumes, holdfast_store::Batch::new());
    let txn = crate::txn::Txn::new(&**volumes.table(), volumes.hot(), &nothing);
    let rows = crate::volumes::queues::first_rows(&txn, crate::tables::purge::PURGE, 2).unwrap();
    let sets: Vec<u32> = rows.iter().map(|(key, _)| SetId::of(crate::tables::purge::purge_of(key).family).0).collect();
    assert_eq!(sets, [1, 1, 2]);
}

#[test]
fn unanswered_requests_to_one_set_leave_room_for_another() {
    let mut world = World::new(1, 3, |config| config.limits.chunk_requests_in_flight = 2).when_formed();
    let volumes = [("one", 1), ("two", 2)].map(|(name, replicas)| {
        let record = create(&mut world, name, Some(replicas)).unwrap();
        let (session, _) = mount(&mut world, name);
        unmount(&mut world, session);
        record
    });
    world.chunks.clear();
    world.chunks_stuck = true;
    for record in &volumes {
        purge(&mut world, record);
        world.run(40);
    }
    let sets: Vec<u32> = world.chunks.iter().map(|request| request.group.set().0).collect();
    assert_eq!(sets, [1, 1, 2, 2]);
}

#[test]
fn a_lost_group_does_not_hold_up_the_drain_of_its_new_home() {
    let mut world = pool(5);
    create(&mut world, "scratch", Some(1)).unwrap();
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 45);
    let map = world.map();
    let (lost, _) = map.groups().find(|(_, view)| view.primary.node == NodeId(2)).unwrap();
    let drained = map.homes_of(lost)[0].0;
    assert_ne!(drained, NodeId(2));
    place(&mut world, drained.0, StoragePlace::Draining).unwrap();
    work(&mut world, 25);
    let map = world.map();
    assert!(map.groups().all(|(group, _)| map.homes_of(group).iter().all(|place| place.0 != drained)));
    assert!(map.homes_of(lost).iter().any(|place| place.0 == NodeId(2)), "its only replica is kept");
    world.check();
}

#[test]
fn a_fence_waits_only_for_the_groups_of_its_volume() {
    let mut world = World::new(3, 12, |config| config.groups = 2).when_formed();
    create(&mut world, "large", None).unwrap();
    let map = world.map();
    let in_main: BTreeSet<u64> = map.views[..2].iter().flat_map(|view| view.members()).map(|at| at.node.0).collect();
    let other = (1..=12).find(|node| !in_main.contains(node)).unwrap();
    let sessions = ["main", "large"].map(|volume| mount(&mut world, volume).0);
    world.storage.get_mut(&other).unwrap().deaf = true;
    let asked = sessions.map(|session| super::fences::begin_fence(&mut world, session));
    world.run(30);
    let answers = asked.map(|asked| world.take(asked).map(|answer| answer.result));
    assert!(matches!(answers, [Some(Ok(Response::Fenced { .. })), None]), "{answers:?}");
}
