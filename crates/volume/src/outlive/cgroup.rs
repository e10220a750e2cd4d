//! The cgroup of a host's mounts: `holdfast-mounts`, at the top of every hierarchy that the host has mounted, of either version.
//!
//! Invariant: who has left is in the plugin's cgroup in no hierarchy. Runtimes differ in which one they kill by, and remove none that has a member.

use super::{OutliveError, below, cannot};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

const NAME: &str = "holdfast-mounts";
/// The host's files, from wherever its processes are seen.
const HOST: &str = "/proc/1/root";
/// Hierarchies that are mounted elsewhere are parts of these, shown to somebody.
const HIERARCHIES: &str = "/sys/fs/cgroup";
/// A cgroup of version 1 that has these takes nobody while they are empty, as they are at first.
const INHERITED: [&str; 2] = ["cpuset.cpus", "cpuset.mems"];

/// The top of each hierarchy, and whether it is of version 1.
fn hierarchies() -> impl Iterator<Item = (PathBuf, bool)> {
    let table = holdfast_mounts::mounted_in(OsStr::new("1")).into_iter();
    let usual = |point: &Path| point.ancestors().take(2).any(|above| above == Path::new(HIERARCHIES));
    let tops = table.filter(move |there| ["cgroup", "cgroup2"].contains(&there.kind.as_str()) && usual(&there.point));
    // With version 2 alone, what is mounted within it is a part of it.
    let tops = tops.map(|there| (below(Path::new(HOST), &there.point), there.kind == "cgroup"));
    tops.filter(|(top, _)| !top.with_file_name("cgroup.procs").exists())
}

/// Moves this process, and so all that it starts, into the cgroup of the host's mounts.
///
/// # Errors
/// When the host shows no hierarchy, or one refuses.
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
        // What an operator has put there stays.
        if first_version && std::fs::read_to_string(group.join(name)).is_ok_and(|has| has.trim().is_empty()) {
            std::fs::write(group.join(name), std::fs::read(top.join(name))?)?;
        }
    }
    std::fs::write(group.join("cgroup.procs"), std::process::id().to_string())
}

/// The processes in it. Nobody but the host's root puts one there.
pub(super) fn members() -> BTreeSet<i32> {
    let lists = hierarchies().filter_map(|(top, _)| std::fs::read_to_string(top.join(NAME).join("cgroup.procs")).ok());
    lists.collect::<String>().lines().filter_map(|line| line.parse().ok()).collect()
}
