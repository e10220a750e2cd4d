//! The safety guards of a member other than the primary and of the node's map, one by one.

use super::authority::DISK;
use super::rig::{BYTE, CHUNK, Rig, SESSION, member, view};
use super::scenarios::G;
use crate::api::Input;
use crate::lineage::Lineage;
use crate::local::{KeyRange, LocalError, Origin};
use holdfast_types::checksum::piece_sums;
use holdfast_types::{Epoch, Incarnation, MapVersion, MemberId, NodeId, OpCount, OpNumber};
use holdfast_wire::group::{GroupBody, GroupChange};
use holdfast_wire::map::{MapDelta, MapUpdate, View};

const PRIMARY: u64 = 2;

fn in_sync() -> Rig {
    Rig::new(view(2, &[PRIMARY, 1, 3], &[]))
}

/// Delivers a write whose checksum is that of [`BYTE`].
fn write(rig: &mut Rig, from: u64, (stream, position): (u64, u64), payload: &[u8]) {
    let change = GroupChange::Write { chunk: CHUNK, offset: 0, sums: piece_sums(0, BYTE) };
    let number = OpNumber { epoch: Epoch(2), count: OpCount(position) };
    let body = GroupBody::Operation { stream, position, number, origin: Origin::MEMBERS, change };
    rig.deliver(rig.message(from, body), payload);
}

#[test]
fn a_member_applies_each_sound_item_of_its_primarys_newest_stream_once_and_in_order() {
    let mut rig = in_sync();
    for (what, from, place, payload, applied) in [
        ("another member's", 3, (2, 1), BYTE, 0),
        ("damaged", PRIMARY, (2, 1), &b"y"[..], 0),
        ("first", PRIMARY, (2, 1), BYTE, 1),
        ("duplicate", PRIMARY, (2, 1), BYTE, 1),
        ("of an older stream", PRIMARY, (1, 2), BYTE, 1),
        ("after a gap", PRIMARY, (2, 3), BYTE, 1),
        ("missing", PRIMARY, (2, 2), BYTE, 3),
    ] {
        write(&mut rig, from, place, payload);
        assert_eq!(rig.changes(), applied, "{what}");
    }
}

#[test]
fn a_member_acknowledges_nothing_from_a_refused_item_on() {
    let mut rig = in_sync();
    rig.store.no_space = 1;
    for position in 1..=2 {
        write(&mut rig, PRIMARY, (1, position), BYTE);
    }
    rig.sync();
    let acknowledged = rig.last_to(PRIMARY, |body| match body {
        GroupBody::Persisted { durable, stuck, .. } => Some((*durable, *stuck)),
        _ => None,
    });
    assert_eq!(acknowledged, Some((0, true)));
}

#[test]
fn a_member_reports_and_compares_only_after_older_changes_have_finished() {
    let compare = GroupBody::Compare { stream: 2, id: 1, range: KeyRange::ALL, chunks: Vec::new() };
    for question in [GroupBody::Query { stream: 2 }, compare] {
        let mut rig = in_sync();
        write(&mut rig, PRIMARY, (1, 1), BYTE);
        rig.hear(PRIMARY, question.clone());
        assert_eq!(rig.pending.len(), 1, "{question:?}");
        rig.sync();
        rig.hear(PRIMARY, question);
        rig.sync();
        let found = rig.last_to(PRIMARY, |body| match body {
            GroupBody::Report { changed, .. } => Some(changed.len()),
            GroupBody::Differences { chunks, .. } => Some(chunks.len()),
            _ => None,
        });
        assert_eq!(found, Some(1));
    }
}

#[test]
fn a_member_that_cannot_list_its_changes_reports_every_key() {
    let mut rig = in_sync();
    rig.hear(PRIMARY, GroupBody::Query { stream: 1 });
    rig.finish_with(Err(LocalError::BadBlock));
    let changed = rig.last_to(PRIMARY, |body| match body {
        GroupBody::Report { changed, .. } => Some(changed.clone()),
        _ => None,
    });
    assert_eq!(changed, Some(vec![KeyRange::ALL]));
}

