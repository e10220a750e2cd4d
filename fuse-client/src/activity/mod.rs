//! Watches the kernel's requests, for traces and for `holdfast top`.
//!
//! * `observer` stands in front of the file system and begins each sampled request's trace.
//! * `recorder` owns what is recorded: the names of inodes (`paths`), and a `window` of counters for each watcher.
//! * `socket` carries a `report` of that window to `holdfast top`.
//! * `warming` is a second socket, for `holdfast cache warm`.
//!
//! Invariants:
//! * Nothing is counted or timed unless a watcher is connected or the request is sampled.
//! * A report needs no request to the mount, no lock of the client and no answer from the cluster.

mod observer;
mod paths;
mod recorder;
mod report;
mod socket;
mod warming;
mod window;

pub(crate) use observer::Observer;
pub(crate) use recorder::Recorder;
pub use report::{DiskCacheReport, FileReport, OperationReport, Report, WaitReport};
pub(crate) use socket::{Source, serve};
pub use socket::{WatchError, Watcher};
pub use warming::Warming;
pub(crate) use warming::serve_warmers;
