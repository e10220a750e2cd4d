//! Passes this plugin's credentials, DNS settings and binary on to the mounts that have left its container or an
//! earlier plugin's.
//!
//! Invariants:
//! * Keys are copied only into a root that contains this plugin's directory and belongs to a process in the mounts'
//!   cgroup. A process's name proves nothing, because all containers' processes are visible here.
//! * A mount is told only once to upgrade to this binary. If that fails, the previous binary continues and is left
//!   alone.

use super::files::below;
use super::program::PROGRAM;
use super::root::{HOME, furnish};
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The pause between rounds: about the time that a kubelet takes to deliver a changed Secret.
const ROUND: Duration = Duration::from_mins(1);
/// The pause between upgrades, so that a host's workers do not all restart at once: about the duration of one.
const STAGGER: Duration = Duration::from_millis(200);

/// Maintains the mounts whose program is in `home`, for ever. Everything that it touches is in memory.
pub(super) async fn tend(home: PathBuf) {
    let mut told = HashSet::new();
    loop {
        let members = holdfast_mounts::Cgroup::MOUNTS.members();
        told.retain(|supervisor| members.contains(supervisor));
        let processes: Vec<Process> = members.iter().filter_map(|process| Process::of(*process, &home)).collect();
        // Find the mounts by their supervisors, because one with outdated credentials may have no worker.
        for process in processes.iter().filter(|process| !process.is_worker) {
            if let Err(error) = furnish(&through(&process.root)) {
                tracing::warn!(supervisor = process.id, %error, "cannot refresh a mount's credentials; it keeps the old ones");
            }
        }
        // Find the mounts by their workers. A supervisor handles the signal only once it has a worker; before that, the
        // signal would kill it.
        for worker in processes.iter().filter(|process| process.is_worker && process.is_outdated) {
            let supervisor = worker.parent;
            // If the supervisor has just been killed, the worker has another parent.
            if members.contains(&supervisor) && told.insert(supervisor) {
                tracing::info!(supervisor, "upgrading a mount to this plugin's binary");
                // A process that has ended needs no signal.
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
    /// Keeps referring to the same process, even if its id is reused.
    root: File,
    is_outdated: bool,
}

impl Process {
    /// `None` if the process belongs to another plugin or has ended.
    fn of(id: i32, home: &Path) -> Option<Self> {
        let process = File::open(format!("/proc/{id}")).ok()?;
        let about = through(&process);
        let line = std::fs::read(about.join("cmdline")).ok()?;
        let is_worker = line.split(|byte| *byte == 0).nth(2)? == b"--worker";
        let root = File::open(about.join("root")).ok()?;
        // Do not follow a symbolic link at `HOME`: the kernel would resolve it from our root, not from that process's.
        if !is_same(&below(&through(&root), HOME).symlink_metadata().ok()?, &home.metadata().ok()?) {
            return None;
        }
        let is_outdated = !is_same(&about.join("exe").metadata().ok()?, &home.join(PROGRAM).metadata().ok()?);
        let parent = Stat::from_file(about.join("stat")).ok()?.ppid;
        Some(Self { id, parent, is_worker, root, is_outdated })
    }
}

/// A path to an open directory.
fn through(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}
