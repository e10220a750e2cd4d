//! Tests that a tick, a mount and an unmount do no work for the volumes that they do not concern.

use super::World;
use super::snapshots::{admin, finish, mount, new_snapshot, unmount};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::volume::{Labels, Limits};

/// The rows that a mount and its unmount add to a server's idle scans, and the rows of those idle scans.
fn scans_beside(volumes: usize) -> (u64, u64) {
    let mut world = World::formed(1, 3);
    for name in (0..volumes).map(|number| format!("other-{number}")) {
        let (limits, open) = Default::default();
        let create = Request::CreateVolume { name: name.clone(), limits, open, labels: Labels::new() };
        let Ok(Response::Volume(record)) = admin(&mut world, create) else { panic!("no volume") };
        admin(&mut world, Request::LimitVolume { name, limits: Limits { bytes: None, inodes: Some(9) } }).unwrap();
        let new = new_snapshot(&mut world, record.id, "first");
        finish(&mut world, &new, None).unwrap();
    }
    world.run(200);
    let mut rows_in_ten_seconds = |act: fn(&mut World)| {
        let (began, before) = (world.now, world.core(1).rows_visited());
        act(&mut world);
        world.until("the time is over", |world| world.now.since(began).as_secs() >= 10);
        world.core(1).rows_visited() - before
    };
    let idle = rows_in_ten_seconds(|_| {});
    let busy = rows_in_ten_seconds(|world| {
        let (session, _) = mount(world, "main");
        world.run(2);
        unmount(world, session);
    });
    (busy - idle, idle)
}

#[test]
fn limited_volumes_and_families_cost_a_tick_and_a_mount_nothing() {
    let ((few_mount, few_idle), (many_mount, many_idle)) = (scans_beside(2), scans_beside(12));
    assert_eq!(many_mount, few_mount);
    // The health check reads each volume a few times a second. There are 200 ticks.
    assert!(many_idle - few_idle <= 10 * 100, "{few_idle} rows, and {many_idle} beside ten more volumes");
}
