//! What one volume's load does to another's, in simulated time. With `--nocapture`, the tests print their figures: see
//! benches/README.md.

mod bench;
mod load;

use self::bench::{Bench, Device, Shape};
use self::load::Load;
use crate::api::Limits;
use std::time::Duration;

const NVME: Device = Device { name: "NVMe", bytes_per_second: 2_000_000_000, sync: Duration::from_micros(200) };
const SSD: Device = Device { name: "SATA SSD", bytes_per_second: 500_000_000, sync: Duration::from_millis(1) };
const CLOUD: Device = Device { name: "cloud volume", bytes_per_second: 125_000_000, sync: Duration::from_millis(1) };
const HDD: Device = Device { name: "rotating", bytes_per_second: 150_000_000, sync: Duration::from_millis(8) };

fn three_nodes(device: Device) -> Shape {
    Shape { device, nodes: 3, groups: 256, slices: 1, limits: Limits::default() }
}

/// Long enough for some 400 appends.
fn measured(shape: &Shape) -> Duration {
    (shape.device.sync * 2 + Duration::from_millis(2)) * 400
}

fn run(shape: &Shape, loads: Vec<Load>) -> Vec<Load> {
    Bench::measure(shape, loads, measured(shape) / 4, measured(shape))
}

fn megabytes_per_second(shape: &Shape, loads: &[Load]) -> f64 {
    loads.iter().map(Load::done_bytes).sum::<usize>() as f64 / 1e6 / measured(shape).as_secs_f64()
}

/// Asserts the bound on a database's appends, and returns its neighbours.
fn keep_appends_fast(shape: &Shape, what: &str, neighbours: Vec<Load>) -> Vec<Load> {
    let quiet = run(shape, vec![Load::appends(1)])[0].p99();
    let mut loads = run(shape, [Load::appends(1)].into_iter().chain(neighbours).collect());
    let database = loads.remove(0);
    let Shape { device, nodes, groups, slices, .. } = shape;
    let done = loads.iter().map(Load::done).sum::<usize>() as f64 / measured(shape).as_secs_f64();
    let figures = format!(
        "{}, {nodes} nodes, {groups} groups, {slices} slices: p99 {quiet:.2?} quiet, {:.2?} beside {what} ({:.0} MB/s, \
         {done:.0} requests/s)",
        device.name,
        database.p99(),
        megabytes_per_second(shape, &loads),
    );
    println!("{figures}");
    // Only large writes are stored in quanta, which may cost the appends 5 ms.
    let has_quanta = loads.iter().any(|load| load.done_bytes() > 0);
    let bound = if has_quanta { (3 * quiet).max(quiet + Duration::from_millis(5)) } else { 3 * quiet };
    assert!(database.p99() <= bound && database.refused() == 0, "{figures}");
    assert!(done > 0.0, "the neighbour starves: {figures}");
    loads
}

#[test]
fn a_flood_gets_half_of_the_disk_beside_synced_appends_unless_it_rotates() {
    // A rotating disk needs two syncs for each quantum, whose data may take only as long as one.
    for (device, least) in [(NVME, 0.5), (SSD, 0.5), (CLOUD, 0.5), (HDD, 0.25)] {
        let shape = three_nodes(device);
        let flood = keep_appends_fast(&shape, "a flood", vec![Load::flood(2)]);
        let share = megabytes_per_second(&shape, &flood) * 1e6 / shape.device.bytes_per_second as f64;
        assert!(share >= least && flood[0].refused() == 0, "the flood gets {share} of the bandwidth, or is refused");
    }
}

#[test]
fn the_bound_holds_beside_writes_that_pass_through_the_journal() {
    for bytes in [16 << 10, 256 << 10] {
        let flood = Load::writes(2, bytes, 64, Duration::ZERO);
        keep_appends_fast(&three_nodes(SSD), &format!("writes of {bytes} bytes"), vec![flood]);
    }
}

#[test]
fn purges_leave_synced_appends_within_three_times_their_quiet_p99() {
    for shape in [NVME, SSD, HDD].map(three_nodes) {
        keep_appends_fast(&shape, "purges", vec![Load::purges(2)]);
    }
}

#[test]
fn the_bound_holds_for_other_slices_for_primaries_on_other_nodes_and_within_one_group() {
    let ssd = three_nodes(SSD);
    for shape in [Shape { slices: 4, ..ssd.clone() }, Shape { nodes: 9, ..ssd.clone() }, Shape { groups: 1, ..ssd }] {
        keep_appends_fast(&shape, "a flood", vec![Load::flood(2)]);
    }
}

#[test]
fn the_bound_holds_beside_four_volumes_that_share_the_rest_evenly() {
    let floods = keep_appends_fast(&three_nodes(SSD), "four floods", [2, 3, 4, 5].map(Load::flood).into());
    let done: Vec<usize> = floods.iter().map(Load::done).collect();
    assert!(done.iter().all(|one| 8 * one > done.iter().sum()), "{done:?}");
}

#[test]
fn a_flood_that_fills_the_queues_leaves_room_for_another_volume() {
    let few_bytes = Limits { node_bytes: 8 << 20, ..Limits::default() };
    let few_requests = Limits { waiting_requests: 16, ..Limits::default() };
    for limits in [few_bytes, few_requests] {
        let shape = Shape { limits, groups: 1, ..three_nodes(SSD) };
        let floods = keep_appends_fast(&shape, "two mounts", vec![Load::flood(2), Load::flood(2)]);
        assert!(floods.iter().any(|flood| flood.refused() > 0), "the queues were never full");
    }
}

#[test]
fn a_volume_that_is_alone_or_beside_a_trickle_keeps_the_disk() {
    let shape = three_nodes(SSD);
    let long = Duration::from_secs(4);
    let share = |loads| Bench::measure(&shape, loads, long / 4, long)[0].done_bytes() as f64 / 4.0 / 5e8;
    let alone = share(vec![Load::flood(1)]);
    let with_own_appends = share(vec![Load::flood(1), Load::appends(1)]);
    let beside_trickle = share(vec![Load::flood(1), Load::writes(2, 4096, 1, Duration::from_secs(1))]);
    println!(
        "a flood's share: {alone:.2} alone, {with_own_appends:.2} with its own appends, {beside_trickle:.2} beside one a second"
    );
    assert!(alone > 0.85 && with_own_appends > 0.95 * alone && beside_trickle > 0.85 * alone);
}

#[test]
fn two_floods_share_evenly_and_use_the_disk() {
    for shape in [SSD, HDD].map(three_nodes) {
        let alone = megabytes_per_second(&shape, &run(&shape, vec![Load::flood(1)]));
        let loads = run(&shape, [1, 2, 2, 2, 2].map(Load::flood).into());
        let [one, four] = [&loads[..1], &loads[1..]].map(|mounts| megabytes_per_second(&shape, mounts));
        let figures =
            format!("{}: {alone:.0} MB/s alone, {one:.0} with one mount beside {four:.0} with four", shape.device.name);
        println!("{figures}");
        assert!(four < 1.5 * one && one < 1.5 * four && one + four > 0.85 * alone, "{figures}");
    }
}
