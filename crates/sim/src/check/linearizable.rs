//! A linearizability checker. It searches for an order that a sequential model allows, in which each call takes effect
//! between its invocation and its return.
//!
//! This is the backtracking search of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993) with Lowe's
//! memoization ("Testing for linearizability", 2017). It is exponential in the worst case and fast when few calls
//! overlap, so check key by key.
//!
//! An unanswered call overlaps with everything after it, and a run with faults has many. The search therefore assumes
//! first that none of them took effect, then one, then two. It prunes a node if an earlier one reached the same state
//! with the same answered calls and a subset of its unanswered calls: the earlier node allows every continuation too.
//!
//! If all calls are reads and overwrites, and each read names the state that it saw, three more rules keep dozens of
//! overlapping writes cheap. None changes a verdict:
//! * If no read fits, a write comes next. One whose remaining reads may all follow at once can then go first.
//! * Of two writes of the same state, the one that returns first can go first.
//! * No order is valid that overwrites a state which a remaining read needs and no remaining write restores.

use crate::history::{Call, History};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// A sequential specification.
pub trait Model {
    /// The arguments of a call.
    type Input;
    /// The result of a call.
    type Output;
    /// The object's state. It is compared and stored often, so keep it small.
    type State: Clone + Ord;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after a call, or `None` if the model does not allow `output`. If the client never got an
    /// output, any output is allowed.
    fn step(&self, state: &Self::State, input: &Self::Input, output: Option<&Self::Output>) -> Option<Self::State>;

    /// Whether two calls have the same effect in every state. The search then tries only one of them at each point.
    fn is_same(&self, _one: &Self::Input, _other: &Self::Input) -> bool {
        false
    }

    /// What a call does to the state. Anything but [`Effect::Any`] shortens the search.
    fn effect(&self, _input: &Self::Input) -> Effect {
        Effect::Any
    }

    /// The only state in which a read has this result, if there is just one. That shortens the search too.
    fn observed(&self, _output: &Self::Output) -> Option<Self::State> {
        None
    }
}

/// What a call does to the state, whatever that is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It never changes the state. Placing it as soon as its result fits rules out no order of the others.
    Reads,
    /// Neither its result nor the new state depends on the old one. If it is unanswered, it is placed only before a call
    /// that can tell.
    Overwrites,
    /// Anything else.
    Any,
}

/// What the search found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. The text shows the end of the longest order found, and the calls that cannot follow it.
    Violation(String),
    /// The search reached its step limit. Shorten the history; never treat this as a pass.
    Undecided {
        /// Steps that were made.
        steps: u64,
    },
}

/// The step limit of a search: tens of seconds, and at worst about a gigabyte.
pub const STEPS_MAX: u64 = 4_000_000;

/// Checks a whole history against one object.
pub fn linearizable<M: Model>(model: &M, history: &History<M::Input, M::Output>) -> Verdict
where
    M::Input: Debug,
    M::Output: Debug,
{
    search(model, &history.calls().iter().collect::<Vec<_>>(), STEPS_MAX)
}

/// Checks each of many independent objects separately, which suffices because linearizability is compositional.
pub fn linearizable_by_key<M: Model, K: Ord + Debug>(
    model: &M,
    history: &History<M::Input, M::Output>,
    key: impl Fn(&M::Input) -> K,
) -> Verdict
where
    M::Input: Debug,
    M::Output: Debug,
{
    let mut keys = BTreeMap::new();
    for call in history.calls() {
        keys.entry(key(&call.input)).or_insert_with(Vec::new).push(call);
    }
    for (key, calls) in keys {
        match search(model, &calls, STEPS_MAX) {
            Verdict::Linearizable => {}
            Verdict::Violation(text) => return Verdict::Violation(format!("{key:?}: {text}")),
            undecided => return undecided,
        }
    }
    Verdict::Linearizable
}

