//! Tests of storage pools: each is placed, measured and repaired by itself, and no replica leaves its own.

use super::deleted::{fill_and_delete_mounted, listed};
use super::rebuild::{place, work};
use super::sets::{REMOVED, health, purge, usage};
use super::snapshots::{admin, ask, finish, mount, new_snapshot, unmount};
use super::{RESERVE, Storage, World, restore};
use holdfast_types::{DiskId, NodeId, PoolId};
use holdfast_wire::admin::{HeldByNode, StoragePlace};
use holdfast_wire::health::{Finding, Severity};
use holdfast_wire::metadata::{MetadataError, Request, Response, create_volume};
use holdfast_wire::pools::{Placement, Pools, pool_label};
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::volume::{Labels, VolumeRecord};
use std::collections::BTreeSet;
use std::time::Duration;

const GIB: u64 = 1 << 30;

/// A cluster whose nodes name these pools, in the order of their ids. An empty name is none.
fn start(pools: &[&str]) -> World {
    let mut world = World::new(1, pools.len() as u64, |config| config.out_after = Duration::from_secs(20));
    (1..).zip(pools).for_each(|(node, pool)| configure(&mut world, node, pool));
    world
}

fn formed(pools: &[&str]) -> World {
    let mut world = start(pools).when_formed();
    work(&mut world, 11);
    world
}

/// Sets the pool of a node's first disk, and adds the node if it is new.
fn configure(world: &mut World, node: u64, pool: &str) {
    let label = (!pool.is_empty()).then(|| pool_label(DiskId(0), pool));
    world.storage.entry(node).or_insert_with(Storage::new).labels = label.into_iter().collect();
}

fn create(world: &mut World, name: &str, pool: &str, replicas: Option<u32>) -> Result<VolumeRecord, MetadataError> {
    let placement = Placement { pool: Some(pool.into()), replicas };
    match admin(world, create_volume(name.into(), Default::default(), Default::default(), Labels::new(), &placement))? {
        Response::Volume(record) => Ok(record),
        other => panic!("no volume: {other:?}"),
    }
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T, MetadataError>, words: &str) {
    let error = result.expect_err(words);
    assert!(matches!(error, MetadataError::Invalid { .. }) && error.to_string().contains(words), "{error}");
}

/// The disks with a current or former home in a pool.
fn disks(world: &World, pool: u32) -> BTreeSet<(u64, u32)> {
    let map = world.map();
    let groups = map.groups().filter(|(group, _)| group.set().pool() == PoolId(pool));
    groups.flat_map(|(group, _)| map.homes_of(group)).map(|(node, disk)| (node.0, disk.0)).collect()
}

/// Their nodes.
fn nodes(world: &World, pool: u32) -> Vec<u64> {
    disks(world, pool).into_iter().map(|(node, _)| node).collect()
}

fn pools(world: &mut World) -> Pools {
    let Ok(Response::StatusV2(status)) = admin(world, Request::StatusV2) else { panic!("no status") };
    status.pools()
}

fn names(world: &mut World) -> Vec<String> {
    pools(world).0.into_iter().map(|pool| pool.name).collect()
}

fn findings(world: &mut World, code: &str) -> Vec<Finding> {
    health(world).findings.into_iter().filter(|finding| finding.code == code).collect()
}

#[test]
fn a_volume_lies_in_its_pool_and_sees_only_its_space() {
    let mut world = formed(&["", "", "", "hdd", "hdd", "hdd", "hdd"]);
    assert_refused(create(&mut world, "v", "ssd", None), "there is no pool ssd; the pools are: default, hdd");
    assert_refused(create(&mut world, "v", "H D", None), "is not a pool's name");
    assert_refused(create(&mut world, "v", "hdd", Some(5)), "and 4 are in use in pool hdd");
    assert_refused(create(&mut world, "v", "default", Some(4)), "and 3 are in use in pool default");
    let cold = create(&mut world, "cold", "hdd", None).unwrap();
    assert_eq!((cold.pool(), cold.replicas()), (PoolId(1), Some(3)));
    work(&mut world, 3);
    assert_eq!((nodes(&world, 0), nodes(&world, 1)), (vec![1, 2, 3], vec![4, 5, 6, 7]));
    let sizes = ["main", "cold"].map(|name| {
        let (session, _) = mount(&mut world, name);
        usage(&mut world, session).bytes_max
    });
    assert_eq!(sizes, [1 << 40, (4 << 40) / 3]);
    assert!(pools(&mut world).0.iter().map(|pool| pool.space.unwrap().total).eq(sizes));
    world.crash(1, 1);
    world.start(1);
    assert_eq!(names(&mut world), ["default", "hdd"]);
    world.check();
}

