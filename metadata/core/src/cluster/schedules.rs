//! Shard 0's state of schedules: the progress of each volume's tasks, and the backup targets.
//!
//! Invariant: a progress is replaced only by the one that the leader derived from it.

use crate::error::{Applied, Fail};
use crate::tables::schedule::{self as rows, ProgressRow, RepositoryRow};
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
    /// By the name of their target.
    repositories: BTreeMap<String, String>,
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
        for pair in view.range(KeyRange::prefix(vec![rows::REPOSITORY])) {
            let (key, value) = pair?;
            let RepositoryRow(id) = decode(&key, &value)?;
            all.repositories.insert(String::from_utf8_lossy(&key[1..]).into_owned(), id);
        }
        Ok(all)
    }

    pub(super) fn progress(&self) -> &BTreeMap<(VolumeId, Task), ProgressRow> {
        &self.progress
    }

    pub(crate) fn targets(&self) -> &BTreeMap<String, Target> {
        &self.targets
    }

    pub(super) fn repositories(&self) -> &BTreeMap<String, String> {
        &self.repositories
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

    /// Remembers a target's repository unless it has one, or forgets it. `seen` is the target as the caller knows it.
    pub(super) fn set_repository(&mut self, txn: &mut Txn<'_>, name: &str, seen: &Target, id: Option<&str>) {
        match id {
            _ if !self.is_at(name, seen) => {}
            Some(_) if self.repositories.contains_key(name) => {}
            Some(id) => {
                txn.put(rows::repository(name), &RepositoryRow(id.into()));
                self.repositories.insert(name.into(), id.into());
            }
            None => self.forget_repository(txn, name),
        }
    }

    fn is_at(&self, name: &str, place: &Target) -> bool {
        self.targets.get(name).is_some_and(|target| target.is_same_place(place))
    }

    fn forget_repository(&mut self, txn: &mut Txn<'_>, name: &str) {
        if self.repositories.remove(name).is_some() {
            txn.remove(rows::repository(name));
        }
    }

    /// Defines, replaces or removes a target. It remembers its repository while it stays in its place.
    pub(super) fn set_target(&mut self, txn: &mut Txn<'_>, name: &str, target: Option<&Target>) -> Applied<()> {
        if target.is_none_or(|target| !self.is_at(name, target)) {
            self.forget_repository(txn, name);
        }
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
