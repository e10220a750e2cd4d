//! The disk that a log is written to: a directory, wrapped with fault injection in test builds.

use holdfast_journal::{DirectoryDisk, Syncing};
use std::io;
use std::path::Path;

#[cfg(not(feature = "faults"))]
pub use holdfast_journal::DirectoryDisk as Medium;

/// Opens the medium of a directory.
///
/// # Errors
/// As [`DirectoryDisk::open`].
#[cfg(not(feature = "faults"))]
pub fn open(path: &Path, syncing: Syncing) -> io::Result<Medium> {
    DirectoryDisk::open(path, syncing)
}

/// A directory with fault injection.
#[cfg(feature = "faults")]
pub type Medium = holdfast_faults::FaultyDisk<DirectoryDisk>;

/// Opens the medium of a directory.
///
/// # Errors
/// As [`DirectoryDisk::open`].
#[cfg(feature = "faults")]
pub fn open(path: &Path, syncing: Syncing) -> io::Result<Medium> {
    DirectoryDisk::open(path, syncing).map(|directory| holdfast_faults::FaultyDisk::new(directory, None))
}