#[test]
fn a_disk_is_slow_only_beside_those_of_its_pool() {
    let mut world = formed(&["", "", "", "", "hdd", "hdd", "hdd"]);
    create(&mut world, "cold", "hdd", None).unwrap();
    (5..=7).for_each(|node| world.storage.get_mut(&node).unwrap().write_us = 60_000);
    work(&mut world, 10);
    assert_eq!(findings(&mut world, "disk_slow"), []);
    // Each pool can do without one node.
    world.storage.get_mut(&1).unwrap().write_us = 60_000;
    world.storage.get_mut(&7).unwrap().write_us = 600_000;
    work(&mut world, 10);
    let members: BTreeSet<u64> = world.map().groups().flat_map(|(_, view)| view.members()).map(|m| m.node.0).collect();
    assert_eq!(members, [2, 3, 4, 5, 6].into());
}

#[test]
fn rebuilds_and_drains_stay_in_their_pool() {
    let mut world = formed(&["", "", "", "", "hdd", "hdd", "hdd", "hdd"]);
    create(&mut world, "cold", "hdd", None).unwrap();
    place(&mut world, 8, StoragePlace::Draining).unwrap();
    assert_refused(place(&mut world, 7, REMOVED), "2 storage nodes would be left in pool hdd for 3 replicas");
    work(&mut world, 10);
    assert_eq!((nodes(&world, 0), nodes(&world, 1)), (vec![1, 2, 3, 4], vec![5, 6, 7]));
    // More than half of the cluster is down, but only a quarter of the default pool.
    for node in [1, 5, 6, 7] {
        world.storage.get_mut(&node).unwrap().alive = false;
    }
    work(&mut world, 35);
    assert_eq!((nodes(&world, 0), nodes(&world, 1)), (vec![2, 3, 4], vec![5, 6, 7]));
    assert!(findings(&mut world, "volume_blocked")[0].summary.contains("pool=hdd replicas=3"));
    assert_eq!(findings(&mut world, "groups_blocked"), []);
    world.check();
}

#[test]
fn a_node_serves_two_pools_with_one_disk_each() {
    let mut world = start(&["", "", ""]);
    for node in world.storage.values_mut() {
        (node.has_two_disks, node.labels) = (true, vec![pool_label(DiskId(1), "hdd")]);
    }
    let mut world = world.when_formed();
    create(&mut world, "cold", "hdd", None).unwrap();
    configure(&mut world, 4, "");
    work(&mut world, 15);
    assert_eq!(disks(&world, 0), [(1, 0), (2, 0), (3, 0), (4, 0)].into());
    assert_eq!(disks(&world, 1), [(1, 1), (2, 1), (3, 1)].into());
    assert_refused(place(&mut world, 1, StoragePlace::Draining), "in pool hdd");
    world.check();
}

#[test]
fn a_disk_changes_its_pool_only_once_it_is_empty() {
    let mut world = formed(&["", "", ""]);
    configure(&mut world, 3, "hdd");
    work(&mut world, 5);
    let waiting = findings(&mut world, "disk_changing_pool");
    assert!(waiting[0].severity == Severity::Warning && waiting[0].summary.contains("1 more nodes"), "{waiting:?}");
    assert_refused(create(&mut world, "cold", "hdd", Some(1)), "still hold groups of another pool");
    assert_eq!((nodes(&world, 0), world.status().rebuild.copies_left()), (vec![1, 2, 3], 0));
    configure(&mut world, 4, "");
    work(&mut world, 2);
    assert_refused(place(&mut world, 1, StoragePlace::Draining), "2 storage nodes would be left");
    let (fewest, _) = work(&mut world, 20);
    create(&mut world, "cold", "hdd", Some(1)).unwrap();
    assert_eq!((nodes(&world, 0), nodes(&world, 1), fewest), (vec![1, 2, 4], vec![3], 3));
    // A configuration that loses the key must not mix the pools.
    configure(&mut world, 3, "");
    work(&mut world, 15);
    assert_eq!((nodes(&world, 0), nodes(&world, 1)), (vec![1, 2, 4], vec![3]));
    world.check();
}

#[test]
fn a_disk_that_changes_its_pool_does_not_keep_a_dead_node_from_being_removed() {
    let mut world = formed(&["", "", "", ""]);
    world.storage.get_mut(&4).unwrap().alive = false;
    configure(&mut world, 3, "hdd");
    work(&mut world, 5);
    place(&mut world, 4, StoragePlace::Leaving { successor: None }).unwrap();
    work(&mut world, 20);
    assert_eq!(nodes(&world, 0), [1, 2, 3]);
    world.check();
}

