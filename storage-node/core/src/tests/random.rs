//! Seeded random faults, then healing. Every member must then hold everything that was acknowledged.

use super::world::World;
use crate::api::Input;
use holdfast_types::{GroupId, InjectedBug, InjectedBugs, NodeId};
use holdfast_wire::map::View;

/// One world with three clients and some twenty faults. Panics on a broken promise; the seed replays it.
fn world(seed: u64, bugs: InjectedBugs) -> World {
    with_faults(seed, World::new(seed, 4, 4, 3, bugs))
}

fn with_faults(seed: u64, mut world: World) -> World {
    for _ in 0..3 {
        let client = world.client(8);
        world.clients[client].writes_long = world.has_neighbour;
    }
    world.run(300);
    for _ in 0..20 {
        fault(&mut world);
        if rot(&mut world, (seed % 4) as usize) {
            // A damaged block has one replica less. Repair it first: losing the others too is beyond the fault model.
            for node in 0..4 {
                world.step(node, Input::ScrubNow);
            }
            for _ in 0..100 {
                world.run(if damage(&world) > 0 { 50 } else { 0 });
            }
        }
        let pause = world.prng.between(50, 2500);
        world.run(pause);
    }
    world.settle();
    for node in 0..world.nodes.len() {
        world.step(node, Input::ScrubNow);
    }
    world.until("all damage is put right", 60_000, |w| damage(w) == 0);
    world.check_replicas();
    world
}

/// Damages blocks of a fully replicated group, always on the same node. Returns whether it damaged any.
fn rot(world: &mut World, node: usize) -> bool {
    let me = NodeId(node as u64 + 1);
    let whole = |view: &View| view.in_sync.len() == 3 && view.in_sync.iter().any(|member| member.node == me);
    let group = GroupId(world.prng.below(4) as u32);
    // The other replicas must be available now: a hung or partitioned one may be lost before the repair.
    let hampered = !world.cut.is_empty() || world.nodes.iter().any(|node| node.disk_hangs);
    if hampered || !world.is_up(node) || !world.authority.map.view(group).is_some_and(whole) {
        return false;
    }
    let before = world.rotten;
    let chunks: Vec<_> = world.nodes[node].store.chunks(group).into_iter().collect();
    for (chunk, content) in chunks {
        if world.prng.chance(1, 3) {
            let block = world.prng.below(content.len().div_ceil(4096) as u64) as u32;
            world.nodes[node].store.damaged.insert((group, chunk, block));
            world.rotten += 1;
        }
    }
    world.rotten > before
}

/// Damaged blocks of members in sync.
fn damage(world: &World) -> usize {
    let of = |(group, view): (usize, &View)| -> usize {
        let stores = view.in_sync.iter().map(|member| &world.nodes[member.node.0 as usize - 1].store);
        stores.map(|store| store.damaged.iter().filter(|damaged| damaged.0.0 as usize == group).count()).sum()
    };
    world.authority.map.views.iter().enumerate().map(of).sum()
}

