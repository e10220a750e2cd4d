//! A mount's periodic work: it sweeps while something is overdue or stale, and returns memory that is no longer used.

use crate::fs::{Shared, Volume};
use crate::journal::Store;
use crate::memfd::Arena;
use holdfast_client::{Client, next_beat};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, sleep_until, timeout_at};

/// How often interrupted calls are checked. Together with the grace period for a terminating caller, this is well under
/// a second.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// The interval while nothing is urgent. These sweeps only remove old records.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Memory is returned after one to two such intervals without use. Touching it again costs about as much as one more
/// copy of the data, which is negligible at this rate.
const TRIM_INTERVAL: Duration = Duration::from_secs(4);
/// The read cache is trimmed at every so many intervals, because its data costs a request to get back.
const CACHE_TRIM_EVERY: u64 = 3;

/// Cancels interrupted calls and drops pages that have no lease.
pub(crate) async fn sweep<V: Volume>(fs: Shared<V>) {
    loop {
        if fs.needs_sweep() {
            // On some kernels, reading a caller's state waits for its `exec`, which may wait for this runtime.
            let fs = fs.clone();
            crate::pool::run(move || fs.sweep_interrupted());
        }
        fs.sweep_cache();
        if fs.needs_sweep() || timeout_at(next_beat(IDLE_SWEEP_INTERVAL), fs.sweep_requested()).await.is_ok() {
            sleep(SWEEP_INTERVAL).await;
        }
    }
}

/// The memory that a mount returns when it is not used.
pub(crate) struct Reserves {
    /// The client, unless the user has chosen the size of its read cache.
    pub read_cache: Option<Client>,
    pub write_buffer: Option<Arc<Arena>>,
    pub journal: Option<Arc<Store>>,
}

impl Reserves {
    /// Trims them periodically, until the future is dropped.
    pub async fn trim(self) {
        let reserves = Arc::new(self);
        for round in 1..=u64::MAX {
            sleep_until(next_beat(TRIM_INTERVAL)).await;
            let reserves = reserves.clone();
            // Freeing a full write buffer takes tens of milliseconds.
            if let Err(error) = crate::blocking::apart(move || reserves.trim_once(round)).await {
                tracing::warn!(%error, "cannot return unused memory");
            }
        }
    }

    fn trim_once(&self, round: u64) {
        // First, because cached data may lie in the write buffer's memory.
        if round.is_multiple_of(CACHE_TRIM_EVERY)
            && let Some(client) = &self.read_cache
        {
            client.trim_read_cache();
        }
        if let Some(journal) = &self.journal {
            journal.trim();
        }
        if let Some(arena) = &self.write_buffer {
            arena.trim();
        }
    }
}
