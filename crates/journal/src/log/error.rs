//! Journal errors, and which of them are fatal.

use super::{Position, Usage};
use holdfast_types::fault::{DiskFault, FaultKind};
use std::io;

/// An error from the caller's replay function, returned in [`JournalError::Replay`].
pub type ReplayError = Box<dyn std::error::Error + Send + Sync>;

/// Errors of a journal.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A call to the disk other than a sync failed. The journal is poisoned.
    #[error("cannot {doing} {file}")]
    Io {
        /// The operation, such as "write" or "read".
        doing: &'static str,
        /// The file's name.
        file: String,
        /// The I/O error.
        source: io::Error,
    },
    /// A sync failed. The journal is poisoned: a failed sync is never retried.
    #[error("cannot sync {what}")]
    Sync {
        /// The file or the directory.
        what: String,
        /// The I/O error, as a [`FaultKind::FileSync`].
        source: DiskFault,
    },
    /// Durable data is corrupt or missing. Nothing was changed.
    #[error("{file} is damaged at byte {offset} (position {position}): {what}")]
    Damaged {
        /// The file's name.
        file: String,
        /// Byte offset in the file.
        offset: u64,
        /// Position in the log.
        position: Position,
        /// A description of the damage.
        what: String,
    },
    /// The files belong to another journal. Nothing was changed.
    #[error("{file} belongs to journal {found:032x}, not to {expected:032x}")]
    Foreign {
        /// The file's name.
        file: String,
        /// The journal id in the file.
        found: u128,
        /// The configured journal id.
        expected: u128,
    },
    /// A later release wrote this file. Nothing was changed.
    #[error("{file} has format {format}, which this release does not know")]
    UnknownFormat {
        /// The file's name.
        file: String,
        /// The file's format version.
        format: u16,
    },
    /// All segments hold live records. The journal remains usable after a release.
    #[error("the journal is full: {} of {} bytes hold live records", .0.used_bytes, .0.capacity_bytes)]
    Full(Usage),
    /// The disk has no space for another segment. The journal remains usable after a release, or once space is free.
    #[error("no room on the disk for another segment")]
    NoSpace(#[source] io::Error),
    /// The record is too long. The journal remains usable.
    #[error("the record has {bytes} bytes; the limit is {bytes_max}")]
    TooLong {
        /// Length of the payload.
        bytes: u64,
        /// Maximum length of a payload.
        bytes_max: u64,
    },
    /// An earlier call failed. The journal must be reopened.
    #[error("the journal accepts no records after an earlier failure; it must be reopened")]
    Poisoned,
    /// The caller's replay function refused a record. Nothing was changed.
    #[error("cannot replay the record at {position}")]
    Replay {
        /// The record's position.
        position: Position,
        /// The replay function's error.
        source: ReplayError,
    },
}

impl JournalError {
    pub(super) fn io(doing: &'static str, file: &str, source: io::Error) -> Self {
        Self::Io { doing, file: file.to_owned(), source }
    }

    pub(crate) fn sync(what: &str, error: &io::Error) -> Self {
        let source = DiskFault { reason: error.to_string(), kind: FaultKind::FileSync(error.raw_os_error()) };
        Self::Sync { what: what.to_owned(), source }
    }

    /// Whether the journal refuses all records after this error.
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Damaged { .. } | Self::Foreign { .. } | Self::UnknownFormat { .. } => true,
            Self::Sync { .. } | Self::Poisoned | Self::Replay { .. } => true,
            Self::Full(_) | Self::NoSpace(_) | Self::TooLong { .. } => false,
        }
    }
}
