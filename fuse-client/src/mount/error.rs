//! Why a mount or unmount failed.

use rustix::io::Errno;
use std::path::PathBuf;

/// Why a mount or unmount failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mount point is unusable.
    #[error("cannot mount on {point}: {source}")]
    Point {
        point: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A live volume is already mounted there.
    #[error("{point} is mounted already ({kind})")]
    Busy {
        point: PathBuf,
        /// The type of the existing mount.
        kind: String,
    },
    /// The device cannot be opened.
    #[error(
        "cannot open /dev/fuse: {0}. On a host: modprobe fuse. In a container: give it the device and the right to mount \
         (docker run --device /dev/fuse --cap-add SYS_ADMIN)"
    )]
    Device(Errno),
    /// The kernel refused the call.
    #[error("mount of {point} failed: {errno}")]
    Refused {
        point: PathBuf,
        /// The kernel's error.
        errno: Errno,
    },
    /// `fusermount3` failed.
    #[error("fusermount3: {0}")]
    Helper(String),
    /// `fusermount3` cannot be run.
    #[error("cannot run fusermount3 (Debian package fuse3): {0}")]
    NoHelper(#[source] std::io::Error),
    /// The mount is in use.
    #[error("{point} is in use")]
    InUse { point: PathBuf },
}
