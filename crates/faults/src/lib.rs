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
pub use plan::{Plan, follow};

use std::sync::{Arc, PoisonError, RwLock};

static PLAN: RwLock<Option<Arc<Plan>>> = RwLock::new(None);

/// Returns the active plan. The default plan injects no faults.
pub fn current() -> Arc<Plan> {
    let plan = PLAN.read().unwrap_or_else(PoisonError::into_inner);
    plan.as_ref().map_or_else(Arc::default, Arc::clone)
}

/// Activates `plan` for the whole process.
pub fn install(plan: Plan) {
    clock::change_rate(plan.clock.rate);
    *PLAN.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(plan));
}
