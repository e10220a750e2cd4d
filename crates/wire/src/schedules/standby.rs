//! Standbys: volumes that follow the backups of another volume. Shard 0 answers these requests. Feature level 3.
//!
//! ```text
//! volume ──Follow──▶ standby ──Stop──▶ stopped ──Promote──▶ volume
//!                     │   ▲
//!                 Begin   Reach          one *attempt* of the follower, which is a scheduled task
//!                     ▼   │
//!                    applying
//! ```
//! A *point* is a snapshot that equals a backup. The volume itself may be anywhere between two points, so only the
//! follower mounts it: a read-only mount gets the last point, and a promotion rolls back to it.

use crate::open::OpenPolicy;
use crate::schedule::{Rules, check_target_name};
use crate::snapshot::Snapshot;
use crate::volume::Limits;
use holdfast_types::limits::NAME_BYTES_MAX;
use holdfast_types::{ClusterId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// The label of the follower's snapshots. Its value is the [`Standby::attempt`].
pub const ATTEMPT_LABEL: &str = "holdfast.io/standby-turn";
/// The label by which the operator lets a standby leave its point for another branch. Its value is the
/// [`Point::attempt`].
pub const RELEASED_LABEL: &str = "holdfast.io/standby-released";
/// The instance of the follower's sessions that write. Their generation is the [`Standby::attempt`].
pub const FOLLOWER_INSTANCE: &str = ".follower";

/// The attempt in which the follower took a snapshot, if it did.
pub fn attempt_of(snapshot: &Snapshot) -> Option<u64> {
    snapshot.labels.get(ATTEMPT_LABEL)?.parse().ok()
}

/// What an operator chooses for a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Following {
    /// The name of the backup target.
    pub target: String,
    /// The volume whose backups it follows: a name, or a volume's id in the repository.
    pub source: String,
    /// The time between two looks for a new backup.
    pub every_seconds: u64,
    /// A greater lag is a finding.
    pub lag_seconds_max: u64,
}

impl Following {
    /// The rules of the follower's task.
    ///
    /// # Errors
    /// If the interval is out of range.
    pub fn rules(&self) -> Result<Rules, String> {
        let invalid = |_| "a standby looks for new backups at an interval from 1s to 366d".to_owned();
        format!("{}s=1", self.every_seconds).parse().map_err(invalid)
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// A message that states the rule.
    pub fn check(&self) -> Result<(), String> {
        if self.source.is_empty() || self.source.len() > NAME_BYTES_MAX {
            return Err(format!("the name of a standby's source has 1 to {NAME_BYTES_MAX} bytes"));
        }
        self.rules().and(check_target_name(&self.target))
    }
}

/// A backup that a standby holds in full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// The attempt that reached it.
    pub attempt: u64,
    /// The snapshot that equals the backup.
    pub snapshot: VolumeId,
    /// The id and the full name of a snapshot that also has the follower's inventory of it.
    pub inventory: (VolumeId, String),
    pub backup: u64,
    /// The volume that was backed up.
    pub source: (ClusterId, VolumeId),
    /// The id of the snapshot that was backed up. Later ones of its branch have greater ids.
    pub order: VolumeId,
    /// When that was taken, by its cluster's wall clock.
    pub taken: Timestamp,
    /// That volume's limits and open policy, which apply from the promotion on.
    pub settings: (Limits, OpenPolicy),
}

impl Point {
    /// Whether an operator has given up data in the standby's groups since it was reached. Feature level 4.
    pub fn may_lack_data(&self) -> bool {
        self.inventory.0 == VolumeId(0)
    }

    /// The point after data was given up. It has no inventory, so the next attempt reads every file.
    #[must_use]
    pub fn after_data_loss(self) -> Self {
        Self { inventory: (VolumeId(0), self.inventory.1), ..self }
    }
}

/// The state of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// Its settings.
    pub following: Following,
    /// Tells it from the standbys that the same volume was before.
    pub number: u64,
    /// When it became a standby.
    pub since: Timestamp,
    /// The follower's latest attempt. Later ones have greater numbers. While it is 0, the volume has its own contents.
    pub attempt: u64,
    /// That attempt has not reached its point.
    pub is_applying: bool,
    /// The follower may do nothing more.
    pub is_stopped: bool,
    /// The last point. A metadata restore can bring back one whose snapshot is gone.
    pub point: Option<Point>,
}

impl Standby {
    /// The name of the snapshot that keeps the volume's own contents.
    pub fn kept_name(&self) -> String {
        format!("before-standby-{}", self.number)
    }

    /// Whether a snapshot of this attempt is its point, or may become it.
    pub fn needs(&self, attempt: u64) -> bool {
        attempt == self.attempt || self.point.as_ref().is_some_and(|point| point.attempt == attempt)
    }
}

/// A change of a standby. Each is safe to repeat, and is also its command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyChange {
    /// Makes an unmounted volume a standby, or changes a standby's settings and lets it go on. Answer: `Done`.
    Follow {
        /// The version of the volume's labels. A promotion raises it, so a late duplicate does nothing.
        labels_version: u64,
        /// The settings.
        following: Following,
    },
    /// Stops the follower and fences its sessions. Refused without a point. Answer: `Fenced`.
    Stop {
        /// The [`Standby::number`].
        number: u64,
    },
    /// Rolls a stopped standby back to its point, and makes it an ordinary volume. Answer: `Promoted`.
    Promote {
        /// The [`Standby::number`].
        number: u64,
    },
    /// Fences the sessions of earlier attempts. Sent by the scheduler. Answer: `Fenced`.
    Fence,
    /// Begins an attempt, or is refused as `Busy` until those are fenced. Sent by the scheduler. Answer: `Attempt`.
    Begin {
        /// The [`Standby::number`].
        number: u64,
    },
    /// Ends the current attempt with a new point. Sent by the scheduler. Answer: `Done`.
    Reach(Point),
    /// Makes a standby an ordinary volume with the contents that it has. Refused once an attempt has begun. Answer:
    /// `Done`.
    Cancel {
        /// The [`Standby::number`].
        number: u64,
    },
}

impl StandbyChange {
    /// Whether only the scheduler may send it.
    pub fn is_schedulers(&self) -> bool {
        matches!(self, Self::Fence | Self::Begin { .. } | Self::Reach(_))
    }

    /// Whether its answer waits until the storage nodes refuse the fenced sessions.
    pub fn fences(&self) -> bool {
        matches!(self, Self::Stop { .. } | Self::Fence)
    }
}

/// An attempt that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub number: u64,
    /// The point that the volume now equals, if it is known to equal one.
    pub base: Option<Point>,
}
