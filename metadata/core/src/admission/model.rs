//! A model of admission after all three servers have crashed. It calls [`rule::is_met`] and [`Witnesses::check`].
//!
//! A run starts from any way in which the last entries were spread over the logs and the storage nodes. Server 0 may be
//! rolled back, and any one server may die at any moment. A run ends with the first election.
//!
//! * Safety: the leader holds every committed entry. The one exception is the documented window: after a rollback that
//!   leaves no trace, a majority that resumes may lack the entries beyond the watermark.
//! * Progress: a leader is elected, unless there is both a rollback and a death.

use super::rule::{self, Witness};
use super::witnesses::{Survivor, Witnesses};
use crate::replica::filter::LogEnd;
use holdfast_checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_types::{LogIndex, NodeId, ServerId, ShardId, Term};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::{Trust, Watermark};

const VOTERS: [ServerId; 3] = [ServerId(0), ServerId(1), ServerId(2)];
/// The storage node that was down before the crash, and has an old watermark.
const STALE_NODE: u64 = 2;
/// Logs end at 1, which every server has, up to this index.
const LAST: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    Comparison,
    Floors,
    Resuming,
    Watermarks,
    HalfOfTheNodes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Rollback {
    None,
    /// The directory is recognized as a copy.
    Copy,
    /// A snapshot of the block device.
    Traceless,
}

/// What a server has heard from a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Heard {
    #[default]
    Nothing,
    Restarted,
    CaughtUp,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    last: u8,
    heard: [Heard; 3],
    has_waived: bool,
    is_admitted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    servers: [Server; 3],
    committed: u8,
    watermark: u8,
    rollback: Rollback,
    dead: Option<usize>,
    /// The end of the elected leader's log.
    elected: Option<u8>,
}

impl State {
    fn running(&self) -> impl Iterator<Item = usize> {
        (0..3).filter(|id| self.dead != Some(*id) && self.elected.is_none())
    }

    fn trust(&self, id: usize) -> Trust {
        if id == 0 && self.rollback == Rollback::Copy { Trust::Copied } else { Trust::Unclean }
    }

    fn witness(&self, me: usize, peer: usize) -> Witness {
        match self.servers[me].heard[peer] {
            Heard::CaughtUp => Witness::Reported(Trust::Current),
            Heard::Restarted => Witness::Reported(self.trust(peer)),
            Heard::Nothing if self.servers[me].has_waived && self.dead == Some(peer) => Witness::Waived,
            Heard::Nothing => Witness::Silent,
        }
    }

    /// The longest log of the peers that have reported and are not given up.
    fn floor(&self, me: usize) -> u8 {
        let server = &self.servers[me];
        let counts =
            |peer: &usize| server.heard[*peer] != Heard::Nothing && !(server.has_waived && self.dead == Some(*peer));
        (0..3).filter(counts).map(|peer| self.servers[peer].last).max().unwrap_or(0)
    }

    fn is_caught_up(&self, me: usize) -> bool {
        self.servers[me].is_admitted && self.servers[me].last >= self.floor(me)
    }
}

fn end(index: u8) -> [LogEnd; 2] {
    [(Term(1), LogIndex(index.into())); 2]
}

/// The protocol, perhaps without one of its rules.
struct Restart(Option<Rule>);

impl Restart {
    fn has(&self, rule: Rule) -> bool {
        self.0 != Some(rule)
    }

    fn admit_if_due(&self, state: &mut State, me: usize) {
        let is_met = rule::is_met(&VOTERS, VOTERS[me], state.trust(me), |peer| state.witness(me, peer.0 as usize));
        state.servers[me].is_admitted |= is_met || !self.has(Rule::Comparison);
    }

    /// Whether a server may give up the dead one after it has heard these storage nodes.
    fn may_resume(&self, state: &State, me: usize, nodes: &[u64]) -> bool {
        let mut witnesses = Witnesses::default();
        for node in nodes {
            let seen = if *node != STALE_NODE && self.has(Rule::Watermarks) { state.watermark } else { 1 };
            witnesses.hear_node(NodeId(*node), &Extensions::default().with(&Watermark(end(seen))), ShardId::VOLUMES);
        }
        let present = state.running().filter(|id| *id == me || state.servers[me].heard[*id] != Heard::Nothing);
        let survivor = |id: usize| (VOTERS[id], Survivor { trust: state.trust(id), logs: end(state.servers[id].last) });
        let alive = (0..STALE_NODE).filter(|_| self.has(Rule::HalfOfTheNodes)).map(NodeId).collect();
        witnesses
            .check(rule::Scope::Both, [&VOTERS[..]].into_iter(), &present.map(survivor).collect(), Some(&alive))
            .is_ok()
    }

