//! A model of a takeover in a group with one replica, while the group moves from node 0 to node 1. It calls
//! [`next_view`], [`acknowledgements_needed`], [`Silence::has_stopped`] and the nodes' rules in [`quorum`].
//!
//! The old mount sends one write, at any moment, to any node that believes that it is the primary. The new mount reads
//! from any member. No heartbeat, map or copy of the write ever has to arrive, and the leader may promote or remove a
//! member at any time. Time passes in steps of [`STEP`], and a state holds only ages, so that there are finitely many.
//!
//! * Safety: the write reaches no member of the view if it was numbered after the new mount was admitted, or after the
//!   new mount has read without it. A write that was numbered in time may commit late, because every read waits for it.
//! * Progress: the new mount is admitted, even if no node is heard again.

use super::{Map, member};
use crate::api::ticks;
use crate::cluster::fences::{Silence, acknowledgements_needed};
use crate::cluster::groups::views::next_view;
use crate::command::ViewStep;
use crate::tables::cluster::GroupRow;
use holdfast_checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_types::{Epoch, InjectedBug, InjectedBugs, Instant, MapVersion};
use holdfast_wire::map::View;
use holdfast_wire::quorum::{self, CONTACT_TTL, CONTACT_WAIT, Contact};
use std::time::Duration;

const MIN_IN_SYNC: usize = 1;
/// Contact outlasts one step, and the leader's wait ends after two.
const STEP: Duration = Duration::from_millis(1600);
/// Greater ages behave like this one.
const AGE_MAX: usize = 2;

const _: () = assert!(STEP.as_millis() < CONTACT_TTL.as_millis() && 2 * STEP.as_millis() > CONTACT_WAIT.as_millis());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A primary needs contact even if it has a peer.
    ContactWithPeers,
    /// Contact begins only once the node has the map that the leader named.
    ContactNeedsMap,
    /// The leader also waits out the contact of a primary that has left the view.
    AwaitsFormerPrimary,
    /// Only the primary answers reads.
    PrimaryReads,
    /// The leader passes a silent member.
    TimesOut,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    /// The version that it has, and the last one with the fence that the leader has heard it acknowledge.
    held: usize,
    heard: usize,
    /// By age, the first answer to its heartbeats.
    answers: [Option<Named>; AGE_MAX],
    has_write: bool,
}

/// The map that the answer to a heartbeat has named.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Named {
    Held,
    Newer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Numbered {
    primary: usize,
    epoch: Epoch,
    /// The new mount was admitted before.
    is_late: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// Shard 0's maps. A version is an index into them.
    maps: Vec<Map>,
    /// The versions of one and of two steps ago.
    earlier: [usize; AGE_MAX],
    nodes: [Node; 2],
    /// Node 0 has asked for the promotion of node 1, and counts it until the view changes.
    is_promoting: bool,
    write: Option<Numbered>,
    is_admitted: bool,
    has_read_without_write: bool,
    is_late_write_applied: bool,
}

impl State {
    fn version(&self) -> usize {
        self.maps.len() - 1
    }

    fn map(&self) -> &Map {
        &self.maps[self.version()]
    }

    /// The first version without the old session.
    fn fence(&self) -> Option<usize> {
        self.maps.iter().position(|map| !map.has_old_session)
    }

    fn map_of(&self, node: usize) -> &Map {
        &self.maps[self.nodes[node].held]
    }

    fn leads(&self, node: usize) -> bool {
        self.map_of(node).view.primary == member(node)
    }

    /// Whether a primary's commits wait for the other node.
    fn has_peer(&self, node: usize) -> bool {
        let view = &self.map_of(node).view;
        view.in_sync.len() > 1 || (self.is_promoting && !view.syncing.is_empty())
    }

    /// Whether a node is the primary that numbered the write, and has not committed it.
    fn is_settling(&self, node: usize) -> bool {
        let is_committed = self.nodes[node].has_write && (self.nodes[1 - node].has_write || !self.has_peer(node));
        self.leads(node) && self.write.is_some_and(|write| write.primary == node) && !is_committed
    }

