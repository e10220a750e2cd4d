//! The write-ahead log of both servers, and the disk abstraction below it.
//!
//! * [`log`]: checksummed records in preallocated, recycled segments, with group commit and recovery.
//! * [`disk`]: a trait for one directory of files, so that tests can substitute a simulated disk.
//! * [`directory`]: the real disk. [`io_backend`] decides whether it uses io_uring.
//! * `memory`: the simulated disk, in test builds only. It tracks which data is durable, and can lose power at any call.
//! * [`private`]: keeps a data directory unreadable to other local users.
//! * [`volatile`]: recognizes a data directory that a power cut erases.
//!
//! All calls block, except those of [`ReadRing`]. A caller that must not wait makes them on a dedicated thread.

#[cfg(test)]
mod contract;
pub mod directory;
pub mod disk;
pub mod io_backend;
pub mod log;
#[cfg(any(test, feature = "memory-disk"))]
pub mod memory;
pub mod private;
mod refusal;
pub mod shortage;
mod uring;
pub mod volatile;

pub use directory::{DirectoryDisk, Syncing};
pub use disk::{Disk, DiskFile, Space};
pub use holdfast_buffers::{Buffer, Buffers};
pub use io_backend::{IoBackend, IoChoice, IoUnavailable};
pub use log::{Journal, JournalConfig, JournalError, Position, ReplayError, Usage};
#[cfg(any(test, feature = "memory-disk"))]
pub use memory::MemoryDisk;
pub use uring::reads::{Part, ReadId, ReadRing};
