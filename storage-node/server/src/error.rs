//! Why a storage node does not start, or has ended.

use holdfast_journal::IoUnavailable;
use holdfast_rpc::{ConnectError, IdentityError};
use holdfast_telemetry::http::ListenError;
use std::path::PathBuf;

/// Why a storage node does not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Certificate, key or authority.
    #[error("certificate: {0}")]
    Identity(#[from] IdentityError),
    /// The certificate is another process's.
    #[error("the certificate is {found}'s, the configuration is storage-{expected}'s")]
    WrongCertificate {
        /// Whose it is.
        found: String,
        /// Whose it should be.
        expected: u64,
    },
    /// A disk, and no other is left.
    #[error("disk {id} at {path}: {reason}")]
    Disk {
        /// Which disk.
        id: u32,
        /// Where.
        path: PathBuf,
        /// Why, with all causes.
        reason: String,
    },
    /// A disk is to be used by io_uring, and cannot be.
    #[error("disk {id}: {source}")]
    Io {
        /// Which disk.
        id: u32,
        /// Why, and what would help.
        source: IoUnavailable,
    },
    /// The telemetry address.
    #[error(transparent)]
    Telemetry(#[from] ListenError),
    /// An address.
    #[error("cannot listen or connect: {0}")]
    Address(#[from] ConnectError),
    /// The system has no thread to give.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The metadata leader does not admit this process.
    #[error("the metadata leader refuses this node: {0}")]
    Refused(String),
    /// The loop ended by itself: a bug, and the log says where.
    #[error("the node's loop ended unexpectedly")]
    Died,
}
