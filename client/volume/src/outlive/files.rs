//! Paths and files that the steps of leaving a container share.

use super::error::{OutliveError, cannot};
use std::io;
use std::path::{Path, PathBuf};

/// Checks that this process is not in the host's mount namespace.
pub(super) fn check_own_mounts() -> Result<(), OutliveError> {
    let namespace = |link: &str| std::fs::read_link(link).map_err(cannot("read", link));
    if namespace("/proc/1/ns/mnt")? == namespace("/proc/self/ns/mnt")? { Err(OutliveError::NoHost) } else { Ok(()) }
}

/// An absolute path within `root`, as seen from outside.
pub(super) fn below(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Creates a directory and its parents, accessible only to root.
pub(super) fn make(directory: &Path) -> Result<(), OutliveError> {
    use std::os::unix::fs::DirBuilderExt;
    // Even a needless mkdir would wait on a frozen file system.
    if directory.is_dir() {
        return Ok(());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(cannot("create", directory))
}

/// Replaces a file atomically, because a worker may start at any moment.
pub(super) fn replace(path: &Path, fill: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), OutliveError> {
    let new = path.with_file_name(".new");
    // A killed plugin may have left one.
    let _ = std::fs::remove_file(&new);
    fill(&new).and_then(|()| std::fs::rename(&new, path)).map_err(cannot("write", path))
}
