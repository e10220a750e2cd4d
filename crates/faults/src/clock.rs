//! A clock that runs at the rate set by the fault plan. It never goes backwards and never jumps.

use holdfast_types::Instant;
use parking_lot::Mutex;

static CLOCK: Mutex<Clock> = Mutex::new(Clock { reading: 0, real_time: 0, rate: None });

/// The state at the last change of the rate, in nanoseconds.
struct Clock {
    reading: u64,
    real_time: u64,
    /// `None` until the plan sets one.
    rate: Option<f64>,
}

impl Clock {
    fn reading_at(&self, real_time: u64) -> u64 {
        let Some(rate) = self.rate else { return real_time };
        self.reading + (real_time.saturating_sub(self.real_time) as f64 * rate) as u64
    }
}

/// Returns monotonic time, including time spent suspended, scaled by the plan's rate.
pub fn now() -> Instant {
    let clock = CLOCK.lock();
    Instant(clock.reading_at(real_time()))
}

pub(crate) fn change_rate(rate: f64) {
    let mut clock = CLOCK.lock();
    let real_time = real_time();
    *clock = Clock { reading: clock.reading_at(real_time), real_time, rate: Some(rate) };
}

fn real_time() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_change_does_not_make_the_clock_jump() {
        let changed_to = |rate| Clock { reading: 500, real_time: 1000, rate };
        assert_eq!(changed_to(None).reading_at(700), 700);
        assert_eq!(changed_to(Some(0.5)).reading_at(1000), 500);
        assert_eq!(changed_to(Some(0.5)).reading_at(2000), 1000);
        assert_eq!(changed_to(Some(3.0)).reading_at(1100), 800);
    }
}
