//! Mounts that outlive the process that serves them.
//!
//! `supervisor` holds this process's descriptors and starts the next one · `store` what that one needs: `log` the record · `earlier` taking
//! over from a process that has ended. What is to be remembered of the cluster's client is for `holdfast_client_core` to say.

mod earlier;
mod log;
mod report;
mod store;

pub use earlier::{Earlier, Found, Surviving};
pub use log::LogError;
pub(crate) use report::reporting;
pub use store::Store;
