//! Advisory locks. The mount grants them itself under a write lease on the file or the volume; otherwise the service
//! does.

mod handover;
mod inspection;
mod manager;
mod table;

pub(crate) use manager::{Decider, LockCall, Locks, Next};
pub(crate) use table::{Owner, unlock_all};
