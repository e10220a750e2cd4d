//! Why a data directory cannot be opened or encrypted.

use holdfast_wire::encryption::Fingerprint;
use std::io;
use std::path::{Path, PathBuf};

/// Why a data directory cannot be opened or encrypted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key source has supplied no key, for this reason.
    #[error("{0}")]
    Source(String),
    /// None of the supplied keys opens the directory.
    #[error("{path} is encrypted, and needs the key with the fingerprint {}, but {found}", Fingerprint::any_of(.needs))]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The keys that would open it.
        needs: Vec<Fingerprint>,
        /// What the source has supplied instead.
        found: String,
    },
    /// The directory cannot be encrypted, or its parts do not fit together. Nothing of its data was changed.
    #[error("{path}: {reason}")]
    Refused {
        /// The directory.
        path: PathBuf,
        /// The cause and the remedy.
        reason: String,
    },
    /// The file system has reported an error.
    #[error("{path}: {source}")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl Error {
    /// Whether another key would help.
    pub fn is_about_key(&self) -> bool {
        matches!(self, Self::Source(_) | Self::Locked { .. })
    }

    pub(crate) fn refused(path: &Path, reason: impl Into<String>) -> Self {
        Self::Refused { path: path.into(), reason: reason.into() }
    }

    pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io { path: path.into(), source }
    }
}
