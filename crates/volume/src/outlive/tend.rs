//! What a plugin does for the mounts that have left it, or an earlier one: they get its credentials, its names and its program.
//!
//! Invariants:
//! * Keys go only into a root that has this plugin's own directory in it, of a process in the mounts' cgroup. What a process calls itself proves
//!   nothing: those of all containers are seen from here.
//! * A mount is told once to take up this program. If that cannot go on with it the one before does, and is left alone.

use super::program::PROGRAM;
use super::root::{HOME, furnish};
use super::{below, cgroup};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Between two rounds: about what a kubelet takes to bring a Secret that was changed.
const ROUND: Duration = Duration::from_secs(60);
/// Between two upgrades, so that the workers of a host do not all begin at once: about what one takes.
const STAGGER: Duration = Duration::from_millis(200);

/// Tends the mounts whose program is in `home`, for ever. All that it touches is in memory.
pub(super) async fn tend(home: PathBuf) {
    let mut told = HashSet::new();
    loop {
        let members = cgroup::members();
        told.retain(|supervisor| members.contains(supervisor));
        let processes: Vec<Process> = members.iter().filter_map(|process| Process::of(*process, &home)).collect();
        // Through supervisors: a mount that needs other credentials may have no worker.
        for process in processes.iter().filter(|process| !process.is_worker) {
            if let Err(error) = furnish(&through(&process.root)) {
                tracing::warn!(supervisor = process.id, %error, "a mount keeps the credentials that it has");
            }
        }
        // Through workers: a supervisor that has one heeds the signal, which would end it before.
        for worker in processes.iter().filter(|process| process.is_worker && process.is_outdated) {
            let supervisor = worker.parent;
            // Of one whose supervisor has just been killed, the parent is somebody else.
            if members.contains(&supervisor) && told.insert(supervisor) {
                tracing::info!(supervisor, "a mount is told to take up this plugin's program");
                // Gone by itself is gone.
                let _ = Pid::from_raw(supervisor).map(|process| kill_process(process, Signal::USR2));
                tokio::time::sleep(STAGGER).await;
            }
        }
        tokio::time::sleep(ROUND).await;
    }
}

/// A supervisor or a worker.
struct Process {
    id: i32,
    parent: i32,
    is_worker: bool,
    /// Stays the one that was looked at, whoever gets the number of the process.
    root: File,
    is_outdated: bool,
}

impl Process {
    /// `None`: it is another plugin's, or has ended.
    fn of(id: i32, home: &Path) -> Option<Self> {
        let process = File::open(format!("/proc/{id}")).ok()?;
        let about = through(&process);
        let line = std::fs::read(about.join("cmdline")).ok()?;
        let is_worker = line.split(|byte| *byte == 0).nth(2)? == b"--worker";
        let root = File::open(about.join("root")).ok()?;
        // A link there would be followed from our own root.
        if !is_same(&below(&through(&root), HOME).symlink_metadata().ok()?, &home.metadata().ok()?) {
            return None;
        }
        let is_outdated = !is_same(&about.join("exe").metadata().ok()?, &home.join(PROGRAM).metadata().ok()?);
        let status = std::fs::read_to_string(about.join("status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
        Some(Self { id, parent, is_worker, root, is_outdated })
    }
}

/// A path to a directory that is open.
fn through(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}
