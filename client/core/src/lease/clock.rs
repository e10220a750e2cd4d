//! The metadata leader's wall clock as a mount knows it. File times come from it, so that all hosts agree on them.
//!
//! A reading is old by the time its answer took, which differs from answer to answer. Two hosts that each went by their
//! last reading would stamp successive writes out of order. So the mount goes by the best of its recent readings, and by
//! the host's own clock where those confirm it: synchronized clocks agree more closely than any answer can show.
//!
//! Invariant: stamps never go back, unless the leader's clock has provably been set back.

use holdfast_types::{Instant, Timestamp};
use std::collections::VecDeque;

/// How far the clocks of two leaders may differ without one of them being wrong. The servers use the same margin.
const SKEW_NANOS_MAX: i128 = 1_000_000_000;
/// The readings that are kept: enough for one quick answer on a busy host, and too few for clocks to drift apart.
const READINGS: usize = 8;
/// The host's clock counts as synchronized within this distance from the best reading. By eye: what NTP reaches on a LAN.
const TOLERANCE_NANOS: i128 = 2_000_000;
/// How far it may be ahead while there are few readings, all of which may have been slow.
const FIRST_TOLERANCE_NANOS: i128 = 250_000_000;

/// The bounds that one reading puts on the *offset*: the leader's wall clock minus our monotonic clock, in nanoseconds.
#[derive(Clone, Copy, Default)]
struct Reading {
    least: i128,
    most: i128,
}

/// The recent readings of the leader's clock, and the newest stamp.
#[derive(Default)]
pub(crate) struct LeaderClock {
    /// Oldest first.
    readings: VecDeque<Reading>,
    /// The offset that stamps use.
    offset: i128,
    /// No stamp is earlier than this.
    floor: Timestamp,
}

impl LeaderClock {
    /// Takes a reading from the answer to a request that was sent at `sent_at`. `host_epoch` is the host's wall clock at
    /// the monotonic time 0.
    pub fn set(&mut self, time: Timestamp, sent_at: Instant, now: Instant, host_epoch: Option<Timestamp>) {
        let new = Reading { least: time.as_nanos() - i128::from(now.0), most: time.as_nanos() - i128::from(sent_at.0) };
        // Readings that contradict this one are of another leader, or of a clock that has been set since.
        self.readings.retain(|old| old.least <= new.most && new.least <= old.most);
        if self.readings.len() == READINGS {
            self.readings.pop_front();
        }
        self.readings.push_back(new);
        let least = self.readings.iter().map(|reading| reading.least).fold(new.least, i128::max);
        let most = self.readings.iter().map(|reading| reading.most).fold(new.most, i128::min);
        let ahead_max = self.delay_max(least);
        let confirmed = least - TOLERANCE_NANOS..=(least + ahead_max).min(most + TOLERANCE_NANOS);
        self.offset = host_epoch.map(Timestamp::as_nanos).filter(|host| confirmed.contains(host)).unwrap_or(least);
        if !self.is_plausible(self.floor, now) {
            self.floor = time;
        }
    }

    /// How late even the best reading may have been. Where the delays vary much, the shortest is probably long too.
    fn delay_max(&self, best: i128) -> i128 {
        if self.readings.len() < READINGS {
            return FIRST_TOLERANCE_NANOS;
        }
        let mut delays: Vec<i128> = self.readings.iter().map(|reading| best - reading.least).collect();
        delays.sort_unstable();
        TOLERANCE_NANOS + 2 * delays[READINGS / 2]
    }

    /// Our estimate of the leader's clock.
    fn nanos(&self, now: Instant) -> i128 {
        self.offset + i128::from(now.0)
    }

    /// Whether the leader's clock can have reached this time.
    fn is_plausible(&self, time: Timestamp, now: Instant) -> bool {
        let most = self.readings.back().map_or(self.offset, |last| last.most.max(self.offset));
        time.as_nanos() <= most + i128::from(now.0) + SKEW_NANOS_MAX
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
            self.offset = stamp.as_nanos() - i128::from(now.0);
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
        clock.set(time(MONTH), at(0), at(0), None);
        assert_eq!(clock.stamp(at(1)), time(MONTH + 1));
        clock.set(time(2), at(0), at(2), None);
        clock.not_before(time(MONTH + 1), at(2));
        assert_eq!(clock.stamp(at(3)), time(3));
    }

    fn micros(micros: u64) -> Instant {
        Instant(micros * 1000)
    }

    /// A clock that has one reading per second of a leader whose offset is 100 s, each delayed by so many microseconds.
    fn after_answers(delays: &[u64], host_epoch: Option<Timestamp>) -> LeaderClock {
        let mut clock = LeaderClock::default();
        for (second, delay) in (1..).zip(delays) {
            let arrived = micros(second * 1_000_000 + delay);
            clock.set(time(100 + second.cast_signed()), at(second - 1), arrived, host_epoch);
        }
        clock
    }

    #[test]
    fn a_slow_answer_does_not_make_stamps_lag() {
        assert_eq!(after_answers(&[0, 5000], None).stamp(at(20)), time(120));
    }

    #[test]
    fn hosts_with_synchronized_clocks_agree_whatever_their_delays() {
        for delays in [&[100][..], &[90_000], &[1500; 10], &[5000, 9000, 20_000, 8000, 7000, 30_000, 6000, 12_000]] {
            assert_eq!(after_answers(delays, Some(time(100))).stamp(at(20)), time(120));
        }
    }

    #[test]
    fn a_wrong_host_clock_is_ignored() {
        for error_ms in [-3_600_000, -5, 5, 500] {
            let epoch = Timestamp::from_nanos(time(100).as_nanos() + error_ms * 1_000_000);
            assert_eq!(after_answers(&[0; 10], Some(epoch)).stamp(at(20)), time(120));
        }
    }

    #[test]
    fn a_late_answer_does_not_set_stamps_back() {
        let mut clock = LeaderClock::default();
        clock.set(time(100), at(0), at(0), None);
        assert_eq!(clock.stamp(at(60)), time(160));
        clock.set(time(101), at(1), at(60), None);
        assert_eq!(clock.stamp(at(60)), time(160));
    }
}
