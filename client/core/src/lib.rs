//! The client's decisions, without sockets or clocks: session, routing, retries, caches, the write buffer.
//!
//! A shell passes [`Input`]s and the time to [`ClientCore`] and carries out the [`Effect`]s. The same core runs in
//! `holdfast-client` and in the simulator. Imports run in one direction:
//! ```text
//! invariants ─▶ core ─▶ ops ─▶ recovery ─▶ namespace, file, lock, order ─▶ throttle ─▶ pause, rpc ─▶ lease_messages
//!      ─▶ lease ─▶ sink ─▶ journal, rate
//! ```
//! Invariants, beside those that [`invariants::check`] asserts:
//! * Every accepted call is completed exactly once.
//! * A mutation or chunk change keeps its sequence number until it is answered, however often it is sent.
//! * Two overlapping changes of a file's data are never in flight together.
//! * The caches answer only under a lease that has not expired, counted from when its renewal was sent.
//! * A committed size never covers bytes that storage has not acknowledged as durable.
//! * The recovery journal, if enabled, has every reply and numbered request before it leaves the core.
//! * The same seed and the same inputs at the same times give the same effects.

pub mod call;
pub mod config;
pub mod directory_locks;
pub mod disk_cache;
pub mod echo;
pub mod effect;
pub mod error;
pub mod invariants;
pub mod payload;
pub mod recovery_journal;

mod core;
mod feed;
mod file;
mod journal;
mod lease;
mod lease_messages;
mod lock;
mod namespace;
mod ops;
mod order;
mod pause;
mod rate;
mod recovery;
mod rpc;
mod sink;
mod throttle;

#[cfg(test)]
mod tests;

pub use crate::core::ClientCore;
pub use call::{CLOSING_PID, Call, CallId, Data, Durability, HandleId, OpenMode, Reopened, Reply, Seek, ZeroMode};
pub use config::Config;
pub use effect::{Effect, Expired, Failure, GrownFile, Heard, Input, Notice, PageState, Reason, Ticket};
pub use error::ClientError;
pub use journal::LostFile;
pub use ops::caching::kernel::{CAPABILITY_XATTR, PageLease, Privileges};
pub use payload::{CacheUse, Caching, ChunkCall, ChunkReply, Distance, Offshoot, Replica, Route};
pub use recovery_journal::JournalRecords;
