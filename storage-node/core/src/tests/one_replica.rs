//! Fences in a group with one replica, where the leader waits out a timeout instead of an acknowledgement.

use super::rig::{CHUNK, Rig, SESSION};
use super::scenarios::{G, faultless, raw, written};
use super::world::at;
use crate::api::Input;
use crate::local::LocalCommand;
use holdfast_types::{InjectedBug, InjectedBugs, NodeId, SessionId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::quorum::CONTACT_WAIT;

const WAIT_MS: u64 = CONTACT_WAIT.as_millis() as u64;

/// Both nodes lose the leader while the group moves. The copy ends during the cut, so the primary counts a peer.
fn fence_during_a_move(bugs: InjectedBugs) {
    let mut world = faultless(1, 2, 1, bugs);
    written(&mut world, 0, 0, 4000);
    world.nodes[1].disk_hangs = true;
    world.authority.add(world.now, G, NodeId(2));
    world.spread();
    let epoch = world.authority.map.views[0].epoch;
    world.until("both nodes have the view", 10_000, |w| {
        w.nodes.iter().flat_map(|node| &node.core).all(|core| core.map().views[0].epoch == epoch)
    });
    world.unled.extend(0..2);
    world.nodes[1].disk_hangs = false;
    world.until("the primary asks for the promotion", 10_000, |w| {
        w.nodes[0].core.as_ref().is_some_and(|core| core.counters().promotions > 0)
    });
    let chunk = world.clients[0].chunk(0);
    let truncation = raw(&world, epoch, ChunkOp::Cut { chunk, length: 10 });
    world.fence(0);
    world.run(WAIT_MS);

    let probe = world.probe(0, truncation, bytes::Bytes::new());
    world.run(5_000);
    for node in &world.nodes {
        assert_eq!(node.store.content(G, chunk).len(), 4000, "a fenced session changed something");
    }
    assert!(matches!(world.probes[&probe], ChunkAnswer::Refused(_)), "{:?}", world.probes[&probe]);
    world.settle();
}

#[test]
fn a_moving_group_takes_no_write_after_the_leader_has_stopped_waiting() {
    fence_during_a_move(InjectedBugs::default());
}

#[test]
#[should_panic(expected = "a fenced session changed something")]
fn a_primary_that_trusts_a_peer_instead_of_the_leader_is_noticed() {
    fence_during_a_move(InjectedBugs::of([InjectedBug::PeerReplacesContact]));
}

/// The only member of a group with one replica.
fn alone(bugs: InjectedBugs) -> Rig {
    let mut rig = Rig::serving(&[1], &[]);
    rig.core.config.bugs = bugs;
    (rig.map.replicas, rig.map.min_in_sync) = (1, 1);
    rig.publish();
    rig
}

/// The leader answers a heartbeat, and names a map that the node does not have yet.
fn hear_of_the_next_map(rig: &mut Rig) {
    rig.step(Input::LeaderHeard { sent_at: at(rig.now_ms), version: rig.map.version.next() });
    rig.tick(50);
}

/// After a cut, the answer to a heartbeat arrives before the map with the fence.
fn fence_before_a_return(bugs: InjectedBugs) {
    let mut rig = alone(bugs);
    rig.tick(WAIT_MS);
    let write = rig.ask(rig.writing(1));
    hear_of_the_next_map(&mut rig);
    rig.sync();
    assert_eq!(rig.changes(), 0, "a fenced session changed something");
    rig.end_session();
    assert_eq!(rig.answers[&write], ChunkAnswer::Refused(Refusal::SessionEnded));
}

#[test]
fn a_returning_node_serves_nothing_until_it_has_the_leaders_map() {
    fence_before_a_return(InjectedBugs::default());
}

#[test]
#[should_panic(expected = "a fenced session changed something")]
fn a_node_that_serves_before_it_has_the_leaders_map_is_noticed() {
    fence_before_a_return(InjectedBugs::of([InjectedBug::ContactWithoutMap]));
}

/// The write may then commit after the takeover, but no mount can tell.
#[test]
fn a_successors_read_waits_for_a_write_that_was_numbered_before_the_fence() {
    let mut rig = alone(InjectedBugs::default());
    rig.ask(rig.writing(1));
    assert_eq!(rig.changes(), 1);
    rig.tick(WAIT_MS);
    hear_of_the_next_map(&mut rig);
    let successor = SessionId(SESSION.0 + 1);
    let grant = rig.map.sessions[&SESSION];
    (rig.map.sessions, rig.map.session_newest) = ([(successor, grant)].into(), successor);
    rig.publish();
    let overlapping = rig.request(0, ChunkOp::Read { chunk: CHUNK, offset: 1, length: 1 });
    let read = rig.ask(ChunkRequest { session: successor, ..overlapping });
    rig.finish(|command| matches!(command, LocalCommand::Read { .. }));
    assert_eq!(rig.answers.get(&read), None);
    rig.sync();
    assert!(matches!(rig.answers[&read], ChunkAnswer::Data { .. }), "{:?}", rig.answers[&read]);
}
