//! Why a mount could not start or ended badly.

use crate::device::SessionError;
use crate::journal::LogError;
use crate::mount::MountError;
use holdfast_client::{ClientError, MountError as ConnectError};
use holdfast_telemetry::http::ListenError;
use std::time::Duration;

/// The time limit of the final flush.
pub const FLUSH_DEADLINE: Duration = Duration::from_mins(1);

/// Why a mount could not start, or ended with an error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Mounting or unmounting failed.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// The volume could not be attached.
    #[error("cannot attach volume {volume:?}: {source}")]
    Attach {
        /// The volume's name.
        volume: String,
        /// The cause.
        source: ConnectError,
    },
    /// The telemetry address could not be bound.
    #[error(transparent)]
    Telemetry(#[from] ListenError),
    /// The path of `subdir=` does not lead to a directory.
    #[error("mount option subdir: {name:?}: {reason}. Name a directory that exists in the volume")]
    Subdir {
        /// The part of the path that failed.
        name: holdfast_types::FileName,
        /// The cause.
        reason: String,
    },
    /// The directory of `disk_cache=` is the wrong place.
    #[error("mount option disk_cache: {directory:?} is refused: {reason}")]
    DiskCache {
        directory: std::path::PathBuf,
        /// The cause and the remedy.
        reason: String,
    },
    /// The FUSE session could not be started.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// Some buffered writes could not be flushed.
    #[error("cannot flush all buffered writes: {0}")]
    Flush(ClientError),
    /// The cluster did not accept the buffered writes within the deadline.
    #[error("buffered writes could not be flushed within {FLUSH_DEADLINE:?}: {kept}")]
    Unflushed {
        /// Where the writes were quarantined, or why they were not.
        kept: String,
    },
    /// The cluster did not reply within the deadline. No write or namespace change was pending.
    #[error(
        "the session could not be closed within {FLUSH_DEADLINE:?}; other mounts may have to wait until it expires"
    )]
    FlushDeadline,
    /// The previous worker's recovery journal is unusable.
    #[error(transparent)]
    Earlier(#[from] LogError),
    /// Release 0.2.0 started the mount, and its requests arrive over io_uring.
    #[error(
        "cannot take over this mount: it uses FUSE over io_uring, which this release does not support. The previous \
         program keeps serving it. To upgrade it, unmount the volume and mount it again"
    )]
    UsesIoUring,
    /// No worker could resume the mount.
    #[error("no worker could resume the mount, so it was unmounted: {kept}")]
    GivenUp {
        /// What happened to the writes and changes that had not reached the cluster.
        kept: String,
    },
    /// A thread panicked.
    #[error("a thread of the mount panicked")]
    Panicked,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::OptionError;
    use holdfast_mounts::MountFailure;
    use holdfast_types::FileName;

    #[test]
    fn a_plugin_recognizes_each_error_of_an_option() {
        let name = FileName::new(b"a").expect("valid");
        for output in [
            OptionError::Unknown { given: "a".into(), nearest: None }.to_string(),
            OptionError::NoWriteBack { other: "a", reason: "b" }.to_string(),
            OptionError::Value { name: "a".into(), value: "b".into(), wanted: "c" }.to_string(),
            Error::Subdir { name, reason: "b".into() }.to_string(),
            Error::DiskCache { directory: "/a".into(), reason: "b".into() }.to_string(),
        ] {
            assert_eq!(MountFailure::of_output(&output), MountFailure::InvalidOption, "{output}");
        }
        assert_eq!(MountFailure::of_output(&Error::Panicked.to_string()), MountFailure::Other);
    }
}
