//! The one order of all that a mount buffers: a crash or a fence leaves a state that the mount really had.
//!
//! The *changes* are the asynchronous operations and the closes of written files. Each has a [`Position`], and takes
//! effect only after all changes before it. The leader and the storage nodes know nothing of each other's order, so the
//! mount holds back whatever would overtake:
//!
//! | this | waits for | owner |
//! | --- | --- | --- |
//! | an asynchronous operation | the files that were closed before it | [`Closes`] |
//! | a flush, a request or a call that other hosts can see | the changes before it | [`Waiters`] |
//! | an unlock, a removal or a rename | also the earlier writes to files that are still open | [`Barriers`] |
//!
//! The last row is stricter because each of those calls may hand a lock to another host: programs also make locks of
//! `mkdir`, `O_EXCL`, `link` and `rename`. The next holder must never find the end of a critical section without its
//! writes.

mod barriers;
mod closes;
mod position;
mod unlocks;
mod waiters;

pub(crate) use barriers::{Barrier, Barriers};
pub(crate) use closes::Closes;
pub(crate) use position::Position;
pub(crate) use unlocks::EarlyUnlocks;
pub(crate) use waiters::{Waiter, Waiters};
