//! A slice's access to its node's [`Pace`] and resync progress: the only state that slices share.
//!
//! These limits cannot be divided. A window of one chunk per slice would flood a slow disk, and the slices' shares of
//! the time would add up to all of it.
//!
//! * The lock is held for one call, and no other lock is taken under it. An undivided node has none.
//! * While nothing is being copied, only ticks take the lock.
//! * Slices that start copies at the same instant may each exceed the window by one chunk.

use crate::api::Limits;
use crate::catch_up::Resyncs;
use crate::pace::{Pace, Turn};
use crate::slice::{Slice, Slices};
use holdfast_types::{GroupId, Instant};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

#[derive(Debug, Default)]
pub(crate) struct State {
    pace: Pace,
    progress: Resyncs,
    /// Slices that were told of their turn, and have not looked at the queue since.
    called: BTreeSet<usize>,
}

#[derive(Debug, Default)]
pub(crate) struct Shared {
    state: Mutex<State>,
    /// Unanswered client requests of all slices.
    open_requests: AtomicUsize,
    /// [`Pace::is_at_work`] as of the last call.
    is_at_work: AtomicBool,
}

/// The pacer of an undivided node, or one slice's handle to a shared one.
#[derive(Debug)]
pub(crate) enum Pacer {
    Own(Box<State>),
    Shared(Arc<Shared>),
}

/// Which copy may start now.
pub(crate) enum Next {
    /// One of this slice.
    Here(Turn),
    /// One of a group in another slice, which must be told.
    Elsewhere(GroupId),
    Nothing,
}

impl Default for Pacer {
    fn default() -> Self {
        Self::Own(Box::default())
    }
}

impl Pacer {
    /// One for each slice of a node.
    pub(crate) fn for_each_of(slices: Slices) -> Vec<Self> {
        if slices == Slices::ONE {
            return vec![Self::default()];
        }
        let shared = Arc::new(Shared::default());
        (0..slices.count()).map(|_| Self::Shared(Arc::clone(&shared))).collect()
    }

    fn state<T>(&mut self, call: impl FnOnce(&mut State) -> T) -> T {
        match self {
            Self::Own(state) => call(state),
            Self::Shared(shared) => {
                let mut state = shared.state.lock().unwrap_or_else(PoisonError::into_inner);
                state.pace.open_requests = shared.open_requests.load(Ordering::Relaxed);
                let result = call(&mut state);
                shared.is_at_work.store(state.pace.is_at_work(), Ordering::Relaxed);
                result
            }
        }
    }

    /// Calls the node's pace.
    pub(crate) fn pace<T>(&mut self, call: impl FnOnce(&mut Pace) -> T) -> T {
        self.state(|state| call(&mut state.pace))
    }

    /// Calls the node's resync progress.
    pub(crate) fn progress<T>(&mut self, call: impl FnOnce(&mut Resyncs) -> T) -> T {
        self.state(|state| call(&mut state.progress))
    }

    /// The most bytes in flight to any node.
    #[cfg(test)]
    pub(crate) fn most_under_way(&self) -> usize {
        match self {
            Self::Own(state) => state.pace.most_under_way(),
            Self::Shared(shared) => shared.state.lock().expect("no slice has panicked").pace.most_under_way(),
        }
    }

    /// Counts a new client request.
    pub(crate) fn client_asks(&mut self) {
        match self {
            Self::Own(state) => state.pace.open_requests += 1,
            Self::Shared(shared) => _ = shared.open_requests.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Counts an answered or cancelled client request.
    pub(crate) fn client_answered(&mut self) {
        match self {
            Self::Own(state) => state.pace.open_requests -= 1,
            Self::Shared(shared) => _ = shared.open_requests.fetch_sub(1, Ordering::Relaxed),
        }
    }

    /// Calls [`Pace::pass`] after an input. Returns whether any turn is queued.
    pub(crate) fn pass(&mut self, now: Instant, limits: &Limits, is_tick: bool) -> bool {
        let rests = matches!(self, Self::Shared(shared) if !shared.is_at_work.load(Ordering::Relaxed));
        (is_tick || !rests) && self.pace(|pace| pace.pass(now, limits))
    }

    /// Takes the node's next turn if it is this slice's. Turns keep one order across all slices.
    pub(crate) fn next(&mut self, slice: Slice, limits: &Limits) -> Next {
        self.state(|State { pace, called, .. }| {
            called.remove(&slice.index);
            match pace.next_if(limits, |turn| slice.owns(turn.group)) {
                Some(turn) if slice.owns(turn.group) => Next::Here(turn),
                Some(turn) if called.insert(slice.among.of(turn.group)) => Next::Elsewhere(turn.group),
                Some(_) | None => Next::Nothing,
            }
        })
    }
}