#[test]
fn a_drain_that_waits_does_not_keep_a_dead_node_from_being_replaced() {
    let mut world = formed(&["", "", ""]);
    configure(&mut world, 4, "");
    work(&mut world, 1);
    place(&mut world, 3, StoragePlace::Draining).unwrap();
    configure(&mut world, 4, "hdd");
    world.storage.get_mut(&2).unwrap().alive = false;
    work(&mut world, 5);
    assert_refused(place(&mut world, 2, REMOVED), "2 storage nodes would be left");
    place(&mut world, 2, StoragePlace::Leaving { successor: Some(NodeId(5)) }).unwrap();
    configure(&mut world, 5, "");
    work(&mut world, 30);
    assert_eq!((world.status().groups_degraded, nodes(&world, 0)), (0, vec![1, 3, 5]));
    world.check();
}

#[test]
fn the_status_names_what_a_stuck_rebuild_waits_for() {
    let mut world = formed(&["", "", "", "hdd", "hdd", "hdd"]);
    create(&mut world, "cold", "hdd", None).unwrap();
    configure(&mut world, 7, "hdd");
    world.storage.get_mut(&7).unwrap().free = 2 * RESERVE;
    work(&mut world, 15);
    place(&mut world, 4, StoragePlace::Draining).unwrap();
    work(&mut world, 3);
    let summary = findings(&mut world, "node_draining").remove(0).summary;
    assert!(summary.ends_with("which wait for another node in pool hdd"), "{summary}");
    assert_eq!(
        findings(&mut world, "rebuilding").remove(0).action,
        "Some have no disk to go to. Add a storage node in pool hdd, or undo a drain, or free those disks of other data \
         that are too full: disk 0 of storage node 7."
    );
    world.storage.get_mut(&7).unwrap().free = Storage::new().free;
    work(&mut world, 20);
    assert_eq!((nodes(&world, 1), findings(&mut world, "rebuilding")), (vec![5, 6, 7], vec![]));
    assert!(findings(&mut world, "node_draining")[0].summary.ends_with("it holds no data"));
}

#[test]
fn a_cluster_whose_disks_all_name_a_pool_forms_in_the_largest() {
    let mut world = start(&["hdd", "nvme", "nvme"]);
    world.run(100);
    let unformed = findings(&mut world, "pool_not_formed");
    assert!(unformed[0].summary.ends_with("3 storage nodes in pool nvme, and it has 2"), "{unformed:?}");
    configure(&mut world, 4, "nvme");
    world.run(100);
    assert_eq!((names(&mut world), nodes(&world, 0)), (vec!["nvme".into(), "hdd".into()], vec![2, 3, 4]));
    assert_eq!(create(&mut world, "fast", "nvme", None).unwrap().pool(), PoolId::DEFAULT);
    (2..=4).for_each(|node| configure(&mut world, node, "flash"));
    work(&mut world, 3);
    assert_eq!(names(&mut world), ["flash", "hdd"]);
    assert_eq!(findings(&mut world, "disk_changing_pool"), []);
    world.check();
}

#[test]
fn a_full_pool_names_the_space_of_its_own_deleted_volumes_and_how_to_free_it() {
    let mut world = formed(&["", "", "", "hdd"]);
    create(&mut world, "cold", "hdd", Some(1)).unwrap();
    create(&mut world, "kept", "hdd", Some(1)).unwrap();
    for name in ["main", "cold"] {
        let (session, _) = mount(&mut world, name);
        fill_and_delete_mounted(&mut world, session, name, 30 * GIB);
    }
    for (room, code) in [(10 * GIB, "pool_nearly_full"), (0, "pool_full")] {
        world.storage.get_mut(&4).unwrap().free = RESERVE + room;
        work(&mut world, 15);
        let found = findings(&mut world, code);
        assert!(found.iter().map(|finding| &finding.subject).eq(["pool hdd"]), "{found:?}");
        assert!(["hold 30.0 GiB", "volume purge"].iter().all(|words| found[0].action.contains(words)), "{found:?}");
    }
    assert!(listed(&mut world).iter().map(|volume| &volume.record.name).eq(["main", "cold"]));
    let (session, _) = mount(&mut world, "kept");
    assert_eq!(usage(&mut world, session).bytes_available, 0);
}

