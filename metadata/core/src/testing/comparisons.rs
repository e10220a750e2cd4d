//! What a metadata restore leaves to the running cluster: the groups that it could not list, and the lost files.

use super::limits::publish;
use super::restore::{backup, plan, restored_with};
use super::snapshots::{clone, mount, take, unmount};
use super::{World, name};
use crate::api::ticks;
use crate::report::Report;
use crate::restore::Plan;
use holdfast_types::limits::{CHUNK_BYTES, NODE_TTL};
use holdfast_types::{ChunkIndex, ChunkKey, Generation, GroupId, InodeId, NodeId, OpNumber, SessionId, ShardId};
use holdfast_types::{SnapshotNumber as Layer, Timestamp, VolumeId};
use holdfast_wire::admin::{HeldByNode, HeldGroup};
use holdfast_wire::blocks::Count;
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::inventory::StoredVersion;
use holdfast_wire::namespace::{Mutation, NewNode, SetAttributes};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

const CHUNK: u32 = CHUNK_BYTES as u32;
const MAIN: VolumeId = VolumeId(1);

/// Makes a file without holes, of which storage has chunks of these lengths.
fn file(world: &mut World, session: SessionId, text: &str, size: u64, stored: &[u32]) -> InodeId {
    let inode = world.create(session, InodeId::ROOT, text, NewNode::File).inode;
    world.mutate(session, Mutation::Reserve { inode, generation: Generation(1), bound: size, least: size }).unwrap();
    publish(world, session, inode, size, true);
    (0..).zip(stored).for_each(|(index, length)| store(world, inode, index, Layer(0), *length, 0));
    inode
}

fn store(world: &mut World, inode: InodeId, index: u64, born: Layer, length: u32, reserved_end: u32) {
    let chunk = ChunkKey { volume: MAIN, inode, generation: Generation(1), index: ChunkIndex(index), born };
    world.stored.insert(chunk, StoredVersion { chunk, length, reserved_end, has_contenders: false });
}

fn group(world: &World, inode: InodeId, index: u64) -> GroupId {
    GroupId::of(MAIN, inode, ChunkIndex(index), world.map().formed())
}

/// Restores the present state, while the `absent` groups are neither listed nor reachable.
fn restore_without(world: &mut World, absent: impl IntoIterator<Item = GroupId>) -> World {
    restore_with_nodes(world, absent, NodeId(2))
}

/// Likewise, and only the nodes up to `last_node` answer.
fn restore_with_nodes(world: &mut World, absent: impl IntoIterator<Item = GroupId>, last_node: NodeId) -> World {
    world.run(20);
    world.absent = absent.into_iter().collect();
    let map = world.map();
    let listed = map.groups().filter(|(group, _)| !world.absent.contains(group));
    let members = listed.flat_map(|(group, view)| view.in_sync.iter().map(move |member| (group, *member)));
    let members = members.filter(|(_, member)| member.node <= last_node);
    let groups = members.map(|(group, member)| HeldGroup { group, member, last: OpNumber::default() });
    let held = [(NodeId(1), HeldByNode { groups: groups.collect(), map: map.clone() })].into();
    let ahead = world.wall_ahead + Duration::from_nanos(world.now.0) + Duration::from_secs(1);
    let now = Timestamp::from_nanos(plan().created.as_nanos() + ahead.as_nanos() as i128);
    let rows = backup(world, world.leader(ShardId::VOLUMES).unwrap());
    let mut new = restored_with(&rows, &Plan { held, created: now, now, ..plan() }, world, true);
    new.wall_ahead = ahead;
    new.run(ticks(Duration::from_secs(3)));
    new
}

fn all_groups(world: &World) -> Vec<GroupId> {
    world.map().groups().map(|(group, _)| group).collect()
}

fn waiting(world: &World) -> BTreeSet<GroupId> {
    world.map().unmarked.iter().map(|(_, group)| *group).collect()
}

fn bring_back(world: &mut World) {
    world.absent.clear();
    world.until("all groups serve", |world| world.leader(ShardId::CLUSTER).is_some() && waiting(world).is_empty());
}

/// The inode, the chunk and the blocks of each mark so far.
fn marks(world: &World) -> Vec<(InodeId, u64, Range<u32>)> {
    let all = world.chunks.iter().flat_map(|request| match &request.op {
        ChunkOp::MarkLost { chunk, marks } => {
            marks.used.iter().map(|blocks| (chunk.inode, chunk.index.0, blocks.clone())).collect()
        }
        _ => Vec::new(),
    });
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(inode, index, blocks)| (*inode, *index, blocks.start));
    all.dedup();
    all
}

