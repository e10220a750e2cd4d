//! Moves a mount out of the cgroup or container of the plugin that starts it (docs/design/plugins.md).
//!
//! ```text
//! plugin ─▶ nsenter ─▶ unshare ─▶ holdfast mount --background ─▶ supervisor ─▶ worker
//!           the host's  a copy of   leave_cgroup, leave_root      of the program's copy on the host
//!           network     the mounts
//! ```
//! *The host* means the namespaces of process 1. No process can leave its process namespace, so a plugin's container
//! must share the host's.
//!
//! Invariants:
//! * The process leaves before it mounts. If it cannot leave, it fails instead of creating a mount that would die with
//!   the plugin.
//! * A mount that has left holds nothing of the container's image, secrets, network or cgroup, and runs no program or
//!   library of the host's.

mod error;
mod files;
mod program;
mod root;
mod tend;

pub use error::OutliveError;
pub use root::leave_root;

use error::cannot;
use files::check_own_mounts;
use holdfast_client::DiskCacheSettings;
use holdfast_mounts::Cgroup;
use holdfast_types::ClusterId;
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// Command prefixes that enter the host's namespaces and create a private mount namespace. Both are from util-linux and
/// exec their argument; doing the same here would need unsafe code.
const ENTER: [&str; 7] = ["nsenter", "--target=1", "--net", "--uts", "--ipc", "--cgroup", "--"];
const UNSHARE: [&str; 4] = ["unshare", "--mount", "--propagation=unchanged", "--"];

/// The environment variable with a mount's default zone. A plugin passes no mount option instead, because after a
/// rollback its mounts run release 0.1.0, which refuses unknown options.
pub const ZONE_VARIABLE: &str = "HOLDFAST_ZONE";

/// The environment variables with a mount's default `disk_cache` and `disk_cache_size`, for the same reason.
pub const DISK_CACHE_VARIABLE: &str = "HOLDFAST_DISK_CACHE";
/// See [`DISK_CACHE_VARIABLE`].
pub const DISK_CACHE_SIZE_VARIABLE: &str = "HOLDFAST_DISK_CACHE_SIZE";

/// Which part of a plugin may end without ending its mounts. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outlive {
    #[default]
    Process,
    /// Its cgroup: the unit of a service manager.
    Cgroup,
    Container,
}

/// Moves this process, and so its future children, into the cgroup of the host's mounts.
///
/// # Errors
/// When the host has no hierarchy, or one refuses the move.
pub fn leave_cgroup() -> Result<(), OutliveError> {
    Cgroup::MOUNTS.join().map_err(|error| cannot("join a cgroup at", error.path)(error.source))
}

/// Starts the processes of mounts.
#[derive(Clone, Debug)]
pub struct Launcher {
    program: PathBuf,
    leaves: Leaves,
    zone: Option<String>,
    disk_cache: Option<DiskCacheSettings>,
}

#[derive(Clone, Debug)]
enum Leaves {
    Nothing,
    Cgroup,
    /// Holds the host directory that contains the copy of the program.
    Container(PathBuf),
}

impl Launcher {
    /// A launcher whose mounts outlive only this process. `program` is the `holdfast` binary.
    pub fn new(program: PathBuf) -> Self {
        Self { program, leaves: Leaves::Nothing, zone: None, disk_cache: None }
    }

    /// A launcher whose mounts outlive what `outlive` names. Blocks briefly. Call it within a runtime, and only after
    /// binding the plugin's socket.
    ///
    /// In a container it copies the binary below `state`, which must be a host directory. For as long as the runtime
    /// runs, it upgrades mounts that run another binary and refreshes their credentials.
    ///
    /// # Errors
    /// When a check at startup shows that no mount could leave the plugin.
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
        Ok(Self { program, leaves, zone: None, disk_cache: None })
    }

    /// Tells the mounts their zone.
    #[must_use]
    pub fn in_zone(self, zone: Option<String>) -> Self {
        Self { zone, ..self }
    }

    /// Gives the mounts a disk cache.
    #[must_use]
    pub fn with_disk_cache(self, disk_cache: Option<DiskCacheSettings>) -> Self {
        Self { disk_cache, ..self }
    }

    /// The command `holdfast mount --background`, to which the caller adds arguments.
    pub(crate) fn command(&self) -> Command {
        let mut command = match self.leaves {
            Leaves::Nothing | Leaves::Cgroup => Command::new(&self.program),
            Leaves::Container(_) => on_the_host(&self.program).into(),
        };
        command.args(["mount", "--background"]).envs(self.zone.iter().map(|zone| (ZONE_VARIABLE, zone)));
        if let Some(DiskCacheSettings { directory, size_bytes }) = &self.disk_cache {
            command.env(DISK_CACHE_VARIABLE, directory).env(DISK_CACHE_SIZE_VARIABLE, size_bytes.to_string());
        }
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

/// Reports a misconfigured container at startup instead of at the first mount.
fn check_way_out(program: &Path) -> Result<(), OutliveError> {
    let tried = on_the_host(program).arg("--version").output().map_err(cannot("run", ENTER[0]))?;
    if !tried.status.success() {
        return Err(OutliveError::Refused { said: String::from_utf8_lossy(&tried.stderr).trim().into() });
    }
    check_own_mounts()
}
