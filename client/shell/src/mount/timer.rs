//! The core's timer. The core moves it with most requests, so the task that serves it is woken only if it would be late.

use holdfast_types::Instant;
use std::time::Duration;

#[derive(Default)]
pub(super) struct Timer {
    due: Option<Instant>,
    /// When the task's sleep ends.
    wakes: Instant,
}

impl Timer {
    /// Moves the timer. Returns whether the task must be woken.
    pub(super) fn set(&mut self, due: Instant, now: Instant) -> bool {
        self.due = Some(due);
        due < self.wakes || self.wakes < now
    }

    /// Returns how long the task sleeps now, at most `most`. If the timer is due, clears it and returns `None`.
    pub(super) fn sleep(&mut self, now: Instant, most: Duration) -> Option<Duration> {
        if self.due.take_if(|due| *due <= now).is_some() {
            return None;
        }
        let sleep = self.due.map_or(most, |due| due.since(now).min(most));
        self.wakes = now + sleep;
        Some(sleep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLEEP_MAX: Duration = Duration::from_secs(1);

    #[test]
    fn the_task_is_woken_only_if_it_would_be_late() {
        let mut timer = Timer::default();
        let ms = Duration::from_millis;
        let at = |time| Instant(0) + ms(time);
        assert_eq!(timer.sleep(at(0), SLEEP_MAX), Some(SLEEP_MAX));
        assert!(!timer.set(at(5000), at(1)));
        assert!(timer.set(at(20), at(2)));
        assert_eq!(timer.sleep(at(2), SLEEP_MAX), Some(ms(18)));
        assert!(!timer.set(at(30), at(3)));
        assert_eq!(timer.sleep(at(20), SLEEP_MAX), Some(ms(10)));
        assert_eq!(timer.sleep(at(30), SLEEP_MAX), None);
        assert_eq!(timer.sleep(at(30), SLEEP_MAX), Some(SLEEP_MAX));
        assert!(timer.set(at(60_001), at(60_000)), "the host was suspended");
    }
}
