//! A block that no member can supply is lost. Its group goes on, and a disk that returns with its bytes repairs it.

use super::scenarios::{G, backups, faultless, in_sync, primary, raw, read, written};
use super::store::BLOCK;
use super::world::World;
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{InjectedBugs, Sequence};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::group::FETCH_BLOCKS_MAX;

const LOST: u32 = BLOCK as u32;
const REFUSED: ChunkAnswer = ChunkAnswer::Refused(Refusal::BadBlock);

/// A group of two loses one member, and the second block rots on the other. Returns the world and the absent node.
fn rotten(seed: u64) -> (World, usize) {
    let mut world = faultless(seed, 3, 2, InjectedBugs::default());
    written(&mut world, 0, 0, 20_000);
    world.run(1_000);
    let node = primary(&world);
    let absent = backups(&world)[0];
    let chunk = world.clients[0].chunk(0);
    world.crash(absent);
    world.nodes[node].store.damaged.insert((G, chunk, 1));
    world.until("it is taken out", 10_000, |w| in_sync(w) == 1);
    (world, absent)
}

/// As [`rotten`], once the third node has replaced the absent one.
fn lost(seed: u64) -> (World, usize) {
    let (mut world, absent) = rotten(seed);
    world.until("the group is whole", 60_000, |w| in_sync(w) == 2);
    world.run(1_000);
    (world, absent)
}

fn damaged(world: &World) -> usize {
    world.nodes.iter().map(|node| node.store.damaged.len()).sum()
}

fn ask(world: &mut World, op: ChunkOp, payload: Bytes) -> ChunkAnswer {
    let request = ChunkRequest { sequence: Sequence(world.now), ..raw(world, world.authority.map.views[0].epoch, op) };
    let probe = world.probe(primary(world), request, payload);
    world.until("it is answered", 5_000, |w| w.probes.contains_key(&probe));
    world.probes[&probe].clone()
}

fn read_block(world: &mut World, offset: u32) -> ChunkAnswer {
    ask(world, ChunkOp::Read { chunk: world.clients[0].chunk(0), offset, length: BLOCK as u32 }, Bytes::new())
}

fn write(world: &mut World, offset: u32, length: usize) -> ChunkAnswer {
    let chunk = world.clients[0].chunk(0);
    let bytes = vec![7; length];
    ask(world, ChunkOp::Write { chunk, offset, sums: piece_sums(offset, &bytes) }, bytes.into())
}

#[test]
fn a_resync_copies_a_lost_block_and_only_that_block_fails() {
    let (mut world, _) = lost(1);
    assert_eq!(damaged(&world), 2, "the new member must not read zeros");
    let epoch = world.authority.map.views[0].epoch;
    assert_eq!(read_block(&mut world, LOST), REFUSED);
    for offset in [0, 2 * LOST] {
        assert!(matches!(read_block(&mut world, offset), ChunkAnswer::Data { .. }));
    }
    written(&mut world, 1, 0, 5_000);
    world.run(5_000);
    assert_eq!(world.authority.map.views[0].epoch, epoch, "no member leaves for a block that none has");
}

#[test]
fn a_lost_block_refuses_a_partial_write_without_a_reconciliation_and_takes_a_whole_one() {
    let (mut world, _) = lost(2);
    let reconciliations = |w: &World| w.nodes[primary(w)].core.as_ref().map(|core| core.counters().reconciliations);
    let before = reconciliations(&world);
    for (offset, length) in [(LOST + 10, 10), (10, BLOCK), (LOST + 10, BLOCK)] {
        assert_eq!(write(&mut world, offset, length), REFUSED);
    }
    assert_eq!(reconciliations(&world), before);
    assert!(matches!(write(&mut world, LOST - 10, BLOCK + 20), ChunkAnswer::Done { .. }));
    assert!(matches!(write(&mut world, LOST + 10, 10), ChunkAnswer::Done { .. }));
    assert_eq!(damaged(&world), 0);
}

#[test]
fn a_cut_within_a_lost_block_succeeds_and_leaves_it_lost() {
    let (mut world, _) = lost(3);
    let chunk = world.clients[0].chunk(0);
    let cut = ChunkOp::Cut { chunk, length: LOST + 10 };
    assert_eq!(ask(&mut world, cut.clone(), Bytes::new()), REFUSED, "the members of the new view are asked first");
    world.run(1_000);
    let answer = ask(&mut world, cut, Bytes::new());
    assert!(matches!(answer, ChunkAnswer::Done { .. }), "{answer:?}");
    assert_eq!(read_block(&mut world, LOST), REFUSED);
}

#[test]
fn a_replaced_member_returns_a_lost_block_before_it_discards_its_replica() {
    for seed in 1..=6 {
        let (mut world, absent) = lost(seed);
        world.start(absent);
        world.until("its replica is gone", 10_000, |w| w.nodes[absent].store.chunks(G).is_empty());
        world.until("both members are repaired", 2_000, |w| damaged(w) == 0);
        read(&mut world, 0);
        world.check_replicas();
    }
}

#[test]
fn a_returning_disk_is_asked_for_more_blocks_than_one_fetch_holds() {
    const BLOCKS: u32 = FETCH_BLOCKS_MAX as u32 + 2;
    let mut world = faultless(5, 3, 2, InjectedBugs::default());
    written(&mut world, 0, 0, BLOCKS * LOST);
    world.run(1_000);
    let node = primary(&world);
    let absent = backups(&world)[0];
    let chunk = world.clients[0].chunk(0);
    world.crash(absent);
    world.nodes[node].store.damaged.extend((0..BLOCKS).map(|block| (G, chunk, block)));
    world.nodes[absent].store.damaged.extend((0..BLOCKS - 1).map(|block| (G, chunk, block)));
    world.until("it is taken out", 10_000, |w| in_sync(w) == 1);
    world.until("the group is whole", 60_000, |w| in_sync(w) == 2);
    world.start(absent);
    world.until("its replica is gone", 20_000, |w| w.nodes[absent].store.chunks(G).is_empty());
    assert!(matches!(read_block(&mut world, (BLOCKS - 1) * LOST), ChunkAnswer::Data { .. }));
}

#[test]
fn a_cut_does_not_give_up_a_block_that_was_lost_once_and_has_a_good_copy_now() {
    let (mut world, _) = lost(6);
    assert_eq!(write(&mut world, LOST + 10, 10), REFUSED);
    world.run(1_000);
    assert!(matches!(write(&mut world, LOST, BLOCK), ChunkAnswer::Done { .. }));
    let node = primary(&world);
    let chunk = world.clients[0].chunk(0);
    world.nodes[node].store.damaged.insert((G, chunk, 1));
    let cut = ChunkOp::Cut { chunk, length: LOST + 10 };
    assert_eq!(ask(&mut world, cut.clone(), Bytes::new()), REFUSED, "the block is repaired first");
    world.run(1_000);
    assert!(matches!(ask(&mut world, cut, Bytes::new()), ChunkAnswer::Done { .. }));
    assert!(matches!(read_block(&mut world, LOST), ChunkAnswer::Data { .. }));
}
