//! Tracks requests that wait for the cluster, so that a signal can end the wait.
//!
//! The kernel sends one `INTERRUPT` per request, without naming the signal, and a killed process cannot exit until its
//! request is answered. So this module inspects the waiting thread in `/proc`:
//! * With SIGKILL pending, the call is cancelled at once. The kernel turns any unhandled fatal signal, including
//!   Ctrl-C, into SIGKILL for each thread.
//! * Any other signal cancels only a call that is *stuck*: the cluster has an outage, or the call waits for another
//!   program. Programs take `EINTR` from a file for an I/O error, and `stdio` then drops its buffer.
//! * With a handled termination signal pending, a stuck call is cancelled soon.
//! * After a signal that stops the thread, or if the thread is hidden, it is cancelled after a longer delay.
//! * Other handled signals, such as PostgreSQL's timers, end only a wait for a lock.
//!
//! A request may make several calls in sequence. Its state is kept until the last one ends.

use crate::callers::{Callers, Pending, Unknown};
use foldhash::{HashMap, HashSet};
use holdfast_client::CallId;
use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long a stuck call continues after a signal that is unknown, or stops its caller. It then fails with `EINTR`.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call must be stuck before it is cancelled. A host that wakes from a pause hears from the cluster meanwhile.
const STUCK_MIN: Duration = Duration::from_millis(300);
/// A lock that is not granted within this time counts as held. Its holder may be a silent host with a write lease.
const FREE_LOCK_MAX: Duration = Duration::from_secs(1);
/// The deadline of a call whose caller should not wait for an unreachable cluster.
const SHORT: Duration = Duration::from_millis(300);
/// Limit on remembered interrupts that overtook their request on another thread.
const EARLY_MAX: usize = 256;

/// When a waiting call is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// When its caller is being killed, or is asked to terminate while the call is stuck.
    Long,
    /// On any signal, unless the lock is free.
    ForLock,
    /// Like `Long`, for a read into the page cache. The kernel sends no `INTERRUPT` for a read-ahead, and its caller waits for
    /// the page until that has failed. The kernel then repeats the read in a request that it does interrupt.
    ForPages,
    /// Like `LongUnlessKilled`, and also without a signal once it is stuck.
    UnlessStuck,
    /// Like `Long`, but a call by `umount(8)` gets the short deadline. That program queries the mount point, and works
    /// without the result.
    LongUnlessUnmounting,
    /// Like `Long`, but a killed process that is closing its files gets the short deadline, because no further signal
    /// reaches it.
    LongUnlessKilled,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    pid: u32,
    /// Calls in flight. More than one only while a completion starts the next call.
    calls: u32,
    call: Option<CallId>,
    patience: Patience,
    /// When the current call began.
    begun: Instant,
    interrupted: Option<Instant>,
    /// Since when every sweep has found it stuck.
    stuck: Option<Instant>,
    /// A sweep is reading its caller's state, and may be blocked there.
    is_inspected: bool,
}

impl Request {
    /// Whether the periodic sweep must check this request.
    fn is_watched(&self) -> bool {
        self.interrupted.is_some() || !matches!(self.patience, Patience::Long | Patience::ForLock)
    }

    /// Whether to cancel it now. May block while the caller is in `exec`, which may wait for this request.
    fn is_over(&self, callers: &Callers) -> bool {
        let is_late = self.begun.elapsed() >= SHORT;
        let is_given_up = match self.patience {
            Patience::Long | Patience::ForLock => false,
            Patience::ForPages => self.stays_stuck() && callers.pending_signals(self.pid) == Ok(Pending::End),
            Patience::UnlessStuck => self.stays_stuck() || (is_late && callers.was_killed(self.pid) == Ok(true)),
            Patience::LongUnlessUnmounting => is_late && callers.is_umount(self.pid) == Ok(true),
            Patience::LongUnlessKilled => is_late && callers.was_killed(self.pid) == Ok(true),
        };
        is_given_up || self.is_ended_by_signal(callers)
    }