#[test]
fn only_a_syncing_member_announces_itself_again_and_only_after_its_primary_falls_silent() {
    for (mut rig, is_syncing) in [(Rig::new(view(2, &[PRIMARY, 3], &[1])), true), (in_sync(), false)] {
        write(&mut rig, PRIMARY, (1, 1), BYTE);
        rig.sent.clear();
        for announces in [false, is_syncing] {
            rig.tick(500);
            assert_eq!(rig.sent.iter().any(|message| message.body == GroupBody::Here), announces);
        }
    }
}

#[test]
fn only_members_of_the_view_may_fetch_blocks() {
    let mut rig = in_sync();
    for (node, reads) in [(4, 0), (3, 1)] {
        rig.hear(node, GroupBody::Fetch { id: 1, chunk: CHUNK, blocks: vec![0] });
        assert_eq!(rig.pending.len(), reads);
    }
}

/// Zeros have a valid checksum. Only a comparison of all chunks, as in a resync, is sure to replace them.
#[test]
fn an_unrepairable_block_is_zeroed_only_before_a_resync() {
    let syncing = || Rig::new(view(2, &[PRIMARY, 3], &[1]));
    for (mut rig, is_queried, zeroed) in [(syncing(), false, 1), (syncing(), true, 0), (in_sync(), false, 0)] {
        rig.fill();
        rig.store.damaged.insert((G, CHUNK, 0));
        write(&mut rig, PRIMARY, (1, 1), BYTE);
        rig.sync();
        rig.answer_fetches(b"");
        if is_queried {
            rig.hear(PRIMARY, GroupBody::Query { stream: 2 });
        }
        rig.hear(PRIMARY, GroupBody::Idle { stream: 3, position: 0 });
        assert_eq!(rig.changes() - 1, zeroed);
    }
}

#[test]
fn a_replica_is_kept_while_any_incarnation_is_listed_or_if_the_disk_becomes_a_home_again() {
    let homes = |nodes: &[u64]| vec![nodes.iter().map(|node| (NodeId(*node), DISK)).collect()];
    let mut rig = in_sync();
    rig.fill();
    rig.map.homes = homes(&[2, 3, 4]);
    let other = MemberId { incarnation: Incarnation(2), ..member(1) };
    rig.enter(View { syncing: vec![other], ..view(3, &[2, 3, 4], &[]) });
    rig.tick(50);
    assert!(rig.pending.is_empty());
    rig.enter(view(4, &[2, 3, 4], &[]));
    for (nodes, deleted) in [(&[1, 2, 3, 4][..], 0), (&[2, 3, 4][..], 1)] {
        rig.map.homes = homes(&[2, 3, 4]);
        rig.publish();
        rig.hear(PRIMARY, GroupBody::Released);
        rig.tick(50);
        assert_eq!(rig.pending.len(), 1, "it lists the chunks");
        rig.map.homes = homes(nodes);
        rig.publish();
        rig.sync();
        assert_eq!(rig.changes(), deleted);
    }
}

#[test]
fn an_older_map_does_not_revive_a_fenced_session() {
    let mut rig = in_sync();
    let older = rig.map.clone();
    rig.end_session();
    rig.step(Input::Map(MapUpdate::Full(older.into())));
    assert!(rig.core.map().session(SESSION).is_none());
}

/// The missed versions may hold a fence.
#[test]
fn a_delta_after_a_gap_is_not_acknowledged() {
    let mut rig = in_sync();
    let delta = MapDelta { from: MapVersion(2), to: MapVersion(3), ..MapDelta::default() };
    rig.step(Input::Map(MapUpdate::Delta(Box::new(delta))));
    assert_eq!(rig.core.acknowledged(), MapVersion(1));
}

#[test]
fn a_restarted_node_takes_no_map_that_is_older_than_its_last() {
    let mut rig = Rig::mapless(Lineage::new(MapVersion(2), []));
    for version in [0, 2] {
        rig.enter(view(2, &[PRIMARY, 1, 3], &[]));
        assert_eq!(rig.core.map_version(), MapVersion(version));
    }
}
