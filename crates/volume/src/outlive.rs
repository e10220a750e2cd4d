//! How a mount gets away from the plugin that starts it (docs/design-plugins.md).
//!
//! ```text
//! plugin ─▶ nsenter ─▶ unshare ─▶ holdfast mount --background ─▶ supervisor ─▶ worker
//!           the host's  a copy of   leave_cgroup, leave_root      of the program's copy on the host
//!           network     the mounts
//! ```
//! *The host* is where process 1 is. No process can leave its namespace of processes, so a plugin's container must share the host's.
//!
//! Invariants:
//! * A mount has left before it exists. One that cannot leave is not made: there is none that only seems to be safe.
//! * A mount that has left holds nothing of the container's image, secrets, network or cgroup, and runs no program or library of the host's.

mod cgroup;
mod program;
mod root;
mod tend;

pub use cgroup::leave_cgroup;
pub use root::leave_root;

use holdfast_client::ClusterFileError;
use holdfast_types::ClusterId;
use std::io;
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// Words before a program that give it the host's namespaces, and one of mounts for itself. Both are of util-linux, and take the place of
/// their caller; to do the same here would take unsafe code.
const ENTER: [&str; 7] = ["nsenter", "--target=1", "--net", "--uts", "--ipc", "--cgroup", "--"];
const UNSHARE: [&str; 4] = ["unshare", "--mount", "--propagation=unchanged", "--"];

/// What of a plugin may end without its mounts; each includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outlive {
    /// Its process.
    #[default]
    Process,
    /// Its cgroup: the unit of a service manager.
    Cgroup,
    /// Its container.
    Container,
}

/// Why a mount cannot get away.
#[derive(Debug, thiserror::Error)]
pub enum OutliveError {
    /// The system refuses a step.
    #[error("cannot {what} {path}, for mounts to outlive their plugin: {source}")]
    Io {
        /// Which.
        what: &'static str,
        /// With what.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The host cannot be seen.
    #[error(
        "--mounts-outlive=container: process 1 has the same mounts as this one; run it in a container that shares the host's \
         processes (hostPID, pidhost, --pid=host)"
    )]
    NoHost,
    /// The host's namespaces cannot be entered.
    #[error("--mounts-outlive=container: {said}; the container needs CAP_SYS_ADMIN, CAP_SYS_PTRACE and util-linux")]
    Refused {
        /// By the program that tried.
        said: String,
    },
    /// Nobody else would see the mount.
    #[error(
        "what is mounted in {0} would be seen by nobody: give it to the container as a shared mount (Bidirectional, rshared)"
    )]
    NotShared(PathBuf),
    /// The cluster's description.
    #[error(transparent)]
    Cluster(#[from] ClusterFileError),
}

/// For `map_err`.
fn cannot<E: Into<io::Error>>(what: &'static str, path: impl AsRef<Path>) -> impl FnOnce(E) -> OutliveError {
    move |source| OutliveError::Io { what, path: path.as_ref().into(), source: source.into() }
}

/// Starts the processes of mounts.
#[derive(Clone, Debug)]
pub struct Launcher {
    program: PathBuf,
    leaves: Leaves,
}

#[derive(Clone, Debug)]
enum Leaves {
    Nothing,
    Cgroup,
    /// With the directory of the program's copy.
    Container(PathBuf),
}

impl Launcher {
    /// Of mounts that outlive this process, and no more. `program` is `holdfast`.
    pub fn new(program: PathBuf) -> Self {
        Self { program, leaves: Leaves::Nothing }
    }

    /// Of mounts of a cluster that outlive so much. Blocks for a moment; for the one plugin that has its socket, within a runtime.
    ///
    /// In a container the program is copied below `state`, which must be the host's. Mounts that run another one are told to take it up, and
    /// their credentials are kept up to date, for as long as the runtime runs.
    ///
    /// # Errors
    /// When it is known by now that no mount could get away.
    pub fn start(program: PathBuf, outlive: Outlive, state: &Path, cluster: ClusterId) -> Result<Self, OutliveError> {
        let leaves = match outlive {
            Outlive::Process => Leaves::Nothing,
            Outlive::Cgroup => Leaves::Cgroup,
            Outlive::Container => {
                check_way_out(&program)?;
                let home = state.join("program").join(cluster.to_string());
                program::install(&program, &home)?;
                tokio::spawn(tend::tend(home.clone()));
                Leaves::Container(home)
            }
        };
        Ok(Self { program, leaves })
    }

    /// `holdfast mount --background`, for its other words to be added.
    pub(crate) fn command(&self) -> Command {
        let mut command = match self.leaves {
            Leaves::Nothing | Leaves::Cgroup => Command::new(&self.program),
            Leaves::Container(_) => on_the_host(&self.program).into(),
        };
        command.args(["mount", "--background"]);
        match &self.leaves {
            Leaves::Nothing => &mut command,
            Leaves::Cgroup => command.arg("--leave-cgroup"),
            Leaves::Container(home) => command.args(["--leave-cgroup", "--leave-root"]).arg(home),
        };
        command
    }
}

fn on_the_host(program: &Path) -> std::process::Command {
    let mut command = std::process::Command::new(ENTER[0]);
    command.args(&ENTER[1..]).args(UNSHARE).arg(program);
    command
}

/// Whoever has set the container up wrongly hears of it at its start, and not from the first who wants a volume.
fn check_way_out(program: &Path) -> Result<(), OutliveError> {
    let tried = on_the_host(program).arg("--version").output().map_err(cannot("run", ENTER[0]))?;
    if !tried.status.success() {
        return Err(OutliveError::Refused { said: String::from_utf8_lossy(&tried.stderr).trim().into() });
    }
    check_own_mounts()
}

/// This process has another namespace of mounts than the host.
fn check_own_mounts() -> Result<(), OutliveError> {
    let namespace = |link: &str| std::fs::read_link(link).map_err(cannot("read", link));
    if namespace("/proc/1/ns/mnt")? == namespace("/proc/self/ns/mnt")? { Err(OutliveError::NoHost) } else { Ok(()) }
}

/// An absolute path as it is reached from outside of the root that it is meant for.
fn below(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Makes a directory, and those around it, for root alone.
fn make(directory: &Path) -> Result<(), OutliveError> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(cannot("create", directory))
}

/// Has something made beside a path, and puts it there in one step: a worker may start at any moment.
fn replace(path: &Path, fill: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), OutliveError> {
    let new = path.with_file_name(".new");
    // Of somebody who was killed, if it is there.
    let _ = std::fs::remove_file(&new);
    fill(&new).and_then(|()| std::fs::rename(&new, path)).map_err(cannot("write", path))
}
