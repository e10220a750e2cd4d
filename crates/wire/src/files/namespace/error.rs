//! Why a query or a mutation fails.

use serde::{Deserialize, Serialize};

/// Why the namespace refuses; each has one errno, chosen in `fuse-client/src/errno.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NamespaceError {
    /// ENOENT
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST
    #[error("file exists")]
    Exists,
    /// ENOTDIR
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY
    #[error("directory not empty")]
    NotEmpty,
    /// EINVAL: a directory moved into itself, a wrong kind of inode, a bad argument.
    #[error("invalid argument")]
    Invalid,
    /// EPERM: a hard link to a directory.
    #[error("operation not permitted")]
    NotPermitted,
    /// EMLINK
    #[error("too many links")]
    TooManyLinks,
    /// EFBIG
    #[error("file too large")]
    TooLarge,
    /// ENODATA: no such extended attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// ENOSPC
    #[error("no space left")]
    NoSpace,
    /// EDQUOT
    #[error("quota exceeded")]
    Quota,
    /// ENAMETOOLONG
    #[error("name too long")]
    NameTooLong,
    /// EROFS: the session is read-only.
    #[error("read-only session")]
    ReadOnly,
    /// ESTALE: the inode is gone, or its content was replaced.
    #[error("stale inode or content")]
    Stale,
    /// EDEADLK: waiting for this lock would deadlock.
    #[error("the lock would cause a deadlock")]
    Deadlock,
    /// ENOLCK
    #[error("too many locks")]
    TooManyLocks,
    /// EBUSY: open on another host, where the file's policy does not allow both.
    #[error("open on another host")]
    Busy,
    // ---- feature level 3 ----
    /// ETXTBSY: one host would write to a program that another runs. Only `AwaitAccess` is answered with it.
    #[error("in use as a program")]
    TextBusy,
    /// ESTALE: the directory that a removal has found now has another name.
    #[error("moved meanwhile")]
    Moved,
}
