//! The recently used rows of chunks and checksums, in front of the index. A lookup here never waits for the disk.
//!
//! * A cached row, or its absence, equals the index's. A commit removes its rows first and caches them once it is done,
//!   and a lookup that overlaps a commit caches nothing.
//! * Only the store's writer commits such rows. Snapshots and ranges read the index itself.

use bytes::Bytes;
use holdfast_store::rows::{self, Rows};
use holdfast_store::{Batch, KeyRange, Pairs, Replacement, StoreError, Table, View};
use parking_lot::Mutex;
use std::sync::Arc;

/// A value, or `None` for a row that is known to be absent.
type Row = Option<Bytes>;

/// The index with its cache.
pub(super) struct RowCache {
    table: Arc<dyn Table>,
    state: Mutex<State>,
}

struct State {
    rows: Rows,
    /// Rises when a commit begins and when it ends, so it is odd in between.
    version: u64,
}

/// A view whose lookups fail if their row is not cached.
pub(super) struct CachedOnly<'a>(&'a RowCache);

fn is_cacheable(key: &[u8]) -> bool {
    matches!(key.first(), Some(b'c' | b's'))
}

fn not_cached() -> StoreError {
    StoreError::Failed("the row is not cached".into())
}

impl RowCache {
    pub fn new(table: Arc<dyn Table>, bytes_max: usize) -> Self {
        Self { table, state: Mutex::new(State { rows: rows::cache(bytes_max), version: 0 }) }
    }

    pub fn cached_only(&self) -> CachedOnly<'_> {
        CachedOnly(self)
    }
}

impl View for CachedOnly<'_> {
    fn get(&self, key: &[u8]) -> Result<Row, StoreError> {
        self.0.state.lock().rows.get(key).cloned().ok_or_else(not_cached)
    }

    fn range(&self, _: KeyRange) -> Pairs {
        Box::new(std::iter::once(Err(not_cached())))
    }
}

impl View for RowCache {
    fn get(&self, key: &[u8]) -> Result<Row, StoreError> {
        let state = self.state.lock();
        if let Some(row) = state.rows.get(key) {
            return Ok(row.clone());
        }
        let version = state.version;
        drop(state);
        let row = self.table.get(key)?;
        let mut state = self.state.lock();
        if is_cacheable(key) && version.is_multiple_of(2) && state.version == version {
            state.rows.insert(Bytes::copy_from_slice(key), row.clone());
        }
        Ok(row)
    }

    fn range(&self, range: KeyRange) -> Pairs {
        self.table.range(range)
    }
}

impl Table for RowCache {
    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        let rows = batch.iter().filter(|(key, _)| is_cacheable(key));
        let rows: Vec<(Bytes, Row)> = rows.map(|(key, value)| (key.clone(), value.cloned())).collect();
        if rows.is_empty() {
            return self.table.commit(batch);
        }
        let mut state = self.state.lock();
        assert!(state.version.is_multiple_of(2), "two commits of chunk rows overlap");
        state.version += 1;
        for (key, _) in rows.iter() {
            state.rows.remove(key);
        }
        drop(state);
        let committed = self.table.commit(batch);
        let mut state = self.state.lock();
        state.version += 1;
        committed?;
        // Deleted rows are rarely read again.
        for (key, row) in rows.into_iter().filter(|(_, row)| row.is_some()) {
            state.rows.insert(key, row);
        }
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.table.snapshot()
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.table.persist()
    }

    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError> {
        Err(StoreError::Failed("a chunk index is never replaced".into()))
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        self.table.bytes_on_disk()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk_store::tests::hooked::Hooked;
    use holdfast_store::MemoryTable;

    fn put(table: &dyn Table, key: &[u8], value: u32) {
        let mut batch = Batch::new();
        batch.put(key.to_vec(), value.to_be_bytes().to_vec());
        table.commit(batch).expect("committed");
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_the_rows_in_use() {
        let cache = RowCache::new(Arc::new(MemoryTable::new()), 20 * rows::OVERHEAD_BYTES);
        put(&cache, b"c-hot", 1);
        for n in 0..200 {
            put(&cache, &[b's', n], 2);
            assert!(cache.cached_only().get(b"c-hot").is_ok(), "{n}");
        }
        assert!(cache.state.lock().rows.len() <= 20);
        assert!(cache.cached_only().get(&[b's', 100]).is_err());
        assert!(cache.get(&[b's', 100]).expect("read").is_some() && cache.cached_only().get(&[b's', 100]).is_ok());
    }

    #[test]
    fn a_lookup_that_a_commit_overtakes_caches_nothing() {
        let writer: Arc<Mutex<Option<Arc<RowCache>>>> = Arc::default();
        let waiting = Arc::clone(&writer);
        let table = Hooked(MemoryTable::new(), move || {
            if let Some(cache) = waiting.lock().take() {
                put(cache.as_ref(), b"c", 2);
            }
        });
        put(&table, b"c", 1);
        let cache = Arc::new(RowCache::new(Arc::new(table), 1 << 20));
        *writer.lock() = Some(Arc::clone(&cache));
        let last_byte = || cache.get(b"c").expect("read").expect("present")[3];
        assert_eq!([last_byte(), last_byte()], [1, 2]);
    }
}
