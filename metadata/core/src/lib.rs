//! The pure core of the metadata service: one replicated state machine per shard, and the leaders' background work.
//!
//! [`MetadataCore`] takes one [`Input`] at a time and appends the resulting [`Effect`]s. It never waits, reads a clock
//! or opens a file. The only external state that it reads is each shard's table (`holdfast-store`).
//!
//! ```text
//!  requests, peer messages, ticks, completed writes             answers, messages, log writes, chunk requests
//!        └────────────► MetadataCore::step ── shard 0: replica (raft + cluster machine) ──┐──────────►
//!                                         └─ shard 1: replica (raft + volumes machine) ──┘
//! ```
//!
//! Invariants:
//! * An entry causes no answer and changes no row until a quorum has persisted it.
//! * A table reflects exactly the entries up to its applied index, which is committed together with its rows.
//! * `apply` is a function of the log: two servers at the same applied index hold the same rows.

mod access;
mod admission;
pub mod api;
pub mod authority;
mod block_pages;
mod builds;
mod clock;
mod cluster;
mod command;
pub mod compat;
mod contents;
mod core;
mod departure;
mod disk_space;
mod error;
mod forwards;
pub mod fsck;
mod gate;
mod handover;
pub mod health;
mod history;
pub mod inspect;
pub mod invariants;
mod lease_messages;
mod leftovers;
mod logical;
mod long_polls;
mod machine;
mod monitor;
mod ops;
mod peers;
mod replica;
mod replies;
pub mod report;
mod requests;
pub mod restore;
mod revisions;
mod screen;
mod session_table;
mod shard_facts;
mod shard_reporter;
mod tables;
#[cfg(test)]
mod testing;
mod txn;
mod visits;
mod volumes;

pub use crate::core::MetadataCore;
pub use api::{
    Audit, Caller, ChunkFailure, Config, Counters, Effect, HardState, Input, Limits, LogEntry, LogPosition, LogRecord,
    Recovered, RecoveredShard, StartError, Waits,
};
pub use history::History;
