//! The threshold and rate limit of the slow-operation log.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Maximum lines per second. Many operations tend to be slow at once, and logging must not slow them further.
const LINES_PER_SECOND: u32 = 10;

/// Decides which operations to log. The caller writes the line, because it knows where the time went.
#[derive(Debug)]
pub struct SlowLog {
    threshold: Duration,
    budget: Mutex<Budget>,
}

#[derive(Debug)]
struct Budget {
    second: Instant,
    left: u32,
    suppressed: u64,
}

impl SlowLog {
    /// Selects operations that take `threshold` or longer.
    pub fn new(threshold: Duration) -> Self {
        let budget = Budget { second: Instant::now(), left: LINES_PER_SECOND, suppressed: 0 };
        Self { threshold, budget: Mutex::new(budget) }
    }

    /// Returns `Some(n)` if the operation should be logged, where `n` lines were suppressed since the last one.
    pub fn wants(&self, took: Duration) -> Option<u64> {
        if took < self.threshold {
            return None;
        }
        let mut budget = self.budget.lock();
        if budget.second.elapsed() >= Duration::from_secs(1) {
            budget.second = Instant::now();
            budget.left = LINES_PER_SECOND;
        }
        if budget.left == 0 {
            budget.suppressed += 1;
            return None;
        }
        budget.left -= 1;
        Some(std::mem::take(&mut budget.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_log_is_rate_limited() {
        let log = SlowLog::new(Duration::from_millis(100));
        assert_eq!(log.wants(Duration::from_millis(99)), None);
        let logged = (0..1000).filter(|_| log.wants(Duration::from_millis(100)).is_some()).count();
        // The loop may cross into a new second.
        assert!((10..=30).contains(&logged), "{logged}");
    }
}
