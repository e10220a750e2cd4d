//! Shard 0's state of schedules: the progress of each volume's tasks, the backup targets and places, and the standbys.
//!
//! Invariant: a progress is replaced only by the one that the leader derived from it.
//!
//! The submodules decide when a task runs, and apply the changes of standbys.

mod places;
pub(super) mod runs;
pub(crate) mod scheduling;
mod standbys;

use crate::error::{Applied, Fail};
use crate::tables::number_at;
use crate::tables::schedule::{self as rows, ProgressRow, RepositoryRow, TargetTaskRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::{LogIndex, VolumeId};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse, Secrecy, TargetState, Terms};
use holdfast_wire::scheduler::{TARGETS_MAX, Target, Task};
use holdfast_wire::standby::Standby;
use places::Places;
use std::collections::BTreeMap;

/// The id of a target's task is the index of the command that set it, with this bit. No volume's id has it.
const TARGET_TASK_BIT: u64 = 1 << 63;

/// The schedules' rows.
#[derive(Debug, Default)]
pub(crate) struct Schedules {
    progress: BTreeMap<(VolumeId, Task), ProgressRow>,
    targets: BTreeMap<String, Target>,
    /// By the name of their target.
    repositories: BTreeMap<String, String>,
    /// Likewise. A target that has none has the default ones.
    terms: BTreeMap<String, Terms>,
    places: Places,
    target_tasks: BTreeMap<VolumeId, TargetTaskRow>,
    /// Those that are deleted too, until they are purged.
    standbys: BTreeMap<VolumeId, Standby>,
}

