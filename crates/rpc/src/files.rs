//! Reads and replaces files that hold keys and certificates.

use crate::error::IdentityError;
use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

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
    std::fs::read_to_string(path).map_err(|source| IdentityError::File { path: path.into(), source })
}

/// Atomically creates or replaces a file. Durable on return. Several processes may do so at once. The file keeps its
/// owner if possible, so that root does not take a server's key away from it.
///
/// # Errors
/// [`IdentityError::File`].
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), IdentityError> {
    static WRITTEN: AtomicU64 = AtomicU64::new(0);
    let write = || -> io::Result<()> {
        let target = std::path::absolute(path)?;
        let (process, count) = (std::process::id(), WRITTEN.fetch_add(1, Ordering::Relaxed));
        let partial = target.with_file_name(format!(".partial-{process}-{count}"));
        // `create_new` follows no link that another user of the directory has put there.
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial)?;
        if let Some(old) = target.symlink_metadata().ok().filter(Metadata::is_file) {
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()));
        }
        let written = file
            .set_permissions(Permissions::from_mode(mode))
            .and_then(|()| file.write_all(content))
            .and_then(|()| file.sync_all())
            .and_then(|()| std::fs::rename(&partial, &target));
        written.inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
        File::open(target.parent().unwrap_or(Path::new("/")))?.sync_all()
    };
    write().map_err(|source| IdentityError::File { path: path.into(), source })
}
