//! Sorts the errors of the file system and of fjall into those of a table.

use crate::table::StoreError;
use holdfast_types::fault::{DiskFault, FaultKind};
use std::io;

pub(super) fn failed(error: io::Error) -> StoreError {
    if error.kind() == io::ErrorKind::StorageFull {
        StoreError::Full(error.into())
    } else {
        StoreError::Failed(error.into())
    }
}

/// The error of [`crate::Table::persist`].
pub(super) fn sync_failed(error: fjall::Error) -> StoreError {
    let fjall::Error::Io(io) = error else { return error.into() };
    let reason = format!("cannot sync the table's journal: {io}");
    let fault = DiskFault { reason, kind: FaultKind::TableSync(io.raw_os_error()) };
    if io.kind() == io::ErrorKind::StorageFull {
        StoreError::Full(fault.into())
    } else {
        StoreError::Failed(fault.into())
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
            Error::Io(_) | Error::KeyspaceDeleted => Self::Failed(error.into()),
            Error::Poisoned => Self::Failed(DiskFault { reason: error.to_string(), kind: FaultKind::Poisoned }.into()),
            Error::Storage(fjall::LsmError::Io(io)) if full(io) => Self::Full(error.into()),
            Error::Storage(fjall::LsmError::Io(io)) if wrong(io) => Self::Damaged(error.into()),
            Error::Storage(fjall::LsmError::Io(_)) => Self::Failed(error.into()),
            // Bad checksums, tags or versions, and missing files. Errors that a later fjall adds count as damage too.
            _ => Self::Damaged(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_the_kind_of_its_fault() {
        let io = || io::Error::from_raw_os_error(24);
        let kind = |error: StoreError| FaultKind::of(&error);
        assert_eq!(kind(failed(io())), FaultKind::Call(24));
        assert_eq!(kind(fjall::Error::Io(io()).into()), FaultKind::Call(24));
        assert_eq!(kind(fjall::Error::Storage(fjall::LsmError::Io(io())).into()), FaultKind::Call(24));
        assert_eq!(kind(sync_failed(fjall::Error::Io(io()))), FaultKind::TableSync(Some(24)));
        assert_eq!(kind(sync_failed(fjall::Error::Poisoned)), FaultKind::Poisoned);
    }
}