    fn pass_time(&mut self) {
        if !self.is_admitted {
            self.earlier = [self.version(), self.earlier[0]];
        }
        for node in &mut self.nodes {
            node.answers = [None, node.answers[0]];
        }
    }

    fn heartbeat(&mut self, node: usize) {
        if !self.is_admitted && !self.is_settling(node) && !self.map_of(node).has_old_session {
            self.nodes[node].heard = self.nodes[node].held;
        }
        let named = if self.nodes[node].held < self.version() { Named::Newer } else { Named::Held };
        self.nodes[node].answers[0].get_or_insert(named);
    }

    fn take_map(&mut self, node: usize) {
        self.nodes[node].held = self.version();
        self.nodes[node].answers.iter_mut().flatten().for_each(|named| *named = Named::Held);
        // A primary that stays sends its unsettled operations again in the new epoch.
        let (leads, epoch) = (self.leads(node), self.map().view.epoch);
        if let Some(write) = self.write.as_mut().filter(|write| write.primary == node && leads) {
            write.epoch = epoch;
        }
    }

    /// Forgets what only the leader's wait reads, so that states which differ only in that are one.
    fn admit(&mut self) {
        self.is_admitted = true;
        self.earlier = [0; AGE_MAX];
        self.nodes.iter_mut().for_each(|node| node.heard = 0);
    }

    fn change_view(&mut self, step: ViewStep) {
        if let Some(view) = next_view(&self.map().view, &[step], &[]) {
            self.maps.push(Map { view, changed: self.version() + 1, ..*self.map() });
        }
    }

    fn store(&mut self, node: usize, write: Numbered) {
        self.nodes[node].has_write = true;
        let is_noticeable = write.is_late || self.has_read_without_write;
        self.is_late_write_applied |= is_noticeable && self.map().view.has(member(node));
    }
}

/// The protocol, perhaps without one of its rules.
struct Fencing(Option<Rule>);

impl Fencing {
    fn has(&self, rule: Rule) -> bool {
        self.0 != Some(rule)
    }

    fn bugs(&self) -> InjectedBugs {
        InjectedBugs::of(match self.0 {
            Some(Rule::ContactWithPeers) => Some(InjectedBug::PeerReplacesContact),
            Some(Rule::ContactNeedsMap) => Some(InjectedBug::ContactWithoutMap),
            Some(Rule::AwaitsFormerPrimary | Rule::PrimaryReads | Rule::TimesOut) | None => None,
        })
    }

    /// Whether a node starts requests as the primary.
    fn serves(&self, state: &State, node: usize) -> bool {
        let at = |age: usize| Instant(0) + STEP * (AGE_MAX - age) as u32;
        let Node { held, answers, .. } = state.nodes[node];
        let mut contact = Contact::default();
        contact.hear(at(AGE_MAX), MapVersion(0));
        for (age, named) in answers.into_iter().enumerate().rev() {
            if let Some(named) = named {
                contact.hear(at(age), MapVersion(held as u64 + u64::from(named == Named::Newer)));
            }
        }
        let has_contact = contact.is_current(at(0), MapVersion(held as u64), self.bugs());
        state.leads(node) && (has_contact || !quorum::needs_contact(MIN_IN_SYNC, state.has_peer(node), self.bugs()))
    }

    fn is_enforced(&self, state: &State, fence: usize) -> bool {
        let row = GroupRow::new(state.map().view.clone(), MapVersion(state.map().changed as u64));
        let floor = if self.has(Rule::AwaitsFormerPrimary) { state.earlier[AGE_MAX - 1] } else { state.version() };
        let version = MapVersion(fence as u64);
        acknowledgements_needed(&row, version).all(|(node, needed)| {
            let Node { heard, answers, .. } = state.nodes[node.0 as usize - 1];
            let age = answers.iter().position(Option::is_some).unwrap_or(AGE_MAX);
            let silence = Silence { ticks: ticks(STEP * age as u32), map_floor: MapVersion(floor as u64) };
            heard as u64 >= needed.0 || (self.has(Rule::TimesOut) && silence.has_stopped(MIN_IN_SYNC, &row, version))
        })
    }

