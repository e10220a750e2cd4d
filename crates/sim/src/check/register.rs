//! A register: the smallest object whose histories show lost writes, stale reads and split brains.

use super::linearizable::{Effect, Model};

/// An operation on a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterInput<V> {
    /// Returns the value.
    Read,
    /// Sets the value.
    Write(V),
    /// Sets the value to `new` if it equals `expected`.
    CompareAndSet {
        /// `None` matches a register that was never written.
        expected: Option<V>,
        /// The new value.
        new: V,
    },
}

/// The result of a register operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOutput<V> {
    /// From a read: the value, if it was ever written.
    Value(Option<V>),
    /// From a write.
    Done,
    /// From a compare-and-set: whether it succeeded.
    Set(bool),
}

/// The register model. Values should be cheap to clone and compare.
#[derive(Clone, Debug)]
pub struct Register<V> {
    /// The initial value.
    pub initial: Option<V>,
}

impl<V> Default for Register<V> {
    fn default() -> Self {
        Self { initial: None }
    }
}

impl<V: Clone + Ord> Model for Register<V> {
    type Input = RegisterInput<V>;
    type Output = RegisterOutput<V>;
    type State = Option<V>;

    fn initial(&self) -> Option<V> {
        self.initial.clone()
    }

    fn step(
        &self,
        state: &Option<V>,
        input: &RegisterInput<V>,
        output: Option<&RegisterOutput<V>>,
    ) -> Option<Option<V>> {
        let (answer, after) = match input {
            RegisterInput::Read => (RegisterOutput::Value(state.clone()), state.clone()),
            RegisterInput::Write(value) => (RegisterOutput::Done, Some(value.clone())),
            RegisterInput::CompareAndSet { expected, new } if expected == state => {
                (RegisterOutput::Set(true), Some(new.clone()))
            }
            RegisterInput::CompareAndSet { .. } => (RegisterOutput::Set(false), state.clone()),
        };
        output.is_none_or(|output| *output == answer).then_some(after)
    }

    fn effect(&self, input: &RegisterInput<V>) -> Effect {
        match input {
            RegisterInput::Read => Effect::Reads,
            RegisterInput::Write(_) => Effect::Overwrites,
            RegisterInput::CompareAndSet { .. } => Effect::Any,
        }
    }

    fn observed(&self, output: &RegisterOutput<V>) -> Option<Option<V>> {
        if let RegisterOutput::Value(value) = output { Some(value.clone()) } else { None }
    }
}
