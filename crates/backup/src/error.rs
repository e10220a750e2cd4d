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
    /// Nothing was ever backed up to this URL.
    #[error("there are no backups at {0}; check the URL")]
    NoRepository(String),
    /// The encryption key is wrong, missing or superfluous.
    #[error("{0}")]
    Key(&'static str),
    /// A later release wrote the repository.
    #[error("the repository has format {0}, which this release cannot read; use a newer release")]
    Format(u64),
    /// The backup is not, or no longer, in the repository.
    #[error("there is no backup {0}; see `holdfast admin backup list`")]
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
    /// A restore would replace a volume.
    #[error("a volume {0:?} exists, and a restore never overwrites one; restore under another name, or delete it")]
    VolumeExists(String),
    /// The cluster refused a request, or did not answer.
    #[error(transparent)]
    Cluster(#[from] RequestError),
    /// The session could not be opened.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A file could not be read from the snapshot, or written to the new volume.
    #[error("cannot {action} {path:?}: {source}")]
    File {
        /// `read` or `restore`.
        action: &'static str,
        /// Its path in the volume.
        path: String,
        /// The cause.
        source: ClientError,
    },
    /// [`crate::Control::cancel`] became true.
    #[error("interrupted; run the command again to continue")]
    Cancelled,
}
