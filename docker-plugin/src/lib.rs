//! `holdfast docker-plugin`: volumes for Docker's containers, by the engine's volume plugin protocol on a Unix socket.
//!
//! ```text
//! engine ── POST /VolumeDriver.* ──▶ server ──▶ api (JSON) ──▶ handlers ──▶ volumes (the cluster, this host's mounts)
//! mounts ── may this request be served? ──▶ gate ─────────────▶   ├──▶ requests (which containers use what, on disk)
//!                                                                 └──▶ catalog (which volumes exist, on disk, for outages)
//! ```
//!
//! * The plugin holds no mount: each is a process of its own, and lives on when the plugin or the engine ends or is replaced.
//! * What the cluster knows of a volume (its limit, its access) is in the cluster alone; here is only its name, and which containers of
//!   this host use it.
//! * A volume is unmounted when its last container has gone, and in no other case.

pub mod api;
pub mod catalog;
pub mod cluster;
pub mod config;
mod durable;
pub mod engine;
mod engine_api;
pub mod error;
mod gate;
pub mod handlers;
pub mod host;
pub mod metrics;
pub mod options;
pub mod requests;
mod restarts;
mod run;
pub mod server;
pub mod status;
mod users;
pub mod volumes;

pub use config::Config;
pub use run::{Ready, RunError, run};