/// The files of which a request has removed bytes.
fn shortened(world: &World) -> BTreeSet<InodeId> {
    let inodes = world.chunks.iter().filter_map(|request| match request.op {
        ChunkOp::Cut { chunk, .. } => Some(chunk.inode),
        ChunkOp::Delete { inode, generation: Generation(1), .. } => Some(inode),
        _ => None,
    });
    inodes.collect()
}

fn count_blocks(world: &mut World, session: SessionId, inode: InodeId, used: &[u64]) {
    let set = SetAttributes { size: Some(9 * CHUNK_BYTES), ..SetAttributes::default() };
    world.mutate(session, Mutation::Resize { inode, set, written: 0, is_cut: false }).unwrap();
    let used = used.iter().map(|index| ByteRange::new(index * CHUNK_BYTES, index * CHUNK_BYTES + 8192)).collect();
    let count = Count { generation: Generation(1), written: 0, keep: None, used, freed: Vec::new(), overdraw: false };
    world.mutate(session, Mutation::Count { inode, count: Box::new(count) }).unwrap();
}

#[test]
fn a_group_that_was_not_listed_serves_once_its_missing_blocks_are_marked() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    file(&mut world, session, "kept", CHUNK_BYTES + 100, &[CHUNK, 100]);
    let removed = file(&mut world, session, "removed", 5000, &[]);
    let cut = file(&mut world, session, "cut", 2 * CHUNK_BYTES + 1, &[CHUNK, 9000]);
    let grown = file(&mut world, session, "grown", 100, &[CHUNK, 7]);
    let holey = world.create(session, InodeId::ROOT, "holey", NewNode::File).inode;
    count_blocks(&mut world, session, holey, &[1, 3, 5]);
    store(&mut world, holey, 1, Layer(0), 0, 8192);
    store(&mut world, holey, 5, Layer(0), 8000, 0);
    let unknown = InodeId(holey.0 + 9);
    store(&mut world, unknown, 0, Layer(0), 1, 0);
    // Its writer was still at work.
    let bound = 3 * CHUNK_BYTES;
    world.mutate(session, Mutation::Reserve { inode: grown, generation: Generation(1), bound, least: bound }).unwrap();

    let all = all_groups(&world);
    let mut world = restore_without(&mut world, all.clone());
    assert_eq!(waiting(&world), all.into_iter().collect());
    assert!(world.finding("groups_need_recovery").is_some_and(|found| found.summary.contains("not compared")));
    bring_back(&mut world);
    assert_eq!(marks(&world), [(removed, 0, 0..2), (cut, 1, 2..1024), (cut, 2, 0..1), (holey, 3, 0..2)]);
    world.run(20);
    assert_eq!(shortened(&world), [unknown].into());
    let (session, _) = world.attach();
    assert_eq!(world.attributes(session, grown).size, CHUNK_BYTES + 7);
    world.check();
}

#[test]
fn a_group_that_stays_away_holds_up_no_other_and_survives_a_crash_and_a_second_restore() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let removed = file(&mut world, session, "removed", 2 * CHUNK_BYTES, &[]);
    let late = group(&world, removed, 1);
    let all = all_groups(&world);
    let mut world = restore_without(&mut world, all);
    world.absent = [late].into();
    world.until("the others serve", |world| waiting(world) == [late].into());
    assert_eq!(marks(&world), [(removed, 0, 0..1024)]);
    // Its first chunk now consists of given-up blocks.
    store(&mut world, removed, 0, Layer(0), CHUNK, 0);

    let mut world = restore_without(&mut world, [late]);
    assert_eq!(waiting(&world), [late].into());
    world.absent.clear();
    world.chunks_stuck = true;
    world.run(20);
    world.crash(1, 1);
    world.start(1);
    world.chunks_stuck = false;
    bring_back(&mut world);
    assert_eq!(marks(&world), [(removed, 1, 0..1024)]);
    world.check();
}

