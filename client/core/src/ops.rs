//! The steps that span several owners of state: one module for each kind of call, and for each background task.
//!
//! A step names the state that it uses in its parameters: see [`state::context`]. Only the routing ([`dispatch`],
//! [`answer`], [`settle`]) and the steps that replace a session's state change the whole [`state::mount::Mount`].
//! [`waiter`] reads it.
//!
//! Modules import only from lower rows:
//!
//! | module | subject |
//! | --- | --- |
//! | [`answer`], [`settle`], [`waiter`] | routing answers, ending a step, and finding the call that waits for a message |
//! | [`recovery`] | the death of a worker, and the end of a session |
//! | [`dispatch`] | routing calls |
//! | [`sessions`] | the running session |
//! | [`writing`] | changes of a file's data, size and attributes |
//! | [`leases`] | leases, turns, guards and locks |
//! | [`names`], [`reading`] | calls on names, and reads |
//! | [`ordering`] | the order in which changes become durable |
//! | [`chunks`] | requests to storage nodes |
//! | [`caching`] | the caches of the mount and the kernel |
//! | [`state`] | the shared state, and requests to the metadata service |
//!
//! A step never calls back into a module above it. It returns a value, touches a file, or puts a call on the ready
//! queue, and [`settle`] follows up before the input's effects leave the core.

pub(crate) mod answer;
pub(crate) mod caching;
pub(crate) mod chunks;
pub(crate) mod dispatch;
pub(crate) mod leases;
mod names;
pub(crate) mod ordering;
pub(crate) mod reading;
pub(crate) mod recovery;
pub(crate) mod sessions;
pub(crate) mod settle;
pub(crate) mod state;
pub(crate) mod waiter;
mod writing;
