//! The client's decisions, without sockets or clocks: session, routing, retries, caches, the write buffer.
//!
//! [`ClientCore`] is driven by a shell: it hands in [`Input`]s with the time and carries out the [`Effect`]s. The same core runs in
//! `holdfast-client` (real sockets) and in the simulator.
//!
//! Invariants:
//! * A call that was accepted is completed exactly once.
//! * A numbered operation (metadata mutation or data change) keeps its number until it is answered, however often it is sent.
//! * Two data changes of one file that overlap are never in flight at the same time.
//! * Nothing cached is served unless the session may cache it and its lease, counted from when the renewal was sent, has not run out.
//! * A size is never published beyond bytes that storage acknowledged as durable.
//! * What was answered, and what was sent with a number, is remembered before, if anybody remembers: another core can go on with it.
//! * The same seed and the same inputs at the same times give the same effects.

mod above;
pub mod call;
pub mod config;
mod early;
pub mod effect;
pub mod error;
pub mod memory;
pub mod payload;

pub use above::{CAPABILITY_XATTR, Expired, PageLease, Privileges};
pub use call::{Call, CallId, Data, Durability, HandleId, OpenMode, Reply, Seek, ZeroMode};
pub use config::Config;
pub use effect::{Effect, Failure, Input, Notice, Ticket};
pub use error::ClientError;
pub use lost::LostFile;
pub use memory::Memory;
pub use payload::{ChunkCall, ChunkReply};
pub use resume::Reopened;

mod access;
mod append;
mod assembly;
mod beliefs;
mod clock;
mod cluster;
mod confirmed;
mod control;
mod core;
mod data;
mod extents;
mod file;
mod kept;
mod lane;
mod lease;
mod leases;
mod length;
mod lock;
mod losses;
mod lost;
mod names;
mod namespace;
mod notes;
mod open;
mod pages;
mod read;
mod reclaim;
mod reconnect;
mod remove;
mod resume;
mod retry;
mod room;
mod seek;
mod session;
mod survey;
mod write;
mod write_lease;
mod zero;

#[cfg(test)]
mod tests;

pub use crate::core::ClientCore;
