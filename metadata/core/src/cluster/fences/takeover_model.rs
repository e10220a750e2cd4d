//! A model of a takeover across both shards and one group of three nodes. It calls [`next_view`] and
//! [`acknowledgements_needed`].
//!
//! The old mount sends one write, at any moment, to any node that believes that it is the primary. Maps, heartbeats and
//! the write's copies are delayed at will. One node may lose contact with the leader, and a leader of either shard may
//! be replaced once.
//!
//! * Safety: after the new mount is admitted, the old mount's write reaches no member of the view.
//! * Progress: the new mount is admitted.
//!
//! The module `one_replica` has the group in which the leader may wait out a timeout instead.

mod one_replica;

use crate::cluster::fences::acknowledgements_needed;
use crate::cluster::groups::views::next_view;
use crate::command::ViewStep;
use crate::tables::cluster::GroupRow;
use holdfast_checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_types::{DiskId, Epoch, Incarnation, MapVersion, MemberId, NodeId};
use holdfast_wire::map::View;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Shard 1 admits the new mount only after shard 0 has confirmed the fence.
    AwaitsFence,
    /// The members must also have acknowledged their current view.
    AwaitsView,
    /// A primary acknowledges a fence only after the session's writes are settled.
    SettlesFirst,
    /// A member refuses an operation of another epoch.
    ChecksEpoch,
    /// Shard 1 repeats its request to a new leader.
    AsksAgain,
    /// A silent node is removed from its views.
    Evicts,
}

/// Shard 1's part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Takeover {
    /// The old session is ending in the log. The other states before `Admitted` are in the leader's memory.
    Ending,
    Asked,
    Confirmed,
    Admitted,
}

