//! Retry budgets, so that a service that comes back from a failure is not hit by all waiting requests at once.
//!
//! ```text
//! failed ──budget left──▶ backoff ───────────────────────────────────────┐
//!    └─────none left────▶ queued ──another is answered, or it probes──▶ sent again
//! ```
//! * First attempts are free. A retry costs one unit, which its answer refunds, and every answer earns a tenth. Apart
//!   from an initial burst and probes, futile retries are thus at most a tenth of the answered requests.
//! * Without budget, one queued request at a time probes the service as often as a lone request would retry, so a new
//!   leader or primary is found just as fast. The probe's answer earns a unit, and the queue follows at the pace of
//!   the answers.
//! * No request is given up.

use crate::sink::{Service, Sink, Timer};
use holdfast_types::Instant;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The retries that a service gets before it has answered any.
const BURST: u32 = 10;
/// The cost of a retry, in tenths.
const RETRY: u32 = 10;
/// The bounds of a pause. By eye: a group has a new view within 0.1 s and a shard a new leader within 2 s, and a client
/// should find either within another second.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A probe that is unanswered for this long may be blocked for a reason of its own, so another is sent.
const SILENCE: Duration = Duration::from_secs(1);
/// A service that has not failed for this long, which is longer than any attempt, gets its full budget back.
const CALM: Duration = Duration::from_secs(10);

/// The pause before attempt `attempts + 1`, which doubles each time.
pub(crate) fn backoff(sink: &mut Sink, attempts: u32) -> Duration {
    jitter(sink, PAUSE_MIN * (1 << attempts.min(6)))
}

/// A random pause between half of `most` and all of it, so that clients that failed together retry apart.
fn jitter(sink: &mut Sink, most: Duration) -> Duration {
    let most = most.clamp(PAUSE_MIN, PAUSE_MAX);
    most / 2 + most.mul_f64(sink.prng().below(1000) as f64 / 2000.0)
}

/// In tenths of a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Budget(u32);

impl Budget {
    const FULL: Self = Self(BURST * RETRY);

    /// Counts an answer. `paid`: it was a retry, which is refunded.
    fn earn(&mut self, paid: bool) {
        let refund = if paid { RETRY } else { 0 };
        self.0 = (self.0 + refund + 1).min(Self::FULL.0);
    }

    /// Pays for one retry, if it can.
    #[must_use]
    fn spend(&mut self) -> bool {
        let left = self.0.checked_sub(RETRY);
        self.0 = left.unwrap_or(self.0);
        left.is_some()
    }
}

/// A service that has failed lately.
struct Backoff {
    budget: Budget,
    /// The first failure, or the last answer that left the queue empty.
    since: Instant,
    failed_at: Instant,
    /// Requests that found no budget. Some may have ended or been sent since.
    queue: VecDeque<u64>,
    /// Paid retries and probes in flight.
    paid: BTreeSet<u64>,
    probe_due: Option<Instant>,
    /// The last probe, and when it was sent.
    probe: u64,
    probed_at: Instant,
}

impl Backoff {
    fn new(now: Instant) -> Self {
        Self {
            budget: Budget::FULL,
            since: now,
            failed_at: now,
            queue: VecDeque::new(),
            paid: BTreeSet::new(),
            probe_due: None,
            probe: 0,
            probed_at: now,
        }
    }

    /// The pause grows with the length of the outage, because many requests would soon add up to many attempts.
    fn schedule_probe(&mut self, sink: &mut Sink, service: Service) {
        if self.probe_due.is_none() {
            let now = sink.now();
            let due = now + jitter(sink, now.since(self.since));
            self.probe_due = Some(due);
            sink.timer_at(due, Timer::Probe(service));
        }
    }

    /// The first queued request that is still unsent.
    fn first(&mut self, is_unsent: impl Fn(u64) -> bool) -> Option<u64> {
        while !is_unsent(*self.queue.front()?) {
            self.queue.pop_front();
        }
        self.queue.front().copied()
    }
}

