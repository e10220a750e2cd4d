//! Lets a mount outlive its worker process.
//!
//! The supervisor (`supervisor`) holds the worker's descriptors and starts the next worker. `journal` is the state that
//! the next worker needs, and `earlier` does the takeover.

mod earlier;
mod report;

pub(crate) use earlier::decline_io_uring;
pub use earlier::{Earlier, Found, Surviving};
pub(crate) use report::reporting;
