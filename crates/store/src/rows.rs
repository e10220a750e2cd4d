//! The results of recent point reads, within a memory limit.
//!
//! A request reads a row several times: for its checks, for its change, and for the leases of its answer. The next
//! request often reads it again. Each read of an SST file decodes a filter, an index and a data block.
//!
//! Invariant: which rows stay depends only on the calls, so a simulation that uses the cache is repeatable.

use bytes::Bytes;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use std::hash::RandomState;

/// Memory of a row besides its key and value: its slot in a half-full table, and two allocations.
pub const OVERHEAD_BYTES: usize = 192;

/// Keys with their values, or with `None` if they have no row. Users choose the keys, so the hash is a keyed one.
pub type Rows = Cache<Bytes, Option<Bytes>, Memory, RandomState>;

/// Weighs a row by its memory.
#[derive(Debug)]
pub struct Memory;

impl Weighter<Bytes, Option<Bytes>> for Memory {
    fn weight(&self, key: &Bytes, value: &Option<Bytes>) -> u64 {
        (OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)) as u64
    }
}

/// An empty cache that takes about this much memory when it is full.
pub fn cache(bytes_max: usize) -> Rows {
    let options = OptionsBuilder::new()
        .weight_capacity(bytes_max as u64)
        // The other half is for new rows, which the next requests are likely to read.
        .hot_allocation(0.5)
        // Evicted keys would be remembered by their hashes, which differ from run to run.
        .ghost_allocation(0.0)
        .build()
        .expect("the capacity is set");
    Cache::with_options(options, Memory, RandomState::new(), DefaultLifecycle::default())
}
