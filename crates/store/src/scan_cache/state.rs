//! Keeps the segments in step with the table's commits, across threads.
//!
//! The segments describe exactly one version of the table. A scan may read or add segments only while that is the
//! version of its snapshot. During a commit no version is current, and scans read the table without waiting.

use super::segments::Segments;
use crate::table::{Batch, StoreError};
use std::sync::{Mutex, PoisonError};

/// The table between two commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Version(u64);

/// The segments and their version.
#[derive(Debug)]
pub(super) struct State {
    /// The last version issued. Held during a commit, so that the table and the segments see commits in one order.
    committing: Mutex<Version>,
    /// If a panic poisons this lock, the cache is never used again.
    current: Mutex<(Option<Version>, Segments)>,
}

impl State {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { committing: Mutex::new(Version(0)), current: Mutex::new((Some(Version(0)), Segments::new(bytes_max))) }
    }

    /// The current version, or `None` during a commit.
    pub(super) fn version(&self) -> Option<Version> {
        self.current.lock().ok()?.0
    }

    /// Calls `access` if no commit has started since `version`.
    pub(super) fn at<T>(&self, version: Option<Version>, access: impl FnOnce(&mut Segments) -> T) -> Option<T> {
        let version = version?;
        let mut current = self.current.lock().ok()?;
        (current.0 == Some(version)).then(|| access(&mut current.1))
    }

    /// Calls `write`, which must commit `batch` to the table, and applies the batch to the segments.
    pub(super) fn commit(
        &self,
        batch: &Batch,
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut last = self.committing.lock().unwrap_or_else(PoisonError::into_inner);
        // There is no version if the previous commit panicked, and its changes are then unknown.
        let was_exact = self.current.lock().is_ok_and(|mut current| current.0.take().is_some());
        let result = write();
        if let Ok(mut current) = self.current.lock() {
            if was_exact && result.is_ok() {
                batch.iter().for_each(|(key, value)| current.1.change(key, value.map(AsRef::as_ref)));
            } else {
                current.1.clear();
            }
            last.0 += 1;
            current.0 = Some(*last);
        }
        result
    }
}
