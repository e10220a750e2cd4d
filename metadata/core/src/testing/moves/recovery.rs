//! A move whose target fills or fails, and what a move leaves for a metadata restore.

use super::*;
use crate::testing::{RESERVE, deleted, schedules};
use holdfast_wire::evidence::Risk;
use holdfast_wire::inventory::KnownFamilies;
use holdfast_wire::scheduler::{Target, Task};
use std::time::Duration;

const SECOND: u64 = ticks(Duration::from_secs(1));

/// Moves `main` with its snapshots.
fn move_main(world: &mut World) {
    let own = begin(world, "main", replicas(2)).unwrap().unwrap();
    for snapshot in snapshots(world) {
        copy_snapshot(world, &own, snapshot.id);
    }
    let last = pass(world, &own);
    assert!(switch(world, &own, last));
}

/// Gives `main` some data, and deletes another volume that has some too.
fn with_deleted_neighbour() -> World {
    let mut world = World::formed(1, 3);
    deleted::fill_and_delete(&mut world, 1 << 40);
    deleted::undelete(&mut world, 1, "main").unwrap();
    let (limits, open, labels) = Default::default();
    world.admin(Request::CreateVolume { name: "oops".into(), limits, open, labels }).unwrap();
    let (session, _) = mount(&mut world, "oops");
    deleted::fill_and_delete_mounted(&mut world, session, "oops", 1 << 30);
    world
}

fn deleted_names(world: &mut World) -> Vec<String> {
    deleted::listed(world).into_iter().map(|volume| volume.record.name).collect()
}

fn set_room(world: &mut World, bytes: u64) {
    world.storage.get_mut(&2).unwrap().free = RESERVE + bytes;
}

fn schedule_metadata_backups(world: &mut World) {
    let target = Some(Target { url: "/backups".into(), ..Target::default() });
    let rules = Some("daily=7".into());
    for request in [
        ScheduleRequest::SetTarget { name: "disk".into(), target },
        ScheduleRequest::SetTargetTask { name: "disk".into(), task: Task::MetadataBackup, rules },
    ] {
        world.admin(Request::Schedule(Box::new(request))).unwrap();
    }
    assert_eq!(schedules::jobs(world).len(), 1);
}

#[test]
fn a_backup_from_before_a_move_restores_the_volume_and_its_snapshots_whatever_the_retention() {
    let mut world = World::formed(1, 3);
    world.admin(Request::SetRetention { seconds: 0 }).unwrap();
    write(&mut world, "main", None, "old");
    let snapshot = take(&mut world, MAIN, &[]).unwrap();
    let backup = restore::backup(&world, 1);
    move_main(&mut world);
    world.run(3 * SECOND);
    let list = SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) };
    assert!(matches!(ask(&mut world, list), Ok(Response::Snapshots(all)) if all.len() == 1));

    let mut plan = restore::plan();
    let families = cluster(&world).families.all().map(|family| (family.id, family.clone())).collect();
    plan.families = KnownFamilies { version: cluster(&world).version(), families };
    let mut restored = restore::restored(&backup, &plan, &world);
    assert!(holds(&mut restored, "main", "old") && holds(&mut restored, &snapshot.full_name(), "old"));

    world.admin(Request::PurgeVolume { volume: MAIN }).unwrap();
    assert_eq!((cluster(&world).families.get(MAIN), cluster(&world).families.snapshots().len()), (None, 1));
    world.check();
}

#[test]
fn the_old_volume_outlasts_its_retention_until_a_backup_that_began_after_the_move_has_succeeded() {
    let mut world = with_deleted_neighbour();
    schedule_metadata_backups(&mut world);
    move_main(&mut world);
    assert_eq!(schedules::work(&mut world), 1, "this one began before the move");
    let purgeable = |world: &World| {
        let rows = crate::cluster::deleted::retired::purgeable(cluster(world));
        rows.map(|row| row.entry.record.name.clone()).collect::<Vec<_>>()
    };
    world.run(15 * SECOND);
    assert_eq!(purgeable(&world), ["oops"]);
    assert_eq!(schedules::work(&mut world), 1, "the move has made another one due");
    assert_eq!(purgeable(&world), ["main.before-move", "oops"]);
    set_room(&mut world, 0);
    world.run(15 * SECOND);
    assert_eq!(deleted_names(&mut world), ["main.before-move", "oops"], "a full pool purges neither");
    assert_eq!(schedules::work(&mut world), 0);
}

#[test]
fn a_pool_that_fills_loses_the_copy_and_nothing_else() {
    let mut world = with_deleted_neighbour();
    let own = begin(&mut world, "main", replicas(2)).unwrap().unwrap();
    let last = pass(&mut world, &own);
    let request = switch_request(&mut world, &own, last);
    world.run(SECOND);
    set_room(&mut world, 0);
    assert!(!matches!(change(&mut world, &own, request), Ok(Response::Volume(_))));
    world.until("the copy is gone", |world| !cluster(world).volumes.contains_key(&own.copy.id));
    // Heartbeats show its space only later.
    world.run(SECOND);
    refuses(begin(&mut world, "main", replicas(2)), "pool default is short of space");
    set_room(&mut world, 1 << 35);
    world.run(10 * SECOND);
    assert_eq!(deleted_names(&mut world), ["oops"]);
    let causes: Vec<_> = world.recorded("volume_move_cancelled").into_iter().map(|event| event.cause).collect();
    assert_eq!(causes, ["pool default is short of space"]);
    world.check();
}

#[test]
fn a_dead_target_gets_no_switch_and_keeps_no_volume_closed_and_its_loss_cancels_the_move() {
    let mut world = World::formed(1, 3);
    write(&mut world, "main", None, "old");
    let own = begin(&mut world, "main", replicas(1)).unwrap().unwrap();
    let last = pass(&mut world, &own);
    renew(&mut world, &own, Activity::Ready);
    world.storage.get_mut(&2).unwrap().alive = false;
    assert!(!switch(&mut world, &own, last));
    renew(&mut world, &own, Activity::Ready);
    assert_eq!(listed(&mut world)[0].activity, Activity::Copying);
    assert!(holds(&mut world, "main", "old"));
    let finding = world.finding("volume_moving").unwrap();
    assert!(finding.summary.contains("take no writes") && finding.action.ends_with("--cancel main"), "{finding:?}");

    // It returns with a disk that has no history.
    let node = world.storage.get_mut(&2).unwrap();
    (node.alive, node.incarnation, node.holds) = (true, 0, Some(0));
    world.run(15 * SECOND);
    world.admin(Request::RecoverGroups { risk: Risk::DataLoss }).unwrap();
    assert_eq!(listed(&mut world), []);
}

#[test]
fn a_target_shard_without_a_leader_keeps_no_volume_closed() {
    let mut world = World::sharded(2, |_| {});
    let own = begin(&mut world, "main", Destination { shard: Some(TWO), ..replicas(3) }).unwrap().unwrap();
    let servers: Vec<u64> = cluster(&world).servers_of(TWO).map(|(id, _)| id.0).collect();
    for id in servers {
        world.crash(id, 1);
    }
    world.run(10 * SECOND);
    renew(&mut world, &own, Activity::Ready);
    assert_eq!(listed(&mut world)[0].activity, Activity::Copying);
}
