//! The guards of a read at a member other than the primary, one by one.

use super::rig::{BYTE, CHUNK, Rig, SESSION, view};
use crate::api::Input;
use crate::local::Origin;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{ChunkKey, Epoch, GroupRange, OpCount, OpNumber, SetId, Term};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::group::{GroupBody, GroupChange, GroupMessage};
use holdfast_wire::map::{AddedGroups, GroupSet, SessionGrant};

const PRIMARY: u64 = 2;
const STREAM: u64 = 1;

fn number(count: u64) -> OpNumber {
    OpNumber { epoch: Epoch(2), count: OpCount(count) }
}

fn settle(rig: &mut Rig, count: u64) {
    let message = rig.message(PRIMARY, GroupBody::Idle { stream: STREAM, position: 0 });
    rig.deliver(GroupMessage { settled: number(count), ..message }, b"");
}

/// A member whose primary has finished reconciling.
fn reconciled(in_sync: &[u64], syncing: &[u64]) -> Rig {
    let mut rig = Rig::new(view(2, in_sync, syncing));
    rig.publish();
    rig.fill();
    settle(&mut rig, 0);
    rig
}

fn in_sync() -> Rig {
    reconciled(&[PRIMARY, 1, 3], &[])
}

/// The message with the stream's first operation.
fn write(rig: &Rig, offset: u32) -> GroupMessage {
    let change = GroupChange::Write { chunk: CHUNK, offset, sums: piece_sums(offset, BYTE) };
    let number = number(1);
    rig.message(PRIMARY, GroupBody::Operation { stream: STREAM, position: 1, number, origin: Origin::MEMBERS, change })
}

/// Reads the chunk's first byte, with or without exclusive access, and lets the disk finish.
fn read(rig: &mut Rig, is_leased: bool) -> u64 {
    let id = rig.ask(ChunkRequest { term: Term(is_leased.into()), ..rig.reading() });
    rig.sync();
    id
}

fn confirm(rig: &mut Rig, node: u64) {
    let round = rig.last_to(node, |body| if let GroupBody::Confirm { round } = body { Some(*round) } else { None });
    rig.hear(node, GroupBody::Confirmed { round: round.expect("it was asked") });
}

/// `None` while the read waits.
fn is_served(rig: &Rig, id: u64) -> Option<bool> {
    rig.answers.get(&id).map(|answer| matches!(answer, ChunkAnswer::Data { .. }))
}

#[test]
fn a_read_waits_for_every_other_member_to_confirm_a_round_that_began_after_it() {
    let mut rig = reconciled(&[PRIMARY, 1], &[3]);
    let first = read(&mut rig, false);
    let second = read(&mut rig, false);
    for (node, served) in [(PRIMARY, [None, None]), (3, [Some(true), None]), (3, [Some(true), None])] {
        confirm(&mut rig, node);
        assert_eq!([first, second].map(|id| is_served(&rig, id)), served);
    }
    rig.tick(300);
    assert_eq!(is_served(&rig, second), Some(false), "the primary is silent");
}

#[test]
fn a_leased_read_needs_no_round_while_the_member_hears_the_leader() {
    let mut rig = in_sync();
    let near = read(&mut rig, true);
    rig.tick(3_000);
    let cut_off = read(&mut rig, true);
    assert_eq!([near, cut_off].map(|id| is_served(&rig, id)), [Some(true), None]);
}

#[test]
fn a_member_that_may_lack_acknowledged_writes_refuses() {
    let mut next_view = in_sync();
    let mut reconciling = in_sync();
    let mut old_map = in_sync();
    next_view.enter(view(3, &[3, 1], &[]));
    reconciling.hear(PRIMARY, GroupBody::Query { stream: STREAM + 1 });
    old_map.deliver(GroupMessage { map: old_map.map.version.next(), ..write(&old_map, 9) }, BYTE);
    for (what, mut rig) in [
        ("syncing", reconciled(&[PRIMARY, 3], &[1])),
        ("next view", next_view),
        ("reconciling", reconciling),
        ("old map", old_map),
    ] {
        let id = read(&mut rig, true);
        assert_eq!(rig.answers.get(&id), Some(&ChunkAnswer::Refused(Refusal::NotPrimary)), "{what}");
    }
}