/// The services that have failed lately. An `in_flight` argument returns `None` for a request that has ended.
#[derive(Default)]
pub(super) struct Retries(BTreeMap<Service, Backoff>);

impl Retries {
    /// Counts a failure. Returns whether the request may retry; if not, it is queued.
    pub fn may_retry(&mut self, sink: &mut Sink, service: Service, number: u64) -> bool {
        let now = sink.now();
        let state = self.0.entry(service).or_insert_with(|| Backoff::new(now));
        if state.queue.is_empty() && now.since(state.failed_at) > CALM {
            *state = Backoff::new(now);
        }
        state.failed_at = now;
        if state.budget.spend() {
            state.paid.insert(number);
            return true;
        }
        state.paid.remove(&number);
        state.queue.push_back(number);
        state.schedule_probe(sink, service);
        false
    }

    /// Counts a final answer. Returns the queued requests that the budget now covers.
    pub fn on_answer(
        &mut self,
        now: Instant,
        service: Service,
        number: u64,
        in_flight: impl Fn(u64) -> Option<bool>,
    ) -> Vec<u64> {
        let mut released = Vec::new();
        let Some(state) = self.0.get_mut(&service) else { return released };
        state.budget.earn(state.paid.remove(&number));
        while let Some(next) = state.first(|next| in_flight(next) == Some(false) && !released.contains(&next)) {
            if !state.budget.spend() {
                return released;
            }
            state.paid.insert(next);
            released.extend(state.queue.pop_front());
        }
        state.since = now;
        if state.budget == Budget::FULL {
            self.0.remove(&service);
        }
        released
    }

    /// Returns the request to send as a probe, unless the last probe is still in flight.
    pub fn probe(&mut self, sink: &mut Sink, service: Service, in_flight: impl Fn(u64) -> Option<bool>) -> Option<u64> {
        let now = sink.now();
        let state = self.0.get_mut(&service)?;
        // The timer may be that of an earlier outage.
        state.probe_due.take_if(|due| *due <= now)?;
        let number = state.first(|next| in_flight(next) == Some(false))?;
        state.schedule_probe(sink, service);
        if now < state.probed_at + SILENCE && in_flight(state.probe) == Some(true) {
            return None;
        }
        state.probe = number;
        state.probed_at = now;
        state.paid.insert(number);
        state.queue.pop_front()
    }

    /// Makes a scheduled probe due, because the service is known to be back.
    pub fn end_pause(&mut self, now: Instant, service: Service) {
        if let Some(due) = self.0.get_mut(&service).and_then(|state| state.probe_due.as_mut()) {
            *due = now;
        }
    }

    /// The last probe of a service, which may have ended.
    pub fn last_probe(&self, service: Service) -> Option<u64> {
        self.0.get(&service).map(|state| state.probe)
    }

    /// Takes requests out of the queues.
    pub fn dequeue(&mut self, matches: impl Fn(&u64) -> bool) -> Vec<u64> {
        let taken = self.0.values().flat_map(|state| &state.queue).copied().filter(&matches).collect();
        for state in self.0.values_mut() {
            state.queue.retain(|number| !matches(number));
        }
        taken
    }

    /// Forgets the other services and their queues.
    pub fn retain(&mut self, exists: impl Fn(Service) -> bool) {
        self.0.retain(|service, _| exists(*service));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn futile_retries_are_a_tenth_of_the_answers() {
        let mut budget = Budget::FULL;
        let mut vain = 0;
        for _ in 0..10_000 {
            budget.earn(false);
            while budget.spend() {
                vain += 1;
            }
        }
        assert!((1_000..=1_010).contains(&vain), "{vain}");
    }

    #[test]
    fn retries_that_are_answered_cost_nothing_and_soon_let_another_go() {
        let mut budget = Budget(RETRY);
        for _ in 0..RETRY {
            assert!(budget.spend());
            budget.earn(true);
        }
        assert!(budget.spend() && budget.spend() && !budget.spend());
    }
}
