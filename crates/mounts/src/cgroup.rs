//! Cgroups at the top of the host's hierarchies, for processes that must outlive the unit or container that starts them.

use crate::table::mounted_in;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

/// Where the host mounts its hierarchies. A cgroup mount elsewhere only shows a part of one of them.
const HIERARCHIES: &str = "/sys/fs/cgroup";
/// A version 1 cgroup with these files accepts no process while they are empty, as they are initially.
const INHERITED: [&str; 2] = ["cpuset.cpus", "cpuset.mems"];

/// One of Holdfast's cgroups.
#[derive(Clone, Copy, Debug)]
pub struct Cgroup {
    name: &'static str,
    /// The name in `/proc` of the process through whose mounts the hierarchies are reached.
    seen_by: &'static str,
    is_in_version_1: bool,
}

/// Why this process could not join a cgroup.
#[derive(Debug)]
pub struct JoinError {
    /// The cgroup, or where the hierarchies should be.
    pub path: PathBuf,
    /// The cause.
    pub source: io::Error,
}

/// The top of a hierarchy.
struct Hierarchy {
    top: PathBuf,
    is_version_1: bool,
}

impl Cgroup {
    /// The mounts that plugins start. It is in every hierarchy: container runtimes use different ones to find the
    /// processes to kill, and they cannot remove a cgroup that has a member.
    pub const MOUNTS: Self = Self { name: "holdfast-mounts", seen_by: "1", is_in_version_1: true };
    /// The mounts' watchdogs. It is only in the version 2 hierarchy, which can kill a whole cgroup at once. A
    /// mount may lack the right to look into process 1.
    pub const WATCHDOGS: Self = Self { name: "holdfast-watchdogs", seen_by: "self", is_in_version_1: false };

    /// Moves this process, and so its future children, into the cgroup.
    ///
    /// # Errors
    /// When the host has no such hierarchy, or one refuses the move.
    pub fn join(self) -> Result<(), JoinError> {
        let mut all = self.hierarchies().peekable();
        if all.peek().is_none() {
            return Err(JoinError { path: HIERARCHIES.into(), source: io::ErrorKind::NotFound.into() });
        }
        all.try_for_each(|hierarchy| {
            let path = hierarchy.top.join(self.name);
            hierarchy.join(&path).map_err(|source| JoinError { path, source })
        })
    }

    /// The processes in the cgroup. Only the host's root can add one.
    pub fn members(self) -> BTreeSet<i32> {
        let files = self.hierarchies().map(|hierarchy| hierarchy.top.join(self.name).join("cgroup.procs"));
        let lists: String = files.filter_map(|file| std::fs::read_to_string(file).ok()).collect();
        lists.lines().filter_map(|line| line.parse().ok()).collect()
    }

    fn hierarchies(self) -> impl Iterator<Item = Hierarchy> {
        Hierarchy::seen_by(self.seen_by).filter(move |hierarchy| self.is_in_version_1 || !hierarchy.is_version_1)
    }
}

impl Hierarchy {
    fn seen_by(process: &'static str) -> impl Iterator<Item = Self> {
        let usual = |point: &Path| point.ancestors().take(2).any(|above| above == Path::new(HIERARCHIES));
        mounted_in(OsStr::new(process))
            .into_iter()
            .filter(move |there| ["cgroup", "cgroup2"].contains(&there.kind.as_str()) && usual(&there.point))
            .map(move |there| Self {
                top: Path::new("/proc")
                    .join(process)
                    .join("root")
                    .join(there.point.strip_prefix("/").unwrap_or(&there.point)),
                is_version_1: there.kind == "cgroup",
            })
            // On a host with only version 2, `/sys/fs/cgroup` is the single hierarchy, so skip the mounts inside it.
            .filter(|hierarchy| !hierarchy.top.with_file_name("cgroup.procs").exists())
    }

    fn join(&self, group: &Path) -> io::Result<()> {
        std::fs::create_dir_all(group)?;
        for name in INHERITED {
            // Keep an operator's settings.
            if self.is_version_1 && std::fs::read_to_string(group.join(name)).is_ok_and(|has| has.trim().is_empty()) {
                std::fs::write(group.join(name), std::fs::read(self.top.join(name))?)?;
            }
        }
        std::fs::write(group.join("cgroup.procs"), std::process::id().to_string())
    }
}
