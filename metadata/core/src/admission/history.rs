//! What a server keeps on disk about its own history and its peers', and when that is written.
//!
//! * A run is announced to peers only after it is durable, so no peer remembers more than an intact directory holds.
//! * A peer's mark only rises.

use crate::api::ticks;
use crate::history::History;
use holdfast_types::{LogIndex, ServerId};
use holdfast_wire::history::{EarlierApplied, Mark, Run, Trust};
use std::time::Duration;

/// Minimum time between writes that only raise applied indexes. Chosen by eye to be rare compared with log syncs.
const WRITE_TICKS: u64 = ticks(Duration::from_secs(2));

/// Tracks the history in memory, its durable version, and the write in flight.
#[derive(Debug)]
pub(super) struct Recorder {
    current: History,
    durable: History,
    in_flight: Option<History>,
    /// The tick of the last write.
    written: u64,
}

impl Recorder {
    pub(super) fn new(history: History) -> Self {
        Self { current: history.clone(), durable: history, in_flight: None, written: 0 }
    }

    pub(super) fn history(&self) -> &History {
        &self.current
    }

    pub(super) fn set_trust(&mut self, trust: Trust) {
        self.current.trust = trust;
    }

    /// Begins a run whose number is above every run that a peer has `seen`.
    pub(super) fn begin_run(&mut self, seen: u64, nonce: u64) {
        let number = self.current.own.run.number.max(seen) + 1;
        self.current.own.run = Run { number, nonce };
    }

    pub(super) fn is_run_durable(&self) -> bool {
        self.durable.own.run == self.current.own.run
    }

    pub(super) fn set_applied(&mut self, applied: [LogIndex; 2]) {
        self.current.own.applied = applied;
    }

    /// Takes a peer's mark. A server of another shard begins its run before it has compared its own shard, so what it had
    /// applied there is kept.
    pub(super) fn saw(&mut self, peer: ServerId, mark: Mark, is_of_other_shard: bool) {
        let known = self.current.peers.entry(peer).or_default();
        if mark.run.number > known.run.number {
            if is_of_other_shard && mark.applied[1] < known.applied[1] {
                let mut earlier: EarlierApplied = self.current.extensions.get().ok().flatten().unwrap_or_default();
                let furthest = earlier.0.entry(peer).or_default();
                *furthest = known.applied[1].max(*furthest);
                self.current.extensions.set(&earlier);
            }
            *known = mark;
        } else if mark.run == known.run {
            known.applied = [0, 1].map(|shard| known.applied[shard].max(mark.applied[shard]));
        }
    }

    /// What to write now, if anything.
    pub(super) fn write_due(&mut self, tick: u64) -> Option<History> {
        let new = &self.current;
        let old = &self.durable;
        let run_of = |(id, mark): (&ServerId, &Mark)| (*id, mark.run);
        let urgent = (new.trust, new.own.run) != (old.trust, old.own.run)
            || !new.peers.iter().map(run_of).eq(old.peers.iter().map(run_of));
        if self.in_flight.is_some() || new == old || !(urgent || tick >= self.written + WRITE_TICKS) {
            return None;
        }
        self.written = tick;
        self.in_flight = Some(new.clone());
        self.in_flight.clone()
    }

    /// Records that the write in flight is durable.
    pub(super) fn persisted(&mut self) {
        if let Some(written) = self.in_flight.take() {
            self.durable = written;
        }
    }
}
