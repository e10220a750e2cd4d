//! A replica reports a peer that it waits for only if that peer answers no probe.

use super::rig::{BYTE, CHUNK, Rig, member, view};
use crate::local::Origin;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{ChunkKey, Epoch, OpCount, OpNumber};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use holdfast_wire::group::{GroupBody, GroupChange};
use holdfast_wire::metadata::Request;

/// Runs for `ms`, in which the nodes in `live` answer probes and nothing else. Returns the nodes that were reported.
fn reported(rig: &mut Rig, live: &[u64], ms: u64) -> Vec<u64> {
    rig.publish();
    for _ in 0..ms / 50 {
        rig.tick(50);
        for message in std::mem::take(&mut rig.sent) {
            if let (GroupBody::Confirm { round }, true) = (message.body, live.contains(&message.to.node.0)) {
                rig.hear(message.to.node.0, GroupBody::Confirmed { round });
            }
        }
    }
    let is_reported = |node: &u64| {
        rig.asked.contains(&Request::ReportUnresponsive { member: member(*node), reporter: member(1).node })
    };
    (1..=3).filter(is_reported).collect()
}

fn primary_with_a_write() -> Rig {
    let mut rig = Rig::serving(&[1, 2, 3], &[]);
    rig.ask(rig.writing(1));
    rig
}

fn member_with_a_write() -> Rig {
    let mut rig = Rig::new(view(2, &[2, 1, 3], &[]));
    let change = GroupChange::Write { chunk: CHUNK, offset: 0, sums: piece_sums(0, BYTE) };
    let number = OpNumber { epoch: Epoch(2), count: OpCount(1) };
    let body = GroupBody::Operation { stream: 1, position: 1, number, origin: Origin::MEMBERS, change };
    rig.deliver(rig.message(2, body), BYTE);
    rig.sync();
    rig
}

#[test]
fn a_primary_reports_a_frozen_member_but_not_one_with_a_slow_disk() {
    assert_eq!(reported(&mut primary_with_a_write(), &[3], 700), []);
    assert_eq!(reported(&mut primary_with_a_write(), &[3], 800), [2]);
    assert_eq!(reported(&mut primary_with_a_write(), &[2, 3], 1_900), []);
}

#[test]
fn a_member_reports_a_frozen_primary_but_not_a_slow_or_idle_one() {
    assert_eq!(reported(&mut member_with_a_write(), &[], 800), [2]);
    assert_eq!(reported(&mut member_with_a_write(), &[2], 1_900), []);
    assert_eq!(reported(&mut idle_member(), &[], 1_900), []);
}

fn idle_member() -> Rig {
    let mut rig = member_with_a_write();
    let mut settled = rig.message(2, GroupBody::Idle { stream: 1, position: 1 });
    settled.settled = OpNumber { epoch: Epoch(2), count: OpCount(1) };
    rig.deliver(settled, b"");
    rig
}

fn prompted_member() -> Rig {
    let mut rig = idle_member();
    assert_eq!(reported(&mut rig, &[], 500), []);
    let ChunkKey { volume, inode, generation, index: from, .. } = CHUNK;
    rig.ask(ChunkRequest { op: ChunkOp::Highest { volume, inode, generation, from }, ..rig.writing(1) });
    rig
}

#[test]
fn a_prompted_member_reports_an_idle_primary_only_after_its_own_probes() {
    assert_eq!(reported(&mut prompted_member(), &[], 550), []);
    assert_eq!(reported(&mut prompted_member(), &[], 650), [2]);
    let mut answered = prompted_member();
    assert_eq!(reported(&mut answered, &[2], 100), []);
    assert_eq!(reported(&mut answered, &[], 1_900), [], "one answer ends the probing");
}
