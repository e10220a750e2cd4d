//! Reads and replaces files that hold keys and certificates.

use crate::error::IdentityError;
use holdfast_durable::Replacement;
use std::path::{Path, PathBuf};

/// The mode of a file with a private key.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file with certificates only.
pub const PUBLIC: u32 = 0o644;

/// The PEM files that a configuration names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The process's certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The certificates of the cluster's authorities.
    pub authority: PathBuf,
}

impl Files {
    /// The files with these paths.
    pub fn new(certificate: &Path, key: &Path, authority: &Path) -> Self {
        Self { certificate: certificate.into(), key: key.into(), authority: authority.into() }
    }

    /// `cert.pem`, `key.pem` and `ca.pem` in a directory.
    pub fn within(directory: &Path) -> Self {
        Self::new(&directory.join("cert.pem"), &directory.join("key.pem"), &directory.join("ca.pem"))
    }
}

pub(crate) fn read(path: &Path) -> Result<String, IdentityError> {
    holdfast_config::read_text(path).map_err(|source| IdentityError::File { path: path.into(), source })
}

/// Atomically creates or replaces a file. Durable on return. Several processes may do so at once. The file keeps its
/// owner if possible, so that root does not take a server's key away from it.
///
/// # Errors
/// [`IdentityError::File`].
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), IdentityError> {
    let replaced = Replacement::begin_shared(path, mode).and_then(|replacement| replacement.commit(content));
    replaced.map_err(|source| IdentityError::File { path: path.into(), source })
}
