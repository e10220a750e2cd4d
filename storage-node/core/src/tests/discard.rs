//! A node discards its replica of a moved group completely, and only once the map allows it.

use super::authority::DISK;
use super::client::Outgoing;
use super::rig::{CHUNK, Rig, SECOND_DISK, SESSION, member, view};
use super::world::{World, at};
use crate::local::{Change, GroupState, LocalCommand};
use crate::node::StorageCore;
use holdfast_types::{
    ChunkIndex, ChunkKey, DiskId, GroupId, GroupRange, InjectedBugs, MemberId, NodeId, SessionId, SetId, VolumeId,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::group::GroupBody;
use holdfast_wire::map::{AddedGroups, GroupSet, SessionGrant, View};

const G: GroupId = GroupId(0);

impl World {
    /// Chunks on nodes that should discard them.
    pub(crate) fn leftovers(&self) -> usize {
        let mut count = 0;
        for (node, number) in self.nodes.iter().zip(1..) {
            for (group, homes) in self.authority.map.homes.iter().enumerate() {
                let kept = homes.iter().any(|place| place.0 == NodeId(number));
                count += if kept { 0 } else { node.store.chunks(GroupId(group as u32)).len() };
            }
        }
        count
    }
}

/// Fills a group of three on four nodes, then crashes a member until the fourth replaces it. Returns the crashed node.
fn replaced(seed: u64) -> (World, usize) {
    let mut world = World::new(seed, 4, 1, 3, InjectedBugs::default());
    let client = world.client(40);
    world.clients[client].manual = true;
    world.run(600);
    for index in 0..40 {
        let mut out: Vec<Outgoing> = Vec::new();
        let chunk = world.clients[0].chunk(index);
        let now = world.now;
        world.clients[0].write(now, chunk, 0, 5_000, &mut out);
        world.send(0, out);
        world.until("the write is acknowledged", 20_000, |w| w.clients[0].is_idle());
    }
    let view = &world.authority.map.views[0];
    let dies = view.in_sync.iter().find(|member| **member != view.primary).expect("a backup").node.0 as usize - 1;
    world.crash(dies);
    world.until("the fourth takes its place", 60_000, |w| is_whole_without(w, dies));
    (world, dies)
}

fn is_whole_without(world: &World, node: usize) -> bool {
    let view = &world.authority.map.views[0];
    view.in_sync.len() == 3 && view.members().all(|member| member.node.0 as usize - 1 != node)
}

fn held(world: &World, node: usize) -> usize {
    world.nodes[node].store.chunks(G).len()
}

#[test]
fn a_node_that_was_replaced_removes_its_copy_when_it_returns() {
    let (mut world, back) = replaced(3);
    let before = held(&world, back);
    assert!(before > 0);
    world.start(back);
    world.until("its copy is gone", 10_000, |w| held(w, back) == 0);
    world.run(2_000);
    world.check_replicas();
    // The node can become a member again.
    let view = &world.authority.map.views[0];
    let dies = view.in_sync.iter().find(|member| **member != view.primary).expect("a backup").node.0 as usize - 1;
    world.crash(dies);
    world.until("whole again", 60_000, |w| is_whole_without(w, dies));
    assert!(world.authority.map.views[0].in_sync.iter().any(|member| member.node.0 as usize - 1 == back));
    world.settle();
}

#[test]
fn nothing_is_discarded_on_a_home_or_in_a_degraded_group() {
    for seed in 1..6 {
        let (mut world, back) = replaced(seed);
        let before = held(&world, back);
        // The map keeps it as a home.
        let others = world.authority.map.homes[0].clone();
        world.authority.map.homes[0].push((NodeId(back as u64 + 1), DISK));
        world.authority.map.version = world.authority.map.version.next();
        world.start(back);
        world.run(5_000);
        assert_eq!(held(&world, back), before, "a home keeps its copy");
        // It is no longer a home, but another member is down.
        world.authority.readmit = false;
        let view = &world.authority.map.views[0];
        let away = view.in_sync.iter().find(|member| **member != view.primary).expect("a backup").node.0 as usize - 1;
        world.crash(away);
        world.until("it is taken out", 10_000, |w| w.authority.map.views[0].in_sync.len() == 2);
        world.authority.map.homes[0].clone_from(&others);
        world.authority.map.version = world.authority.map.version.next();
        world.spread();
        world.run(5_000);
        assert_eq!(held(&world, back), before, "as long as a copy is missing");
        world.authority.map.homes[0].clear();
        world.authority.map.version = world.authority.map.version.next();
        world.spread();
        world.run(5_000);
        assert_eq!(held(&world, back), before, "no word about homes is no permission");
        world.authority.map.homes[0] = others;
        world.settle();
    }
}

#[test]
fn a_replica_is_discarded_once_a_vacant_group_is_in_sync_on_its_fewer_homes() {
    let (mut world, back) = replaced(3);
    world.authority.readmit = false;
    let view = &world.authority.map.views[0];
    let away = view.in_sync.iter().find(|member| **member != view.primary).expect("a backup").node;
    world.crash(away.0 as usize - 1);
    world.until("it is taken out", 10_000, |w| w.authority.map.views[0].in_sync.len() == 2);
    world.authority.map.homes[0].retain(|home| home.0 != away);
    world.authority.map.version = world.authority.map.version.next();
    world.spread();
    world.start(back);
    world.until("its copy is gone", 10_000, |w| held(w, back) == 0);
}

#[test]
fn a_vacant_group_with_fewer_homes_than_a_majority_removes_a_volumes_chunks_but_takes_no_writes() {
    for (homes, is_removed) in [(1, true), (2, false)] {
        let mut rig = Rig::new(view(2, &[1], &[]));
        let set = SetId(2);
        let homes = (1..=homes).map(|node| (NodeId(node), member(node).disk)).collect();
        let groups = GroupSet { views: vec![view(2, &[1], &[])], homes: vec![homes] };
        rig.map.added = Some(AddedGroups { formed: 1, sets: [(set, groups)].into() });
        let (volume, group) = (GroupRange { set, groups: 1 }.volume(CHUNK.volume, 1), set.group(0));
        rig.map.sessions.insert(SESSION, SessionGrant { volume, read_only: false });
        rig.publish();
        rig.sync();
        let op = ChunkOp::Cut { chunk: ChunkKey { volume, ..CHUNK }, length: 1 };
        let id = rig.ask(ChunkRequest { group, ..rig.request(1, op) });
        rig.sync();
        let answer = rig.answers.get(&id);
        assert!(matches!(answer, None | Some(ChunkAnswer::Refused(Refusal::NotServing { .. }))), "{answer:?}");

        let op = ChunkOp::DeleteVolume { volume };
        let id = rig.ask(ChunkRequest { session: SessionId::SERVICE, group, ..rig.request(1, op) });
        rig.sync();
        let answer = rig.answers.get(&id);
        assert_eq!(matches!(answer, Some(ChunkAnswer::Done { .. })), is_removed, "{answer:?}");
    }
}

#[test]
fn a_deleted_volume_loses_one_page_of_chunks_for_each_request() {
    let mut rig = Rig::new(view(2, &[1], &[]));
    rig.map.min_in_sync = 1;
    rig.publish();
    rig.sync();
    let neighbour = ChunkKey { volume: VolumeId(CHUNK.volume.0 + 1), ..CHUNK };
    let chunks = (0..40).map(|index| ChunkKey { index: ChunkIndex(index), ..CHUNK }).chain([neighbour]);
    rig.store.groups.entry(G).or_default().chunks.extend(chunks.map(|chunk| (chunk, vec![7])));
    for (sequence, left) in [(1, 24), (2, 8), (3, 0)] {
        let op = ChunkOp::DeleteVolume { volume: CHUNK.volume };
        let id = rig.ask(ChunkRequest { session: SessionId::SERVICE, ..rig.request(sequence, op) });
        rig.finish(|command| matches!(command, LocalCommand::Versions { .. }));
        assert!(!rig.answers.contains_key(&id), "the leader would ask again before the disk is done");
        rig.sync();
        assert_eq!(rig.store.chunks(G).len(), left + 1);
        match &rig.answers[&id] {
            ChunkAnswer::Done { .. } => assert_eq!(left, 0),
            other => assert!(left > 0 && *other == ChunkAnswer::Refused(Refusal::unfinished()), "{other:?}"),
        }
    }
    assert!(rig.store.groups[&G].chunks.contains_key(&neighbour));
}

#[test]
fn the_replica_of_a_dormant_group_is_discarded_without_a_primary() {
    let mut rig = Rig::new(view(2, &[1], &[]));
    rig.sync();
    rig.fill();
    rig.enter(View::dormant(rig.map.views[0].epoch.next()));
    for _ in 0..10 {
        rig.tick(100);
        rig.sync();
    }
    assert!(rig.store.chunks(G).is_empty() && rig.sent.is_empty());
}

#[test]
fn a_disk_readmitted_during_a_discard_is_fully_resynced() {
    for seed in 0..30 {
        let (mut world, back) = replaced(100 + seed);
        world.start(back);
        let before = held(&world, back);
        world.until("it removes", 10_000, |w| held(w, back) < before);
        // Midway through, a place opens up that only this node can take.
        let view = &world.authority.map.views[0];
        let dies = view.in_sync.iter().find(|member| **member != view.primary).expect("a backup").node.0 as usize - 1;
        world.authority.dismiss(world.now, G, NodeId(dies as u64 + 1));
        world.crash(dies);
        world.spread();
        world.until("whole again", 60_000, |w| is_whole_without(w, dies));
        world.check_replicas();
        world.settle();
    }
}

#[test]
fn a_node_reports_its_map_version_and_group_progress() {
    let (mut world, dead) = replaced(4);
    let newest = world.authority.map.version;
    world.until("everybody has the map", 10_000, |w| {
        w.nodes.iter().filter_map(|node| node.core.as_ref()).all(|core| core.map_version() >= newest)
    });
    for (node, held) in world.nodes.iter().enumerate().filter_map(|(node, at)| Some((node, at.core.as_ref()?.held()))) {
        assert_ne!(node, dead);
        assert_eq!(held.map.version, world.authority.map.version);
        let [group] = held.groups.as_slice() else { panic!("{:?}", held.groups) };
        assert_eq!((group.group, group.member.node, group.member.disk), (G, NodeId(node as u64 + 1), DISK));
        assert!(world.authority.map.views[0].in_sync.contains(&group.member), "in its current incarnation");
        assert!(group.last.epoch.0 > 0 && group.last.count.0 >= 40, "{:?}", group.last);
    }
}

/// Moves the group to a disk of node 1, which is in sync there or not.
fn move_to(rig: &mut Rig, epoch: u64, disk: DiskId, is_in_sync: bool) {
    let mut view: View = view(epoch, &[2, 3], &[]);
    let list = if is_in_sync { &mut view.in_sync } else { &mut view.syncing };
    list.push(MemberId { disk, ..member(1) });
    rig.map.homes = vec![view.members().map(|member| (member.node, member.disk)).collect()];
    rig.enter(view);
}

/// Lets some ticks pass, in which node 2 releases the first disk. Returns the disks that were told to delete a chunk.
fn deleting_disks(rig: &mut Rig) -> Vec<DiskId> {
    for _ in 0..3 {
        rig.hear(2, GroupBody::Released);
        rig.tick(50);
        rig.finish(|command| !matches!(command, LocalCommand::Apply(_)));
    }
    let deletions = rig.given.iter().filter(|(_, op)| matches!(op.change, Change::DeleteChunk { .. }));
    deletions.map(|(disk, _)| *disk).collect()
}

#[test]
fn a_group_that_moves_between_two_disks_of_a_node_is_discarded_on_the_first() {
    for restarts in [false, true] {
        let mut rig = Rig::new(view(2, &[2, 3, 1], &[]));
        rig.fill();
        move_to(&mut rig, 3, SECOND_DISK, false);
        assert_eq!(deleting_disks(&mut rig), [], "the new replica is not complete");
        if restarts {
            let state =
                GroupState { group: G, last: Default::default(), settled: Default::default(), has_marks: false };
            let stored = vec![(DISK, state.clone()), (SECOND_DISK, state)];
            rig.core = StorageCore::new(rig.core.config.clone(), stored, at(rig.now_ms));
        }
        move_to(&mut rig, 4, SECOND_DISK, true);
        assert_eq!(deleting_disks(&mut rig), [DISK]);
    }
}

#[test]
fn a_group_that_returns_to_its_first_disk_waits_for_the_deletions_there() {
    let mut rig = Rig::new(view(2, &[2, 3, 1], &[]));
    rig.fill();
    move_to(&mut rig, 3, SECOND_DISK, true);
    assert_eq!(deleting_disks(&mut rig), [DISK]);
    move_to(&mut rig, 4, DISK, true);
    rig.hear(2, GroupBody::Query { stream: 1 });
    let has_reported = |rig: &Rig| rig.sent.iter().any(|message| matches!(message.body, GroupBody::Report { .. }));
    rig.finish(|command| !matches!(command, LocalCommand::Apply(_)));
    assert!(!has_reported(&rig));
    rig.sync();
    assert!(has_reported(&rig));
}

#[test]
fn a_primary_lists_its_damage_before_another_disk_of_its_node_discards_the_group() {
    let mut rig = Rig::new(view(2, &[2, 3, 1], &[]));
    rig.fill();
    let mut moved = view(3, &[2, 3], &[]);
    moved.primary = MemberId { disk: SECOND_DISK, ..member(1) };
    moved.in_sync.push(moved.primary);
    rig.map.homes = vec![moved.members().map(|member| (member.node, member.disk)).collect()];
    rig.enter(moved);
    for _ in 0..3 {
        rig.tick(50);
        rig.finish(|command| !matches!(command, LocalCommand::Apply(_) | LocalCommand::DamagedChunks { .. }));
    }
    assert!(rig.given.iter().all(|(_, op)| !matches!(op.change, Change::DeleteChunk { .. })));
    assert_eq!(deleting_disks(&mut rig), [DISK]);
}
