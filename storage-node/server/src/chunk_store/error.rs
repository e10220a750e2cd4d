//! Errors from opening a store. A running store returns the core's `LocalError`, and keeps its fault.

use holdfast_store::StoreError;
use holdfast_types::fault::{DiskFault, FaultKind};
use std::io;

/// Why a disk's store could not be opened. A failed open never modifies data that belongs to another owner.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// It belongs to another cluster, node or disk, or holds something else.
    #[error(
        "this disk does not belong here: {0}. Mount the right disk at this path, or correct `disks` in the configuration"
    )]
    Foreign(String),
    /// A newer release made it.
    #[error("the disk has format {found}; this release knows formats up to {known}. Run a newer release")]
    Format {
        /// The disk's format.
        found: u16,
        /// The newest format that this release supports.
        known: u16,
    },
    /// The clock is wrong, so no store is created: it could pass for a later incarnation of the disk that it replaces.
    #[error(
        "cannot initialize this empty disk because the clock reads a date before 2026: set the clock (date, NTP) and start again"
    )]
    Clock,
    /// The directory is no place for a new store, for this reason.
    #[error("{0}")]
    Unfit(String),
    /// The configured reserve leaves no room for a new store.
    #[error("`reserve` leaves less than 256 MiB of this file system's {mebibytes} MiB; lower it, or use a larger disk")]
    Reserve {
        /// The file system's size.
        mebibytes: u64,
    },
    /// Durable data is missing. The disk must be replaced, or wiped and refilled from other members.
    #[error(
        "the disk is damaged: {0}. If `holdfast status` shows no group waiting for it, empty its directory and create the file `new-disk` there"
    )]
    Damaged(String),
    /// The checkpoint that ends an opening or a closing failed. The operator gets the same advice as for damage.
    #[error("{}", OpenError::Damaged(.0.reason.clone()))]
    Checkpoint(DiskFault),
    /// The index could not be read or written.
    #[error("the index failed")]
    Index(#[from] StoreError),
    /// The disk could not be read or written.
    #[error("the disk failed")]
    Disk(#[from] io::Error),
    /// The journal could not be opened.
    #[error("the journal failed")]
    Journal(#[from] holdfast_journal::JournalError),
}

impl OpenError {
    /// Its text with all causes, and what failed.
    pub(crate) fn to_fault(&self) -> DiskFault {
        let kind = if let Self::Checkpoint(fault) = self { fault.kind } else { FaultKind::of(self) };
        DiskFault { reason: format!("{self}{}", cause(self)), kind }
    }
}

/// The fault of a running store. `what` names the part or the operation that has failed.
pub(super) fn fault_of(what: &str, error: &(dyn std::error::Error + 'static)) -> DiskFault {
    DiskFault::caused_by(error, format!("{what}: {error}{}", cause(error)))
}

/// Formats an error's causes for the log, each after a colon.
fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = String::new();
    let mut source = error.source();
    while let Some(inner) = source {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        source = inner.source();
    }
    text
}
