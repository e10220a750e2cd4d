//! A token bucket that is charged after the fact. It may go into debt, and its debtors are served in order.

use crate::Instant;
use std::time::Duration;

/// Amounts are kept in billionths, so that each nanosecond earns a whole number of them.
const SCALE: u128 = 1_000_000_000;

/// How fast a bucket fills, and how much it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Above 0.
    pub per_second: u64,
    /// The most that can be spent at once.
    pub capacity: u64,
}

/// The sum of a bucket's charges up to one of them.
#[derive(Clone, Copy, Debug)]
pub struct Position(u128);

/// A token bucket.
#[derive(Clone, Debug)]
pub struct Bucket {
    flow: Flow,
    charged: u128,
    /// At most `charged` plus the capacity.
    earned: u128,
    at: Instant,
}

impl Bucket {
    /// A full bucket.
    pub fn new(flow: Flow, now: Instant) -> Self {
        Self { flow, charged: 0, earned: u128::from(flow.capacity) * SCALE, at: now }
    }

    /// Fills it up to `now`, and at `flow` from then on. Debts stay.
    pub fn advance(&mut self, flow: Flow, now: Instant) {
        let earnings = u128::from(self.flow.per_second).saturating_mul(now.since(self.at).as_nanos());
        self.flow = flow;
        self.earned = self.earned.saturating_add(earnings).min(self.brim());
        self.at = self.at.max(now);
    }

    /// Takes an amount out, even if the bucket has less.
    pub fn charge(&mut self, amount: u64) -> Position {
        self.charged = self.charged.saturating_add(u128::from(amount) * SCALE);
        Position(self.charged)
    }

    /// The time until the charges up to a position are paid. Later charges do not prolong it.
    pub fn wait(&self, Position(charged): Position) -> Duration {
        let nanos = charged.saturating_sub(self.earned).div_ceil(self.flow.per_second.max(1).into());
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Whether more was charged than it had.
    pub fn is_in_debt(&self) -> bool {
        self.charged > self.earned
    }

    /// Whether it is as good as a new one.
    pub fn is_full(&self) -> bool {
        self.earned == self.brim()
    }

    fn brim(&self) -> u128 {
        self.charged.saturating_add(u128::from(self.flow.capacity) * SCALE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prng::Prng;

    const SECOND: Duration = Duration::from_secs(1);
    const FLOW: Flow = Flow { per_second: 10, capacity: 20 };

    #[test]
    fn debtors_are_served_in_order_at_the_current_rate() {
        let mut bucket = Bucket::new(FLOW, Instant(0));
        bucket.advance(FLOW, Instant(0) + 100 * SECOND);
        let positions = [20, 10, 30].map(|amount| bucket.charge(amount));
        assert_eq!(positions.map(|position| bucket.wait(position)), [Duration::ZERO, SECOND, 4 * SECOND]);
        bucket.advance(Flow { per_second: 30, ..FLOW }, Instant(0) + 101 * SECOND);
        assert_eq!(positions.map(|position| bucket.wait(position)), [Duration::ZERO, Duration::ZERO, SECOND]);
        assert!(bucket.is_in_debt() && !bucket.is_full());
    }

    #[test]
    fn a_spender_that_waits_gets_the_rate_and_the_capacity_and_no_more() {
        for seed in 0..200 {
            let mut prng = Prng::new(seed);
            let flow = Flow { per_second: 1 + prng.below(1 << 30), capacity: prng.below(1 << 20) };
            let (mut bucket, mut now, mut spent) = (Bucket::new(flow, Instant(0)), Instant(0), 0);
            for _ in 0..100 {
                let amount = (1 << 20) + prng.below(1 << 20);
                spent += amount;
                let position = bucket.charge(amount);
                now = now + bucket.wait(position);
                bucket.advance(flow, now);
            }
            let allowed = flow.capacity as f64 + flow.per_second as f64 * now.since(Instant(0)).as_secs_f64();
            assert!((spent as f64 - allowed).abs() < 200.0, "seed {seed}: {spent} of {allowed}");
        }
    }
}
