//! Lets a mount outlive its worker process.
//!
//! The supervisor (`supervisor`) holds the worker's descriptors and starts the next worker. `store` is the state that
//! the next worker needs, `log` is its recovery journal, and `earlier` does the takeover. `holdfast_client_core`
//! decides which client state is recorded.

mod earlier;
mod log;
mod report;
mod store;

pub use earlier::{Earlier, Found, Surviving};
pub use log::LogError;
pub(crate) use report::reporting;
pub use store::Store;
