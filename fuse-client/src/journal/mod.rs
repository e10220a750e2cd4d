//! The recovery journal: the state in shared memory from which the next worker resumes a mount.
//!
//! `store` holds that state, `log` is its format, and `rooms` has the request buffers.
//! `holdfast_client_core` decides which client state is recorded.

mod log;
mod rooms;
mod store;

pub use log::LogError;
pub use store::Store;
