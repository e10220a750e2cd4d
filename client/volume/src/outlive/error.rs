//! Why mounts cannot outlive the plugin.

use holdfast_client::ClusterFileError;
use std::io;
use std::path::{Path, PathBuf};

/// Why a mount cannot leave its plugin.
#[derive(Debug, thiserror::Error)]
pub enum OutliveError {
    /// A system call failed.
    #[error("cannot {what} {path}, for mounts to outlive their plugin: {source}")]
    Io {
        /// The operation.
        what: &'static str,
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The host's namespaces are not visible.
    #[error(
        "--mounts-outlive=container: process 1 has the same mounts as this one; run it in a container that shares the host's \
         processes (hostPID, pidhost, --pid=host)"
    )]
    NoHost,
    /// The host's namespaces cannot be entered.
    #[error("--mounts-outlive=container: {said}; the container needs CAP_SYS_ADMIN, CAP_SYS_PTRACE and util-linux")]
    Refused {
        /// The error output of the attempt.
        said: String,
    },
    /// The mount would not propagate to the host.
    #[error(
        "mounts in {0} would not be visible on the host: give it to the container as a shared mount (Bidirectional, rshared)"
    )]
    NotShared(PathBuf),
    /// The cluster file is unusable.
    #[error(transparent)]
    Cluster(#[from] ClusterFileError),
}

/// For `map_err`.
pub(super) fn cannot<E: Into<io::Error>>(what: &'static str, path: impl AsRef<Path>) -> impl FnOnce(E) -> OutliveError {
    move |source| OutliveError::Io { what, path: path.as_ref().into(), source: source.into() }
}
