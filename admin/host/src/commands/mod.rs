//! The subcommands of `holdfast host`, one in each file. `rejoin` is `join` on a host that has joined before.
//!
//! `serve` is in [`crate::agent`], and `restore` in [`mod@crate::restore`].

pub mod create;
pub mod join;
pub mod leave;
mod rejoin;
pub mod remove;
mod secrets;
pub mod shards;
pub mod token;
pub mod update;
