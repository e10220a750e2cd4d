//! Shard 0's rows about schedules. The schedules themselves are labels of their volumes. Feature level 2.

use super::{Key, Row};
use holdfast_types::{LogIndex, Timestamp, VolumeId};
use holdfast_wire::repositories::{PlaceId, PlaceMemory, Terms};
use holdfast_wire::scheduler::{Run, Target, Task};
use holdfast_wire::standby::Standby;
use serde::{Deserialize, Serialize};

/// The progress of each volume's tasks.
pub(crate) const PROGRESS: u8 = 0x44;
/// The backup targets.
pub(crate) const TARGET: u8 = 0x45;
/// The standbys. Feature level 3.
pub(crate) const STANDBY: u8 = 0x4d;
/// The tasks of targets. Feature level 3.
pub(crate) const TARGET_TASK: u8 = 0x4e;
/// The repository that each target remembers. Feature level 3.
pub(crate) const REPOSITORY: u8 = 0x4f;
/// The places of backups. Feature level 6.
pub(crate) const PLACE: u8 = 0x84;
/// The terms of each target's next repository. Feature level 6.
pub(crate) const TERMS: u8 = 0x85;

/// The progress of one task of a volume. It stays until the volume is purged. Times are readings of the uptime.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProgressRow {
    /// Rises by one with each change. 0: there is no row.
    pub(crate) revision: u64,
    /// The rules and the target of the last run. `None` while the volume has no such task, or is deleted.
    pub(crate) setting: Option<String>,
    /// When the first run began. All intervals count from it.
    pub(crate) origin_ms: u64,
    /// The number of the last run.
    pub(crate) runs: u64,
    /// The open run, and when the next result is due if it succeeds.
    pub(crate) open: Option<(Run, u64)>,
    /// When the next result is due.
    pub(crate) due_ms: u64,
    /// When the next run begins: then, or after a failure later.
    pub(crate) begin_ms: u64,
    /// The last successful run.
    pub(crate) success: Option<(u64, Timestamp)>,
    /// The runs that have failed since.
    pub(crate) failures: u32,
    pub(crate) error: Option<String>,
}

impl Row for ProgressRow {}

impl Row for Target {}

impl Row for Standby {}

/// The id of the repository that a target's first run found or started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RepositoryRow(pub(crate) String);

impl Row for RepositoryRow {}

impl Row for Terms {}

/// A place of backups, under one of its names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlaceRow {
    /// The command that has recorded its last use.
    pub(crate) used: LogIndex,
    pub(crate) memory: PlaceMemory,
}

impl Row for PlaceRow {}

/// A task of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetTaskRow {
    /// Stands for a volume in its progress and its jobs. No volume has it, and it is never used again.
    pub(crate) id: VolumeId,
    pub(crate) target: String,
    pub(crate) task: Task,
    pub(crate) rules: String,
}

impl Row for TargetTaskRow {}

/// Key of a target's task.
pub(crate) fn target_task(id: VolumeId) -> Vec<u8> {
    Key::of(TARGET_TASK).number(id.0).done()
}

/// Key of a standby.
pub(crate) fn standby(volume: VolumeId) -> Vec<u8> {
    Key::of(STANDBY).number(volume.0).done()
}

/// Key of a task's progress.
pub(crate) fn progress(volume: VolumeId, task: Task) -> Vec<u8> {
    Key::of(PROGRESS).number(volume.0).number(task as u64).done()
}

/// The volume and task in the key of a progress.
pub(crate) fn progress_in(key: &[u8]) -> (VolumeId, Task) {
    (VolumeId(super::number_at(key, 0)), Task::ALL[super::number_at(key, 1) as usize])
}

/// Key of a target.
pub(crate) fn target(name: &str) -> Vec<u8> {
    Key::of(TARGET).name(name.as_bytes()).done()
}

/// Key of a target's repository.
pub(crate) fn repository(name: &str) -> Vec<u8> {
    Key::of(REPOSITORY).name(name.as_bytes()).done()
}

/// Key of a target's terms.
pub(crate) fn terms(name: &str) -> Vec<u8> {
    Key::of(TERMS).name(name.as_bytes()).done()
}

/// Key of a place.
pub(crate) fn place(id: PlaceId) -> Vec<u8> {
    Key::of(PLACE).name(&id.0).done()
}

/// The place in such a key.
pub(crate) fn place_in(key: &[u8]) -> PlaceId {
    PlaceId(key[1..].try_into().expect("the key of a place has its id"))
}
