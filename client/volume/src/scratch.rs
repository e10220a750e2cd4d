//! The temporary directories in which a bind is made read-only before it becomes visible.

use crate::ledger::digest;
use holdfast_mounts::Mounted;
use std::path::{Path, PathBuf};

/// The directory for temporary binds. The plugin makes a bind read-only here before it appears at its target, so the
/// target is never writable, even if the plugin is killed.
const SCRATCH: &str = "/run/holdfast";

pub(crate) fn is_scratch(there: &Mounted) -> bool {
    there.point.parent() == Some(Path::new(SCRATCH))
}

/// Removes the directory of a temporary bind; does nothing for other paths.
pub(crate) fn remove_scratch(at: &Path) {
    if at.parent() == Some(Path::new(SCRATCH)) {
        let _ = std::fs::remove_dir(at);
    }
}

pub(crate) fn scratch(to: &Path) -> PathBuf {
    Path::new(SCRATCH).join(format!("read-only-{}", digest(&to.to_string_lossy())))
}
