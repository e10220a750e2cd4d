//! The CSI driver: Holdfast's volumes for Kubernetes and every other orchestrator that speaks the Container Storage
//! Interface.
//!
//! It only translates: [`holdfast_volume`] defines volumes, and decides which node may mount and which is fenced.
//!
//! `identity`, `controller`, `group_controller` and `node` are the services, which `run` serves on a socket. `params`
//! validates requests, `status` maps errors to gRPC codes, `group` applies `fsGroup`, `kept` holds the node's local files,
//! `snapshots` has the controller's calls about snapshots, `topology` labels the nodes, and `proto` is the generated
//! interface.
//!
//! Invariants:
//! * A call runs to its end even if its caller gives up, so that it is never left half done. The next call for that
//!   volume waits.
//! * The driver may be killed at any moment, restarted, or run twice: its state is in the cluster and in files
//!   (`kept`).
//!
//! Secrets in controller calls are ignored, because the controller has its own credential.

mod config;
mod controller;
mod group;
mod group_controller;
mod identity;
mod kept;
mod metrics;
mod node;
mod params;
pub mod proto;
mod readiness;
mod root;
mod run;
mod snapshots;
mod status;
pub mod topology;

pub use config::{Config, ConfigError, DRIVER_NAME, Role, STATE_DIR, socket_of};
pub use run::{Error, RUN_DIR, Ready, prune, run, volumes};
