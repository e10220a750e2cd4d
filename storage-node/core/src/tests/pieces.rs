//! A large write beside another volume's small ones is numbered in pieces, and is still acknowledged only as a whole.

use super::authority::DISK;
use super::rig::{CHUNK, Rig, SESSION, view};
use super::scenarios::G;
use crate::api::Input;
use crate::fair::{Applicant, Fairness};
use crate::local::{Change, Origin};
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{GroupId, NodeId, OpCount, Sequence, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::disk_use::{DiskUse, Tenant};

const OFFSET: u32 = 100;

/// Tells a core that another volume makes small writes to a node's disk for the next second.
pub(super) fn neighbour_on(node: u64) -> Input {
    let report = DiskUse { tenants: vec![(tenant(99, Some(99)), 1000)], small_writes_ms: 1000 };
    Input::DiskUse { node: NodeId(node), disk: DISK, report }
}

fn tenant(family: u64, volume: Option<u64>) -> Tenant {
    Tenant { family: VolumeId(family), volume: volume.map(VolumeId) }
}

fn content() -> Bytes {
    (0..100_000u32).map(|at| (at % 251) as u8 + 1).collect()
}

/// A primary whose second member has a neighbour, and a large write for it.
fn beside_neighbour() -> (Rig, ChunkRequest) {
    let mut rig = Rig::serving(&[1, 2], &[]);
    rig.step(neighbour_on(2));
    let write = ChunkOp::Write { chunk: CHUNK, offset: OFFSET, sums: piece_sums(OFFSET, &content()) };
    let request = rig.request(1, write);
    (rig, request)
}

fn commit(rig: &mut Rig) {
    rig.sync();
    rig.acknowledge(2);
}

/// Commits until a request is answered, which must be with the whole write on the disk.
fn finish(rig: &mut Rig, id: u64) {
    for _ in 0..10 {
        if !rig.answers.contains_key(&id) {
            commit(rig);
        }
    }
    assert!(matches!(rig.answers.get(&id), Some(ChunkAnswer::Done { .. })), "{:?}", rig.answers);
    assert!(rig.store.content(G, CHUNK).get(OFFSET as usize..) == Some(&content()[..]), "a piece is missing");
}

fn origins(rig: &Rig) -> Vec<Origin> {
    rig.given.iter().filter(|(_, op)| op.change != Change::Mark).map(|(_, op)| op.origin).collect()
}

#[test]
fn only_the_last_piece_has_the_sequence_and_the_sessions_next_write_follows_it() {
    let (mut rig, request) = beside_neighbour();
    let id = rig.ask_with(ChunkRequest { ends: true, ..request }, content());
    rig.ask(rig.writing(2));
    assert_eq!(rig.changes(), 1);
    finish(&mut rig, id);
    let origins = origins(&rig);
    let [pieces @ .., last, next] = &origins[..] else { panic!("{origins:?}") };
    assert!(pieces.len() > 1 && pieces.iter().all(|piece| *piece == Origin { session: SESSION, ..Origin::MEMBERS }));
    assert_eq!((last.sequence, last.ends, next.sequence), (Sequence(1), true, Sequence(2)));
}

#[test]
fn a_contended_write_is_not_cut() {
    let (mut rig, request) = beside_neighbour();
    let id = rig.ask_with(ChunkRequest { tracking: Tracking::Contended, ..request }, content());
    finish(&mut rig, id);
    assert_eq!(rig.changes(), 1);
}

#[test]
fn a_write_begins_again_after_the_disk_has_refused_a_piece() {
    let (mut rig, request) = beside_neighbour();
    let id = rig.ask_with(request, content());
    rig.store.no_space = 1;
    rig.sync();
    rig.report(2);
    assert!(rig.serves() && rig.store.no_space == 0);
    finish(&mut rig, id);
}

#[test]
fn a_retry_of_a_half_stored_write_stores_all_of_it_in_the_same_view_or_the_next() {
    for changes_view in [false, true] {
        let (mut rig, request) = beside_neighbour();
        let first = rig.ask_with(request.clone(), content());
        commit(&mut rig);
        if changes_view {
            rig.enter(view(3, &[1, 2], &[]));
        }
        let retry = rig.ask_with(ChunkRequest { repeated: true, ..rig.request(1, request.op) }, content());
        assert!(matches!(rig.answers[&first], ChunkAnswer::Refused(_)));
        finish(&mut rig, retry);
    }
}

#[test]
fn a_fence_waits_for_the_piece_in_flight_and_no_other_follows() {
    let (mut rig, request) = beside_neighbour();
    let id = rig.ask_with(request, content());
    rig.end_session();
    assert_eq!(rig.answers[&id], ChunkAnswer::Refused(Refusal::SessionEnded));
    assert!(rig.core.acknowledged() < rig.map.version);
    commit(&mut rig);
    assert_eq!((rig.core.acknowledged(), rig.changes()), (rig.map.version, 1));
}

#[test]
fn the_first_piece_of_an_overwrite_is_recorded_and_does_not_pass_for_the_whole() {
    let (mut rig, request) = beside_neighbour();
    rig.map.feature_level = holdfast_wire::level::Level::V5.0;
    rig.publish();
    let request = ChunkRequest { tracking: Tracking::Overwrite, ..request };
    rig.ask_with(request.clone(), content());
    commit(&mut rig);
    assert!(rig.store.content(G, CHUNK).len() < content().len());
    assert_eq!(rig.store.contenders(G, CHUNK).last_change(SESSION).sequence, Sequence(1));
    let retry = rig.ask_with(ChunkRequest { repeated: true, ..request }, content());
    finish(&mut rig, retry);
}

#[test]
fn a_group_that_stops_committing_leaves_the_window_to_the_others() {
    let at = super::world::at;
    let Input::DiskUse { node, disk, report } = neighbour_on(2) else { unreachable!("just made") };
    let mut fairness = Fairness::new(16 << 10);
    fairness.hear((node, disk), &report, at(0));
    let admit = |fairness: &mut Fairness, group, ms| {
        let applicant = Applicant { tenant: tenant(7, Some(7)), group: GroupId(group), arrived: at(0) };
        fairness.admit(applicant, [super::rig::member(2)].into_iter(), at(ms))
    };
    let pass = admit(&mut fairness, 0, 0).expect("an empty window");
    fairness.charge(pass, GroupId(0), OpCount(1), 1 << 20, at(0));
    assert!(admit(&mut fairness, 1, 0).is_none() && fairness.next_admitted(at(0)).is_none());
    fairness.tick(at(250));
    assert_eq!(fairness.next_admitted(at(250)), Some(GroupId(1)));
    assert!(admit(&mut fairness, 1, 250).is_some() && admit(&mut fairness, 0, 250).is_none());
    fairness.on_committed(GroupId(0), OpCount(1), at(300));
    assert!(admit(&mut fairness, 0, 300).is_some());
}

#[test]
fn clones_are_neighbours_of_each_other_but_not_of_their_own_purges() {
    assert!(!tenant(7, Some(7)).may_be(tenant(7, Some(8))));
    assert!(tenant(7, Some(8)).may_be(tenant(7, None)));
    assert!(!tenant(7, Some(8)).may_be(tenant(9, None)));
}
