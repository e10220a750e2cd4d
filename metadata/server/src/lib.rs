//! The metadata server: the shell that gives `metadata/core` its logs, tables, sockets and clocks.
//!
//! The core has one owner (`node`), and runs on whichever thread delivers an input. Slow work goes to workers that
//! report back with inputs: a thread per log, a thread per table, and the connections of `crates/rpc`.
//!
//! * Effects start in the order in which the core emitted them.
//! * A log write failure halts only that shard on this server. The other servers continue.

mod authority;
pub mod backup;
mod check;
mod cluster_metrics;
pub mod config;
pub mod copy;
mod directories;
pub mod disk;
pub mod encryption;
mod failure;
mod fixed_settings;
pub mod format;
mod free_space;
mod held_shard;
mod history;
mod idle;
mod launches;
pub mod log_store;
mod log_writer;
mod mandate;
pub mod medium;
mod metrics;
mod mounts;
mod node;
mod pace;
mod peers;
mod rebuild_log;
pub mod restore;
mod run;
mod service;
mod snapshots;
mod timings;

pub use authority::{SEED, signing_keys};
pub use holdfast_journal::private::create_files_private;
pub use holdfast_metadata_core::authority::obstacles;
pub use holdfast_metadata_core::health;
pub use mandate::Mandate;
pub use run::{Error, Listening, run};
