//! A record of clients' calls and results, for the checkers in [`crate::check`].

use crate::clock::WorldTime;
use std::fmt;

/// A call within its history, from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub usize);

/// One call of a client.
#[derive(Clone, Debug)]
pub struct Call<I, O> {
    /// The calling client. Calls of a concurrent client may overlap.
    pub client: u32,
    /// The call's arguments.
    pub input: I,
    /// The time of invocation, for reports only.
    pub invoked_at: WorldTime,
    /// The invocation's position among all invocations and returns. The checkers use this order.
    pub invoked: u64,
    /// The result, if any. A call without one may have taken effect at any time after its invocation, or never.
    pub returned: Option<Return<O>>,
}

/// The result of a call.
#[derive(Clone, Debug)]
pub struct Return<O> {
    /// The returned value.
    pub output: O,
    /// The time of return, for reports only.
    pub at: WorldTime,
    /// The return's position among all invocations and returns.
    pub order: u64,
}

/// All calls of a run.
#[derive(Clone, Debug)]
pub struct History<I, O> {
    calls: Vec<Call<I, O>>,
    next: u64,
}

impl<I, O> Default for History<I, O> {
    fn default() -> Self {
        Self { calls: Vec::new(), next: 0 }
    }
}

impl<I, O> History<I, O> {
    /// Creates an empty history.
    pub fn new() -> Self {
        Self::default()
    }

    fn order(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Records the invocation of a call.
    pub fn invoke(&mut self, now: WorldTime, client: u32, input: I) -> CallId {
        let invoked = self.order();
        self.calls.push(Call { client, input, invoked_at: now, invoked, returned: None });
        CallId(self.calls.len() - 1)
    }

    /// Records a call's result. Do not call it if the outcome is unknown, as after a timeout or a client crash. An
    /// error that proves that nothing happened is a result, and the model must allow it.
    ///
    /// # Panics
    /// If the call has already returned.
    pub fn returned(&mut self, now: WorldTime, call: CallId, output: O) {
        let order = self.order();
        let call = &mut self.calls[call.0];
        assert!(call.returned.is_none(), "a call returns once");
        call.returned = Some(Return { output, at: now, order });
    }

    /// All calls in the order of their invocation.
    pub fn calls(&self) -> &[Call<I, O>] {
        &self.calls
    }

    /// Returns the number of calls that have a result.
    pub fn completed(&self) -> usize {
        self.calls.iter().filter(|call| call.returned.is_some()).count()
    }
}

impl<I: fmt::Debug, O: fmt::Debug> fmt::Display for Call<I, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} at {} {:?}", self.client, self.invoked_at, self.input)?;
        match &self.returned {
            Some(answer) => write!(f, " -> {:?} at {}", answer.output, answer.at),
            None => write!(f, " -> no answer"),
        }
    }
}
