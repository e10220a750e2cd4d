//! Fault injection for tests of real processes: disks, clocks and connections that follow a fault plan.
//!
//! Only builds with the feature `faults` (the `holdfast-faults` binary) link this crate. The wrappers are selected at
//! compile time, so the release binary has no branch for them.
//!
//! * [`plan`]: the plan's format. The file is reloaded when it changes, so a test can switch faults on and off.
//! * [`FaultyDisk`]: a slow or failing disk.
//! * [`clock`]: a clock that runs fast or slow.
//! * [`late`]: a slow or failing connection.

pub mod clock;
mod connection;
mod disk;
pub mod plan;

pub use connection::{Late, late};
pub use disk::{FaultyDisk, FaultyFile};
pub use plan::{Plan, current, follow, install};
