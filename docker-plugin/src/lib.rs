//! `holdfast docker-plugin`: serves Docker's volume plugin protocol on a Unix socket.
//!
//! ```text
//! engine ── POST /VolumeDriver.* ──▶ server ──▶ api (JSON) ──▶ handlers ──▶ volumes (the cluster, this host's mounts)
//! mounts ── may this request be served? ──▶ gate ─────────────▶   ├──▶ requests (which containers use what, on disk)
//!                                                                 └──▶ catalog (which volumes exist, on disk, for outages)
//! ```
//!
//! * Each mount is a separate process, and survives the end or the upgrade of the plugin and of the engine.
//! * A volume's settings are stored only in the cluster. The host stores the volumes' names and which containers use
//!   them.
//! * A volume is unmounted only after its last container has gone.

pub mod api;
pub mod catalog;
pub mod cluster;
pub mod config;
pub mod engine;
mod engine_api;
pub mod error;
mod existing;
mod gate;
pub mod handlers;
pub mod host;
pub mod metrics;
pub mod options;
mod propagation;
pub mod requests;
mod restarts;
mod run;
pub mod server;
mod state_file;
pub mod status;
mod users;
pub mod volumes;

pub use config::Config;
pub use run::{Ready, RunError, run};
