//! A clock that runs at the rate set by the fault plan. It never goes backwards and never jumps.

use holdfast_types::Instant;
use parking_lot::Mutex;

/// This clock's reading and the real clock's reading at the last rate change, and the current rate.
static CLOCK: Mutex<(Option<(u64, u64)>, f64)> = Mutex::new((None, 1.0));

/// Returns monotonic time, including time spent suspended, scaled by the plan's rate.
pub fn now() -> Instant {
    let clock = CLOCK.lock();
    Instant(reading(&clock, real_time()))
}

pub(crate) fn change_rate(rate: f64) {
    let mut clock = CLOCK.lock();
    let real_time = real_time();
    *clock = (Some((reading(&clock, real_time), real_time)), rate);
}

fn reading((changed, rate): &(Option<(u64, u64)>, f64), real_time: u64) -> u64 {
    changed.map_or(real_time, |(reading, at)| reading + (real_time.saturating_sub(at) as f64 * rate) as u64)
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
        assert_eq!(reading(&(None, 1.0), 500), 500);
        assert_eq!(reading(&(Some((500, 1000)), 0.5), 1000), 500);
        assert_eq!(reading(&(Some((500, 1000)), 0.5), 2000), 1000);
        assert_eq!(reading(&(Some((500, 1000)), 3.0), 1100), 800);
    }
}
