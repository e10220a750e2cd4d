//! An index that a test can hold up or interrupt.

use bytes::Bytes;
use holdfast_store::{Batch, KeyRange, MemoryTable, Pairs, Replacement, StoreError, Table, View};
use std::sync::Arc;

/// Runs its hook between each lookup and its return.
pub(crate) struct Hooked<F>(pub MemoryTable, pub F);

impl<F: Fn() + Send + Sync> View for Hooked<F> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let row = self.0.get(key);
        self.1();
        row
    }

    fn range(&self, range: KeyRange) -> Pairs {
        self.0.range(range)
    }
}

impl<F: Fn() + Send + Sync> Table for Hooked<F> {
    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        self.0.commit(batch)
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.0.snapshot()
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.0.persist()
    }

    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError> {
        self.0.replace()
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        self.0.bytes_on_disk()
    }
}
