//! Measures for how long a worker completes no step.

use std::time::{Duration, Instant};

/// Gaps from this length on add up, because one fault may stall a worker when it begins and again when it ends.
pub(super) const NOTICEABLE: Duration = Duration::from_millis(250);

/// The gaps between one worker's steps since some moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    last_step: Instant,
    longest: Duration,
    noticeable: Duration,
}

impl Stall {
    pub(super) fn since(now: Instant) -> Self {
        Self { last_step: now, longest: Duration::ZERO, noticeable: Duration::ZERO }
    }

    pub(super) fn on_step(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(std::mem::replace(&mut self.last_step, now));
        self.longest = self.longest.max(gap);
        if gap >= NOTICEABLE {
            self.noticeable += gap;
        }
    }

    /// The sum of the noticeable gaps, or else the longest one. A gap that has not ended counts too.
    pub(super) fn until(mut self, now: Instant) -> Duration {
        self.on_step(now);
        self.longest.max(self.noticeable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noticeable_gaps_add_up_and_otherwise_the_longest_counts() {
        let begun = Instant::now();
        let stall = |steps_ms: &[u64], end_ms| {
            let mut stall = Stall::since(begun);
            steps_ms.iter().for_each(|ms| stall.on_step(begun + Duration::from_millis(*ms)));
            stall.until(begun + Duration::from_millis(end_ms)).as_millis()
        };
        assert_eq!(stall(&[10, 110, 130], 140), 100);
        assert_eq!(stall(&[10, 2010, 2020], 2520), 2500);
    }
}
