//! Why a command on a repository fails. Messages may contain any text from the bucket, so escape them for display.

use holdfast_client::{ClientError, MountError, RequestError};

/// The result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a command on a repository fails.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The URL, the credentials or another argument cannot be used.
    #[error("{0}")]
    Invalid(String),
    /// The S3 server or the file system failed. The request may have taken effect.
    #[error("cannot {action} {object}: {reason}")]
    Store {
        /// `read`, `write`, `list`, `delete` or `sync`.
        action: &'static str,
        /// The object's URL.
        object: String,
        /// The cause, and its remedy if one is known.
        reason: String,
    },
    /// The disk or the bucket has no room for an object.
    #[error("cannot write {object}: {reason}; make room there, for example with `holdfast backup prune`")]
    Full {
        /// The object's URL.
        object: String,
        /// The cause.
        reason: String,
    },
    /// The URL does not lead to [`crate::Options::expected`].
    #[error("{url} held the repository {expected}, and now holds {}", found.as_deref().unwrap_or("none"))]
    OtherRepository {
        url: String,
        /// The id of the repository that was there last.
        expected: String,
        /// The id of the one that is.
        found: Option<String>,
    },
    /// A new repository would be plain, against [`crate::Options::needs_key`].
    #[error("a new repository at {0} would not be encrypted")]
    NeedsKey(String),
    /// Nothing was ever backed up to this URL.
    #[error("there are no backups at {0}; check the URL, and that its disk is mounted")]
    NoRepository(String),
    /// The encryption key is wrong, missing or superfluous.
    #[error("{0}")]
    Key(&'static str),
    /// A later release wrote the repository.
    #[error("the repository has format {0}, which this release cannot read; use a newer release")]
    Format(u64),
    /// The backup is not, or no longer, in the repository.
    #[error("there is no backup {0}; see `holdfast backup list`")]
    NoBackup(String),
    /// An object is damaged or missing.
    #[error("{0}")]
    Damaged(String),
    /// Each attempt lost some of its data before it was complete.
    #[error(
        "the backup's data was pruned or damaged before it was complete, {0} times in a row; check that nothing else \
         deletes objects there, and run it again"
    )]
    Contended(u32),
    /// Each backup that a standby tried was removed before it was applied.
    #[error(
        "the source's backups are pruned faster than this standby can apply one; keep them for longer, or give this \
         cluster write access to the repository, so that it can mark the backup that it reads"
    )]
    Outrun,
    /// The repository is stored in the volume that is to be backed up.
    #[error(
        "the repository is inside the volume {0:?} itself, so its backups would be lost with it; use S3, or a \
         directory outside the cluster"
    )]
    InsideVolume(String),
    /// The new volume's groups take no writes.
    #[error(
        "too few storage nodes of pool {0} are up to write the volume; start them, or choose another pool with --pool. \
         See `holdfast status`"
    )]
    PoolDown(String),
    /// A restore would replace a volume.
    #[error("a volume {0:?} exists, and a restore never overwrites one; restore under another name, or delete it")]
    VolumeExists(String),
    /// The cluster refused a request, or did not answer.
    #[error(transparent)]
    Cluster(#[from] RequestError),
    /// The session could not be opened.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A file could not be read from a snapshot or a directory, or written to its new place.
    #[error("cannot {action} {path:?}: {source}")]
    File {
        /// `read` or `write`.
        action: &'static str,
        /// Its path in the volume.
        path: String,
        /// The cause.
        source: FileError,
    },
    /// A restore or an import is larger than the free space of its pool.
    #[error(
        "the volume needs {}, and its pool has room for {}, so nothing was written; free some space, for example with \
         `holdfast volume purge`, add disks, or choose another pool with --pool",
        holdfast_types::readable::bytes(*needed),
        holdfast_types::readable::bytes(*available)
    )]
    NoRoom {
        /// The bytes of its files.
        needed: u64,
        /// The bytes that fit before a disk is full.
        available: u64,
    },
    /// [`crate::Control::cancel`] became true.
    #[error("interrupted; run the command again to continue")]
    Cancelled,
}

/// Why a call on a file fails.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// It is in a volume.
    #[error(transparent)]
    Cluster(#[from] ClientError),
    /// It is in a local directory.
    #[error(transparent)]
    Local(#[from] std::io::Error),
}

/// `None` if the work failed for lack of room in the repository.
pub fn unless_full<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Full { .. }) => Ok(None),
        result => result.map(Some),
    }
}
