//! Copy pacing across nodes: copies end whatever happens to their target, and do not block clients.

use super::scenarios::{backups, faultless, in_sync, primary, written};
use super::world::World;
use crate::api::Limits;
use crate::shared_limits::SharedLimits;
use holdfast_types::{GroupId, InjectedBugs};

/// The most copy bytes that a node has in flight to one target.
fn under_way(world: &World, node: usize) -> usize {
    world.nodes[node].core.as_ref().map_or(0, |core| core.node_state.shared.most_under_way())
}

/// Starts the resync of a member that missed changes to eight chunks. Returns the world, the primary and the member.
fn catching_up(seed: u64) -> (World, usize, usize) {
    let mut world = faultless(seed, 3, 3, InjectedBugs::default());
    for index in 0..8 {
        written(&mut world, index, 0, 20_000);
    }
    let away = backups(&world)[0];
    world.crash(away);
    world.until("it is taken out", 20_000, |w| in_sync(w) == 2);
    for index in 0..8 {
        written(&mut world, index, 100, 18_000);
    }
    world.start(away);
    let leads = primary(&world);
    world.until("copies are on their way", 20_000, |w| under_way(w, leads) > 0);
    (world, leads, away)
}

#[test]
fn a_node_that_dies_during_resync_leaves_no_copy_in_flight() {
    for seed in 0..12 {
        let (mut world, leads, away) = catching_up(500 + seed);
        world.crash(away);
        world.until("nothing is under way", 5_000, |w| under_way(w, leads) == 0);
        world.settle();
    }
}

#[test]
fn a_resync_resumes_when_a_hung_disk_recovers() {
    for seed in 0..12 {
        let (mut world, leads, away) = catching_up(600 + seed);
        world.nodes[away].disk_hangs = true;
        world.run(6_000);
        written(&mut world, 0, 0, 20_000);
        assert_eq!(in_sync(&world), 2, "it is not waited for");
        world.nodes[away].disk_hangs = false;
        world.until("it is in sync", 20_000, |w| in_sync(w) == 3 && under_way(w, leads) == 0);
        world.settle();
    }
}

#[test]
fn a_disks_stuck_copies_do_not_count_against_other_nodes() {
    for seed in 0..6 {
        let (mut world, leads, _) = catching_up(700 + seed);
        world.nodes[leads].disk_hangs = true;
        world.until("other disks may copy to that node", 2_000, |w| under_way(w, leads) == 0);
        world.nodes[leads].disk_hangs = false;
        world.until("it is in sync", 20_000, |w| in_sync(w) == 3);
        world.settle();
    }
}

fn shared(world: &mut World, node: usize) -> &mut SharedLimits {
    &mut world.nodes[node].core.as_mut().expect("it is up").node_state.shared
}

#[test]
fn a_write_blocked_group_resyncs_ahead_of_writable_ones() {
    let mut world = faultless(801, 3, 3, InjectedBugs::default());
    written(&mut world, 0, 0, 20_000);
    let others = backups(&world);
    for node in others.iter() {
        world.crash(*node);
    }
    world.until("one is left", 20_000, |w| in_sync(w) == 1);
    let leads = primary(&world);
    // Two other groups hold all resync slots forever.
    let stuck = [GroupId(98), GroupId(99)];
    for group in stuck {
        assert!(shared(&mut world, leads).take_resync_slot(group, None, &Limits::default()));
    }
    world.start(others[0]);
    world.until("it takes writes", 20_000, |w| in_sync(w) == 2);
    world.start(others[1]);
    world.run(5_000);
    assert_eq!(in_sync(&world), 2, "now it waits like the others");
    for group in stuck {
        shared(&mut world, leads).release_resync_slot(group);
    }
    world.until("it is whole", 20_000, |w| in_sync(w) == 3);
    world.settle();
}

#[test]
fn a_lagging_member_is_promoted_under_continuous_writes() {
    let mut world = World::new(701, 3, 1, 3, InjectedBugs::default());
    for _ in 0..8 {
        world.client(8);
    }
    world.run(600);
    let late = backups(&world)[0];
    world.crash(late);
    world.until("it is taken out", 20_000, |w| in_sync(w) == 2);
    world.nodes[late].disk_lags = 100;
    world.start(late);
    world.until("it is in sync", 20_000, |w| in_sync(w) == 3);
    world.settle();
}
