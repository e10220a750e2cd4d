//! Keeps the segments and rows in step with the table's commits, across threads.
//!
//! They describe exactly one version of the table. A reader may use or add to them only while that is the version of
//! its snapshot. During a commit no version is current, and readers go to the table without waiting.

use super::segments::Segments;
use crate::rows::{self, Rows};
use crate::table::{Batch, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;

/// The table between two commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Version(u64);

/// The segments, the rows and their version.
#[derive(Debug)]
pub(super) struct State {
    /// The last version issued. Held during a commit, so that the table and the segments see commits in one order.
    committing: Mutex<Version>,
    /// If a panic poisons this lock, the cache is never used again.
    current: std::sync::Mutex<Current>,
}

#[derive(Debug)]
struct Current {
    /// `None` during a commit.
    version: Option<Version>,
    segments: Segments,
    rows: Rows,
}

impl State {
    pub(super) fn new(scan_bytes: usize, row_bytes: usize) -> Self {
        let current =
            Current { version: Some(Version(0)), segments: Segments::new(scan_bytes), rows: rows::cache(row_bytes) };
        Self { committing: Mutex::new(Version(0)), current: std::sync::Mutex::new(current) }
    }

    /// The current version, or `None` during a commit.
    pub(super) fn version(&self) -> Option<Version> {
        self.current.lock().ok()?.version
    }

    /// Calls `access` if no commit has started since `version`.
    pub(super) fn at<T>(&self, version: Option<Version>, access: impl FnOnce(&mut Segments) -> T) -> Option<T> {
        self.lock_at(version).map(|mut current| access(&mut current.segments))
    }

    /// As [`Self::at`], for the rows.
    pub(super) fn rows_at<T>(&self, version: Option<Version>, access: impl FnOnce(&mut Rows) -> T) -> Option<T> {
        self.lock_at(version).map(|mut current| access(&mut current.rows))
    }

    fn lock_at(&self, version: Option<Version>) -> Option<std::sync::MutexGuard<'_, Current>> {
        let version = version?;
        self.current.lock().ok().filter(|current| current.version == Some(version))
    }

    /// Calls `write`, which must commit `batch` to the table, and applies the batch to the segments and rows.
    pub(super) fn commit(
        &self,
        batch: &Batch,
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut last = self.committing.lock();
        // There is no version if the previous commit panicked, and its changes are then unknown.
        let was_exact = self.current.lock().is_ok_and(|mut current| current.version.take().is_some());
        let result = write();
        if let Ok(mut current) = self.current.lock() {
            if was_exact && result.is_ok() {
                for (key, value) in batch.iter() {
                    current.segments.change(key, value.map(AsRef::as_ref));
                    // A row that was read and then changed is likely to be read again.
                    if let Some(((key, _), value)) = current.rows.remove(key).zip(value) {
                        current.rows.insert(key, Some(Bytes::copy_from_slice(value)));
                    }
                }
            } else {
                current.segments.clear();
                current.rows.clear();
            }
            last.0 += 1;
            current.version = Some(*last);
        }
        result
    }
}
