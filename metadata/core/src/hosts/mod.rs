//! The decisions about the hosts of `holdfast host`: ids, tokens, who gets a metadata server, and the next change.
//!
//! Each is a function of the [`Roster`](holdfast_wire::hosts::Roster) and a [`View`] of the cluster. A registrar calls
//! it, and shard 0 stores the result unless the roster has changed meanwhile. Below feature level 4 the first host
//! stores it in a file, so both use the same rules.

pub mod members;
pub mod seats;
#[cfg(test)]
mod tests;
pub mod tokens;
mod view;

pub use view::{ABSENT_AFTER, Node, View};

/// The name or address in `HOST:PORT`.
pub fn machine_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(name, _)| name)
}
