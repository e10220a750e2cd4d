//! Scales the read-ahead window with the measured latency of storage.
//!
//! A stream reads at most one window in each round trip. But a wider window helps only while the latency comes from the
//! distance. On a full link or disk it would lengthen the queue, which shows as a latency far above the least one.

use super::stream::{Stream, WINDOW_BYTES_MIN, WindowLimits};
use crate::call::HandleId;
use crate::config::Config;
use holdfast_types::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// The latency for which the usual window is enough: 8 MiB then carry 25 Gbit/s.
const USUAL_LATENCY: Duration = Duration::from_micros(2500);
/// Fetches count as queued if their average latency is this many times the least. By eye.
const QUEUED_FACTOR: u32 = 2;
/// The newest fetch has this fraction of the weight in the average.
const SMOOTHING: u32 = 8;
/// The measurements start again after this time without a fetch.
const IDLE: Duration = Duration::from_secs(1);
/// A stream has stopped once the others have made this many reads since its last. By eye.
const STOPPED_AFTER_READS: u64 = 64;

#[derive(Default)]
pub(super) struct Pace {
    usual_bytes: u64,
    usual_in_flight_bytes: u64,
    /// What all wider windows together may take. The cache evicts unread bytes before those that were just read, so
    /// this is less than half of it.
    shared_bytes: u64,
    latency_least: Duration,
    latency_average: Duration,
    measured_at: Option<Instant>,
    /// The streams that have the usual window or more, each with the number of its last read.
    streams: BTreeMap<HandleId, u64>,
    reads: u64,
}

impl Pace {
    pub fn new(config: &Config) -> Self {
        Self {
            usual_bytes: config.read_ahead_bytes.max(WINDOW_BYTES_MIN),
            usual_in_flight_bytes: config.read_cache_bytes / 4,
            shared_bytes: config.read_cache_bytes / 8 * 3,
            ..Self::default()
        }
    }

    /// A read-ahead of a whole request has arrived.
    pub fn on_fetched(&mut self, sent_at: Instant, now: Instant) {
        let took = now.since(sent_at);
        if self.measured_at.replace(now).is_none_or(|last| sent_at.since(last) > IDLE) {
            self.latency_least = took;
            self.latency_average = took;
        }
        self.latency_least = self.latency_least.min(took);
        self.latency_average = (self.latency_average * (SMOOTHING - 1) + took) / SMOOTHING;
    }

    /// Counts a handle's read, and returns the limits of its window.
    pub fn on_read(&mut self, handle: HandleId, stream: &Stream) -> WindowLimits {
        let usual = self.usual_bytes;
        if stream.window() < usual || self.latency_average > self.latency_least * QUEUED_FACTOR {
            return WindowLimits { usual, widest: usual };
        }
        self.reads += 1;
        self.streams.insert(handle, self.reads);
        self.streams.retain(|_, last| self.reads - *last < STOPPED_AFTER_READS);
        let scaled = u128::from(usual) * self.latency_least.as_micros() / USUAL_LATENCY.as_micros();
        let share = self.shared_bytes / self.streams.len() as u64;
        WindowLimits { usual, widest: scaled.min(u128::from(share)) as u64 }
    }

    /// The most bytes of read-ahead that the mount has in flight, when a stream with this window asks for more.
    pub fn in_flight_bytes_max(&self, window: u64) -> u64 {
        if window > self.usual_bytes { self.shared_bytes } else { self.usual_in_flight_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::ServerId;
    use holdfast_types::size::MIB;
    use holdfast_wire::metadata::ClientRecord;

    /// The window of each of some streams in MiB, if the first fetch and the later ones take so many milliseconds.
    fn window_mib(streams: usize, first_ms: u64, later_ms: u64, waits: bool) -> u64 {
        let mut pace = Pace::new(&Config::new("v", ClientRecord::default(), vec![ServerId(1)], 1));
        let mut streams = vec![Stream::default(); streams];
        for read in 0..100 {
            let took = Duration::from_millis(if read == 0 { first_ms } else { later_ms });
            pace.on_fetched(Instant(0), Instant(0) + took);
            for (handle, stream) in (1..).map(HandleId).zip(&mut streams) {
                let limits = pace.on_read(handle, stream);
                stream.on_read(read * MIB, (read + 1) * MIB, waits, limits);
            }
        }
        streams[0].window() / MIB
    }

    #[test]
    fn the_window_grows_with_the_distance_and_not_with_a_queue() {
        assert_eq!([1, 5, 20].map(|ms| window_mib(1, ms, ms, true)), [8, 16, 24]);
        assert_eq!(window_mib(1, 9, 70, true), 8, "the link is full");
        assert_eq!(window_mib(1, 20, 20, false), 8, "the program is slower than storage");
        assert_eq!([2, 4].map(|streams| window_mib(streams, 20, 20, true)), [12, 8], "streams share the cache");
    }
}
