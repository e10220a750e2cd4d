//! The metrics of one mount's use of the cache.

use holdfast_telemetry::metrics::{Counter, Family, Gauge, Registry};
use serde::{Deserialize, Serialize};

/// What a mount has done with the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Reads from storage that the cache has answered.
    pub hits: u64,
    pub hit_bytes: u64,
    /// Reads whose bytes came from another host.
    pub misses: u64,
    pub miss_bytes: u64,
    /// Bytes that were added to the cache.
    pub written_bytes: u64,
    /// Bytes that were not added, because the cache's disk was slow, full or broken.
    pub skipped_bytes: u64,
    /// Bytes that the mount has evicted.
    pub evicted_bytes: u64,
}

impl Counts {
    /// What has happened since `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            hits: self.hits.saturating_sub(earlier.hits),
            hit_bytes: self.hit_bytes.saturating_sub(earlier.hit_bytes),
            misses: self.misses.saturating_sub(earlier.misses),
            miss_bytes: self.miss_bytes.saturating_sub(earlier.miss_bytes),
            written_bytes: self.written_bytes.saturating_sub(earlier.written_bytes),
            skipped_bytes: self.skipped_bytes.saturating_sub(earlier.skipped_bytes),
            evicted_bytes: self.evicted_bytes.saturating_sub(earlier.evicted_bytes),
        }
    }
}

pub(crate) struct Counters {
    pub hits: Counter,
    pub hit_bytes: Counter,
    pub misses: Counter,
    pub miss_bytes: Counter,
    pub written_bytes: Counter,
    pub skipped_bytes: Counter,
    pub evicted_bytes: Counter,
    pub damaged: Counter,
    pub late: Counter,
    pub used_bytes: Gauge,
}

impl Counters {
    pub fn register(registry: &mut Registry) -> Self {
        let name = |end: &str| format!("holdfast_client_disk_cache_{end}");
        let mut by_result = |end, help: &str| {
            let family: Family<[(&'static str, &'static str); 1], Counter> = Family::default();
            registry.register(name(end), help, family.clone());
            ["hit", "miss"].map(|result| family.get_or_create(&[("result", result)]).clone())
        };
        let [hits, misses] =
            by_result("reads", "Reads from other hosts' storage nodes, by whether the disk cache had the bytes");
        let [hit_bytes, miss_bytes] = by_result("read_bytes", "The bytes of those reads");
        let used_bytes = Gauge::default();
        registry.register(name("used_bytes"), "The space that the host's disk cache takes", used_bytes.clone());
        let mut counter = |end, help: &str| {
            let counter = Counter::default();
            registry.register(name(end), help, counter.clone());
            counter
        };
        Self {
            hits,
            hit_bytes,
            misses,
            miss_bytes,
            written_bytes: counter("written_bytes", "Bytes added to the disk cache"),
            skipped_bytes: counter(
                "skipped_bytes",
                "Bytes not added, because the cache's disk was slow, full or broken",
            ),
            evicted_bytes: counter("evicted_bytes", "Bytes that this mount has evicted from the disk cache"),
            damaged: counter("damaged_reads", "Reads that found their cached bytes damaged, and fetched them again"),
            late: counter(
                "late_reads",
                "Reads that went to the cluster because the cache's disk did not answer in time",
            ),
            used_bytes,
        }
    }

    pub fn counts(&self) -> Counts {
        Counts {
            hits: self.hits.get(),
            hit_bytes: self.hit_bytes.get(),
            misses: self.misses.get(),
            miss_bytes: self.miss_bytes.get(),
            written_bytes: self.written_bytes.get(),
            skipped_bytes: self.skipped_bytes.get(),
            evicted_bytes: self.evicted_bytes.get(),
        }
    }
}