    fn votes(&self, state: &State, voter: usize, candidate: usize) -> bool {
        let floor = if self.has(Rule::Floors) { state.floor(voter) } else { 0 };
        state.servers[voter].is_admitted && state.servers[candidate].last >= state.servers[voter].last.max(floor)
    }
}

impl Protocol for Restart {
    type State = State;

    fn starts(&self) -> Vec<State> {
        let mut starts = Vec::new();
        // Servers 1 and 2 are alike, so one order of their logs is enough.
        let pairs = (1..=LAST).flat_map(|one| (one..=LAST).map(move |two| (one, two)));
        for logs in pairs.flat_map(|(one, two)| (1..=LAST).map(move |zero| [zero, one, two])) {
            let committed = logs[0].clamp(logs[1], logs[2]);
            let servers = logs.map(|last| Server { last, ..Server::default() });
            let intact =
                State { servers, committed, watermark: 1, rollback: Rollback::None, dead: None, elected: None };
            for state in (1..=committed).map(|watermark| State { watermark, ..intact.clone() }) {
                for rollback in [Rollback::Copy, Rollback::Traceless] {
                    let back_to =
                        |last| changed(&state, |next| (next.servers[0].last, next.rollback) = (last, rollback));
                    starts.extend((1..logs[0]).map(back_to));
                }
                starts.push(state);
            }
        }
        starts
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        let mut steps = Vec::new();
        for me in state.running() {
            for peer in state.running().filter(|peer| *peer != me) {
                let heard = if state.is_caught_up(peer) { Heard::CaughtUp } else { Heard::Restarted };
                // Once a server is admitted, a second report of a peer changes nothing.
                if !state.servers[me].is_admitted || state.servers[me].heard[peer] == Heard::Nothing {
                    let next = changed(state, |next| {
                        next.servers[me].heard[peer] = heard;
                        self.admit_if_due(next, me);
                    });
                    steps.push((("hears a report", me), next));
                }
                if self.votes(state, me, me) && self.votes(state, peer, me) {
                    let elected = Some(state.servers[me].last);
                    steps.push((("is elected", me), State { servers: Default::default(), elected, ..*state }));
                }
            }
            let waits = self.has(Rule::Resuming) && state.dead.is_some() && !state.servers[me].has_waived;
            if waits
                && [&[0, 1][..], &[0, STALE_NODE], &[STALE_NODE]].iter().any(|nodes| self.may_resume(state, me, nodes))
            {
                let next = changed(state, |next| {
                    next.servers[me].has_waived = true;
                    self.admit_if_due(next, me);
                });
                steps.push((("resumes", me), next));
            }
        }
        steps
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let death = |id: usize| {
            let server = Server { last: state.servers[id].last, ..Server::default() };
            (("dies", id), changed(state, |next| (next.dead, next.servers[id]) = (Some(id), server)))
        };
        state.running().filter(|_| state.dead.is_none()).map(death).collect()
    }

    fn is_safe(&self, state: &State) -> bool {
        let is_in_window = state.rollback == Rollback::Traceless && state.dead.is_some() && self.has(Rule::Resuming);
        state.elected.is_none_or(|last| last >= if is_in_window { state.watermark } else { state.committed })
    }

    fn is_finished(&self, state: &State) -> bool {
        state.elected.is_some() || state.rollback != Rollback::None && state.dead.is_some()
    }
}

#[test]
fn a_restart_elects_a_leader_that_holds_what_was_committed() {
    assert_holds(Restart(None), 7000);
}

#[test]
fn a_restart_loses_entries_without_any_one_of_its_rules() {
    for rule in [Rule::Comparison, Rule::Floors, Rule::Watermarks, Rule::HalfOfTheNodes] {
        assert!(violates(Restart(Some(rule)), Violated::Safety), "{rule:?}");
    }
}

#[test]
fn a_restart_that_never_resumes_has_no_window_but_may_wait_for_ever() {
    assert!(!violates(Restart(Some(Rule::Resuming)), Violated::Safety));
    assert!(violates(Restart(Some(Rule::Resuming)), Violated::Progress));
}
