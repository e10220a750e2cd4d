//! The metadata leader's wall clock as a mount knows it. File times come from it, so that all hosts agree on them.
//!
//! Invariant: stamps never go back, unless the leader's clock has provably been set back.

use holdfast_types::{Instant, Timestamp};
use std::time::Duration;

/// How far the clocks of two leaders may differ without one of them being wrong. The servers use the same margin.
const SKEW_NANOS_MAX: i128 = 1_000_000_000;

/// The last reading of the leader's clock, and the newest stamp.
#[derive(Default)]
pub(crate) struct LeaderClock {
    reading: Timestamp,
    /// When the reading arrived.
    at: Instant,
    /// How old it may have been by then.
    age_max: Duration,
    /// No stamp is earlier than this.
    floor: Timestamp,
}

impl LeaderClock {
    /// Takes a reading from the answer to a request that was sent at `sent_at`.
    pub fn set(&mut self, reading: Timestamp, sent_at: Instant, now: Instant) {
        (self.reading, self.at, self.age_max) = (reading, now, now.since(sent_at));
        if !self.is_plausible(self.floor, now) {
            self.floor = reading;
        }
    }

    /// The earliest time that the leader's clock can show now.
    fn nanos(&self, now: Instant) -> i128 {
        self.reading.as_nanos() + now.since(self.at).as_nanos() as i128
    }

    /// Whether the leader's clock can have reached this time.
    fn is_plausible(&self, time: Timestamp, now: Instant) -> bool {
        time.as_nanos() <= self.nanos(now) + self.age_max.as_nanos() as i128 + SKEW_NANOS_MAX
    }

    /// The stamp that a change would get now.
    pub fn peek(&self, now: Instant) -> Timestamp {
        self.floor.max(Timestamp::from_nanos(self.nanos(now)))
    }

    /// Stamps a change.
    pub fn stamp(&mut self, now: Instant) -> Timestamp {
        self.floor = self.peek(now);
        self.floor
    }

    /// Keeps later stamps from being earlier than `time`, unless a wrong clock has made that time.
    pub fn not_before(&mut self, time: Timestamp, now: Instant) {
        if self.is_plausible(time, now) {
            self.floor = self.floor.max(time);
        }
    }

    /// The leader has stamped a change of ours. The next stamp must be later, or it would not move the change time.
    pub fn catch_up_with(&mut self, stamp: Timestamp, now: Instant) {
        if (1..SKEW_NANOS_MAX).contains(&(stamp.as_nanos() - self.nanos(now))) {
            (self.reading, self.at) = (stamp, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MONTH: i64 = 30 * 86_400;

    fn time(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000_000)
    }

    #[test]
    fn stamps_follow_a_clock_that_is_set_back_and_ignore_the_times_that_it_left() {
        let mut clock = LeaderClock::default();
        clock.set(time(MONTH), at(0), at(0));
        assert_eq!(clock.stamp(at(1)), time(MONTH + 1));
        clock.set(time(2), at(0), at(2));
        clock.not_before(time(MONTH + 1), at(2));
        assert_eq!(clock.stamp(at(3)), time(3));
    }

    #[test]
    fn a_late_answer_does_not_set_stamps_back() {
        let mut clock = LeaderClock::default();
        clock.set(time(100), at(0), at(0));
        assert_eq!(clock.stamp(at(60)), time(160));
        clock.set(time(101), at(1), at(60));
        assert_eq!(clock.stamp(at(60)), time(160));
    }
}
