//! A host for containers, on one machine with others.
//!
//! * It has its own network (that of [`Network`](crate::namespaces::Network)), mounts, name, processes and cgroups: its end is the end of everything in
//!   it, as when a machine loses power.
//! * Its cgroups are below those of the test, and it sees no others: what leaves a container there stays in the test's hands.
//! * Files are everybody's. A host's own are `/run`, and `/var/lib` and `/var/log`, which are `lib` and `log` in its folder.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cluster::Cluster;
use crate::command::{quote, shell};
use crate::process::Process;

const LIMIT: Duration = Duration::from_secs(60);

/// Its first process, with its name, its folder, and each of its cgroups with where that is to be seen. Bash reaps whoever loses its parent.
const FIRST: &str = r#"hostname "$1"; mount --make-rprivate /; mount -t tmpfs tmpfs /run; mkdir -p /run/docker/plugins /run/cgroup
    for kept in lib log; do mkdir -p "$2/$kept"; mount --bind "$2/$kept" /var/$kept; done
    while shift 2 && [ $# -gt 0 ]; do mount --bind "$1" /run/cgroup; umount --lazy "$2"; mount --move /run/cgroup "$2"; done
    echo ready now; while true; do sleep 1000 & wait $!; done"#;

/// A host.
#[derive(Debug)]
pub struct Host {
    /// First in its namespaces, and the last.
    keeper: Process,
    /// Words before a command that put it into the host's cgroups.
    joined: Vec<String>,
    /// The same for its network.
    network: Vec<String>,
}

impl Host {
    /// Starts the host of this name of the cluster's network.
    ///
    /// # Errors
    /// When a namespace or a cgroup cannot be made.
    pub fn start(cluster: &Cluster, name: &str, folder: &Path) -> Result<Self> {
        std::fs::create_dir_all(folder)?;
        let network = cluster.network().context("the cluster has hosts")?.on(name)?;
        let own = format!("{}-{name}", cluster.folder().file_name().context("a name")?.display());
        let (mut join, mut shown) = (String::new(), Vec::new());
        for (top, ours) in cgroups()? {
            let group = ours.join(&own);
            // Those who were killed take a moment to leave.
            let remove = format!("find {0} -depth -type d -delete; [ -e {0} ] || break", quote(&group));
            cluster.janitor().promise(&format!("(for _ in $(seq 100); do {remove}; sleep 0.1; done)"))?;
            // A host that boots again has its cgroups already.
            std::fs::create_dir_all(&group).with_context(|| group.display().to_string())?;
            if group.join("tasks").exists() && group.join("cpuset.cpus").exists() {
                for file in ["cpuset.cpus", "cpuset.mems"] {
                    std::fs::write(group.join(file), std::fs::read(ours.join(file))?)?;
                }
            }
            join += &format!("echo $$ > {}; ", quote(group.join("cgroup.procs")));
            shown.extend([group, top].map(|path| path.to_string_lossy().into_owned()));
        }
        let joined = ["sh", "-ec", &format!("{join}exec \"$@\""), "-"].map(str::to_owned).to_vec();
        let mut words = [&joined[..], &network].concat();
        words.extend(
            "unshare --mount --uts --cgroup --pid --fork --kill-child --mount-proc".split(' ').map(str::to_owned),
        );
        words.extend(["bash", "-euc", FIRST, "-", name, &folder.to_string_lossy()].map(str::to_owned));
        words.extend(shown);
        let mut keeper = Process::new(&format!("{name}-host"), words, &folder.join("host.log"), cluster.janitor());
        keeper.start()?;
        keeper.wait_ready(LIMIT)?;
        Ok(Self { keeper, joined, network })
    }

    /// Its first process, as the machine numbers it.
    ///
    /// # Errors
    /// When the host is gone.
    pub fn first(&self) -> Result<i32> {
        child_of(&self.keeper)
    }

    /// The words that run a command on it.
    ///
    /// # Errors
    /// When the host is gone.
    pub fn inside(&self, command: &[impl AsRef<str>]) -> Result<Vec<String>> {
        self.inside_with(&self.network, command)
    }

    /// The same with another network, which these words enter: a pod's.
    ///
    /// # Errors
    /// When the host is gone.
    pub fn inside_with(&self, network: &[String], command: &[impl AsRef<str>]) -> Result<Vec<String>> {
        let mut words = [&self.joined[..], network].concat();
        let enter = format!("nsenter --target {} --mount --uts --cgroup --pid --", self.first()?);
        words.extend(enter.split(' ').chain(command.iter().map(AsRef::as_ref)).map(str::to_owned));
        Ok(words)
    }

    /// Runs a line of bash on it; returns what that says.
    ///
    /// # Errors
    /// When it fails.
    pub fn shell(&self, line: &str) -> Result<String> {
        let words: Vec<String> = self.inside(&["bash", "-euc", line])?.iter().map(quote).collect();
        Ok(shell(&words.join(" "), LIMIT)?.trim().to_owned())
    }

    /// The worker of its one mount, by its number there.
    ///
    /// # Errors
    /// When there is none just now, or several.
    pub fn worker(&self) -> Result<u32> {
        Ok(self.shell("pgrep --full '^[^ ]*holdfast mount --worker'")?.parse()?)
    }

    /// Ends it, and everything in it; the janitor's way is the same, and later.
    pub fn end(&mut self) {
        let _ = self.keeper.kill();
    }
}

/// Of each hierarchy of cgroups: where it is mounted, and the directory of this process in it.
fn cgroups() -> Result<Vec<(PathBuf, PathBuf)>> {
    let mounted =
        shell("findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSROOT,FSTYPE,OPTIONS", LIMIT)?;
    let of = |line: &str| {
        // `NUMBER:CONTROLLERS:PATH`; version 2 names none.
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let known_by = controllers.split(',').find(|name| !name.is_empty()).unwrap_or("cgroup2");
        let mut words = mounted.lines().find(|mount| mount.split([' ', ',']).any(|word| word == known_by))?.split(' ');
        let top = Path::new(words.next()?);
        Some((top.to_path_buf(), top.join(Path::new(path).strip_prefix(words.next()?).ok()?)))
    };
    Ok(std::fs::read_to_string("/proc/self/cgroup")?.lines().filter_map(of).collect())
}

/// The one child of a process: `unshare` and `nsenter` fork to enter a namespace of processes, and only wait then.
pub(crate) fn child_of(process: &Process) -> Result<i32> {
    let pid = process.pid().with_context(|| format!("{} does not run", process.name()))?;
    crate::until("its child", LIMIT, || {
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        Ok(children.split_whitespace().next().with_context(|| format!("{} has no child", process.name()))?.parse()?)
    })
}
