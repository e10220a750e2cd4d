//! What Holdfast does through the Kubernetes API: the failover controller, the identities of node plugins, and the API
//! calls of the chart's hooks.
//!
//! The controller moves pods off a lost node (docs/design/plugins.md). Three modules decide, from observations and the
//! time, and do no I/O:
//!
//! * `detector` judges whether a node is lost, by the `pace` of its kubelet.
//! * `plan` chooses the next steps for one node.
//! * `election` says which replica may act.
//!
//! `objects` translates API objects for them, `sessions` reads the Holdfast cluster, `node` carries out the steps, and
//! `run` has the loops, which meet in `shared`. [`hooks`] and [`identity`] are independent of all these.
//!
//! Invariants:
//! * A pod is deleted, and a volume released, only after a fresh read has shown that the node's mounts are fenced.
//! * All progress is recorded in the Node object and the volumes' labels, so any replica can resume a failover.
//! * Only this process's monotonic clock measures time. Timestamps from other hosts are never compared.

mod api;
mod detector;
mod election;
pub mod hooks;
pub mod identity;
mod node;
mod objects;
mod pace;
mod plan;
mod run;
mod sessions;
mod shared;

pub use api::Error;
pub use run::{Config, run};