/// A search node: a valid order for some of the calls.
struct Node<S> {
    /// All answered calls before this index, in order of invocation, are placed.
    prefix: usize,
    /// The other answered calls that are placed.
    beyond: Vec<usize>,
    /// Unanswered calls that are placed, sorted.
    taken: Vec<usize>,
    state: S,
    /// The parent node and the call placed last, for the violation report.
    parent: Option<(usize, CallRef)>,
}

impl<S> Node<S> {
    /// Those of some answered calls, in ascending order, that are not placed.
    fn remaining<'n>(&'n self, calls: &'n [usize]) -> impl Iterator<Item = &'n usize> {
        calls[calls.partition_point(|call| *call < self.prefix)..].iter().filter(|call| !self.beyond.contains(call))
    }
}

/// The calls that read or write one state.
#[derive(Default)]
struct Uses {
    reads: Vec<usize>,
    writes: Vec<usize>,
    unanswered_writes: Vec<usize>,
}

/// An index of a history of reads and overwrites.
struct States<S> {
    uses: BTreeMap<S, Uses>,
    /// The state that each answered call writes.
    written: Vec<Option<S>>,
}

impl<S: Clone + Ord> States<S> {
    /// `None` if the history has other calls.
    fn of<M: Model<State = S>>(
        model: &M,
        answered: &[&Call<M::Input, M::Output>],
        unanswered: &[&Call<M::Input, M::Output>],
    ) -> Option<Self> {
        let mut uses = BTreeMap::<S, Uses>::new();
        let mut written = vec![None; answered.len()];
        for (at, call) in answered.iter().enumerate().chain(unanswered.iter().enumerate()) {
            let state = || model.step(&model.initial(), &call.input, None);
            match (model.effect(&call.input), &call.returned) {
                (Effect::Any, _) => return None,
                (Effect::Reads, None) => {}
                (Effect::Reads, Some(answer)) => {
                    uses.entry(model.observed(&answer.output)?).or_default().reads.push(at)
                }
                (Effect::Overwrites, None) => uses.entry(state()?).or_default().unanswered_writes.push(at),
                (Effect::Overwrites, Some(_)) => {
                    written[at] = state();
                    uses.entry(state()?).or_default().writes.push(at);
                }
            }
        }
        Some(Self { uses, written })
    }

    /// Whether a remaining read needs the node's state, which no remaining write restores.
    fn is_irreplaceable(&self, node: &Node<S>) -> bool {
        self.uses.get(&node.state).is_some_and(|uses| {
            node.remaining(&uses.reads).next().is_some()
                && node.remaining(&uses.writes).next().is_none()
                && uses.unanswered_writes.iter().all(|call| node.taken.contains(call))
        })
    }

    /// Whether a call is a write whose remaining reads are all among the candidates.
    fn is_self_contained(&self, call: usize, node: &Node<S>, candidates: &[usize]) -> bool {
        let uses = self.written[call].as_ref().map(|state| &self.uses[state]);
        uses.is_some_and(|uses| node.remaining(&uses.reads).all(|read| candidates.contains(read)))
    }

    fn write_the_same(&self, one: usize, other: usize) -> bool {
        self.written[one].is_some() && self.written[one] == self.written[other]
    }
}

#[derive(Clone, Copy)]
enum CallRef {
    Answered(usize),
    Unanswered(usize),
}

/// For the same answered calls and the same state: the sets of unanswered calls that led there.
type Seen<S> = BTreeMap<(usize, Vec<usize>, S), Vec<Vec<usize>>>;

struct Search<'a, M: Model> {
    model: &'a M,
    answered: Vec<&'a Call<M::Input, M::Output>>,
    unanswered: Vec<&'a Call<M::Input, M::Output>>,
    states: Option<States<M::State>>,
    nodes: Vec<Node<M::State>>,
    seen: Seen<M::State>,
    /// The node with the most answered calls.
    best: usize,
    steps: u64,
}

fn search<M: Model>(model: &M, calls: &[&Call<M::Input, M::Output>], steps_max: u64) -> Verdict
where
    M::Input: Debug,
    M::Output: Debug,
{
    match search_with(model, calls, steps_max, true) {
        // The rules give up an order before it reaches the offending call, so a search without them explains it better.
        short @ Verdict::Violation(_) => match search_with(model, calls, steps_max, false) {
            Verdict::Undecided { .. } => short,
            verdict => verdict,
        },
        verdict => verdict,
    }
}

