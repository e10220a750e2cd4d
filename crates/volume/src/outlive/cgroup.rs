//! The cgroup of a host's mounts: `holdfast-mounts`, at the top of every hierarchy that the host has mounted, of either
//! version.
//!
//! Invariant: a process leaves the plugin's cgroup in every hierarchy. Container runtimes use different hierarchies to
//! find the processes to kill, and they cannot remove a cgroup that has a member.

use super::error::{OutliveError, cannot};
use super::files::below;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

const NAME: &str = "holdfast-mounts";
/// The host's root, reachable wherever its processes are visible.
const HOST: &str = "/proc/1/root";
/// Where the host mounts its hierarchies. A cgroup mount elsewhere only shows a part of one of them.
const HIERARCHIES: &str = "/sys/fs/cgroup";
/// A version 1 cgroup with these files accepts no process while they are empty, as they are initially.
const INHERITED: [&str; 2] = ["cpuset.cpus", "cpuset.mems"];

/// The top of each hierarchy, and whether it is of version 1.
fn hierarchies() -> impl Iterator<Item = (PathBuf, bool)> {
    let table = holdfast_mounts::mounted_in(OsStr::new("1")).into_iter();
    let usual = |point: &Path| point.ancestors().take(2).any(|above| above == Path::new(HIERARCHIES));
    let tops = table.filter(move |there| ["cgroup", "cgroup2"].contains(&there.kind.as_str()) && usual(&there.point));
    // On a host with only version 2, `/sys/fs/cgroup` is the single hierarchy, so skip the mounts inside it.
    let tops = tops.map(|there| (below(Path::new(HOST), &there.point), there.kind == "cgroup"));
    tops.filter(|(top, _)| !top.with_file_name("cgroup.procs").exists())
}

/// Moves this process, and so its future children, into the cgroup of the host's mounts.
///
/// # Errors
/// When the host has no hierarchy, or one refuses the move.
pub fn leave_cgroup() -> Result<(), OutliveError> {
    let mut all = hierarchies().peekable();
    if all.peek().is_none() {
        return Err(cannot("find the host's cgroups in", HIERARCHIES)(io::ErrorKind::NotFound));
    }
    all.try_for_each(|(top, first_version)| join(&top, first_version).map_err(cannot("join", top.join(NAME))))
}

fn join(top: &Path, first_version: bool) -> io::Result<()> {
    let group = top.join(NAME);
    std::fs::create_dir_all(&group)?;
    for name in INHERITED {
        // Keep an operator's settings.
        if first_version && std::fs::read_to_string(group.join(name)).is_ok_and(|has| has.trim().is_empty()) {
            std::fs::write(group.join(name), std::fs::read(top.join(name))?)?;
        }
    }
    std::fs::write(group.join("cgroup.procs"), std::process::id().to_string())
}

/// The processes in the mounts' cgroup. Only the host's root can add one.
pub(super) fn members() -> BTreeSet<i32> {
    let lists = hierarchies().filter_map(|(top, _)| std::fs::read_to_string(top.join(NAME).join("cgroup.procs")).ok());
    lists.collect::<String>().lines().filter_map(|line| line.parse().ok()).collect()
}
