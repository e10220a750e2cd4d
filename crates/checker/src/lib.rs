//! Visits every state of a small protocol with Stateright.
//!
//! A protocol has *steps*, which happen sooner or later, and *faults*, which need not. Both are bounded, so every run
//! ends. Progress therefore means that a state without a step is finished.

use stateright::{Checker, HasDiscoveries, Model, Property};
use std::fmt::Debug;
use std::hash::Hash;

/// What happens, and to which server or node.
pub type Label = (&'static str, usize);

/// A protocol at a small size.
pub trait Protocol: Send + Sync + 'static {
    /// All that the parties and the network hold at one moment.
    type State: Clone + Debug + Eq + Hash + Send + Sync;

    /// The states in which a run may begin.
    fn starts(&self) -> Vec<Self::State>;
    /// The states after each step. One that equals `state` is ignored.
    fn steps(&self, state: &Self::State) -> Vec<(Label, Self::State)>;
    /// The states after each fault.
    fn faults(&self, state: &Self::State) -> Vec<(Label, Self::State)>;
    /// Must hold in every state.
    fn is_safe(&self, state: &Self::State) -> bool;
    /// Must hold in every state without a step.
    fn is_finished(&self, state: &Self::State) -> bool;
}

/// The property that a run has violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violated {
    /// It has reached a state that is not safe.
    Safety,
    /// It has stopped before it was finished.
    Progress,
}

/// A copy of a state with a change.
pub fn changed<S: Clone>(state: &S, change: impl FnOnce(&mut S)) -> S {
    let mut next = state.clone();
    change(&mut next);
    next
}

/// Panics with the shortest run that violates a property, or if there are fewer states than `states_min`.
pub fn assert_holds(protocol: impl Protocol, states_min: usize) {
    let checker = explore(protocol, vec![Violated::Safety, Violated::Progress]);
    if let Some((property, path)) = checker.discoveries().into_iter().next() {
        let last = path.last_state().clone();
        let states = path.clone().into_states();
        let labels: Vec<Label> = path.into_actions().into_iter().map(|(label, _)| label).collect();
        panic!("{property} is violated\nfrom {:?}\nby {labels:?}\nin {last:?}", states[0]);
    }
    let states = checker.unique_state_count();
    assert!(states >= states_min, "the model has shrunk to {states} states");
}

/// Whether some run violates the property.
pub fn violates(protocol: impl Protocol, property: Violated) -> bool {
    !explore(protocol, vec![property]).discoveries().is_empty()
}

fn explore<P: Protocol>(protocol: P, properties: Vec<Violated>) -> impl Checker<Explored<P>> {
    Explored { protocol, properties }.checker().finish_when(HasDiscoveries::Any).spawn_bfs().join()
}

struct Explored<P> {
    protocol: P,
    properties: Vec<Violated>,
}

impl<P: Protocol> Model for Explored<P> {
    type State = P::State;
    type Action = (Label, P::State);

    fn init_states(&self) -> Vec<P::State> {
        self.protocol.starts()
    }

    fn actions(&self, state: &P::State, actions: &mut Vec<Self::Action>) {
        let all = self.protocol.steps(state).into_iter().chain(self.protocol.faults(state));
        actions.extend(all.filter(|(_, next)| next != state));
    }

    fn next_state(&self, _: &P::State, (_, next): Self::Action) -> Option<P::State> {
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let property = |property: &Violated| match property {
            Violated::Safety => Property::always("safety", |model: &Self, state| model.protocol.is_safe(state)),
            // Stateright's `eventually` can miss a run that joins one which it has already visited.
            Violated::Progress => Property::always("progress", |Self { protocol, .. }, state| {
                protocol.is_finished(state) || protocol.steps(state).iter().any(|(_, next)| next != state)
            }),
        };
        self.properties.iter().map(property).collect()
    }
}
