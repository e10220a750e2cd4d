//! Requests about running [`crate::schedule`]s. Shard 0 answers them. Feature level 2.
//!
//! ```text
//! leader of shard 0                                    scheduler: a task in the same process
//!   commits a run when it is due ── Jobs ────────────▶ takes the snapshot or backup, unless the run already has one
//!   commits the outcome ◀────────── Finish ───────────
//! ```
//! A run stays open across elections, and its number identifies its result. So none is skipped and none is repeated.

use crate::level::Feature;
use crate::repositories::{PLACE_NAMES_MAX, PlaceId, PlaceMemory, RepositoryUse, TargetState, Terms};
use crate::run_error::RunError;
use crate::schedule::{Began, Rules, check_target_name};
use crate::snapshot::Snapshot;
use crate::standby::{ATTEMPT_LABEL, Attempt, Point, Standby, StandbyChange};
use crate::volume::Labels;
use holdfast_types::{Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use crate::repositories::Target;

/// The name of the scheduler's credential. It is an administrator's, and each leader replaces it. Users cannot choose such a name.
pub const CREDENTIAL: &str = ".scheduler";
/// The label of a scheduled snapshot or backup. Its value is [`Run::offset_ms`].
pub const SCHEDULED_LABEL: &str = "holdfast.io/scheduled";
/// The label of a scheduled backup, and of the snapshot that it reads while its run is open. Its value is [`Run::number`].
pub const RUN_LABEL: &str = "holdfast.io/run";
/// A further label of a scheduled snapshot or backup. Its value is [`Run::began`], in seconds.
pub const BEGAN_LABEL: &str = "holdfast.io/began";
/// A further label of a metadata backup, because each target has a schedule of its own. Its value is the target's name.
pub const OWNER_LABEL: &str = "holdfast.io/scheduled-by";
/// The most backup targets. All fit in one answer.
pub const TARGETS_MAX: usize = 256;
/// The most backups to one target that are made at once.
pub const BACKUPS_PER_TARGET: usize = 2;
/// The most bytes of a target's URL, and of each of its options.
const TEXT_BYTES_MAX: usize = 1024;
/// The most bytes of a repository's id. So far each has 16 characters.
const REPOSITORY_BYTES_MAX: usize = 64;

/// Whether the scheduler took a snapshot, and will delete it.
pub fn is_scheduled(snapshot: &Snapshot) -> bool {
    [SCHEDULED_LABEL, RUN_LABEL, ATTEMPT_LABEL].iter().any(|label| snapshot.labels.contains_key(*label))
}

/// When the run began whose result has these labels, if it was scheduled. Release 0.2.0 noted only when it was `taken`.
pub fn began(labels: &Labels, taken: Timestamp) -> Option<Began> {
    let seconds = labels.get(BEGAN_LABEL).and_then(|text| text.parse().ok()).unwrap_or(taken.seconds);
    Some((labels.get(SCHEDULED_LABEL)?.parse().ok()?, seconds))
}

/// What a schedule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Task {
    /// Takes snapshots.
    Snapshot,
    /// Makes backups.
    Backup,

    // ---- level 3 ----
    /// Verifies a target's repository.
    Verification,
    /// Makes backups of the cluster's metadata to a target.
    MetadataBackup,
    /// Applies new backups to a standby.
    Follow,
}

impl Task {
    /// All, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Snapshot, Self::Backup, Self::Verification, Self::MetadataBackup, Self::Follow];

    /// Whether it belongs to a target. It then has an id of its own in place of a volume's, and no volume's name.
    pub fn is_targets(self) -> bool {
        matches!(self, Self::Verification | Self::MetadataBackup)
    }
}

/// One attempt at a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Counts the runs of its volume and task.
    pub number: u64,
    /// The cluster's running time between the first run and this one.
    pub offset_ms: u64,
    /// When it began, by the leader's wall clock.
    pub began: Timestamp,
}

/// An open run, and what the scheduler needs for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub volume: VolumeId,
    pub name: String,
    /// What to do.
    pub task: Task,
    pub run: Run,
    /// The task's [`crate::schedule::Rules`].
    pub rules: String,
    /// For a backup: its target's name, and the target if it is defined.
    pub target: Option<(String, Option<Target>)>,
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Its result exists.
    Done,
    /// Its result exists, but older ones could not be removed, for this reason.
    Unpruned(String),
    /// It has no result, for this reason.
    Failed(String),
}