    fn stays_stuck(&self) -> bool {
        self.stuck.is_some_and(|since| since.elapsed() >= STUCK_MIN)
    }

    /// Whether a signal cancels it now. Never waits for the caller.
    fn is_ended_by_signal(&self, callers: &Callers) -> bool {
        let Some(since) = self.interrupted.map(|at| at.elapsed()) else { return false };
        if self.patience == Patience::ForLock && (self.stuck.is_some() || self.begun.elapsed() >= FREE_LOCK_MAX) {
            return true;
        }
        match callers.pending_signals(self.pid) {
            Ok(Pending::Kill) => true,
            Ok(Pending::End) => self.stays_stuck(),
            Ok(Pending::Other) | Err(Unknown) => self.stays_stuck() && since >= INTERRUPT_TIMEOUT,
            Ok(Pending::Harmless) => false,
        }
    }
}

#[derive(Debug, Default)]
struct State {
    requests: HashMap<u64, Request>,
    early: HashSet<u64>,
    watched: usize,
}

impl State {
    /// Updates a request and the count of watched requests.
    fn change(&mut self, unique: u64, change: impl FnOnce(&mut Request)) -> Option<Request> {
        let request = self.requests.get_mut(&unique)?;
        let before = usize::from(request.is_watched());
        change(request);
        self.watched = self.watched + usize::from(request.is_watched()) - before;
        Some(*request)
    }
}

/// The waiting requests.
pub struct WaitingRequests {
    callers: &'static Callers,
    is_stuck: Box<dyn Fn(Option<CallId>) -> bool + Send + Sync>,
    state: Mutex<State>,
    /// Notified when the sweep gets a request to check.
    pub watch_begun: Notify,
}

impl WaitingRequests {
    /// `is_stuck` tells whether a request with this call, or without one, may wait without end.
    pub fn new(callers: &'static Callers, is_stuck: impl Fn(Option<CallId>) -> bool + Send + Sync + 'static) -> Self {
        Self { callers, is_stuck: Box::new(is_stuck), state: Mutex::default(), watch_begun: Notify::new() }
    }

    /// Records whether a request is stuck now. Returns it, unless it was answered meanwhile.
    fn note_stuck(&self, unique: u64, call: Option<CallId>) -> Option<Request> {
        let is_stuck = (self.is_stuck)(call);
        self.state.lock().change(unique, |request| {
            request.stuck = is_stuck.then(|| request.stuck.unwrap_or_else(Instant::now));
        })
    }

    /// Registers the start of a request's next call. Returns true if an earlier signal cancels it at once.
    pub fn begin(&self, unique: u64, pid: u32, patience: Patience) -> bool {
        let mut state = self.state.lock();
        let early = !state.early.is_empty() && state.early.remove(&unique);
        let begun = Instant::now();
        let fresh = Request {
            pid,
            calls: 0,
            call: None,
            patience: Patience::Long,
            begun,
            interrupted: None,
            stuck: None,
            is_inspected: false,
        };
        state.requests.entry(unique).or_insert(fresh);
        let request = state.change(unique, |request| {
            request.calls += 1;
            request.patience = patience;
            request.begun = begun;
            if early {
                request.interrupted = Some(begun);
            }
        });
        drop(state);
        if request.is_some_and(|request| request.is_watched()) {
            self.watch_begun.notify_one();
        }
        request.is_some_and(|request| request.is_ended_by_signal(self.callers))
    }

    /// Records the call's id. A request's calls are sequential, so the highest id is the current call.
    pub fn started(&self, unique: u64, call: CallId) {
        self.state.lock().change(unique, |request| request.call = request.call.max(Some(call)));
    }

    /// Registers that a call's completion has run: the request is answered, or waits for its next call.
    pub fn end(&self, unique: u64) {
        let mut state = self.state.lock();
        let request = state.change(unique, |request| request.calls -= 1);
        if request.is_some_and(|request| request.calls == 0)
            && let Some(request) = state.requests.remove(&unique)
        {
            state.watched -= usize::from(request.is_watched());
        }
    }