fn search_with<M: Model>(model: &M, calls: &[&Call<M::Input, M::Output>], steps_max: u64, uses_rules: bool) -> Verdict
where
    M::Input: Debug,
    M::Output: Debug,
{
    let (answered, unanswered): (Vec<_>, Vec<_>) = calls.iter().copied().partition(|call| call.returned.is_some());
    let root = Node { prefix: 0, beyond: vec![], taken: vec![], state: model.initial(), parent: None };
    let nodes = vec![root];
    let seen = BTreeMap::new();
    let states = if uses_rules { States::of(model, &answered, &unanswered) } else { None };
    let mut search = Search { model, answered, unanswered, states, nodes, seen, best: 0, steps: 0 };
    // The unexpanded nodes of this round. Each round takes one more unanswered call.
    let mut open = vec![0];
    while !open.is_empty() {
        let mut closed = Vec::new();
        while let Some(node) = open.pop() {
            if search.nodes[node].prefix == search.answered.len() {
                return Verdict::Linearizable;
            }
            if search.steps > steps_max {
                return Verdict::Undecided { steps: search.steps };
            }
            open.extend(search.place_answered(node));
            closed.push(node);
        }
        for node in closed {
            if search.steps > steps_max {
                return Verdict::Undecided { steps: search.steps };
            }
            open.extend(search.place_unanswered(node));
        }
    }
    search.violation()
}