    fn leader_step(&self, state: &State) -> State {
        changed(state, |next| match state.fence() {
            None => next.maps.push(Map { has_old_session: false, ..state.map().clone() }),
            Some(fence) if self.is_enforced(state, fence) => next.admit(),
            Some(_) => {}
        })
    }

    /// Whether a node answers a read of the new mount now. Such a read names a map with the fence.
    fn answers_read(&self, state: &State, node: usize) -> bool {
        let Map { view, has_old_session, .. } = state.map_of(node);
        let is_confirmed = view.in_sync.len() == 1 || view.epoch == state.map_of(1 - node).view.epoch;
        let may_serve = if state.leads(node) {
            self.serves(state, node) && !state.is_settling(node)
        } else {
            let members_serve = quorum::members_serve_reads(MIN_IN_SYNC) || !self.has(Rule::PrimaryReads);
            members_serve && view.in_sync.contains(&member(node))
        };
        state.is_admitted && !has_old_session && is_confirmed && may_serve
    }

    fn node_events(&self, state: &State, node: usize, events: &mut Vec<(Label, State)>) {
        let mut add = |what, change: &dyn Fn(&mut State)| events.push(((what, node), changed(state, change)));
        add("sends a heartbeat", &|next| next.heartbeat(node));
        add("takes the map", &|next| next.take_map(node));
        add("is removed", &|next| next.change_view(ViewStep::Remove { member: member(node) }));
        if !state.nodes[node].has_write && self.answers_read(state, node) {
            add("answers a read without the write", &|next| next.has_read_without_write = true);
        }
        let Map { view, has_old_session, .. } = state.map_of(node);
        match state.write {
            None if *has_old_session && self.serves(state, node) => {
                let write = Numbered { primary: node, epoch: view.epoch, is_late: state.is_admitted };
                add("numbers the old mount's write", &|next| next.write = Some(write));
            }
            Some(write) if !state.nodes[node].has_write && write.epoch == view.epoch => {
                add("stores the write", &|next| next.store(node, write));
            }
            None | Some(_) => {}
        }
    }
}

impl Protocol for Fencing {
    type State = State;

    fn starts(&self) -> Vec<State> {
        let view = View { epoch: Epoch(1), primary: member(0), in_sync: vec![member(0)], syncing: vec![member(1)] };
        vec![State {
            maps: vec![Map { view, changed: 0, has_old_session: true }],
            earlier: [0; AGE_MAX],
            nodes: [Node::default(); 2],
            is_promoting: false,
            write: None,
            is_admitted: false,
            has_read_without_write: false,
            is_late_write_applied: false,
        }]
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        vec![(("leader", 0), self.leader_step(state)), (("time passes", 0), changed(state, State::pass_time))]
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let mut faults = Vec::new();
        (0..2).for_each(|node| self.node_events(state, node, &mut faults));
        if state.is_promoting {
            let promotion = ViewStep::Promote { member: member(1) };
            faults.push((("is promoted", 1), changed(state, |next| next.change_view(promotion))));
        } else if state.write.is_none() || state.nodes[1].has_write {
            faults.push((("asks for the promotion", 0), State { is_promoting: true, ..state.clone() }));
        }
        faults
    }

    fn is_safe(&self, state: &State) -> bool {
        !state.is_late_write_applied
    }

    fn is_finished(&self, state: &State) -> bool {
        state.is_admitted
    }
}

#[test]
fn a_takeover_of_a_moving_group_ends_and_no_old_write_follows_it() {
    assert_holds(Fencing(None), 10_000);
}

#[test]
fn a_takeover_of_a_moving_group_admits_an_old_write_or_hangs_without_any_one_of_its_rules() {
    for rule in [Rule::ContactWithPeers, Rule::ContactNeedsMap, Rule::AwaitsFormerPrimary, Rule::PrimaryReads] {
        assert!(violates(Fencing(Some(rule)), Violated::Safety), "{rule:?}");
    }
    assert!(violates(Fencing(Some(Rule::TimesOut)), Violated::Progress));
}
