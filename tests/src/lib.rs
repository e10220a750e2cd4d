//! The harness for tests that span crates: real `holdfast` processes, real mounts and power cuts.
//!
//! * Everything that a test sets up is removed when it ends, fails, is interrupted or is killed. Each cleanup command
//!   goes to a [`Janitor`] process *before* the action, and the janitor outlives the test.
//! * A test that cannot run calls [`skip`] and is counted. It never passes silently.
//! * Tests wait for conditions ([`until`]) instead of sleeping wherever they can.
//! * Outside `--long`, seeds are fixed ([`report::seed`]) and bounds on real time have slack ([`bound`]).

pub mod bound;
pub mod browser;
pub mod chaos;
pub mod chart;
pub mod cluster;
pub mod command;
pub mod console;
pub mod docker;
pub mod facts;
pub mod helpers;
pub mod host;
pub mod janitor;
pub mod lab;
pub mod load;
pub mod metrics;
pub mod mount;
pub mod namespaces;
pub mod pages;
pub mod postgres;
pub mod power;
pub mod process;
pub mod prometheus;
pub mod rebuild;
pub mod releases;
pub mod report;
pub mod site;
pub mod told;
pub mod up;

pub use cluster::{Cluster, Options};
pub use janitor::Janitor;
pub use report::{can_inject_faults, can_mount, note, skip};
pub use told::Told;
pub use up::Up;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Polls `condition` until it returns a value, for at most `limit`.
///
/// # Errors
/// On a timeout, with `what` and the condition's last error.
pub fn until<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut pause = Duration::from_millis(10);
    loop {
        match condition() {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > limit => {
                return Err(error.context(format!("waited {} s for {what}", limit.as_secs())));
            }
            Err(_) => std::thread::sleep(pause),
        }
        // Many conditions run `holdfast admin`, which costs 45 ms of CPU time per call.
        let longest = (started.elapsed() / 10).clamp(Duration::from_millis(200), Duration::from_millis(500));
        pause = (pause * 2).min(longest);
    }
}

/// Sets a flag when dropped, also in a panic. Otherwise joining the threads that wait for the flag would hang.
pub struct Ended<'a>(pub &'a AtomicBool);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
