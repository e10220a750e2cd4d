//! Recent latency of a disk's operations or the leader's replies, which heartbeats report to reveal slow peers.
//!
//! * Every time window has equal weight, whatever its number of operations. Rare operations on an idle disk and spikes
//!   therefore do not dominate, and a slow disk is detected although it completes little.
//! * A long-running operation counts with the time that it has been in flight.
//! * An idle disk is probed ([`Gauge::wants_probe`]) while its last reading is slow. One that was fast is left alone.

use holdfast_types::Instant;
use std::time::Duration;

/// Length of a window: half a heartbeat interval.
const WINDOW: Duration = Duration::from_millis(250);
/// An idle disk slower than this is probed. Below any leader's threshold for slow, and above a healthy disk's latency.
const PROBE_ABOVE: Duration = Duration::from_millis(10);
/// Idle time before a probe.
const PROBE_AFTER: Duration = Duration::from_millis(400);
/// An operation in flight for longer is considered hung, whatever its size.
const HANGS: Duration = Duration::from_millis(500);
/// Cap on one sample. A longer one may come from a pause of this process, and should be forgotten soon.
const TAKES_MAX: Duration = Duration::from_secs(1);
/// Minimum throughput of a healthy disk, estimated for a rotating one. Transfer time at this rate is not latency.
const BYTES_PER_SECOND: u64 = 100 << 20;

/// Smoothed latency of one kind of operation on one disk.
#[derive(Clone, Debug, Default)]
pub struct Gauge {
    smoothed: Option<Duration>,
    /// The current window: its start, and the sum and count of its samples.
    window: Option<(Instant, Duration, u32)>,
    measured: Option<Instant>,
}

impl Gauge {
    /// Records the duration of an operation.
    pub fn add(&mut self, now: Instant, took: Duration) {
        self.close(now);
        let (_, sum, count) = self.window.get_or_insert((now, Duration::ZERO, 0));
        *sum += took.min(TAKES_MAX);
        *count += 1;
        self.measured = Some(now);
    }

    /// Records the duration of an operation, less the transfer time of `bytes`.
    pub fn add_sized(&mut self, now: Instant, took: Duration, bytes: usize) {
        let explained = Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND);
        self.add(now, took.saturating_sub(explained));
    }

    /// The latency, or `None` before the first window ends. `oldest` is the age of the oldest operation in flight.
    pub fn reading(&mut self, now: Instant, oldest: Duration) -> Option<Duration> {
        self.close(now);
        let hangs = (oldest >= HANGS).then_some(oldest);
        self.smoothed.max(hangs)
    }

    /// Whether to probe the disk: it is idle, and was slow when last used or has never been measured.
    pub fn wants_probe(&self, now: Instant) -> bool {
        let idle = self.measured.is_none_or(|at| now.since(at) >= PROBE_AFTER);
        idle && self.smoothed.is_none_or(|last| last > PROBE_ABOVE)
    }

    fn close(&mut self, now: Instant) {
        if let Some((_, sum, count)) = self.window.take_if(|window| now.since(window.0) >= WINDOW) {
            let mean = sum / count;
            self.smoothed = Some(self.smoothed.map_or(mean, |before| (before + mean * 2) / 3));
        }
    }
}

/// Converts a duration to the microseconds that a heartbeat carries.
pub fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Instant {
        Instant(1_000_000_000 + ms * 1_000_000)
    }

    #[test]
    fn a_slow_disk_is_detected_at_low_load_and_spikes_are_ignored() {
        let mut gauge = Gauge::default();
        assert_eq!(gauge.reading(at(0), Duration::ZERO), None);
        // A thousand operations of a millisecond, and one of half a second.
        for n in 0..1000 {
            gauge.add(at(n), MS);
        }
        gauge.add(at(1000), 500 * MS);
        let spike = gauge.reading(at(1300), Duration::ZERO).unwrap();
        assert!(spike > 200 * MS, "{spike:?}");
        for n in 1300..2600 {
            gauge.add(at(n), MS);
        }
        let after = gauge.reading(at(2600), Duration::ZERO).unwrap();
        assert!(after < 20 * MS, "{after:?}");
        // Three slow ones are enough.
        for n in [2900, 3200, 3500] {
            gauge.add(at(n), 300 * MS);
        }
        let slow = gauge.reading(at(3800), Duration::ZERO).unwrap();
        assert!(slow > 200 * MS, "{slow:?}");
    }

    #[test]
    fn operations_in_flight_count_with_their_elapsed_time() {
        let mut gauge = Gauge::default();
        assert_eq!(gauge.reading(at(0), 700 * MS), Some(700 * MS));
        gauge.add(at(0), MS);
        assert_eq!(gauge.reading(at(300), 150 * MS), Some(MS), "perhaps a large one");
        assert_eq!(gauge.reading(at(300), 4000 * MS), Some(4000 * MS));
    }

    #[test]
    fn transfer_time_does_not_count_as_disk_latency() {
        let mut gauge = Gauge::default();
        gauge.add_sized(at(0), 90 * MS, 16 << 20);
        assert_eq!(gauge.reading(at(300), Duration::ZERO), Some(Duration::ZERO));
        gauge.add_sized(at(300), 360 * MS, 16 << 20);
        assert!(gauge.reading(at(600), Duration::ZERO).unwrap() > 100 * MS);
    }

    #[test]
    fn an_idle_disk_is_probed_until_it_is_fast() {
        let mut gauge = Gauge::default();
        assert!(gauge.wants_probe(at(0)), "nothing is known of it");
        gauge.add(at(0), 100 * MS);
        assert!(!gauge.wants_probe(at(100)));
        let mut probes = 0;
        for n in 1..100 {
            let now = at(n * 500);
            gauge.reading(now, Duration::ZERO);
            if gauge.wants_probe(now) {
                probes += 1;
                gauge.add(now, MS);
            }
        }
        assert!((3..8).contains(&probes), "{probes}");
        assert!(gauge.reading(at(50_000), Duration::ZERO).unwrap() < PROBE_ABOVE);
    }
}
