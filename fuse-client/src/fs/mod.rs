//! The file system's operations: translates each request into calls to the volume.
//!
//! It can be tested without FUSE: requests and replies are values (`device`), and [`Volume`] is a trait.
//!
//! `state` defines [`FileSystem`], `dispatch` routes requests, and the other modules implement the operations.
//!
//! Invariants:
//! * No operation blocks. It is answered from memory before `serve` returns, or when a call completes.
//! * A reply with a cache timeout is built and sent under a pass of `cache`, which chooses the timeout.
//! * A signal cancels a waiting call: at once if the caller is being killed or waits for a lock, soon if the signal
//!   asks it to terminate, and otherwise after [`INTERRUPT_PATIENCE`]. A program that merely runs a timer does not
//!   expect `EINTR` from `mkdir`.

mod access_time;
mod appends;
mod attributes;
mod directories;
mod dispatch;
mod files;
mod invalidator;
mod lockers;
mod locks;
mod mappings;
mod moves;
mod names;
mod owners;
mod privileges;
mod races;
mod replaced;
mod retries;
mod split;
mod squash;
mod state;
mod survival;
mod waiting;
mod wal_index;
mod write_back;
mod writes;

pub use crate::cache::TIMEOUT_MAX;
pub use crate::volume::{Done, Volume};
pub use dispatch::Server;
pub use invalidator::KernelInvalidator;
pub use state::{FileSystem, Shared, View};
pub use waiting::INTERRUPT_PATIENCE;
pub(crate) use waiting::is_being_killed;
