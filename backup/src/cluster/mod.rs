//! The cluster's side of backups and restores. It uses sessions of the client library: no mount and no root.

mod checksums;
mod copier;
mod follower;
mod mover;
mod outage;
mod preallocation;
mod pulse;
mod reading;
mod session;
mod sink;
mod source;
mod staging;

pub use follower::{Attempt, course_of, keep_contents};
pub use mover::{MoveStep, finish_move};
pub use reading::{Purpose, Reading, remove_abandoned_snapshots};
pub use staging::{Staging, staged_as};
