//! The only mapping from errors to errno values.

use holdfast_client::ClientError;
use holdfast_types::name::NameError;
use holdfast_wire::namespace::NamespaceError;
use rustix::io::Errno;

/// The errno for a failed client call.
pub fn of_client(error: &ClientError) -> Errno {
    match error {
        ClientError::Namespace(error) => of_namespace(*error),
        ClientError::Interrupted => Errno::INTR,
        ClientError::NoSpace => Errno::NOSPC,
        ClientError::Stale => Errno::STALE,
        ClientError::BadHandle => Errno::BADF,
        ClientError::TimedOut
        | ClientError::SessionOver { .. }
        | ClientError::Damaged
        | ClientError::Refused { .. }
        | ClientError::Protocol { .. }
        | ClientError::StaleWrite
        | ClientError::Dropped
        | ClientError::OutcomeUnknown
        | ClientError::Internal => Errno::IO,
    }
}

/// The errno for a namespace error.
pub fn of_namespace(error: NamespaceError) -> Errno {
    match error {
        NamespaceError::NotFound => Errno::NOENT,
        NamespaceError::Exists => Errno::EXIST,
        NamespaceError::NotDirectory => Errno::NOTDIR,
        NamespaceError::IsDirectory => Errno::ISDIR,
        NamespaceError::NotEmpty => Errno::NOTEMPTY,
        NamespaceError::Invalid => Errno::INVAL,
        NamespaceError::NotPermitted => Errno::PERM,
        NamespaceError::TooManyLinks => Errno::MLINK,
        NamespaceError::TooLarge => Errno::FBIG,
        NamespaceError::NoAttribute => Errno::NODATA,
        NamespaceError::NoSpace => Errno::NOSPC,
        NamespaceError::Quota => Errno::DQUOT,
        NamespaceError::NameTooLong => Errno::NAMETOOLONG,
        NamespaceError::ReadOnly => Errno::ROFS,
        NamespaceError::Stale | NamespaceError::Moved => Errno::STALE,
        NamespaceError::Deadlock => Errno::DEADLK,
        NamespaceError::TooManyLocks => Errno::NOLCK,
        NamespaceError::Busy => Errno::BUSY,
        NamespaceError::TextBusy => Errno::TXTBSY,
    }
}

/// The errno for an invalid file name.
pub fn of_name(error: NameError) -> Errno {
    match error {
        NameError::TooLong(_) => Errno::NAMETOOLONG,
        NameError::Invalid => Errno::INVAL,
    }
}