/// The state of one task of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub volume: VolumeId,
    pub name: String,
    pub task: Task,
    /// Its [`crate::schedule::Rules`].
    pub rules: String,
    /// For backups: their target's name.
    pub target: Option<String>,
    /// When the last successful run began, by the wall clock.
    pub last_success: Option<Timestamp>,
    /// The time since then, or since the task was first set.
    pub age_ms: u64,
    /// The time until the next run. `None` while one is open.
    pub next_ms: Option<u64>,
    /// How long ago a result was due, if that is more than a run should take.
    pub overdue_ms: Option<u64>,
    /// The runs that have failed since the last success.
    pub failures: u32,
    /// What went wrong in the last run. Without `failures`, it could only not prune.
    pub error: Option<String>,
}

impl TaskStatus {
    /// Whether the last run found its target without the repository.
    pub fn is_repository_missing(&self) -> bool {
        matches!(self.run_error(), Some(RunError::RepositoryMissing { .. }))
    }

    /// The fields of [`RunError::Held`], if the last run has ended with that.
    pub fn held(&self) -> Option<(&str, &str)> {
        match self.run_error()? {
            RunError::Held { sides, command } => Some((sides, command)),
            RunError::RepositoryMissing { .. } | RunError::Partial { .. } | RunError::Other(_) => None,
        }
    }

    /// Whether the last run has stored a partial backup.
    pub fn is_partial(&self) -> bool {
        matches!(self.run_error(), Some(RunError::Partial { .. }))
    }

    fn run_error(&self) -> Option<RunError<'_>> {
        self.error.as_deref().map(RunError::decode)
    }
}

/// A standby, and how it fares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStatus {
    pub volume: VolumeId,
    pub name: String,
    /// It is deleted, and would be a standby again if it were undeleted.
    pub is_deleted: bool,
    /// Its state.
    pub standby: Standby,
    /// Whether it has a point, and that has its snapshot.
    pub has_point: bool,
    /// The time since the point was taken, or else since it became a standby.
    pub lag_ms: u64,
    /// The follower's task, unless it is stopped or deleted.
    pub task: Option<TaskStatus>,
}

impl StandbyStatus {
    /// The point that a mount or a promotion would get.
    pub fn point(&self) -> Option<&Point> {
        self.standby.point.as_ref().filter(|_| self.has_point)
    }

    /// Why the follower's last run has failed.
    pub fn error(&self) -> Option<&str> {
        self.task.as_ref()?.error.as_deref()
    }

    /// See [`TaskStatus::held`].
    pub fn held(&self) -> Option<(&str, &str)> {
        self.task.as_ref()?.held()
    }

    /// Whether its lag is above its limit, or it has yet to fetch lost data again.
    pub fn is_behind(&self) -> bool {
        self.lag_ms / 1000 > self.standby.following.lag_seconds_max || self.point().is_some_and(Point::may_lack_data)
    }
}

/// A request about schedules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleRequest {
    /// Lists the tasks of the volumes in use, by volume id. Answer: `Tasks`, which is empty only if there are no more.
    List {
        /// Start after this id; 0 for the first page.
        after: VolumeId,
    },
    /// Answer: `Targets`.
    Targets,
    /// Defines or replaces a target, or removes one that no volume names. Idempotent. Answer: `Response::Done`.
    SetTarget {
        name: String,
        /// `None` removes it.
        target: Option<Target>,
    },
    /// Sent by the scheduler. Answer: `Jobs`.
    Jobs,
    /// Closes a run, if it is still open. Sent by the scheduler. Answer: `Response::Done`.
    Finish {
        volume: VolumeId,
        task: Task,
        /// The run's number.
        number: u64,
        /// How it ended.
        outcome: Outcome,
    },
    /// Lists purged volumes that had a schedule. Sent by the scheduler. Answer: `Purged`.
    Purged,
    /// A purged volume has no scheduled snapshot left. Sent by the scheduler. Answer: `Response::Done`.
    Forget { volume: VolumeId },

    // ---- level 3 ----
    /// Answer: `Repositories`.
    Repositories,
    /// Makes a target remember its repository unless it remembers one, or forget it. Answer: `Response::Done`.
    SetRepository {
        /// The target's name.
        name: String,
        /// The target as the sender knows it. If it is somewhere else by now, nothing changes.
        target: Target,
        /// The repository's id. `None` forgets it.
        repository: Option<String>,
    },
    /// Lists the tasks that belong to targets. Answer: `Tasks`.
    TargetTasks,
    /// Sets or clears a task of a target. Idempotent. Answer: `Response::Done`.
    SetTargetTask {
        /// The target's name.
        name: String,
        /// A task that belongs to a target.
        task: Task,
        /// Its [`crate::schedule::Rules`]. `None` clears it.
        rules: Option<String>,
    },
    /// Lists the standbys by volume id. Answer: `Standbys`, which is empty only if there are no more.
    Standbys {
        /// Start after this id; 0 for the first page.
        after: VolumeId,
    },
    ChangeStandby {
        volume: VolumeId,
        /// The change, which states the answer.
        change: StandbyChange,
    },

    // ---- feature level 6 ----
    /// Answer: `TargetStates`.
    TargetStates,
    /// Defines or replaces a target. It forgets its repository if the terms allow a new one. Answer: `Response::Done`.
    DefineTarget {
        name: String,
        /// Its settings.
        target: Target,
        /// The terms of its next repository.
        terms: Terms,
    },
    /// What the cluster remembers under any of a place's names. Answer: `Place`.
    Place(Vec<PlaceId>),
    /// Makes a place remember a repository, and its target too unless that has one. Answer: `Response::Done`.
    UseRepository(RepositoryUse),
}

