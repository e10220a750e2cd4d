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

/// The number of an error that `tempfile` has wrapped, through which fjall replaces files. Only the text keeps it.
fn hidden_errno(error: &io::Error) -> Option<i32> {
    let text = error.get_ref()?.to_string();
    let (_, rest) = text.split_once("(os error ")?;
    rest.split_once(')')?.0.parse().ok()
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
            Error::Io(io) | Error::Storage(fjall::LsmError::Io(io)) => {
                let class = match io {
                    _ if full(io) => Self::Full,
                    _ if wrong(io) => Self::Damaged,
                    _ => Self::Failed,
                };
                match hidden_errno(io) {
                    Some(errno) => class(DiskFault { reason: error.to_string(), kind: FaultKind::Call(errno) }.into()),
                    None => class(error.into()),
                }
            }
            Error::KeyspaceDeleted => Self::Failed(error.into()),
            Error::Poisoned => Self::Failed(DiskFault { reason: error.to_string(), kind: FaultKind::Poisoned }.into()),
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
        let wrapped = tempfile::NamedTempFile::new_in("/dev/null/below").expect_err("not a directory");
        assert_eq!(kind(fjall::Error::Storage(fjall::LsmError::Io(wrapped)).into()), FaultKind::Call(20));
    }
}
