//! The results of the last point reads, within a memory limit.
//!
//! A request reads a row several times: for its checks, for its change, and for the leases of its answer. The next
//! request often reads it again. Each read of an SST file decodes a filter, an index and a data block.

use bytes::Bytes;
use std::collections::HashMap;

/// Memory of a row besides its key and value: its slot in a half-full table, and two allocations.
const OVERHEAD_BYTES: usize = 160;

/// Keys with their values, or with `None` if they have no row. When the newer half is full, the older one is dropped.
#[derive(Debug)]
pub(super) struct Rows {
    newer: HashMap<Box<[u8]>, Option<Bytes>>,
    older: HashMap<Box<[u8]>, Option<Bytes>>,
    /// Of all that was added to `newer`.
    bytes: usize,
    bytes_max: usize,
}

impl Rows {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { newer: HashMap::new(), older: HashMap::new(), bytes: 0, bytes_max }
    }

    /// `None` if the key is unknown.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.newer.get(key).or_else(|| self.older.get(key)).cloned()
    }

    pub(super) fn record(&mut self, key: &[u8], value: Option<&[u8]>) {
        let bytes = OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        if bytes > self.bytes_max / 2 {
            return;
        }
        if self.bytes + bytes > self.bytes_max / 2 {
            self.older = std::mem::take(&mut self.newer);
            self.bytes = 0;
        }
        self.bytes += bytes;
        // A copy, because a slice would keep its whole buffer alive.
        self.newer.insert(key.into(), value.map(Bytes::copy_from_slice));
    }

    /// Follows a committed change. A row that was read and then changed is likely to be read again.
    pub(super) fn change(&mut self, key: &[u8], value: Option<&[u8]>) {
        let newer = self.newer.remove(key);
        let older = self.older.remove(key);
        if value.is_some() && newer.or(older).is_some() {
            self.record(key, value);
        }
    }

    /// Forgets everything.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }
}
