//! A failed assertion halts one replica, and the node goes on.

use super::rig::{Rig, view};
use super::scenarios::G;
use crate::group::Role;
use holdfast_types::OpCount;
use holdfast_wire::chunk::{ChunkAnswer, Refusal};
use holdfast_wire::metadata::Request;

/// A primary that has halted in the commit of a write, whose session has ended. Returns that write's request.
fn halted(in_sync: &[u64]) -> (Rig, u64) {
    let mut rig = Rig::serving(in_sync, &[]);
    rig.may_halt = true;
    let write = rig.ask(rig.writing(1));
    for node in in_sync[1..].iter() {
        rig.acknowledge(*node);
    }
    rig.end_session();
    let Role::Primary(primary) = &mut rig.core.replicas.current.get_mut(&G).unwrap().role else { panic!() };
    primary.pipeline.corrupt_committed(OpCount(9));
    rig.sync();
    (rig, write)
}

#[test]
fn a_halted_primary_leaves_its_view_and_serves_again_in_a_later_one() {
    let (mut rig, write) = halted(&[1, 2, 3]);
    assert!(matches!(&rig.halts[..], [reason] if reason.contains("was committed before")), "{:?}", rig.halts);
    assert!(matches!(rig.answers[&write], ChunkAnswer::Refused(Refusal::NotServing { .. })));
    assert_eq!(rig.core.node_state.shared.bytes_here(), 0);
    rig.tick(50);
    assert!(matches!(&rig.asked[..], [Request::Evict { member, reporter, .. }] if member == reporter));
    assert!(rig.core.acknowledged() < rig.map.version, "the fenced write may still reach the other members");

    rig.enter(view(3, &[2, 3], &[]));
    assert_eq!(rig.core.acknowledged(), rig.map.version);
    rig.tick(20_000);
    assert_eq!(rig.restarts, 0);
    rig.enter(view(5, &[1], &[]));
    rig.sync();
    assert!(rig.serves());
}

#[test]
fn a_halted_replica_that_its_view_keeps_has_the_node_restart() {
    let (mut rig, _) = halted(&[1, 2]);
    rig.tick(9_000);
    assert_eq!(rig.restarts, 0);
    rig.tick(1_000);
    assert_eq!(rig.restarts, 1);
}
