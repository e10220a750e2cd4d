//! Identifies the engine behind a request. A killed engine never sends the Unmounts that it owes, and its successor
//! does not know that they are due.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;

/// One engine process. The start time tells it from a later process with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Engine {
    pid: i32,
    /// In clock ticks since boot.
    started: u64,
}

impl Engine {
    /// The process that has this id now. `None` if it is outside our process namespace.
    pub fn of(pid: i32) -> Option<Self> {
        Some(Self { pid, started: Stat::from_file(format!("/proc/{pid}/stat")).ok()?.starttime })
    }

    /// Whether it still runs.
    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }

    /// Its process id.
    pub fn pid(self) -> i32 {
        self.pid
    }

    /// Whether a thread is the engine's, or belongs to a child that runs the engine's program: older engines copy files
    /// in such children.
    pub fn runs(self, thread: u32) -> bool {
        let status = holdfast_mounts::read_proc(format!("/proc/{thread}/status")).unwrap_or_default();
        let field = |name: &str| holdfast_mounts::proc_field(&status, name)?.parse::<i32>().ok();
        let program =
            |process: i64| std::fs::metadata(format!("/proc/{process}/exe")).ok().map(|file| (file.dev(), file.ino()));
        let has_its_program = || program(thread.into()).is_some_and(|its| program(self.pid.into()) == Some(its));
        (field("Tgid:") == Some(self.pid) || (field("PPid:") == Some(self.pid) && has_its_program())) && self.is_alive()
    }

    /// An engine that has ended.
    #[cfg(test)]
    pub(crate) fn dead() -> Self {
        let itself = Self::of(std::process::id().cast_signed()).expect("this process");
        Self { started: itself.started + 1, ..itself }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_pid_is_not_the_same_process() {
        let itself = Engine::of(std::process::id().cast_signed()).expect("this process");
        assert!(itself.is_alive() && !Engine::dead().is_alive());
        assert_eq!(Engine::of(0), None);
    }
}
