//! How fast storage takes what a mount has buffered.

use std::time::Duration;

/// Older measurements lose half their weight in this much busy time. One measurement counts for no longer, so an outage
/// at most halves the rate.
const HALF_LIFE: Duration = Duration::from_millis(500);
/// The assumed rate weighs as much as a measurement of this fraction of a second.
const ASSUMED_FRACTION: u32 = 16;

/// An amount and the time that it took. Idle time is left out.
pub(crate) struct Rate {
    amount: u64,
    time: Duration,
}

impl Rate {
    pub fn new(assumed_per_second: u64) -> Self {
        Self {
            amount: assumed_per_second / u64::from(ASSUMED_FRACTION),
            time: Duration::from_secs(1) / ASSUMED_FRACTION,
        }
    }

    pub fn add(&mut self, amount: u64, took: Duration) {
        self.amount = self.amount.saturating_add(amount);
        self.time += took.min(HALF_LIFE);
        if self.time >= 2 * HALF_LIFE {
            self.amount /= 2;
            self.time /= 2;
        }
    }

    pub fn amount_in(&self, time: Duration) -> u64 {
        u64::try_from(u128::from(self.amount).saturating_mul(time.as_nanos()) / self.time.as_nanos())
            .unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn it_follows_a_faster_or_slower_path_within_seconds() {
        let mut rate = Rate::new(3_200);
        assert_eq!(rate.amount_in(SECOND), 3_200);
        for per_second in [100_000, 1_000, 50_000] {
            for _ in 0..500 {
                rate.add(per_second / 100, SECOND / 100);
            }
            let found = rate.amount_in(SECOND);
            assert!(found.abs_diff(per_second) <= per_second / 5, "{found} for {per_second}");
        }
    }

    #[test]
    fn an_outage_at_most_halves_it() {
        let mut rate = Rate::new(1_000);
        for _ in 0..500 {
            rate.add(10, SECOND / 100);
        }
        rate.add(10, 60 * SECOND);
        assert!(rate.amount_in(SECOND) >= 490, "{}", rate.amount_in(SECOND));
    }
}