    /// Whether a request that has begun should stop waiting now.
    pub fn is_over(&self, unique: u64) -> bool {
        let request = self.state.lock().requests.get(&unique).copied();
        request.is_some_and(|request| request.is_over(self.callers))
    }

    /// The calls that have taken [`SHORT`] or longer, each with its thread.
    pub fn slow_calls(&self) -> Vec<(u32, CallId)> {
        let state = self.state.lock();
        let slow = state.requests.values().filter(|request| request.begun.elapsed() >= SHORT);
        slow.filter_map(|request| Some((request.pid, request.call?))).collect()
    }

    /// The number of waiting requests.
    pub fn count(&self) -> usize {
        self.state.lock().requests.len()
    }

    /// Whether the sweep must check any request.
    pub fn is_watching(&self) -> bool {
        self.state.lock().watched > 0
    }

    /// Records a signal. Returns the call to cancel at once, if any.
    pub fn interrupted(&self, unique: u64) -> Option<CallId> {
        let mut state = self.state.lock();
        let request = state.change(unique, |request| {
            request.interrupted.get_or_insert_with(Instant::now);
        });
        let Some(request) = request else {
            // Answered meanwhile, or not yet begun by the thread that read it.
            if state.early.len() >= EARLY_MAX {
                state.early.clear();
            }
            state.early.insert(unique);
            return None;
        };
        drop(state);
        self.watch_begun.notify_one();
        let request = self.note_stuck(unique, request.call)?;
        request.call.filter(|_| request.is_ended_by_signal(self.callers))
    }

    /// Calls that have waited long enough, or whose callers are being killed. May block on a caller, which other
    /// threads then skip.
    pub fn overdue(&self) -> Vec<CallId> {
        let watched: Vec<u64> = {
            let state = self.state.lock();
            if state.watched == 0 {
                return Vec::new();
            }
            state.requests.iter().filter(|(_, request)| request.is_watched()).map(|(unique, _)| *unique).collect()
        };
        watched.into_iter().filter_map(|unique| self.inspect(unique)).collect()
    }

    /// Returns a request's call if it is overdue.
    fn inspect(&self, unique: u64) -> Option<CallId> {
        let request = {
            let mut state = self.state.lock();
            let request = state.requests.get_mut(&unique).filter(|request| !request.is_inspected)?;
            request.is_inspected = true;
            *request
        };
        let request = self.note_stuck(unique, request.call)?;
        let is_over = request.is_over(self.callers);
        self.state.lock().change(unique, |request| request.is_inspected = false);
        request.call.filter(|_| is_over)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::Fake;

    const GONE: u32 = u32::MAX - 7;

    #[test]
    fn a_signal_that_the_caller_survives_cancels_only_a_stuck_call() {
        let kernel = Fake::permissive().with_thread(7, "status", "ShdPnd:\t4000\nSigCgt:\t4000\n").with_thread(
            8,
            "status",
            "ShdPnd:\t80000\n",
        );
        let callers = Box::leak(Box::new(Callers::new(kernel)));
        for (pid, what) in [(7, "a handled SIGTERM"), (8, "Ctrl-Z"), (9, "hidepid"), (0, "another PID namespace")] {
            for is_stuck in [false, true] {
                let waiting = WaitingRequests::new(callers, move |_| is_stuck);
                waiting.begin(1, pid, Patience::Long);
                waiting.started(1, CallId(5));
                assert_eq!(waiting.interrupted(1), None, "{what}");
                let long_ago = Instant::now().checked_sub(INTERRUPT_TIMEOUT);
                waiting.state.lock().change(1, |request| (request.interrupted, request.stuck) = (long_ago, long_ago));
                assert_eq!(waiting.overdue().len(), usize::from(is_stuck), "{what}");
            }
        }
    }

    #[test]
    fn only_a_hidden_caller_is_cancelled_long_after_a_harmless_signal() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        for (unique, pid) in [(1, std::process::id()), (2, 0)] {
            waiting.begin(unique, pid, Patience::Long);
            waiting.started(unique, CallId(unique));
            let long_ago = Instant::now().checked_sub(INTERRUPT_TIMEOUT);
            waiting.state.lock().change(unique, |request| (request.interrupted, request.stuck) = (long_ago, long_ago));
        }
        assert_eq!(waiting.overdue(), [CallId(2)]);
    }

