//! Counts the bytes and latencies of one kind of request, for a process that reports them itself. The histograms of
//! [`crate::metrics`] can only be read as text, and their buckets are too wide for a percentile.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Each power of two has 2^3 buckets, so a bucket's upper bound is at most 12.5 % above the latencies in it.
const STEP_BITS: u32 = 3;
/// Enough for every `u32` of microseconds, which is 71 minutes.
const BUCKETS: usize = bucket(u32::MAX) + 1;

/// Totals since the process started. An observation costs two atomic additions.
#[derive(Debug)]
pub struct Meter {
    bytes: AtomicU64,
    counts: [AtomicU64; BUCKETS],
}

impl Default for Meter {
    fn default() -> Self {
        Self { bytes: AtomicU64::new(0), counts: [const { AtomicU64::new(0) }; BUCKETS] }
    }
}

impl Meter {
    /// Records one answered request.
    pub fn observe(&self, bytes: usize, took: Duration) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.counts[bucket(u32::try_from(took.as_micros()).unwrap_or(u32::MAX))].fetch_add(1, Ordering::Relaxed);
    }

    /// The payload bytes so far.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The upper bound in microseconds and the count of each bucket that is not empty, in ascending order.
    pub fn latencies(&self) -> Vec<(u32, u64)> {
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed)).enumerate();
        counts.filter(|(_, count)| *count > 0).map(|(bucket, count)| (upper_bound(bucket), count)).collect()
    }
}

/// Keeps the highest `STEP_BITS + 1` bits of a latency, and the number of bits dropped.
const fn bucket(micros: u32) -> usize {
    let dropped = (u32::BITS - micros.leading_zeros()).saturating_sub(STEP_BITS + 1);
    ((dropped << STEP_BITS) + (micros >> dropped)) as usize
}

fn upper_bound(bucket: usize) -> u32 {
    let dropped = (bucket as u32 >> STEP_BITS).saturating_sub(1);
    let kept = bucket as u32 - (dropped << STEP_BITS);
    (kept << dropped) | ((1 << dropped) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_overstates_a_latency_by_at_most_an_eighth() {
        let edges = (0..32).flat_map(|bit| [(1u32 << bit) - 1, 1 << bit, (1 << bit) + 1]);
        for micros in (0..3000).chain(edges).chain([u32::MAX]) {
            let bound = upper_bound(bucket(micros));
            assert!(bound >= micros && bound - micros <= micros / 8, "{micros} is reported as {bound}");
        }
        let meter = Meter::default();
        for (bytes, micros) in [(1, 1000), (2, 1001), (4, 7), (8, u64::MAX)] {
            meter.observe(bytes, Duration::from_micros(micros));
        }
        assert_eq!((meter.bytes(), meter.latencies()), (15, vec![(7, 1), (1023, 2), (u32::MAX, 1)]));
    }
}
