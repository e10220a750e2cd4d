//! Partitions between storage nodes that all still reach the metadata leader and the clients.

use super::scenarios::{G, backups, faultless, in_sync, primary, read, write, written};
use super::world::World;
use holdfast_types::InjectedBugs;

/// A group with some data, its primary, and its two backups.
fn three(seed: u64) -> (World, usize, [usize; 2]) {
    let mut world = faultless(seed, 3, 3, InjectedBugs::default());
    written(&mut world, 0, 0, 4000);
    let first = primary(&world);
    let others = backups(&world);
    (world, first, [others[0], others[1]])
}

fn mute(world: &mut World, a: usize, b: usize) {
    world.mute.extend([(a, b), (b, a)]);
}

fn in_sync_nodes(world: &World) -> Vec<usize> {
    world.authority.map.views[0].in_sync.iter().map(|member| member.node.0 as usize - 1).collect()
}

/// The second backup acknowledges the only write just before its link fails too, so it owes the primary nothing.
#[test]
fn a_primary_that_loses_its_links_in_the_middle_of_a_write_leaves() {
    for seed in 0..4 {
        let (mut world, old, [a, b]) = three(seed);
        let chunk = world.clients[0].chunk(1);
        let changes = world.authority.view_changes;
        world.authority.readmit = false;
        mute(&mut world, old, a);
        write(&mut world, 1, 0, 4000);
        world.until("one backup has it", 10_000, |w| !w.nodes[b].store.content(G, chunk).is_empty());
        world.run(100);
        mute(&mut world, old, b);
        world.until("the view changes", 2_500, |w| w.authority.view_changes > changes);
        assert_eq!(in_sync_nodes(&world), [a, b]);
        world.until("the write is acknowledged", 20_000, |w| w.clients[0].is_idle());
        world.settle();
    }
}

#[test]
fn writes_resume_on_the_larger_side_when_a_partition_splits_the_last_two_members_in_sync() {
    for (seed, primary_is_alone) in (0..8).zip([true, false].into_iter().cycle()) {
        let (mut world, old, [a, b]) = three(seed);
        world.authority.readmit = false;
        world.authority.dismiss(world.now, G, holdfast_types::NodeId(a as u64 + 1));
        world.spread();
        written(&mut world, 1, 0, 4000);
        let (alone, partner) = if primary_is_alone { (old, b) } else { (b, old) };
        mute(&mut world, alone, a);
        mute(&mut world, alone, partner);
        world.authority.readmit = true;
        written(&mut world, 0, 2000, 4000);
        let nodes = in_sync_nodes(&world);
        assert!(nodes.contains(&a) && nodes.contains(&partner) && !nodes.contains(&alone), "{nodes:?}");
        read(&mut world, 1);
        world.settle();
    }
}

#[test]
fn a_needed_member_whose_disk_hangs_is_not_taken_for_unreachable() {
    let (mut world, old, [a, b]) = three(1);
    world.authority.dismiss(world.now, G, holdfast_types::NodeId(a as u64 + 1));
    world.spread();
    world.nodes[b].disk_hangs = true;
    write(&mut world, 1, 0, 4000);
    world.run(15_000);
    assert!(primary(&world) == old && in_sync(&world) == 2 && in_sync_nodes(&world).contains(&b));
    assert!(!world.clients[0].is_idle(), "the write waits for that disk");
    world.settle();
}