impl ScheduleRequest {
    /// Whether only the scheduler may send it.
    pub fn is_schedulers(&self) -> bool {
        match self {
            Self::Jobs | Self::Finish { .. } | Self::Purged | Self::Forget { .. } => true,
            Self::SetRepository { repository, .. } => repository.is_some(),
            Self::ChangeStandby { change, .. } => change.is_schedulers(),
            Self::List { .. }
            | Self::Standbys { .. }
            | Self::Targets
            | Self::SetTarget { .. }
            | Self::Repositories
            | Self::TargetTasks
            | Self::SetTargetTask { .. }
            | Self::TargetStates
            | Self::DefineTarget { .. }
            | Self::Place(_)
            | Self::UseRepository(_) => false,
        }
    }

    /// The feature that it needs.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            Self::TargetStates | Self::DefineTarget { .. } | Self::Place(_) | Self::UseRepository(_) => {
                Some(Feature::BackupPlaces)
            }
            _ => None,
        }
    }

    /// Checks the sizes of its texts.
    ///
    /// # Errors
    /// A message that states the rule.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::SetTarget { name, target: Some(target) } | Self::DefineTarget { name, target, .. } => {
                check_target(name, target)
            }
            Self::SetRepository { name, target, repository } => check_texts(repository).and(check_target(name, target)),
            Self::SetTargetTask { task, .. } if !task.is_targets() => Err(format!("a target takes no {task}s")),
            Self::SetTargetTask { rules: Some(rules), .. } if rules.len() > TEXT_BYTES_MAX => {
                Err(format!("the rules may have at most {TEXT_BYTES_MAX} bytes"))
            }
            Self::SetTargetTask { rules: Some(rules), .. } => rules.parse::<Rules>().map(drop),
            Self::ChangeStandby { change: StandbyChange::Follow { following, .. }, .. } => following.check(),
            Self::Place(places) | Self::UseRepository(RepositoryUse { places, .. })
                if places.len() > PLACE_NAMES_MAX =>
            {
                Err(format!("a place has at most {PLACE_NAMES_MAX} names"))
            }
            Self::UseRepository(used) if used.repository.len() > REPOSITORY_BYTES_MAX => {
                Err(format!("a repository's id has at most {REPOSITORY_BYTES_MAX} bytes"))
            }
            Self::UseRepository(RepositoryUse { target: Some((name, target)), .. }) => check_target(name, target),
            _ => Ok(()),
        }
    }
}

fn check_target(name: &str, Target { url, key_file, endpoint, region, .. }: &Target) -> Result<(), String> {
    check_texts([key_file, endpoint, region].into_iter().flatten().chain([url])).and(check_target_name(name))
}

fn check_texts<'a>(texts: impl IntoIterator<Item = &'a String>) -> Result<(), String> {
    if texts.into_iter().any(|text| text.is_empty() || text.len() > TEXT_BYTES_MAX) {
        return Err(format!("a backup target's URL and options have 1 to {TEXT_BYTES_MAX} bytes each"));
    }
    Ok(())
}

/// The answer to a [`ScheduleRequest`] that has a result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleAnswer {
    Tasks(Vec<TaskStatus>),
    /// All targets, by name.
    Targets(BTreeMap<String, Target>),
    /// The open runs of each task that have waited longest.
    Jobs(Vec<Job>),
    Purged(Vec<VolumeId>),
    /// The id of the repository that each target remembers, by the target's name. Level 3.
    Repositories(BTreeMap<String, String>),
    /// Standbys. Level 3.
    Standbys(Vec<StandbyStatus>),
    /// A follower's new attempt. Level 3.
    Attempt(Attempt),
    /// The point at which a standby was promoted. `None` if an earlier request has promoted it. Level 3.
    Promoted(Option<Point>),

    // ---- feature level 6 ----
    /// All targets, by name.
    TargetStates(BTreeMap<String, TargetState>),
    /// A place of backups.
    Place(PlaceMemory),
}
