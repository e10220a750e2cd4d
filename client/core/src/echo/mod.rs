//! Decides how a mount repeats other hosts' changes, so that its kernel raises their inotify events
//! (docs/design/notify.md).
//!
//! An *echo* is a system call of the mount on its own file system, which it answers without any effect on the volume.
//! The kernel still updates its names. So [`Echoes`] chooses for each change the most exact echo that leaves alone what
//! programs use, and the shell carries it out as the [`Host`].

mod gap;
mod host;
mod names;
mod places;
mod plan;
#[cfg(test)]
mod tests;

pub use host::{Actor, Cached, Echo, Failed, Host, Listed, Spot, Touch};
pub use plan::{Counts, Echoes};

/// A change reaches the subscribers well within this time of its commit.
pub const PUBLISHED_WITHIN: std::time::Duration = std::time::Duration::from_secs(1);
