//! Queues the changes that the core commits to its two tables, until the writer takes them.
//!
//! Invariants:
//! * A commit and its entry in the queue happen under one lock, so a [`Cut`] has exactly the changes that its views have.
//! * That lock is never held during I/O on the data disk.

use super::log;
use bytes::Bytes;
use holdfast_store::{Batch, KeyRange, Pairs, Replacement, StoreError, Table, View};
use parking_lot::Mutex;
use std::sync::Arc;

/// Several seconds of the changes of a busy server. Beyond it, they are dropped.
pub(super) const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The tables of shard 0 and of the shard of volumes, and their changes since the last cut.
pub(crate) struct Tap {
    tables: [Arc<dyn Table>; 2],
    /// `None` if some changes are missing.
    queue: Mutex<Option<Vec<u8>>>,
}

/// Both tables at one instant.
pub(super) struct Cut {
    pub(super) views: [Arc<dyn View>; 2],
    /// What has led to them from the previous cut. `None` after an overflow, or a snapshot from the leader.
    pub(super) changes: Option<Vec<u8>>,
}

impl Tap {
    pub(crate) fn new(tables: [Arc<dyn Table>; 2]) -> Arc<Self> {
        Arc::new(Self { tables, queue: Mutex::new(Some(Vec::new())) })
    }

    /// The table of a slot as the core must use it.
    pub(crate) fn table(self: &Arc<Self>, slot: usize) -> Arc<dyn Table> {
        Arc::new(Tapped { tap: Arc::clone(self), slot })
    }

    pub(super) fn cut(&self) -> Cut {
        let mut queue = self.queue.lock();
        Cut { views: self.tables.each_ref().map(|table| table.snapshot()), changes: queue.replace(Vec::new()) }
    }
}

struct Tapped {
    tap: Arc<Tap>,
    slot: usize,
}

impl Tapped {
    fn inner(&self) -> &dyn Table {
        &*self.tap.tables[self.slot]
    }
}

impl View for Tapped {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.inner().get(key)
    }

    fn range(&self, range: KeyRange) -> Pairs {
        self.inner().range(range)
    }
}

impl Table for Tapped {
    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        let mut queue = self.tap.queue.lock();
        queue.take_if(|changes| changes.len() >= QUEUE_BYTES_MAX);
        if let Some(changes) = &mut *queue {
            log::encode(self.slot as u8, &batch, changes);
        }
        self.inner().commit(batch).inspect_err(|_| *queue = None)
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.inner().snapshot()
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.inner().persist()
    }

    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError> {
        Ok(Box::new(TappedReplacement { tap: Arc::clone(&self.tap), inner: self.inner().replace()? }))
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        self.inner().bytes_on_disk()
    }
}

struct TappedReplacement {
    tap: Arc<Tap>,
    inner: Box<dyn Replacement>,
}

impl Replacement for TappedReplacement {
    fn commit(&mut self, batch: Batch) -> Result<(), StoreError> {
        self.inner.commit(batch)
    }

    fn finish(self: Box<Self>) -> Result<(), StoreError> {
        let Self { tap, inner } = *self;
        let mut queue = tap.queue.lock();
        *queue = None;
        inner.finish()
    }
}
