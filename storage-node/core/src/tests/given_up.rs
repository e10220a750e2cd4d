//! A disk with blocks that its group has given up keeps them, and taking them back undoes no later change.

use super::authority::DISK;
use super::rig::{CHUNK, Rig, member, view};
use super::scenarios::G;
use super::store::BLOCK;
use super::world::at;
use crate::api::Input;
use crate::blocks::GIVEN_UP_SUM;
use crate::local::{Change, LocalCommand};
use crate::node::StorageCore;
use crate::offers;
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{ChunkIndex, Generation, NodeId, SessionId, ShardId, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::credential::{Caller, MapAccess};
use holdfast_wire::family::Family;
use holdfast_wire::group::{Difference, GroupBody, INSPECTION, KeyRange};
use holdfast_wire::map::{MapUpdate, NodeRecord, View};

const LENGTH: usize = 2 * BLOCK + 10;

/// A node that has just started with [`CHUNK`], in a group of `replicas` whose homes are the members of its view.
fn started(view: View, replicas: u32, marks: &[u32]) -> Rig {
    let mut rig = Rig::mapless(Default::default());
    rig.store.groups.entry(G).or_default().chunks.insert(CHUNK, vec![7; LENGTH]);
    rig.store.marks.extend((!marks.is_empty()).then(|| ((G, CHUNK), marks.iter().copied().collect())));
    let stored = rig.store.states().into_iter().map(|state| (DISK, state)).collect();
    rig.core = StorageCore::new(rig.core.config.clone(), stored, at(rig.now_ms));
    (rig.map.replicas, rig.map.min_in_sync) = (replicas, replicas / 2 + 1);
    rig.map.homes = vec![view.members().map(|member| (member.node, member.disk)).collect()];
    rig.enter(view);
    pass(&mut rig, 50);
    rig
}

/// The only in-sync member of a group that has given up blocks 1 and 2.
fn primary(replicas: u32, syncing: &[u64]) -> Rig {
    started(view(2, &[1], syncing), replicas, &[1, 2])
}

fn pass(rig: &mut Rig, ms: u64) {
    rig.step(Input::LeaderHeard { sent_at: at(rig.now_ms + ms), version: rig.map.version });
    rig.tick(ms);
    rig.sync();
}

/// For some seconds, node 2 repeats a message and answers each inspection with these checksums.
fn converse(rig: &mut Rig, asks: &GroupBody, sums: &[u32]) {
    let length = (sums.len() * BLOCK) as u32;
    let theirs = [Difference { chunk: CHUNK, length, sums: sums.to_vec(), contenders: Vec::new() }];
    let is_inspection = |body: &GroupBody| matches!(body, GroupBody::Compare { stream: INSPECTION, .. });
    for _ in 0..8 {
        rig.hear(2, asks.clone());
        pass(rig, 500);
        if rig.last_to(2, |body| is_inspection(body).then_some(())).is_some() {
            let answer = rig.differences(2, &theirs);
            rig.sent.retain(|message| !is_inspection(&message.body));
            rig.hear(2, answer);
            rig.sync();
        }
    }
}

/// Whether node 2 was released, or its resync has begun.
fn may_change(rig: &Rig) -> bool {
    let changes = |body: &GroupBody| {
        matches!(body, GroupBody::Released | GroupBody::Operation { .. } | GroupBody::Compare { stream: 1.., .. })
    };
    rig.last_to(2, |body| changes(body).then_some(())).is_some()
}

/// A primary with a former member, and one with a member that has returned, each with what that member asks.
fn returns() -> [(Rig, GroupBody); 2] {
    [(primary(1, &[]), GroupBody::Leaving), (primary(2, &[2]), GroupBody::Here)]
}

fn take_back(rig: &mut Rig, blocks: &[u32]) -> u64 {
    let blocks: Vec<_> = blocks.iter().map(|block| (*block, Bytes::from(vec![9; BLOCK]))).collect();
    let (op, payload) = offers::fills(CHUNK, &blocks).remove(0);
    rig.ask_with(offers::request(&rig.map, G, op), payload)
}

#[test]
fn a_disk_with_a_given_up_block_is_neither_released_nor_resynced_until_it_is_taken_back() {
    for (mut rig, asks) in returns() {
        converse(&mut rig, &asks, &[5, 5]);
        assert!(!may_change(&rig), "{asks:?}");
        assert_eq!(rig.core.kept().0, [(G, member(2))]);
        let id = take_back(&mut rig, &[1]);
        rig.sync();
        assert!(matches!(rig.answers[&id], ChunkAnswer::Done { .. }), "also in a view that takes no writes");
        converse(&mut rig, &asks, &[5, 5]);
        assert!(may_change(&rig) && rig.core.kept().0.is_empty(), "it lacks the block that is left");
    }
}

#[test]
fn a_dropped_disk_goes_on_in_later_epochs_but_not_after_another_loss() {
    for (mut rig, asks) in returns() {
        converse(&mut rig, &asks, &[5, 5]);
        rig.step(Input::DropKept);
        for is_lost_again in [false, true] {
            rig.map.unmarked.extend(is_lost_again.then_some((ShardId::VOLUMES, G)));
            rig.enter(View { epoch: rig.map.views[0].epoch.next(), ..rig.map.views[0].clone() });
            rig.map.unmarked.clear();
            rig.publish();
            rig.sent.clear();
            converse(&mut rig, &asks, &[5, 5]);
            assert_eq!(may_change(&rig), !is_lost_again, "{asks:?}");
        }
    }
}

#[test]
fn a_disk_with_the_same_marks_goes_on_unless_the_marks_are_incomplete() {
    for (mut rig, asks) in returns() {
        rig.map.unmarked.insert((ShardId(2), G));
        rig.publish();
        converse(&mut rig, &asks, &[5, GIVEN_UP_SUM, GIVEN_UP_SUM]);
        assert!(!may_change(&rig), "{asks:?}");
        rig.map.unmarked.clear();
        rig.publish();
        converse(&mut rig, &asks, &[5, GIVEN_UP_SUM, GIVEN_UP_SUM]);
        assert!(may_change(&rig), "{asks:?}");
    }
}

#[test]
fn a_former_member_of_a_degraded_group_is_reported_and_never_released() {
    let mut rig = primary(2, &[]);
    rig.map.homes[0].push((NodeId(3), DISK));
    rig.publish();
    converse(&mut rig, &GroupBody::Leaving, &[5, 5]);
    assert_eq!(rig.core.kept().0, [(G, member(2))]);
    rig.step(Input::DropKept);
    converse(&mut rig, &GroupBody::Leaving, &[5, 5]);
    assert!(!may_change(&rig));
}

#[test]
fn an_inspected_disk_reports_neither_holes_nor_marks_as_blocks() {
    let mut rig = started(view(2, &[2], &[]), 1, &[0]);
    rig.store.groups.entry(G).or_default().chunks.entry(CHUNK).or_default()[BLOCK..2 * BLOCK].fill(0);
    let range = KeyRange::versions(CHUNK);
    rig.hear(2, GroupBody::Compare { stream: INSPECTION, id: 0, range, chunks: Vec::new() });
    rig.sync();
    let has = rig.last_to(2, |body| match body {
        GroupBody::Differences { chunks, .. } => Some(chunks[0].sums.iter().map(|sum| *sum != GIVEN_UP_SUM).collect()),
        _ => None,
    });
    assert_eq!(has, Some(vec![false, false, true]));
}

#[test]
fn a_write_that_overtakes_the_lookup_of_the_marks_stands() {
    let mut rig = primary(1, &[]);
    let id = take_back(&mut rig, &[1]);
    let (ticket, _) = rig.pending.remove(0);
    let (_, result) = rig.store.finish(ticket).remove(0);
    let (offset, later) = (BLOCK as u32, Bytes::from(vec![3; BLOCK]));
    let write = ChunkOp::Write { chunk: CHUNK, offset, sums: piece_sums(offset, &later) };
    rig.ask_with(rig.request(1, write), later.clone());
    rig.step(Input::LocalDone { ticket, result });
    rig.finish(|command| !matches!(command, LocalCommand::Apply(_)));
    rig.sync();
    assert_eq!(rig.answers[&id], ChunkAnswer::Refused(Refusal::StaleSequence));
    assert_eq!(rig.store.content(G, CHUNK)[BLOCK..2 * BLOCK], later);
}

#[test]
fn taking_back_keeps_the_length_and_refuses_a_block_that_is_not_given_up() {
    let mut rig = primary(1, &[]);
    let ids = [take_back(&mut rig, &[0, 1]), take_back(&mut rig, &[1, 2]), take_back(&mut rig, &[1, 2])];
    rig.sync();
    assert_eq!(ids.map(|id| matches!(rig.answers[&id], ChunkAnswer::Done { .. })), [false, true, false]);
    assert_eq!(rig.store.content(G, CHUNK), [vec![7; BLOCK], vec![9; BLOCK + 10]].concat());
}

#[test]
fn only_an_administrator_takes_blocks_back() {
    let mut rig = primary(1, &[]);
    let (op, payload) = offers::fork(CHUNK);
    let request = offers::request(&rig.map, G, op.clone());
    let of_mount = rig.ask(rig.request(1, op));
    rig.step(Input::Request { id: 99, from: Caller::Client, request, payload, deadline: at(rig.now_ms + 1_000) });
    assert_eq!([of_mount, 99].map(|id| &rig.answers[&id]), [&ChunkAnswer::Refused(Refusal::Forbidden); 2]);
}

/// Whether node 1 deletes a chunk, although its primary releases it at once.
fn discards(rig: &mut Rig) -> bool {
    for _ in 0..3 {
        rig.hear(2, GroupBody::Released);
        pass(rig, 50);
    }
    rig.given.iter().any(|(_, op)| matches!(op.change, Change::DeleteChunk { .. }))
}

#[test]
fn a_discard_pauses_while_the_primary_is_down() {
    let mut rig = started(view(2, &[2], &[]), 1, &[]);
    for alive in [false, true] {
        let record = NodeRecord { id: NodeId(2), address: String::new(), labels: Vec::new(), disks: Vec::new(), alive };
        rig.map.nodes.insert(record.id, record);
        rig.publish();
        assert_eq!(discards(&mut rig), alive);
    }
}

#[test]
fn a_block_is_not_taken_from_a_disk_that_has_missed_an_append_to_it() {
    for (bytes, is_taken) in [(9, false), (10, true)] {
        let mut rig = primary(1, &[]);
        let (op, payload) = offers::fills(CHUNK, &[(2, vec![9; bytes].into())]).remove(0);
        let id = rig.ask_with(offers::request(&rig.map, G, op), payload);
        rig.sync();
        assert_eq!(matches!(rig.answers[&id], ChunkAnswer::Done { .. }), is_taken);
    }
}

#[test]
fn a_lone_member_takes_the_deletions_of_a_comparison_also_in_a_volume_with_snapshots() {
    for (is_unmarked, has_snapshot) in [(true, false), (true, true), (false, true)] {
        let mut rig = started(view(2, &[1], &[2]), 2, &[]);
        let (volume, inode) = (CHUNK.volume, CHUNK.inode);
        let mut family = Family::of(volume);
        family.seal(volume, VolumeId(volume.0 + 1)).unwrap();
        let access = MapAccess { families: Vec::from_iter(has_snapshot.then_some(family)), ..MapAccess::default() };
        rig.map.unmarked.extend(is_unmarked.then_some((ShardId::VOLUMES, G)));
        rig.map.version = rig.map.version.next();
        rig.step(Input::MapWithAccess(MapUpdate::Full(rig.map.clone().into()), Box::new(access)));
        pass(&mut rig, 50);
        // Like the last request of each trim, it finds nothing to delete.
        let op = ChunkOp::Delete { volume, inode, generation: Generation(2), from: ChunkIndex(0) };
        let id = rig.ask(ChunkRequest { session: SessionId::SERVICE, ..rig.request(1, op) });
        rig.sync();
        let answer = rig.answers.get(&id);
        assert_eq!(matches!(answer, Some(ChunkAnswer::Done { .. })), is_unmarked, "{has_snapshot}: {answer:?}");
    }
}
