//! Inspects this host's mounts without blocking on an unresponsive one.
//!
//! * [`mounted_at`], [`mounted`]: the kernel's mount table.
//! * [`is_dead`]: whether a mount's FUSE server is gone.
//! * [`is_served`]: whether a local process serves a volume at a mount point, even after the unmount.
//! * [`host_name`], [`log_file`]: this host's name, and the log file of a background mount.
//! * [`MountFailure`]: why the mount command has failed.
//! * [`gate`]: holds a mount's requests for its plugin.
//! * [`Cgroup`]: where mounts and their watchdogs outlive the unit that starts them.

mod cgroup;
mod failure;
pub mod gate;
mod process;
mod table;

pub use cgroup::{Cgroup, JoinError};
pub use failure::MountFailure;
pub use process::{is_served, proc_field, read_proc, sees_all_processes, supervisors, terminate};
pub use table::{
    BLOCK_TYPE, Mounted, SOURCE_PREFIX, TYPE, device_of, is_covered, is_mounted, mounted, mounted_at, mounted_in,
    place_at, place_of, refusal_of_data, seen_through, volume_beneath,
};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// How long [`is_dead`] waits for a mount to respond.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the source field of a Holdfast mount.
pub fn source_of(volume: &str) -> String {
    format!("holdfast:{volume}")
}

/// Splits lists of mount options at their commas. A quoted SELinux label (`context="...:c1,c2"`) stays whole.
pub fn split_options(lists: &[String]) -> impl Iterator<Item = &str> {
    let options = lists.iter().flat_map(|list| {
        let mut rest = Some(list.as_str());
        std::iter::from_fn(move || {
            let text = rest?;
            let label = text.split_once("=\"").filter(|(name, _)| name.ends_with("context") && !name.contains(','));
            let quoted = label.and_then(|(name, value)| Some(name.len() + 2 + value.find('"')?)).unwrap_or(0);
            let end = text[quoted..].find(',').map_or(text.len(), |comma| quoted + comma);
            rest = text.get(end + 1..);
            Some(text[..end].trim())
        })
    });
    options.filter(|option| !option.is_empty())
}

/// Whether a Holdfast mount, or the mount that it was bound from, was made with `subdir=`. The mount table does not
/// show that, but the root's inode number does. `false` if no mount in `table` shows the root.
///
/// Sends a request only to a mount that has never reported its root, and waits at most `ALIVE_TIMEOUT` for it.
pub fn shows_subdirectory(table: &[Mounted], mounted: &Mounted) -> bool {
    let mut roots = table.iter().filter(|other| {
        other.is_holdfast()
            && other.device == mounted.device
            && other.root == Path::new("/")
            && !is_covered(table, other)
    });
    roots.any(|root| {
        let cached = || rustix::fs::statx(CWD, &root.point, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS);
        // Until the first reply, the kernel shows a placeholder: inode 1, with no times.
        if cached().is_ok_and(|known| known.stx_ctime.tv_sec == 0) && is_dead(&root.point) {
            return false;
        }
        // `is_dead` has replaced the placeholder.
        cached().is_ok_and(|known| known.stx_ino != 1)
    })
}

/// Returns the absolute path of a mount point without accessing the mount, which may be dead.
///
/// # Errors
/// When the parent directory cannot be resolved, unless it does not exist.
pub fn absolute(point: &Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(point)?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => match parent.canonicalize() {
            Ok(parent) => Ok(parent.join(name)),
            // The parent does not exist yet, so nothing is mounted below it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(path),
            Err(error) => Err(error),
        },
        _ => Ok(path),
    }
}

/// Returns this host's name. In a container it is the container's name and changes with it, so use it only for display,
/// never to tell hosts apart.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the log file of a background mount: one per mount point, which each mount continues. Returns `None` if this
/// user has no directory for it.
pub fn log_file(point: &Path) -> Option<PathBuf> {
    let base = match std::env::var_os("XDG_STATE_HOME") {
        Some(state) => PathBuf::from(state).join("holdfast"),
        None if rustix::process::geteuid().is_root() => PathBuf::from("/var/log/holdfast"),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".local/state/holdfast"),
    };
    let name = point.to_string_lossy().trim_matches('/').replace('/', "-");
    Some(base.join(format!("mount-{name}.log")))
}

/// Whether a mount's FUSE server is gone. A mount that does not respond within `ALIVE_TIMEOUT` counts as alive.
///
/// Leaks a thread if the mount never responds. A caller that polls should use [`ask_whether_dead`] on its own thread.
pub fn is_dead(point: &Path) -> bool {
    let (sender, answer) = mpsc::channel();
    let point = point.to_path_buf();
    let asked = std::thread::Builder::new().name("is-it-dead".into()).spawn(move || {
        let _ = sender.send(ask_whether_dead(&point));
    });
    asked.is_ok() && answer.recv_timeout(ALIVE_TIMEOUT).unwrap_or(false)
}

/// Whether a mount's FUSE server is gone. Blocks until the mount responds, possibly forever.
pub fn ask_whether_dead(point: &Path) -> bool {
    // Force a round trip, or the kernel would answer from its cache for a few seconds.
    let asked = (AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
    matches!(rustix::fs::statx(CWD, point, asked.0, asked.1), Err(Errno::NOTCONN | Errno::CONNABORTED))
}