    #[test]
    fn only_a_dying_caller_is_cancelled_at_once() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        assert!(!waiting.begin(1, std::process::id(), Patience::Long));
        assert!(!waiting.begin(2, GONE, Patience::Long), "not interrupted");
        waiting.started(1, CallId(10));
        waiting.started(2, CallId(11));
        assert_eq!(waiting.interrupted(1), None);
        assert_eq!(waiting.interrupted(2), Some(CallId(11)));
        assert_eq!(waiting.overdue(), [CallId(11)]);
        waiting.end(2);
        assert!(waiting.overdue().is_empty());
        assert_eq!(waiting.interrupted(3), None, "not yet begun");
        assert!(waiting.begin(3, GONE, Patience::Long), "and remembered");
    }

    #[test]
    fn a_signal_between_two_calls_of_one_request_is_not_forgotten() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        assert!(!waiting.begin(1, GONE, Patience::Long));
        waiting.started(1, CallId(5));
        assert_eq!(waiting.interrupted(1), Some(CallId(5)));
        assert!(waiting.begin(1, GONE, Patience::Long), "the next call is given up when it begins");
        waiting.end(1);
        waiting.started(1, CallId(6));
        assert_eq!(waiting.overdue(), [CallId(6)]);
        waiting.end(1);
        let state = waiting.state.lock();
        assert_eq!((state.requests.len(), state.watched), (0, 0));
    }

    #[test]
    fn a_sweep_that_is_blocked_on_one_caller_holds_up_no_other() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        for unique in [1, 2] {
            waiting.begin(unique, GONE, Patience::Long);
            waiting.started(unique, CallId(unique));
            waiting.interrupted(unique);
        }
        waiting.state.lock().change(1, |request| request.is_inspected = true);
        assert_eq!(waiting.overdue(), [CallId(2)]);
    }

    #[test]
    fn a_wait_for_a_lock_ends_with_any_signal() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        assert!(!waiting.begin(1, std::process::id(), Patience::ForLock));
        waiting.started(1, CallId(5));
        assert!(waiting.overdue().is_empty());
        assert_eq!(waiting.interrupted(1), Some(CallId(5)));
    }

    #[test]
    fn a_stuck_unlock_is_cancelled_without_a_signal() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        assert!(!waiting.begin(1, 0, Patience::UnlessStuck));
        waiting.started(1, CallId(5));
        assert!(waiting.overdue().is_empty());
        waiting.state.lock().change(1, |request| request.stuck = Instant::now().checked_sub(STUCK_MIN));
        assert_eq!(waiting.overdue(), [CallId(5)]);
        assert!(!waiting.begin(1, 0, Patience::Long), "what follows has time");
        waiting.end(1);
        waiting.started(1, CallId(6));
        assert!(waiting.overdue().is_empty());
    }

    #[test]
    fn an_interrupt_cancels_the_requests_current_call() {
        let waiting = WaitingRequests::new(Callers::host(), |_| true);
        waiting.begin(1, 0, Patience::Long);
        waiting.begin(1, 0, Patience::Long);
        waiting.end(1);
        waiting.started(1, CallId(6));
        waiting.started(1, CallId(5)); // the outer call's id becomes known after the inner one's
        assert_eq!(waiting.state.lock().requests[&1].call, Some(CallId(6)));
    }
}