fn fault(world: &mut World) {
    let nodes = world.nodes.len();
    let node = world.prng.below(nodes as u64) as usize;
    let other = (node + 1 + world.prng.below(nodes as u64 - 1) as usize) % nodes;
    match world.prng.below(16) {
        0..=1 => world.crash(node),
        2..=4 => {
            if let Some(down) = (0..nodes).find(|n| !world.is_up(*n)) {
                world.start(down);
            }
        }
        5 => {
            // Reboot within one heartbeat.
            world.crash(node);
            let pause = world.prng.below(200);
            world.run(pause);
            if !world.is_up(node) {
                world.start(node);
            }
        }
        6 => {
            for node in 0..nodes {
                world.crash(node);
            }
            for node in 0..nodes {
                let pause = world.prng.below(1500);
                world.run(pause);
                world.start(node);
            }
        }
        7..=8 => world.cut(node, other),
        9 => world.cut.clear(),
        10 => {
            world.disconnect((node, other));
            world.disconnect((other, node));
        }
        11 => drop(world.unled.insert(node)),
        12 => {
            world.unled.clear();
            world.lose_view_answers = world.prng.chance(1, 2);
        }
        13 => {
            let client = world.prng.below(world.clients.len() as u64) as usize;
            world.fence(client);
        }
        14 => world.nodes[node].store.no_space = 3,
        _ => {
            world.nodes[node].disk_hangs = !world.nodes[node].disk_hangs;
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let a = world(1, InjectedBugs::default());
    let b = world(1, InjectedBugs::default());
    assert_eq!((a.trace, a.acknowledged, a.now), (b.trace, b.acknowledged, b.now));
    assert_ne!(a.trace, world(2, InjectedBugs::default()).trace);
}

/// The last block of a chunk is damaged on the only other member in sync, and a reconciliation replaces it.
#[test]
fn a_seed_that_once_failed() {
    world(947, InjectedBugs::default());
}

#[expect(clippy::disallowed_methods, reason = "seeds to replay by hand")]
fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn random_faults_lose_nothing_acknowledged_and_replicas_agree() {
    let seeds = number("SEEDS", 60);
    let from = number("FROM", 0);
    let mut acknowledged = 0;
    let mut view_changes = 0;
    let mut lost = 0;
    let mut fenced = 0;
    let mut rotten = 0;
    let mut repaired = 0;
    for seed in from..from + seeds {
        let done = std::panic::catch_unwind(|| {
            let world = world(seed, InjectedBugs::default());
            let repaired: usize = world.nodes.iter().map(|node| node.store.repaired).sum();
            (world.acknowledged, world.authority.view_changes, world.lost, world.fenced, world.rotten, repaired as u64)
        });
        let Ok(done) = done else { panic!("seed {seed} fails; replay with SEEDS=1 FROM={seed}") };
        acknowledged += done.0;
        view_changes += done.1;
        lost += done.2;
        fenced += done.3;
        rotten += done.4;
        repaired += done.5;
    }
    println!(
        "{seeds} seeds: {acknowledged} changes acknowledged, {view_changes} view changes, {lost} messages lost, {fenced} fences, \
         {rotten} blocks damaged, {repaired} put right in place"
    );
    let lively = acknowledged > 100 * seeds
        && view_changes > 10 * seeds
        && lost > 10 * seeds
        && 2 * fenced > seeds
        && repaired > seeds;
    assert!(lively, "too little happened in the worlds");
}

#[test]
fn assertions_that_fail_in_the_middle_of_a_step_lose_nothing() {
    let seeds = number("SEEDS", 10);
    let from = number("FROM", 0);
    let halts: u64 =
        (from..from + seeds).map(|seed| world(seed, InjectedBugs::of([InjectedBug::AssertionFails])).halts).sum();
    assert!(halts > 2 * seeds, "only {halts} halts");
}

#[test]
fn writes_that_are_cut_for_a_neighbour_lose_nothing_in_random_faults() {
    let from = number("FROM", 0);
    for seed in from..from + number("SEEDS", 12) {
        let bugs = InjectedBugs::of(seed.is_multiple_of(4).then_some(InjectedBug::AssertionFails));
        let mut world = World::new(seed, 4, 4, 3, bugs);
        world.has_neighbour = true;
        println!("seed {seed}");
        assert!(with_faults(seed, world).acknowledged > 20, "too little happened");
    }
}

/// The first of 200 seeds that finds an injected bug.
fn found(bugs: InjectedBugs) -> Option<u64> {
    (0..200).find(|seed| std::panic::catch_unwind(|| world(*seed, bugs)).is_err())
}

#[test]
fn every_injected_bug_is_found_within_200_seeds() {
    let bugs = [
        InjectedBug::AcknowledgeBeforeDurable,
        InjectedBug::OldEpochAccepted,
        InjectedBug::OtherIncarnationAccepted,
        InjectedBug::PromotionNotCounted,
        InjectedBug::CountsReused,
        InjectedBug::RepairDropped,
        InjectedBug::CopyNotHeld,
        InjectedBug::CopyTooEarly,
        InjectedBug::SyncingForgotten,
        InjectedBug::DeletedKept,
        InjectedBug::PromotedEarly,
    ];
    for bug in bugs {
        let seed = found(InjectedBugs::of([bug]));
        println!("{bug:?}: seed {seed:?}");
        assert!(seed.is_some(), "not found: {bug:?}");
    }
}
