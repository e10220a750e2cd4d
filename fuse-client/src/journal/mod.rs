//! The recovery journal: the state in shared memory from which the next worker resumes a mount.
//!
//! `store` holds that state, and `log` is its format. `holdfast_client_core` decides which client state is recorded.

mod log;
mod store;

pub use log::LogError;
pub use store::Store;