#[test]
fn a_member_serves_only_with_a_majority_of_its_own_sets_replicas() {
    for (set, default_min, served) in [(SetId(2), 3, true), (SetId(5), 2, false)] {
        let mut rig = in_sync();
        let group = set.group(0);
        let volume = GroupRange { set, groups: 1 }.volume(CHUNK.volume, 1);
        let groups = GroupSet { views: vec![view(2, &[PRIMARY, 1], &[])], homes: vec![Vec::new()] };
        rig.map.added = Some(AddedGroups { formed: 1, sets: [(set, groups)].into() });
        rig.map.min_in_sync = default_min;
        rig.map.sessions.insert(SESSION, SessionGrant { volume, read_only: false });
        rig.publish();
        let idle = rig.message(PRIMARY, GroupBody::Idle { stream: STREAM, position: 0 });
        rig.deliver(GroupMessage { group, settled: number(0), ..idle }, b"");
        let op = ChunkOp::Read { chunk: ChunkKey { volume, ..CHUNK }, offset: 0, length: 1 };
        let id = rig.ask(ChunkRequest { group, term: Term(1), ..rig.request(0, op) });
        rig.sync();
        assert_eq!(is_served(&rig, id), Some(served), "{set:?}");
    }
}

#[test]
fn a_read_shows_no_unsettled_write() {
    for (offset, settled, served) in [(0, 0, false), (0, 1, true), (9, 0, true)] {
        let mut rig = in_sync();
        // The write arrives during the disk read.
        let id = rig.ask(rig.reading());
        rig.deliver(write(&rig, offset), BYTE);
        rig.sync();
        settle(&mut rig, settled);
        confirm(&mut rig, PRIMARY);
        confirm(&mut rig, 3);
        assert_eq!(is_served(&rig, id), Some(served), "a write at {offset}, with {settled} settled");
    }
}

/// The round brings the primary's settled number, so a leased read needs one after all.
#[test]
fn a_leased_read_of_an_unsettled_write_waits_for_a_round() {
    for (settled, served) in [(0, false), (1, true)] {
        let mut rig = in_sync();
        rig.deliver(write(&rig, 0), BYTE);
        let id = read(&mut rig, true);
        assert_eq!(is_served(&rig, id), None);
        settle(&mut rig, settled);
        confirm(&mut rig, PRIMARY);
        confirm(&mut rig, 3);
        assert_eq!(is_served(&rig, id), Some(served), "with {settled} settled");
    }
}

#[test]
fn a_member_with_an_older_map_than_its_primary_refuses_at_once_until_it_has_that_map() {
    let mut rig = in_sync();
    rig.deliver(GroupMessage { map: rig.map.version.next(), ..write(&rig, 9) }, BYTE);
    rig.sync();
    let early = rig.ask(rig.reading());
    assert_eq!(is_served(&rig, early), Some(false));
    assert!(rig.pending.is_empty(), "the disk has nothing to read");
    rig.publish();
    let late = read(&mut rig, true);
    assert_eq!(is_served(&rig, late), Some(true));
}

/// The read has taken its layers from the old map, so it does not help that the new one arrives in time.
#[test]
fn a_read_is_refused_if_an_operation_under_a_newer_map_overtakes_it() {
    let mut rig = in_sync();
    let id = rig.ask(ChunkRequest { term: Term(1), ..rig.reading() });
    rig.deliver(GroupMessage { map: rig.map.version.next(), ..write(&rig, 9) }, BYTE);
    rig.publish();
    rig.sync();
    assert_eq!(is_served(&rig, id), Some(false));
}

#[test]
fn reads_in_flight_end_with_their_view_their_stream_and_their_session() {
    let ends: [fn(&mut Rig); 3] = [
        |rig| rig.enter(view(3, &[PRIMARY, 3], &[])),
        |rig| rig.hear(PRIMARY, GroupBody::Query { stream: STREAM + 1 }),
        Rig::end_session,
    ];
    for end in ends {
        let mut rig = in_sync();
        let id = read(&mut rig, false);
        end(&mut rig);
        assert_eq!(is_served(&rig, id), Some(false));
    }
}

#[test]
fn a_cancellation_drops_only_its_own_read() {
    let mut rig = in_sync();
    let cancelled = read(&mut rig, false);
    let other = read(&mut rig, false);
    rig.step(Input::Cancelled { id: cancelled });
    // The second read needs a round of its own.
    for node in [PRIMARY, 3, PRIMARY, 3] {
        confirm(&mut rig, node);
    }
    assert_eq!([cancelled, other].map(|id| is_served(&rig, id)), [None, Some(true)]);
}

/// The primary may have a write of a fenced session in flight, which the leader has not waited for.
#[test]
fn a_member_of_a_group_with_one_replica_serves_no_read() {
    for (min_in_sync, served) in [(2, true), (1, false)] {
        let mut rig = reconciled(&[PRIMARY, 1], &[]);
        rig.map.min_in_sync = min_in_sync;
        rig.publish();
        let id = read(&mut rig, true);
        assert_eq!(is_served(&rig, id), Some(served), "{min_in_sync} needed");
    }
}
