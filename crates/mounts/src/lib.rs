//! What is mounted on this host, and whether it answers: learned without being stopped by a mount that does not.
//!
//! * [`mounted_at`], [`mounted`]: the kernel's table.
//! * [`is_dead`]: whether a mount's server is gone.
//! * [`is_served`]: whether a process of this host has a volume at a place, mounted still or not any more.
//! * [`host_name`], [`log_file`]: what this host is called, and where a mount that runs in the background writes.

pub mod gate;
mod process;
mod table;

pub use process::{is_served, sees_all_processes, supervisors};
pub use table::{Mounted, device_of, is_mounted, mounted, mounted_at, mounted_in, place_at, place_of, seen_through};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// Type of a mount of ours, as `mount(8)` shows it: what the kernel takes as `fuse`, with a surname.
pub const TYPE: &str = "fuse.holdfast";
/// The type of a mount of ours over a loop device, where `sync` and `umount` wait. [`Mounted::is_holdfast`] knows both types.
pub const BLOCK_TYPE: &str = "fuseblk.holdfast";
/// How long a file system may take to say that it lives.
const ALIVE_PATIENCE: Duration = Duration::from_secs(5);

/// What a mount of ours calls its source.
pub fn source_of(volume: &str) -> String {
    format!("holdfast:{volume}")
}

/// The absolute path of a mount point without asking the mount point itself, which may be dead.
///
/// # Errors
/// When its parent is there and cannot be asked.
pub fn absolute(point: &Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(point)?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => match parent.canonicalize() {
            Ok(parent) => Ok(parent.join(name)),
            // It is not there yet, so nothing is mounted on it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(path),
            Err(error) => Err(error),
        },
        _ => Ok(path),
    }
}

/// What this host calls itself. In a container that is the container's name, which changes with it: for people to read, and never to
/// tell one host from another.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Where a mount that runs in the background writes its log: one file for each mount point, begun anew at each mount. `None`: this user
/// has no place for it.
pub fn log_file(point: &Path) -> Option<PathBuf> {
    let base = match std::env::var_os("XDG_STATE_HOME") {
        Some(state) => PathBuf::from(state).join("holdfast"),
        None if rustix::process::geteuid().is_root() => PathBuf::from("/var/log/holdfast"),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".local/state/holdfast"),
    };
    let name = point.to_string_lossy().trim_matches('/').replace('/', "-");
    Some(base.join(format!("mount-{name}.log")))
}

/// Whether a mounted file system's server is gone. One that does not answer in time lives, as far as we can tell. Blocks for
/// [`ALIVE_PATIENCE`] at the most, and leaves a thread behind where nobody ever answers: whoever asks again and again asks by
/// [`ask_whether_dead`], on a thread of his own.
pub fn is_dead(point: &Path) -> bool {
    let (sender, answer) = mpsc::channel();
    let point = point.to_path_buf();
    let asked = std::thread::Builder::new().name("is-it-dead".into()).spawn(move || {
        let _ = sender.send(ask_whether_dead(&point));
    });
    asked.is_ok() && answer.recv_timeout(ALIVE_PATIENCE).unwrap_or(false)
}

/// Whether a mounted file system's server is gone. Blocks until it answers, which may be never.
pub fn ask_whether_dead(point: &Path) -> bool {
    // Forced: for some seconds the kernel would still answer from what it has cached.
    let asked = (AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
    matches!(rustix::fs::statx(CWD, point, asked.0, asked.1), Err(Errno::NOTCONN | Errno::CONNABORTED))
}
