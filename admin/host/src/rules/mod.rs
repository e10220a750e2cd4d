//! The decisions about the hosts of `holdfast host`: ids, tokens, who gets a metadata server, and the next change.
//!
//! Each is a function of the [`Roster`](holdfast_wire::hosts::Roster) and a [`View`] of the cluster. A registrar calls
//! it, and shard 0 stores the result unless the roster has changed meanwhile. Before the first start the first host
//! stores it in a file, so both use the same rules.
//!
//! Invariant: nothing here uses a clock, a file or a socket, so the tests need no cluster.

pub mod copies;
pub mod members;
#[cfg(test)]
mod tests;
pub mod tokens;
mod view;
pub mod voters;

pub use view::{Node, View};
