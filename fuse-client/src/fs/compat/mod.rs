//! What protects a shared file below feature level 6, where a mount can take no turn at it.
//!
//! Invariant: at level 6, this module only finishes an append that has begun before, or under a worker of release 0.5.0.

mod appends;
mod split;
mod wal_index;

pub(super) use appends::JoinedAppends;
pub(super) use wal_index::{WalIndexes, is_wal_index};
