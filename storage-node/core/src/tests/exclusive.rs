//! Reads of a session with exclusive access to the data.

use super::scenarios::{faultless, primary, raw, written};
use holdfast_types::{InjectedBugs, Term};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest};

/// The primary has the session's writes up to the partition. It serves the read only if the session knows that no other
/// session has written since.
#[test]
fn a_primary_cut_from_its_peers_serves_reads_of_an_exclusive_session() {
    let mut world = faultless(19, 3, 3, InjectedBugs::default());
    written(&mut world, 0, 0, 4000);
    let old = primary(&world);
    let epoch = world.authority.map.views[0].epoch;
    let chunk = world.clients[0].chunk(0);
    for peer in (0..3).filter(|peer| *peer != old) {
        world.cut(old, peer);
    }
    let probes = [Term(0), Term(1)].map(|term| {
        let request = ChunkRequest { term, ..raw(&world, epoch, ChunkOp::Read { chunk, offset: 0, length: 4000 }) };
        world.probe(old, request, bytes::Bytes::new())
    });
    world.run(200);
    let answers = probes.map(|probe| world.probes.get(&probe).cloned());
    assert!(matches!(answers, [None, Some(ChunkAnswer::Data { .. })]), "{answers:?}");
}

/// It would not hear that the session was fenced, or its credential revoked.
#[test]
fn a_primary_cut_from_the_metadata_service_serves_no_unconfirmed_read() {
    let mut world = faultless(19, 3, 3, InjectedBugs::default());
    written(&mut world, 0, 0, 4000);
    let old = primary(&world);
    let epoch = world.authority.map.views[0].epoch;
    let chunk = world.clients[0].chunk(0);
    world.unled.insert(old);
    world.until("another is primary", 10_000, |w| primary(w) != old);
    // After this write the members know the new view.
    written(&mut world, 1, 0, 4000);
    let request =
        ChunkRequest { term: Term(1), ..raw(&world, epoch, ChunkOp::Read { chunk, offset: 0, length: 4000 }) };
    let probe = world.probe(old, request, bytes::Bytes::new());
    world.run(1_000);
    assert_eq!(world.probes.get(&probe), None);
    world.settle();
}
