//! A write-through cache of range scans, so that a scan costs no more after its rows have changed many times.
//!
//! An LSM tree keeps removed rows and old versions until a compaction drops them, and every scan steps over those in
//! its range. Locks, open records, queues and busy directories have few live rows among many dead ones. This cache
//! remembers each scanned range with its live rows, including the fact that nothing lies between them, and every commit
//! updates it. A scan reads the table only where no earlier scan has, so it steps over a dead row at most once while
//! the range stays cached. Ranges in which many rows have died are the last to be evicted.
//!
//! It also keeps the results of the last point reads. The cache is only in memory and has a size limit. A read returns
//! the same rows with it as without it.

mod scan;
mod segments;
mod state;
#[cfg(test)]
mod tests;

use crate::table::{Batch, KeyRange, Pairs, StoreError, View};
use bytes::Bytes;
use scan::Scan;
use state::{State, Version};
use std::sync::Arc;

/// The cached scans of one table. Every commit to the table must go through [`ScanCache::commit`].
#[derive(Debug)]
pub(crate) struct ScanCache {
    state: Arc<State>,
}

impl ScanCache {
    /// An empty cache that uses at most this much memory for scans and for point reads.
    pub(crate) fn new(scan_bytes: usize, row_bytes: usize) -> Self {
        Self { state: Arc::new(State::new(scan_bytes, row_bytes)) }
    }

    /// Calls `write`, which must commit `batch` to the table, and updates the cache.
    pub(crate) fn commit(
        &self,
        batch: &Batch,
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.state.commit(batch, write)
    }

    /// The present value of a key. Calls `read` for it, unless it is known.
    pub(crate) fn get(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Bytes>, StoreError> {
        // Read the version first: a commit that starts in between then makes it stale.
        let version = self.state.version();
        if let Some(value) = self.state.rows_at(version, |rows| rows.get(key).cloned()).flatten() {
            return Ok(value);
        }
        let value = read()?;
        // Copies, because a slice would keep its whole buffer alive.
        let copy = Bytes::copy_from_slice;
        self.state.rows_at(version, |rows| rows.insert(copy(key), value.as_deref().map(copy)));
        Ok(value)
    }

    /// Calls `take` for a snapshot of the table. The result's scans use the cache until the next commit.
    pub(crate) fn snapshot(&self, take: impl FnOnce() -> Arc<dyn View>) -> Arc<dyn View> {
        // Read the version first: a commit that starts in between then makes it stale.
        let Some(version) = self.state.version() else { return take() };
        Arc::new(CachedView { state: Arc::clone(&self.state), snapshot: take(), version })
    }
}

struct CachedView {
    state: Arc<State>,
    snapshot: Arc<dyn View>,
    version: Version,
}

impl View for CachedView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        // A point read seeks to the newest version, so dead rows do not slow it.
        self.snapshot.get(key)
    }

    fn range(&self, range: KeyRange) -> Pairs {
        match Scan::new(Arc::clone(&self.state), Arc::clone(&self.snapshot), self.version, &range) {
            Some(scan) => Box::new(scan),
            None => self.snapshot.range(range),
        }
    }
}
