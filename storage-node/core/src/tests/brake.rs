//! A syncing member catches up although clients could write much faster than it does.

use super::rig::{Rig, persisted};
use holdfast_types::Sequence;
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::group::GroupBody;
use holdfast_wire::metadata::Request;

/// Writes that the client keeps in flight.
const DEPTH: usize = 8;

/// A primary whose third member has just joined, and a client that writes without a pause.
struct Flood {
    rig: Rig,
    written: usize,
    /// The position that is durable on the third member.
    durable: u64,
}

impl Flood {
    fn new() -> Self {
        let mut rig = Rig::serving(&[1, 2], &[3]);
        // Each write has one byte.
        rig.core.config.limits.syncing_bytes = 128;
        rig.hear(3, GroupBody::Here);
        rig.tick(1);
        rig.sync();
        Self { rig, written: 0, durable: 0 }
    }

    /// 50 ms in which the in-sync members finish all that they have, and the third one `items`. Returns the commits.
    fn round(&mut self, items: u64) -> usize {
        let rig = &mut self.rig;
        let before = self.written;
        let done = rig.answers.len();
        self.written = done + DEPTH;
        for sequence in before + 1..=self.written {
            rig.ask(ChunkRequest { floor: Sequence(done as u64), ..rig.writing(sequence as u64) });
        }
        rig.sync();
        rig.acknowledge(2);
        let (stream, position) = rig.streamed(3).unwrap();
        self.durable = position.min(self.durable + items);
        rig.hear(3, persisted(stream, self.durable));
        rig.tick(50);
        assert!(rig.answers.values().all(|answer| matches!(answer, ChunkAnswer::Done { .. })));
        rig.answers.len() - done
    }
}

#[test]
fn a_member_that_is_eight_times_slower_than_the_clients_is_promoted_while_they_go_on() {
    let mut flood = Flood::new();
    // The comparison takes long enough for an unchecked backlog to end the resync.
    let mut commits: Vec<usize> = (0..30).map(|_| flood.round(1)).collect();
    flood.rig.hear(3, flood.rig.differences(3, &[]));
    while !flood.rig.asked.iter().any(|request| matches!(request, Request::Promote { .. })) {
        commits.push(flood.round(1));
        assert_eq!(flood.rig.core.counters().resyncs_interrupted, 0);
        assert!(commits.len() < 200, "it is not promoted");
    }
    assert!(commits.windows(3).all(|rounds| rounds != [0; 3]), "the clients stalled: {commits:?}");
}

#[test]
fn commits_wait_only_briefly_for_a_member_that_makes_nothing_durable() {
    let mut flood = Flood::new();
    let commits: Vec<usize> = (0..8).map(|_| flood.round(0)).collect();
    assert!(commits.contains(&0) && commits[6..] == [DEPTH; 2], "{commits:?}");
}
