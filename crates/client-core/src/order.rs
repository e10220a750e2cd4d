//! Keeps an unlock, a removal or a rename from taking effect before the mount's earlier changes.
//!
//! Each of them may hand a lock to another host, because programs also make locks of `mkdir`, `O_EXCL`, `link` and
//! `rename`. Leases show that host the buffered changes only while this mount answers recalls. If the mount is fenced
//! first, the host sees what is committed, so that must never be the end of a critical section without its changes.

mod barriers;
mod unlocks;

pub(crate) use barriers::{Barrier, Barriers};
pub(crate) use unlocks::EarlyUnlocks;
