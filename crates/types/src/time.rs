//! Time as a value: nothing here reads a clock.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

/// A reading of one process's monotonic clock, in nanoseconds since an arbitrary origin.
///
/// Comparable only with readings of the same clock. The clock counts time spent suspended (`CLOCK_BOOTTIME`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// Time since `earlier`; zero when `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, rhs: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, rhs: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// A wall-clock time, as stored in inodes: seconds since 1970 (may be negative) and nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp {
    /// Whole seconds since the epoch, rounded down.
    pub seconds: i64,
    /// Nanoseconds after `seconds`, below 10^9.
    pub nanos: u32,
}

impl Timestamp {
    /// From nanoseconds since the epoch.
    pub fn from_nanos(nanos: i128) -> Self {
        Self { seconds: nanos.div_euclid(1_000_000_000) as i64, nanos: nanos.rem_euclid(1_000_000_000) as u32 }
    }

    /// Nanoseconds since the epoch.
    pub fn as_nanos(self) -> i128 {
        i128::from(self.seconds) * 1_000_000_000 + i128::from(self.nanos)
    }

    /// Whether a wrong clock must have made this time, given that it is `now`. The margin of ten minutes is far above
    /// the skew of synchronized clocks, and below an error of one time zone.
    pub fn is_far_ahead_of(self, now: Self) -> bool {
        self.seconds.saturating_sub(now.seconds) > 600
    }

    /// This change time after a change at `stamp`. It goes back only if a wrong clock had set it.
    #[must_use]
    pub fn advanced_to(self, stamp: Self) -> Self {
        if self.is_far_ahead_of(stamp) { stamp } else { self.max(stamp) }
    }
}

/// The wall clock at the monotonic time 0. `read` reads the wall clock, and then the monotonic one.
///
/// The thread may be preempted between the two, which only makes a sample too early. So the latest of three counts.
pub fn wall_epoch(mut read: impl FnMut() -> (Timestamp, Instant)) -> Timestamp {
    let mut sample = || {
        let (wall, now) = read();
        wall.as_nanos() - i128::from(now.0)
    };
    Timestamp::from_nanos(sample().max(sample()).max(sample()))
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09}", self.seconds, self.nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_keep_their_fraction() {
        let t = Timestamp::from_nanos(-1);
        assert_eq!((t.seconds, t.nanos), (-1, 999_999_999));
        assert_eq!(t.as_nanos(), -1);
    }

    #[test]
    fn a_pause_between_the_two_clocks_does_not_move_the_epoch() {
        for mut pauses in [[0, 8, 8], [8, 0, 8], [8, 8, 0]].map(IntoIterator::into_iter) {
            let mut now = 0;
            let epoch = wall_epoch(|| {
                let wall = Timestamp::from_nanos(1000 + i128::from(now));
                now += pauses.next().expect("three samples");
                (wall, Instant(now))
            });
            assert_eq!(epoch.as_nanos(), 1000);
        }
    }
}