#[test]
fn what_lies_above_a_file_is_cut_if_a_mount_may_have_cached_its_size() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let grown = file(&mut world, session, "grown", 100, &[5000]);
    let absent = group(&world, grown, 0);
    let mut world = restore_without(&mut world, [absent]);
    world.run(ticks(NODE_TTL));
    world.storage.values_mut().for_each(|node| node.alive = false);
    world.run(2 * ticks(NODE_TTL));
    let (session, _) = world.attach();
    world.storage.values_mut().for_each(|node| node.alive = true);
    bring_back(&mut world);
    assert_eq!((world.attributes(session, grown).size, shortened(&world)), (100, [grown].into()));
    assert!(world.reports.contains(&Report::Shortened { volume: MAIN, inode: grown, bytes: 4900 }));
}

#[test]
fn each_member_of_a_family_is_compared_with_the_version_that_it_reads() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let removed = file(&mut world, session, "removed", 100, &[100]);
    unmount(&mut world, session);
    take(&mut world, MAIN, "before", None);
    store(&mut world, removed, 0, Layer(1), 0, 0);
    let absent = group(&world, removed, 0);
    let mut world = restore_without(&mut world, [absent]);
    let after = take(&mut world, MAIN, "after", None);
    clone(&mut world, after.id, "clone");
    world.run(20);
    bring_back(&mut world);
    let layers = world.chunks.iter().filter_map(|request| match &request.op {
        ChunkOp::MarkLost { chunk, marks } if !marks.used.is_empty() => Some(chunk.born),
        _ => None,
    });
    let layers: BTreeSet<Layer> = layers.collect();
    assert!(layers.len() == 3 && !layers.contains(&Layer(0)), "all but the first snapshot: {layers:?}");
}

#[test]
fn the_listed_chunks_of_a_removed_file_with_holes_are_marked_although_its_end_is_unknown() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let holey = world.create(session, InodeId::ROOT, "holey", NewNode::File).inode;
    count_blocks(&mut world, session, holey, &[1, 2]);
    let absent = group(&world, holey, 2);
    let mut world = restore_without(&mut world, [absent]);
    world.until("the others serve", |world| waiting(world) == [absent].into());
    assert_eq!(marks(&world), [(holey, 1, 0..2)]);
}

#[test]
fn one_of_three_replicas_may_be_outdated_so_the_restore_does_not_compare_with_it() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    let removed = file(&mut world, session, "removed", 100, &[]);
    let mut world = restore_with_nodes(&mut world, [], NodeId(1));
    bring_back(&mut world);
    assert_eq!((marks(&world), world.finding("files_lost")), (vec![(removed, 0, 0..1)], None));
}

#[test]
fn a_volume_is_not_healthy_until_its_lost_files_are_gone() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    file(&mut world, session, "removed", 100, &[]);
    let cut = file(&mut world, session, "cut", 100, &[10]);
    let mut world = restore_without(&mut world, []);
    let lost = |world: &mut World| world.finding("files_lost").map(|found| found.summary).unwrap_or_default();
    assert!(lost(&mut world).starts_with("volume main has 2 files"), "{}", lost(&mut world));
    let snapshot = take(&mut world, MAIN, "lost", None);
    let (session, _) = mount(&mut world, "main");
    world.mutate(session, Mutation::Unlink { parent: InodeId::ROOT, name: name("removed"), open: None }).unwrap();
    assert!(lost(&mut world).starts_with("volume main has 1 file "));
    let set = SetAttributes { size: Some(10), ..SetAttributes::default() };
    world.mutate(session, Mutation::SetAttributes { inode: cut, set }).unwrap();
    assert_eq!(lost(&mut world), "");
    clone(&mut world, snapshot.id, "clone");
    world.run(20);
    assert!(lost(&mut world).starts_with("volume clone has 2 files"));
}

#[test]
fn a_removed_lost_file_no_longer_counts() {
    let mut world = World::formed(3, 3);
    let (session, _) = world.attach();
    file(&mut world, session, "removed", 100, &[]);
    file(&mut world, session, "left", 100, &[]);
    let mut world = restore_without(&mut world, []);
    let lost = |world: &mut World| {
        world.run(ticks(Duration::from_secs(2)));
        world.finding("files_lost").map(|found| found.summary).unwrap_or_default()
    };
    assert!(lost(&mut world).starts_with("volume main has 2 files"), "{}", lost(&mut world));
    let (session, _) = mount(&mut world, "main");
    world.mutate(session, Mutation::Unlink { parent: InodeId::ROOT, name: name("removed"), open: None }).unwrap();
    assert!(lost(&mut world).starts_with("volume main has 1 file "));
}
