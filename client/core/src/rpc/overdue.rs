//! Notices the requests that storage has not answered in the usual time, long before their attempts time out.
//!
//! Nothing that follows from it gives up an attempt, so a slow node costs only a few small messages. Their rate is
//! limited for the whole mount, and falls the longer a request waits.

use crate::sink::{Sink, Timer};
use holdfast_types::Instant;
use std::time::Duration;

/// A request is overdue after this long. A primary waits as long for a member before it probes it.
const OVERDUE: Duration = Duration::from_millis(150);
/// The pause between two alarms, and the longest between two for the same request.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// A request's wait for one view, over all its attempts.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    since: Instant,
    overdue_at: Instant,
}

/// One timer for all waits.
#[derive(Default)]
pub(super) struct Alarm {
    set_for: Option<Instant>,
    quiet_until: Instant,
}

impl Alarm {
    /// Begins a wait.
    pub fn watch(&mut self, sink: &mut Sink) -> Wait {
        let wait = Wait { since: sink.now(), overdue_at: sink.now() + OVERDUE };
        self.set(sink, wait.overdue_at);
        wait
    }

    /// Handles [`Timer::Overdue`]. Returns the keys of the overdue ones among all `waits`.
    pub fn on_timer<'a, K>(&mut self, sink: &mut Sink, waits: impl Iterator<Item = (K, &'a mut Wait)>) -> Vec<K> {
        let now = sink.now();
        let mut overdue = Vec::new();
        // An earlier time may have replaced this timer's.
        if self.set_for.take_if(|at| *at <= now).is_none() {
            return overdue;
        }
        let mut next: Option<Instant> = None;
        for (key, wait) in waits {
            if wait.overdue_at <= now {
                wait.overdue_at = now + now.since(wait.since).clamp(PAUSE_MIN, PAUSE_MAX);
                self.quiet_until = now + PAUSE_MIN;
                overdue.push(key);
            }
            next = Some(next.map_or(wait.overdue_at, |next| next.min(wait.overdue_at)));
        }
        if let Some(next) = next {
            self.set(sink, next);
        }
        overdue
    }

    fn set(&mut self, sink: &mut Sink, at: Instant) {
        let at = at.max(self.quiet_until);
        if self.set_for.is_none_or(|set_for| at < set_for) {
            self.set_for = Some(at);
            sink.timer_at(at, Timer::Overdue);
        }
    }
}
