//! The mount's side of the option `disk_cache`.
//!
//! Invariant: a wrong directory fails a new mount. A disk that is full, broken or hung fails none, and neither does anything
//! fail a worker that resumes a mount.

use crate::error::Error;
use holdfast_cache::DirectoryError;
use std::path::Path;

/// Checks and creates the cache's directory for a new mount on `point`. Returns whether it can be used now. Blocks briefly.
///
/// # Errors
/// [`Error::DiskCache`] if the directory is the wrong place.
pub fn prepare_disk_cache(directory: &Path, point: &Path) -> Result<bool, Error> {
    match holdfast_cache::prepare(directory, &std::path::absolute(point)?) {
        Ok(()) => Ok(true),
        Err(DirectoryError::Refused(reason)) => Err(Error::DiskCache { directory: directory.into(), reason }),
        Err(DirectoryError::Failed(error)) => {
            tracing::warn!(
                notice = tracing::field::Empty,
                "cannot use the disk cache in {directory:?} for now: {error}"
            );
            Ok(false)
        }
    }
}
