//! Shard 0's state of schedules: the progress of each volume's tasks, and the backup targets.
//!
//! Invariant: a progress is replaced only by the one that the leader derived from it.

use crate::error::{Applied, Fail};
use crate::tables::schedule::{self as rows, ProgressRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::VolumeId;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::scheduler::{TARGETS_MAX, Target, Task};
use std::collections::BTreeMap;

/// The schedules' rows.
#[derive(Debug, Default)]
pub(crate) struct Schedules {
    progress: BTreeMap<(VolumeId, Task), ProgressRow>,
    targets: BTreeMap<String, Target>,
}

impl Schedules {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::PROGRESS])) {
            let (key, value) = pair?;
            all.progress.insert(rows::progress_in(&key), decode(&key, &value)?);
        }
        for pair in view.range(KeyRange::prefix(vec![rows::TARGET])) {
            let (key, value) = pair?;
            all.targets.insert(String::from_utf8_lossy(&key[1..]).into_owned(), decode(&key, &value)?);
        }
        Ok(all)
    }

    pub(super) fn progress(&self) -> &BTreeMap<(VolumeId, Task), ProgressRow> {
        &self.progress
    }

    pub(crate) fn targets(&self) -> &BTreeMap<String, Target> {
        &self.targets
    }

    /// Replaces a progress, unless it has changed since the leader read it.
    pub(super) fn advance(&mut self, txn: &mut Txn<'_>, (volume, task): (VolumeId, Task), row: &ProgressRow) {
        if self.progress.get(&(volume, task)).map_or(0, |old| old.revision) + 1 == row.revision {
            txn.put(rows::progress(volume, task), row);
            self.progress.insert((volume, task), row.clone());
        }
    }

    /// Drops the rows of a purged volume.
    pub(super) fn forget(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        for task in [Task::Snapshot, Task::Backup] {
            if self.progress.remove(&(volume, task)).is_some() {
                txn.remove(rows::progress(volume, task));
            }
        }
    }

    /// Defines, replaces or removes a target.
    pub(super) fn set_target(&mut self, txn: &mut Txn<'_>, name: &str, target: Option<&Target>) -> Applied<()> {
        match target {
            Some(_) if self.targets.len() >= TARGETS_MAX && !self.targets.contains_key(name) => {
                let reason = format!("a cluster has at most {TARGETS_MAX} backup targets; volumes can share one");
                return Err(Fail::Refused(MetadataError::Invalid { reason }));
            }
            Some(target) => {
                txn.put(rows::target(name), target);
                self.targets.insert(name.into(), target.clone());
            }
            None => {
                txn.remove(rows::target(name));
                self.targets.remove(name);
            }
        }
        Ok(())
    }
}
