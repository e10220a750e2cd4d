//! How many bytes of flushes a mount may have in flight.
//!
//! A fixed limit bounds the throughput by the latency: 16 MiB in 20 ms are 0.8 GB/s. A high one would only lengthen the
//! queues of slow disks, where every `fsync` waits. So the window grows while large flushes take about as long as the
//! fastest has, and shrinks when they queue, as in TCP Vegas.
//!
//! Even the least window is a queue of seconds on a slow link, and a database would wait behind it at each sync. So while
//! a stream and small syncs share the mount, the window holds only what storage takes in [`SHARED_QUEUE`].

use crate::rate::Rate;
use holdfast_types::Instant;
use std::time::Duration;

/// The window grows to at most this many times its least size. By default that fills 25 Gbit/s at 40 ms.
const GROWTH_MAX: u64 = 8;
/// After this long without a large flush, the measurements count as outdated.
const MEMORY: Duration = Duration::from_secs(10);
/// Several times the latency of a flush, so that the stream still fills its link.
const SHARED_QUEUE: Duration = Duration::from_millis(125);

#[derive(Default)]
pub(super) struct FlushWindow {
    bytes: u64,
    bytes_min: u64,
    bytes_max: u64,
    /// Only flushes above this size are measured, because smaller ones are faster anyway.
    large_bytes: u64,
    fastest: Option<Duration>,
    measured_at: Instant,
    /// When a sync last waited for a small flush.
    synced_at: Option<Instant>,
}

impl FlushWindow {
    pub fn new(bytes_min: u64, buffer_bytes: u64, request_bytes: u64) -> Self {
        let bytes_max = bytes_min.saturating_mul(GROWTH_MAX).min(buffer_bytes / 2).max(bytes_min);
        Self { bytes: bytes_min, bytes_min, bytes_max, large_bytes: request_bytes / 2, ..Self::default() }
    }

    /// The bytes in flight from which on no flush begins. It is above 0, so that one always can.
    pub fn bytes(&self, rate: &Rate) -> u64 {
        let is_shared = self.fastest.is_some() && self.synced_at.is_some_and(|at| self.measured_at.since(at) <= MEMORY);
        if is_shared { rate.amount_in(SHARED_QUEUE).max(self.large_bytes + 1).min(self.bytes) } else { self.bytes }
    }

    /// A sync waits for a flush.
    pub fn on_sync(&mut self, bytes: u64, now: Instant) {
        if bytes <= self.large_bytes {
            self.synced_at = Some(now);
        }
    }

    /// Takes a stored flush. In each round trip, the window changes by at most a half. It grows only if it `is_limiting`.
    pub fn measure(&mut self, bytes: u64, sent: Instant, now: Instant, is_limiting: bool) {
        if sent.since(self.measured_at) > MEMORY {
            self.fastest = None;
            self.bytes = self.bytes_min;
        }
        if bytes <= self.large_bytes {
            return;
        }
        self.measured_at = now;
        let took = now.since(sent);
        let fastest = self.fastest.map_or(took, |fastest| fastest.min(took));
        self.fastest = Some(fastest);
        if took > 2 * fastest {
            self.bytes = self.bytes.saturating_sub(bytes / 2).max(self.bytes_min);
        } else if is_limiting && 2 * took < 3 * fastest {
            self.bytes = (self.bytes + bytes / 2).min(self.bytes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::size::MIB;
    use std::collections::VecDeque;

    /// Sends 4 GiB over a path with a delay and a rate. Returns the share of that rate, and the last window in MiB.
    fn stream(window: &mut FlushWindow, delay_ms: u64, megabytes_per_second: u64) -> (f64, u64) {
        let each = Duration::from_micros(MIB / megabytes_per_second);
        let begun = window.measured_at;
        let mut now = begun;
        let mut busy_until = now;
        let mut in_flight = VecDeque::new();
        for _ in 0..4096 {
            while in_flight.len() as u64 * MIB < window.bytes {
                busy_until = busy_until.max(now) + each;
                in_flight.push_back((now, busy_until + Duration::from_millis(delay_ms)));
            }
            let (sent, answered) = in_flight.pop_front().expect("the window is not empty");
            now = answered;
            window.measure(MIB, sent, now, true);
        }
        ((each * 4096).div_duration_f64(now.since(begun)), window.bytes / MIB)
    }

    #[test]
    fn the_window_fills_a_long_fast_path_and_shrinks_on_a_slow_one() {
        for delay_ms in [1, 10, 20] {
            let mut window = FlushWindow::new(16 * MIB, 256 * MIB, MIB);
            let (share, mebibytes) = stream(&mut window, delay_ms, 3125);
            println!("{delay_ms} ms: {share:.2} of 25 Gbit/s with {mebibytes} MiB");
            assert!(share > 0.9 && mebibytes <= (7 * delay_ms).max(16));
            assert_eq!(stream(&mut window, delay_ms, 150).1, 16);
        }
    }
}