/// The request for the fence, in the memory of shard 0's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Fence {
    Unasked,
    Uncommitted,
    InMap(usize),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Map {
    view: View,
    /// The version at which the view last changed.
    changed: usize,
    has_old_session: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Write {
    Unsent,
    /// The primary sends it in this epoch, and the marked nodes have it.
    Numbered {
        primary: usize,
        epoch: Epoch,
        holders: [bool; 3],
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    takeover: Takeover,
    fence: Fence,
    /// Shard 0's maps. A version is an index into them.
    maps: Vec<Map>,
    /// The version that each node has, and that the leader has heard it acknowledge.
    held: [usize; 3],
    heard: [usize; 3],
    write: Write,
    is_late_write_applied: bool,
    cut_off: Option<usize>,
    has_new_leader: bool,
}

/// Node ids begin at 1.
fn member(node: usize) -> MemberId {
    MemberId { node: NodeId(node as u64 + 1), disk: DiskId(0), incarnation: Incarnation(1) }
}

impl State {
    fn version(&self) -> usize {
        self.maps.len() - 1
    }

    fn map(&self) -> &Map {
        &self.maps[self.version()]
    }

    fn view_of(&self, node: usize) -> &View {
        &self.maps[self.held[node]].view
    }

    fn store(&mut self, node: usize) {
        if let Write::Numbered { holders, .. } = &mut self.write {
            holders[node] = true;
        }
        self.is_late_write_applied |= self.takeover == Takeover::Admitted && self.map().view.has(member(node));
    }

    /// Whether a node is a primary whose write is not yet on all its members.
    fn is_settling(&self, node: usize) -> bool {
        let Write::Numbered { primary, holders, .. } = self.write else { return false };
        primary == node && self.view_of(node).members().any(|other| !holders[other.node.0 as usize - 1])
    }

    fn take_map(&mut self, node: usize) {
        self.held[node] = self.version();
        // A primary that stays sends its unsettled operations again in the new epoch.
        let view = self.map().view.clone();
        if let Write::Numbered { primary, epoch, .. } = &mut self.write
            && *primary == node
            && view.primary == member(node)
        {
            *epoch = view.epoch;
        }
    }
}

/// The protocol, perhaps without one of its rules.
struct Fencing(Option<Rule>);

impl Fencing {
    fn has(&self, rule: Rule) -> bool {
        self.0 != Some(rule)
    }

    fn is_settled(&self, state: &State, version: usize) -> bool {
        let changed = if self.has(Rule::AwaitsView) { state.map().changed } else { 0 };
        let row = GroupRow::new(state.map().view.clone(), MapVersion(changed as u64));
        let mut needed = acknowledgements_needed(&row, MapVersion(version as u64));
        needed.all(|(node, version)| state.heard[node.0 as usize - 1] as u64 >= version.0)
    }

    fn shard_1_step(&self, state: &State) -> State {
        changed(state, |next| match state.takeover {
            Takeover::Ending => (next.takeover, next.fence) = (Takeover::Asked, Fence::Uncommitted),
            Takeover::Asked if !self.has(Rule::AwaitsFence) => next.takeover = Takeover::Admitted,
            Takeover::Asked if state.fence == Fence::Unasked && self.has(Rule::AsksAgain) => {
                next.fence = Fence::Uncommitted;
            }
            Takeover::Confirmed => next.takeover = Takeover::Admitted,
            Takeover::Asked | Takeover::Admitted => {}
        })
    }

    fn shard_0_step(&self, state: &State) -> State {
        changed(state, |next| match state.fence {
            Fence::Uncommitted => {
                if state.map().has_old_session {
                    next.maps.push(Map { has_old_session: false, ..state.map().clone() });
                }
                next.fence = Fence::InMap(next.version());
            }
            Fence::InMap(version) if state.takeover == Takeover::Asked && self.is_settled(state, version) => {
                (next.takeover, next.fence) = (Takeover::Confirmed, Fence::Unasked);
            }
            Fence::InMap(_) | Fence::Unasked => {}
        })
    }

    fn eviction(&self, state: &State) -> Option<(Label, State)> {
        let node = state.cut_off.filter(|_| self.has(Rule::Evicts))?;
        let view = next_view(&state.map().view, &[ViewStep::Remove { member: member(node) }], &[])?;
        let map = Map { view, changed: state.version() + 1, ..*state.map() };
        Some((("is evicted", node), changed(state, |next| next.maps.push(map))))
    }

    fn node_steps(&self, state: &State, node: usize, steps: &mut Vec<(Label, State)>) {
        if state.cut_off != Some(node) {
            steps.push((("takes the map", node), changed(state, |next| next.take_map(node))));
            if !state.is_settling(node) || !self.has(Rule::SettlesFirst) {
                steps.push((("acknowledges", node), changed(state, |next| next.heard[node] = state.held[node])));
            }
        }
        if let Write::Numbered { epoch, holders, .. } = state.write
            && !holders[node]
            && (epoch == state.view_of(node).epoch || !self.has(Rule::ChecksEpoch))
        {
            steps.push((("stores the write", node), changed(state, |next| next.store(node))));
        }
    }
}

impl Protocol for Fencing {
    type State = State;

    fn starts(&self) -> Vec<State> {
        let view =
            View { epoch: Epoch(1), primary: member(0), in_sync: (0..3).map(member).collect(), syncing: Vec::new() };
        vec![State {
            takeover: Takeover::Ending,
            fence: Fence::Unasked,
            maps: vec![Map { view, changed: 0, has_old_session: true }],
            held: [0; 3],
            heard: [0; 3],
            write: Write::Unsent,
            is_late_write_applied: false,
            cut_off: None,
            has_new_leader: false,
        }]
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        let mut steps = vec![(("shard", 1), self.shard_1_step(state)), (("shard", 0), self.shard_0_step(state))];
        steps.extend(self.eviction(state));
        (0..3).for_each(|node| self.node_steps(state, node, &mut steps));
        steps
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let mut faults = Vec::new();
        for primary in (0..3).filter(|_| state.write == Write::Unsent) {
            let Map { view, has_old_session, .. } = &state.maps[state.held[primary]];
            if view.primary == member(primary) && *has_old_session {
                let next = changed(state, |next| {
                    next.write = Write::Numbered { primary, epoch: view.epoch, holders: [false; 3] };
                    next.store(primary);
                });
                faults.push((("numbers the old mount's write", primary), next));
            }
        }
        // Nodes 1 and 2 are alike.
        for node in (0..2).filter(|_| state.cut_off.is_none()) {
            faults.push((("is cut off", node), State { cut_off: Some(node), ..state.clone() }));
        }
        if !state.has_new_leader && state.takeover != Takeover::Admitted {
            let elected = State { has_new_leader: true, ..state.clone() };
            faults.push((("new leader", 0), State { fence: Fence::Unasked, heard: [0; 3], ..elected.clone() }));
            faults.push((("new leader", 1), State { takeover: Takeover::Ending, ..elected }));
        }
        faults
    }

    fn is_safe(&self, state: &State) -> bool {
        !state.is_late_write_applied
    }

    fn is_finished(&self, state: &State) -> bool {
        state.takeover == Takeover::Admitted
    }
}

#[test]
fn a_takeover_ends_and_no_old_write_follows_it() {
    assert_holds(Fencing(None), 10_000);
}

#[test]
fn a_takeover_admits_an_old_write_or_hangs_without_any_one_of_its_rules() {
    for rule in [Rule::AwaitsFence, Rule::AwaitsView, Rule::SettlesFirst, Rule::ChecksEpoch] {
        assert!(violates(Fencing(Some(rule)), Violated::Safety), "{rule:?}");
    }
    for rule in [Rule::AsksAgain, Rule::Evicts] {
        assert!(violates(Fencing(Some(rule)), Violated::Progress), "{rule:?}");
    }
}
