//! The ordered key-value table that stores the metadata service's rows and the storage node's chunk index.
//!
//! * [`table`]: the trait. Cores call it synchronously; it is their only way to read state that they do not hold.
//! * [`memory`]: a pure in-memory table for simulation, with seeded power losses.
//! * [`fjall_table`]: the on-disk table for servers. It needs the feature `fjall`, which makes this crate impure.
//!
//! The caller's log provides durability. A commit is atomic and ordered but not durable: after a crash the table holds
//! *a prefix of its commits*, at least up to the last `persist`. A caller that commits its log position together with
//! its rows knows where to start replaying.

#[cfg(test)]
mod contract;
#[cfg(feature = "fjall")]
pub mod fjall_table;
pub mod memory;
#[cfg(feature = "fjall")]
pub mod rows;
#[cfg(feature = "fjall")]
mod scan_cache;
pub mod table;

#[cfg(feature = "fjall")]
pub use fjall_table::{FjallConfig, FjallTable};
pub use memory::MemoryTable;
pub use table::{Batch, KeyRange, Pair, Pairs, Replacement, StoreError, Table, View};