#[test]
fn a_pool_without_volumes_can_lose_all_its_nodes_and_frees_its_number() {
    let mut world = formed(&["", "", "", "hdd", "hdd"]);
    let cold = create(&mut world, "cold", "hdd", Some(2)).unwrap();
    let (session, _) = mount(&mut world, "cold");
    unmount(&mut world, session);
    let before = restore::backup(&world, 1);
    purge(&mut world, &cold);
    world.storage.get_mut(&5).unwrap().alive = false;
    [4, 5].iter().for_each(|node| drop(place(&mut world, *node, REMOVED).unwrap()));
    work(&mut world, 10);
    assert_eq!((world.status().storage_gone, names(&mut world)), (vec![NodeId(4), NodeId(5)], vec!["default".into()]));
    assert_eq!(health(&mut world).findings.iter().find(|finding| finding.severity > Severity::Notice), None);
    world.storage.retain(|node, _| *node <= 3);
    world.check();

    let mut plan = restore::plan();
    plan.held.insert(NodeId(1), HeldByNode { map: world.map(), groups: Vec::new() });
    assert_eq!(restore::survey(&before).plan(&plan).unwrap().outcome().gone, ["cold"]);
    let mut restored = restore::restored(&before, &plan, &world);
    restored.until("its purge needs no disk", |world| world.core(1).cluster.machine.volumes.get(&cold.id).is_none());
    assert_eq!(health(&mut restored).findings.iter().find(|finding| finding.severity > Severity::Warning), None);
    restored.check();

    (6..=7).for_each(|node| configure(&mut world, node, "ssd"));
    work(&mut world, 2);
    assert_eq!(create(&mut world, "warm", "ssd", Some(2)).unwrap().pool(), cold.pool());
    assert_eq!(nodes(&world, 1), [6, 7]);
    world.check();
}

#[test]
fn a_restore_leaves_nothing_of_a_family_whose_pool_was_given_up() {
    let mut world = formed(&["", "", "", "hdd"]);
    let cold = create(&mut world, "cold", "hdd", Some(1)).unwrap();
    let (session, _) = mount(&mut world, "cold");
    unmount(&mut world, session);
    let new = new_snapshot(&mut world, cold.id, "s");
    let snapshot = finish(&mut world, &new, None).unwrap().id;
    let before = restore::backup(&world, 1);
    ask(&mut world, SnapshotRequest::Delete { snapshot }).unwrap();
    purge(&mut world, &cold);
    place(&mut world, 4, REMOVED).unwrap();
    work(&mut world, 10);
    world.storage.remove(&4);

    // The nodes report no families, so only the dormant set shows that the snapshot is gone.
    let mut plan = restore::plan();
    plan.held.insert(NodeId(1), HeldByNode { map: world.map(), groups: Vec::new() });
    assert_eq!(restore::survey(&before).plan(&plan).unwrap().outcome().gone, ["cold", "cold@s"]);
    let mut restored = restore::restored(&before, &plan, &world);
    restored.until("both shards forget the family", |world| {
        let core = world.core(1);
        core.cluster.machine.families.get(cold.id).is_none() && !core.volumes.machine.families().contains_key(&cold.id)
    });
    restored.check();
}

#[test]
fn the_sixteenth_pool_with_volumes_is_refused() {
    let names: Vec<String> = (1..=16).map(|number| format!("p{number}")).collect();
    let all: Vec<&str> = ["", "", ""].into_iter().chain(names.iter().map(String::as_str)).collect();
    let mut world = start(&all).when_formed();
    for name in &names[..15] {
        assert!(create(&mut world, name, name, Some(1)).unwrap().id.0 < 1 << 53);
    }
    assert_refused(create(&mut world, "more", "p16", Some(1)), "15 pools beside the default pool");
    assert_eq!(nodes(&world, 15), [18]);
    world.check();
}

#[test]
fn a_restore_keeps_a_pool_that_is_newer_than_its_backup() {
    let mut world = formed(&["", "", "", "hdd", "ssd"]);
    create(&mut world, "cold", "hdd", Some(1)).unwrap();
    mount(&mut world, "cold");
    let before = restore::backup(&world, 1);
    create(&mut world, "warm", "ssd", Some(1)).unwrap();
    let mut plan = restore::plan();
    plan.held.insert(NodeId(1), HeldByNode { map: world.map(), groups: Vec::new() });
    let mut restored = restore::restored(&before, &plan, &world);
    work(&mut restored, 15);
    assert_eq!(names(&mut restored), ["default", "hdd", "ssd"]);
    assert_eq!(create(&mut restored, "warm", "ssd", Some(1)).unwrap().pool(), PoolId(2));
    assert_eq!([0, 1, 2].map(|pool| nodes(&restored, pool)), [vec![1, 2, 3], vec![4], vec![5]]);
    restored.check();
}