impl Schedules {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self { places: Places::load(view)?, ..Self::default() };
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
        for pair in view.range(KeyRange::prefix(vec![rows::TERMS])) {
            let (key, value) = pair?;
            all.terms.insert(String::from_utf8_lossy(&key[1..]).into_owned(), decode(&key, &value)?);
        }
        for pair in view.range(KeyRange::prefix(vec![rows::TARGET_TASK])) {
            let (key, value) = pair?;
            let row: TargetTaskRow = decode(&key, &value)?;
            all.target_tasks.insert(row.id, row);
        }
        for pair in view.range(KeyRange::prefix(vec![rows::STANDBY])) {
            let (key, value) = pair?;
            all.standbys.insert(VolumeId(number_at(&key, 0)), decode(&key, &value)?);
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

    pub(crate) fn target_state(&self, name: &str) -> Option<TargetState> {
        Some(TargetState {
            target: self.targets.get(name)?.clone(),
            repository: self.repositories.get(name).cloned(),
            terms: self.terms.get(name).cloned().unwrap_or_default(),
        })
    }

    pub(super) fn place(&self, names: &[PlaceId]) -> PlaceMemory {
        self.places.recall(names)
    }

    pub(crate) fn target_tasks(&self) -> &BTreeMap<VolumeId, TargetTaskRow> {
        &self.target_tasks
    }

    pub(crate) fn standbys(&self) -> &BTreeMap<VolumeId, Standby> {
        &self.standbys
    }

    pub(super) fn put_standby(&mut self, txn: &mut Txn<'_>, volume: VolumeId, standby: Standby) {
        txn.put(rows::standby(volume), &standby);
        self.standbys.insert(volume, standby);
    }

    pub(super) fn remove_standby(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        if self.standbys.remove(&volume).is_some() {
            txn.remove(rows::standby(volume));
        }
    }

    /// Sets or clears a task of a target. The scheduler forgets the progress of a cleared one, as of a purged volume.
    pub(super) fn set_target_task(
        &mut self,
        txn: &mut Txn<'_>,
        index: LogIndex,
        name: &str,
        task: Task,
        rules: Option<&str>,
    ) -> Applied<()> {
        if !self.targets.contains_key(name) {
            let reason = format!("there is no backup target {name:?}; see `holdfast admin schedule target list`");
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        }
        let old = self.target_tasks.values().find(|row| row.target == name && row.task == task).map(|row| row.id);
        let id = old.unwrap_or(VolumeId(TARGET_TASK_BIT | index.0));
        if let Some(rules) = rules {
            let row = TargetTaskRow { id, target: name.into(), task, rules: rules.into() };
            txn.put(rows::target_task(id), &row);
            self.target_tasks.insert(id, row);
        } else if self.target_tasks.remove(&id).is_some() {
            txn.remove(rows::target_task(id));
        }
        Ok(())
    }

    /// Replaces a progress, unless it has changed since the leader read it.
    pub(super) fn advance(&mut self, txn: &mut Txn<'_>, volume: VolumeId, task: Task, row: &ProgressRow) {
        if self.progress.get(&(volume, task)).map_or(0, |old| old.revision) + 1 == row.revision {
            txn.put(rows::progress(volume, task), row);
            self.progress.insert((volume, task), row.clone());
        }
    }

    /// Makes a task's next run due at the uptime `at_ms`. It still waits for the end of an open one.
    pub(super) fn bring_forward(&mut self, txn: &mut Txn<'_>, volume: VolumeId, task: Task, at_ms: u64) {
        let Some(mut row) = self.progress.get(&(volume, task)).cloned() else { return };
        row.revision += 1;
        row.begin_ms = row.begin_ms.min(at_ms);
        row.due_ms = row.due_ms.min(at_ms);
        row.open = row.open.map(|(run, then_ms)| (run, then_ms.min(at_ms)));
        self.advance(txn, volume, task, &row);
    }

    /// Makes a task begin as if it had just been set.
    pub(super) fn restart(&mut self, txn: &mut Txn<'_>, volume: VolumeId, task: Task) {
        let Some(row) = self.progress.get(&(volume, task)) else { return };
        let row = ProgressRow { revision: row.revision + 1, setting: None, open: None, ..row.clone() };
        self.advance(txn, volume, task, &row);
    }

    /// Lets a volume's tasks go on with its copy.
    pub(super) fn hand_over(&mut self, txn: &mut Txn<'_>, volume: VolumeId, copy: VolumeId) {
        for task in Task::ALL {
            if let Some(row) = self.progress.get(&(volume, task)).cloned() {
                txn.put(rows::progress(copy, task), &row);
                self.progress.insert((copy, task), row);
            }
        }
        self.forget(txn, volume);
    }

    /// Drops the rows of a purged volume.
    pub(super) fn forget(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        for task in Task::ALL {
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

    /// Records that a repository was opened. That uses up the consents of its target.
    pub(super) fn use_repository(&mut self, txn: &mut Txn<'_>, index: LogIndex, used: &RepositoryUse) {
        self.places.record(txn, index, used);
        let Some((name, seen)) = used.target.as_ref().filter(|(name, seen)| self.is_at(name, seen)) else { return };
        self.set_repository(txn, name, seen, Some(&used.repository));
        let mut terms = self.terms.get(name).cloned().unwrap_or_default().without_consents();
        if used.is_encrypted {
            terms.secrecy = Secrecy::Key;
        }
        self.put_terms(txn, name, terms);
    }

    /// Defines or replaces a target with its terms.
    pub(super) fn define_target(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        target: &Target,
        terms: &Terms,
    ) -> Applied<()> {
        self.set_target(txn, name, Some(target))?;
        if terms.allows_new {
            self.forget_repository(txn, name);
        }
        self.put_terms(txn, name, terms.clone());
        Ok(())
    }

    fn put_terms(&mut self, txn: &mut Txn<'_>, name: &str, terms: Terms) {
        txn.put(rows::terms(name), &terms);
        self.terms.insert(name.into(), terms);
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
        if let Some(row) = self.target_tasks.values().find(|row| row.target == name && target.is_none()) {
            let command = if row.task == Task::Verification { "verify" } else { "metadata" };
            let reason =
                format!("this target has a schedule; clear it first with `holdfast admin schedule {command} none`");
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        }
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
                if self.terms.remove(name).is_some() {
                    txn.remove(rows::terms(name));
                }
            }
        }
        Ok(())
    }
}
