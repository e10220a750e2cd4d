//! The steps that span several owners of state: one module for each kind of call, and for each background task.
//!
//! A step names the state that it uses in its parameters: see [`context`]. Only the routing ([`dispatch`], [`answer`],
//! [`settle`]) and the steps that replace a session's state change the whole [`mount::Mount`]. [`waiter`] reads it.
//!
//! A step never calls back into a module above it. It returns a value, touches a file, or puts a call on the ready
//! queue, and [`settle`] follows up before the input's effects leave the core.

mod acquire;
pub(crate) mod answer;
mod append;
mod async_ops;
pub(crate) mod atime;
mod barriers;
mod batch;
mod beside_readers;
mod blocks;
mod cache;
pub(crate) mod chunks;
mod close;
mod confirm;
mod context;
mod copy;
mod declare;
pub(crate) mod dispatch;
pub(crate) mod end;
mod footprint;
mod given_up;
mod growth;
mod guards;
pub(crate) mod kernel;
pub(crate) mod lease;
mod leased_outcome;
mod lock;
mod lookup;
mod mappings;
pub(crate) mod mount;
mod open;
mod open_wait;
mod order;
mod overwrites;
pub(crate) mod pause;
mod prefetch;
mod purpose;
mod read;
mod recall;
pub(crate) mod recover;
mod remove;
mod repeat;
mod replay;
mod requester;
mod resume;
pub(crate) mod revalidate;
mod seek;
pub(crate) mod session;
mod setattr;
pub(crate) mod settle;
mod size;
mod small_files;
mod stage;
pub(crate) mod sync;
pub(crate) mod throttle;
pub(crate) mod turns;
pub(crate) mod waiter;
mod write;
mod zero;
