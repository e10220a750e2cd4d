//! Why a storage node does not start, or has ended.

use holdfast_journal::IoUnavailable;
use holdfast_rpc::{ConnectError, IdentityError};
use holdfast_telemetry::http::ListenError;
use holdfast_types::fault::FaultKind;
use std::path::PathBuf;

/// Why a storage node does not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The certificate, key or authority could not be loaded.
    #[error("certificate: {0}")]
    Identity(#[from] IdentityError),
    /// The certificate is another process's.
    #[error(
        "the certificate is for {found}, but the configuration is for storage-{expected}; use this node's certificate"
    )]
    WrongCertificate {
        /// The identity in the certificate.
        found: String,
        /// The configured node id.
        expected: u64,
    },
    /// A disk could not be opened, and the node cannot run without it.
    #[error("disk {id} at {path}: {reason}")]
    Disk {
        /// Which disk.
        id: u32,
        /// Where.
        path: PathBuf,
        /// Why, with all causes.
        reason: String,
        /// What failed.
        kind: FaultKind,
    },
    /// A disk is configured for io_uring, which is unavailable.
    #[error("disk {id}: {source}")]
    Io {
        /// Which disk.
        id: u32,
        /// Why, and what would help.
        source: IoUnavailable,
    },
    /// The telemetry address could not be bound.
    #[error(transparent)]
    Telemetry(#[from] ListenError),
    /// An address is malformed or unusable.
    #[error("cannot listen or connect: {0}. {remedy}", remedy = .0.listen_remedy())]
    Address(#[from] ConnectError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The metadata leader does not admit this process.
    #[error("the metadata leader refuses this node: {0}")]
    Refused(String),
    /// Every disk has a fault that cannot pass.
    #[error("all disks have failed ({0}). Repair or replace them, and start the node again")]
    DisksFailed(String),
    /// The loop ended by itself: a bug, and the log says where.
    #[error("the node's loop ended unexpectedly")]
    Died,
}

impl Error {
    /// What failed.
    pub(crate) fn fault_kind(&self) -> FaultKind {
        match self {
            Self::Disk { kind, .. } => *kind,
            Self::Io { source, .. } => source.fault_kind(),
            other => FaultKind::of(other),
        }
    }
}
