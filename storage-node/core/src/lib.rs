//! The storage node's pure core: views, sequencing, acknowledgement, reconciliation and resync.
//!
//! Each node has one [`StorageCore`] per slice of its groups ([`Slices`], [`combine`]). Inputs and time are arguments,
//! and effects are return values ([`api`]). [`local`] defines the disk commands. Each group has its own state machine
//! (`group`), in the role of `primary` or `member`.

mod access;
pub mod api;
mod audits;
mod backlog;
pub mod blocks;
mod catch_up;
mod change;
pub mod combine;
pub mod contenders;
mod copier;
mod counting;
mod facts;
mod fair;
mod families;
mod group;
pub mod invariants;
mod kept;
pub mod latency;
mod lineage;
pub mod local;
mod low_mark;
mod neighbours;
mod node;
mod node_state;
pub mod offers;
mod own_groups;
mod pace;
mod plan;
mod rates;
pub mod readiness;
mod replicas;
mod request;
mod scrub;
mod shared_limits;
mod slice;
mod span;
#[cfg(test)]
mod tests;
pub mod write_queue;

pub use access::NotPermitted;
pub use api::{Awaited, Config, Counters, Effect, Input, Limits, Scrubbed};
pub use catch_up::{CatchUp, Moment};
pub use lineage::Lineage;
pub use low_mark::Leeway;
pub use node::StorageCore;
pub use slice::{Route, Slices};
