//! The files of a host's disk cache. `holdfast_client_core::disk_cache` decides what they may answer.
//!
//! ```text
//! DIRECTORY/holdfast-chunks/                      mode 700; its flock orders the writers of all mounts
//!     ledger                                      the bytes in each shard
//!     key-CLUSTER                                 the id of the key that an encrypted cluster's entries have
//!     00 .. ff/CLUSTER.KEY.VOLUME.INODE.GENERATION.INDEX      the entries
//! ```
//!
//! | module | holds |
//! | --- | --- |
//! | `cache` | a mount's handle: its bounded queues and threads |
//! | `patience` | how long a read waits for a lookup |
//! | `writer` | the thread that changes the cache |
//! | `space` | the size limit, the free space and eviction |
//! | `ledger` | the shared account of used bytes |
//! | `entries` | reading and writing one entry |
//! | `directory` | the checks of the directory, and its listing |
//! | `key` | the key and the cipher of an encrypted cluster's entries |
//! | `counters` | the metrics |
//!
//! Invariants:
//! * Only the cache's own threads touch its disk. Nothing waits for them without a deadline.
//! * Nothing is synced, and any file may be damaged or deleted at any time.

mod cache;
mod counters;
mod directory;
mod entries;
mod key;
mod ledger;
mod patience;
mod space;
#[cfg(test)]
mod tests;
mod writer;

pub use cache::{DiskCache, FillProtection, Found, Settings, Status};
pub use counters::Counts;
pub use directory::{Contents, DirectoryError, clear, measure, prepare};
pub use key::{KEY_DIRECTORY_VARIABLE, key_directory};
pub use space::{SIZE_BYTES_DEFAULT, SIZE_BYTES_MIN, space_for};
