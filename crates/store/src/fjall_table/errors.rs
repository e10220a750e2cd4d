//! Sorts the errors of the file system and of fjall into those of a table.

use crate::table::StoreError;
use std::io;

pub(super) fn failed(error: io::Error) -> StoreError {
    if error.kind() == io::ErrorKind::StorageFull {
        StoreError::Full(error.into())
    } else {
        StoreError::Failed(error.into())
    }
}

pub(super) fn damaged(what: String) -> StoreError {
    StoreError::Damaged(what.into())
}

impl From<fjall::Error> for StoreError {
    fn from(error: fjall::Error) -> Self {
        use fjall::Error;
        let full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        // The system call worked, but the data is truncated, invalid or missing.
        let wrong = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::NotFound)
        };
        match &error {
            Error::Locked => Self::InUse,
            Error::Io(io) if full(io) => Self::Full(error.into()),
            Error::Io(io) if wrong(io) => Self::Damaged(error.into()),
            Error::Io(_) | Error::Poisoned | Error::KeyspaceDeleted => Self::Failed(error.into()),
            Error::Storage(fjall::LsmError::Io(io)) if full(io) => Self::Full(error.into()),
            Error::Storage(fjall::LsmError::Io(io)) if wrong(io) => Self::Damaged(error.into()),
            Error::Storage(fjall::LsmError::Io(_)) => Self::Failed(error.into()),
            // Bad checksums, tags or versions, and missing files. Errors that a later fjall adds count as damage too.
            _ => Self::Damaged(error.into()),
        }
    }
}