impl<'a, M: Model> Search<'a, M>
where
    M::Input: Debug,
    M::Output: Debug,
{
    fn returned(&self, answered: usize) -> u64 {
        self.answered[answered].returned.as_ref().map_or(u64::MAX, |answer| answer.order)
    }

    /// Returns the answered calls that may come next, and the earliest return of an unplaced call. An unanswered call
    /// may come next only if it was invoked before that return.
    fn enabled(&self, node: &Node<M::State>) -> (Vec<usize>, u64) {
        let mut first_return = u64::MAX;
        let mut candidates = Vec::new();
        for call in node.prefix..self.answered.len() {
            if self.answered[call].invoked > first_return {
                break;
            }
            if !node.beyond.contains(&call) {
                first_return = first_return.min(self.returned(call));
                candidates.push(call);
            }
        }
        (candidates, first_return)
    }

    /// What is worth trying of [`Self::enabled`]. If a read fits, nothing else comes next.
    fn candidates(&self, node: &Node<M::State>) -> (Vec<usize>, Option<u64>) {
        let (candidates, first_return) = self.enabled(node);
        let is_fitting_read = |call: &&usize| self.effect(**call) == Effect::Reads && self.fits(**call, &node.state);
        if let Some(read) = candidates.iter().find(is_fitting_read) {
            return (vec![*read], None);
        }
        let Some(states) = &self.states else { return (candidates, Some(first_return)) };
        if states.is_irreplaceable(node) {
            return (Vec::new(), None);
        }
        if let Some(write) = candidates.iter().find(|call| states.is_self_contained(**call, node, &candidates)) {
            return (vec![*write], None);
        }
        let precedes = |other: usize, call: usize| {
            states.write_the_same(other, call) && self.returned(other) < self.returned(call)
        };
        let is_first = |call: &usize| !candidates.iter().any(|other| precedes(*other, *call));
        (candidates.iter().copied().filter(is_first).collect(), Some(first_return))
    }

    fn effect(&self, answered: usize) -> Effect {
        self.model.effect(&self.answered[answered].input)
    }

    fn fits(&self, answered: usize, state: &M::State) -> bool {
        let record = self.answered[answered];
        self.model.step(state, &record.input, record.returned.as_ref().map(|answer| &answer.output)).is_some()
    }

    fn place_answered(&mut self, from: usize) -> Vec<usize> {
        let (candidates, _) = self.candidates(&self.nodes[from]);
        let mut found = Vec::new();
        // In reverse, because the last node pushed is expanded first and invocation order is the best guess.
        for call in candidates.into_iter().rev() {
            self.steps += 1;
            let node = &self.nodes[from];
            let record = self.answered[call];
            let output = record.returned.as_ref().map(|answer| &answer.output);
            let Some(state) = self.model.step(&node.state, &record.input, output) else { continue };
            let mut prefix = node.prefix;
            let mut beyond = node.beyond.clone();
            let taken = node.taken.clone();
            let at = beyond.partition_point(|other| *other < call);
            beyond.insert(at, call);
            while beyond.first() == Some(&prefix) {
                beyond.remove(0);
                prefix += 1;
            }
            let parent = Some((from, CallRef::Answered(call)));
            found.extend(self.add(Node { prefix, beyond, taken, state, parent }));
        }
        found
    }

    fn place_unanswered(&mut self, from: usize) -> Vec<usize> {
        let (next, Some(before)) = self.candidates(&self.nodes[from]) else { return Vec::new() };
        let any_may_tell = self.unanswered.iter().any(|call| self.model.effect(&call.input) == Effect::Any);
        let mut found = Vec::new();
        for call in 0..self.unanswered.len() {
            let node = &self.nodes[from];
            let record = self.unanswered[call];
            if record.invoked > before {
                break;
            }
            self.steps += 1;
            let Err(at) = node.taken.binary_search(&call) else { continue };
            let is_twin = |earlier: usize| {
                !node.taken.contains(&earlier) && self.model.is_same(&self.unanswered[earlier].input, &record.input)
            };
            if (0..call).any(is_twin) {
                continue;
            }
            let Some(state) = self.model.step(&node.state, &record.input, None) else { continue };
            // A call without effect can be treated as never having happened.
            if state == node.state {
                continue;
            }
            let tells = |call: &usize| self.effect(*call) != Effect::Overwrites && self.fits(*call, &state);
            if !any_may_tell && !next.iter().any(tells) {
                continue;
            }
            let mut taken = node.taken.clone();
            taken.insert(at, call);
            let parent = Some((from, CallRef::Unanswered(call)));
            found.extend(self.add(Node { prefix: node.prefix, beyond: node.beyond.clone(), taken, state, parent }));
        }
        found
    }

    /// Adds a node, unless a known node has the same state and answered calls, and a subset of its unanswered calls.
    fn add(&mut self, node: Node<M::State>) -> Option<usize> {
        let known = self.seen.entry((node.prefix, node.beyond.clone(), node.state.clone())).or_default();
        let subset = |small: &Vec<usize>| small.iter().all(|call| node.taken.binary_search(call).is_ok());
        if known.iter().any(subset) {
            return None;
        }
        known.push(node.taken.clone());
        let placed = |node: &Node<M::State>| node.prefix + node.beyond.len();
        let index = self.nodes.len();
        if placed(&node) > placed(&self.nodes[self.best]) {
            self.best = index;
        }
        self.nodes.push(node);
        Some(index)
    }

    /// Reports the end of the longest order found, and the calls that cannot follow it.
    fn violation(&self) -> Verdict {
        /// Maximum calls shown in each list.
        const SHOWN: usize = 12;
        let best = &self.nodes[self.best];
        let placed = best.prefix + best.beyond.len();
        let mut order = Vec::new();
        let mut at = best;
        while let Some((parent, call)) = at.parent.filter(|_| order.len() < SHOWN) {
            order.push(match call {
                CallRef::Answered(call) => self.answered[call],
                CallRef::Unanswered(call) => self.unanswered[call],
            });
            at = &self.nodes[parent];
        }
        let mut text =
            format!("{placed} of {} answered calls can be put in an order, ending with", self.answered.len());
        for call in order.iter().rev() {
            text += &format!("\n  {call}");
        }
        text += "\nand none of these can follow";
        for call in self.enabled(best).0.into_iter().take(SHOWN) {
            text += &format!("\n  {}", self.answered[call]);
        }
        Verdict::Violation(text)
    }
}

#[cfg(test)]
mod tests;
