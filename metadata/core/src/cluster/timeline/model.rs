//! A model of the admission of a storage node by servers that may all be rolled back. It calls [`Timeline`].
//!
//! Leaders are elected and log points. At any moment the servers may go back to any earlier point, and the node may stay
//! away for any time.
//!
//! * Safety: the leader accepts the node exactly if its log has the node's point.

use super::timeline_table::Timeline;
use crate::txn::{Hot, Txn};
use holdfast_checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_store::{Batch, MemoryTable};
use holdfast_types::{LogIndex, Term, Timestamp};
use holdfast_wire::history::TimelinePoint;

/// The points of one run, in all its histories.
const POINTS_MAX: u8 = 5;

/// An `Advance` in the log. Its time identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    term: u8,
    time: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    log: Vec<Entry>,
    time: u8,
    /// The servers have restarted, so their next point is of a new term.
    needs_election: bool,
    /// The log that ends with the node's point.
    witnessed: Vec<Entry>,
}

fn timeline(log: &[Entry]) -> Timeline {
    let (table, nothing) = (MemoryTable::new(), Batch::new());
    let hot = Hot::load(&table).unwrap();
    let (mut timeline, mut txn) = (Timeline::default(), Txn::new(&table, &hot, &nothing));
    for (index, Entry { term, time }) in (1..).zip(log) {
        let stamp = Timestamp { seconds: (*time).into(), nanos: 0 };
        timeline.advance(&mut txn, Term((*term).into()), LogIndex(index), stamp);
    }
    timeline
}

/// How the leader compares a node's point with its own log.
#[derive(Clone, Copy, Debug)]
enum Comparison {
    Timeline,
    /// As a watermark: by the term and the index at which the log ends.
    Watermark,
}

impl Comparison {
    fn accepts(self, state: &State) -> bool {
        let (own, point) = (timeline(&state.log), timeline(&state.witnessed).newest());
        point.is_none_or(|point| match self {
            Self::Timeline => own.contains(point),
            Self::Watermark => {
                own.newest().is_some_and(|TimelinePoint { term, index, .. }| term >= point.term && index >= point.index)
            }
        })
    }
}

impl Protocol for Comparison {
    type State = State;

    fn starts(&self) -> Vec<State> {
        vec![State { needs_election: true, ..State::default() }]
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        let logged = changed(state, |next| {
            let term = next.log.last().map_or(0, |last| last.term) + u8::from(std::mem::take(&mut next.needs_election));
            next.time += 1;
            next.log.push(Entry { term, time: next.time });
        });
        let heard = changed(state, |next| next.witnessed.clone_from(&state.log));
        let logs = (state.time < POINTS_MAX).then_some((("logs a point", 0), logged));
        logs.into_iter().chain(self.accepts(state).then_some((("answers the node", 0), heard))).collect()
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let restart = |kept: usize| State { log: state.log[..kept].to_vec(), needs_election: true, ..state.clone() };
        (0..=state.log.len()).map(|kept| (("restarts with so many points", kept), restart(kept))).collect()
    }

    fn is_safe(&self, state: &State) -> bool {
        self.accepts(state) == state.log.starts_with(&state.witnessed)
    }

    fn is_finished(&self, state: &State) -> bool {
        state.time == POINTS_MAX
    }
}

#[test]
fn a_node_is_accepted_exactly_if_the_log_has_its_point() {
    assert_holds(Comparison::Timeline, 1000);
}

#[test]
fn a_watermark_misses_a_late_witness() {
    assert!(violates(Comparison::Watermark, Violated::Safety));
}
