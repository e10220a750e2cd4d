//! Manifests: what a backup is of, and the roots of its two trees.

use super::names::{BackupId, RunId};
use super::tree::Root;
use holdfast_types::{ClusterId, Timestamp, VolumeId};
use holdfast_wire::branches::{Branch, BranchKey, Cause, Moment, Position};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::{Labels, Limits};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The label of a partial backup. Its value is the number of files that could not be read in full.
const PARTIAL_LABEL: &str = "holdfast.io/partial";
/// The label with a backup's [`Branch`], or 0 for the first. Releases before 0.4.0 do not set it.
pub const BRANCH_LABEL: &str = "holdfast.io/branch";
/// The label of a backup of an old snapshot, whose branch the volume had already left. Its value is the
/// [`Cause`] of a later branch, preferably a loss of data.
pub const PAST_LABEL: &str = "holdfast.io/past-branch";

/// What tells a volume from all others. Its name does not: that may be reused, changed, or taken in another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumeKey {
    pub cluster: ClusterId,
    /// Its id there.
    pub id: VolumeId,
}

/// The first eight digits of the cluster's id, and the volume's id: `3fa9c2d1/17`. No volume's name contains a slash.
impl fmt::Display for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}/{}", self.cluster.0 >> 96, self.id.0)
    }
}

/// The snapshot that a backup holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub cluster: ClusterId,
    /// Its volume's name.
    pub volume: String,
    /// Its volume's id before any move.
    pub source: VolumeId,
    pub family: VolumeId,
    /// Its id before any move.
    pub snapshot: VolumeId,
    /// Its name, unless it was temporary.
    pub name: Option<String>,
    /// When it was taken, by the cluster's wall clock.
    pub taken: Timestamp,
    /// What its files count against a volume's limit.
    pub bytes: u64,
    /// The volume's limits.
    pub limits: Limits,
    /// The volume's open policy.
    pub open: OpenPolicy,
}

impl Origin {
    /// Greater for a later snapshot of the same branch, in any shard.
    pub fn order(&self) -> VolumeId {
        self.snapshot.serial()
    }

    /// Its state, if it is on the branch with this id.
    pub(crate) fn position(&self, branch: u64) -> Position {
        let moment = Moment { serial: self.order(), time: self.taken };
        Position { branch: BranchKey::new(self.cluster, self.source, branch), moment }
    }

    pub fn key(&self) -> VolumeKey {
        VolumeKey { cluster: self.cluster, id: self.source }
    }
}

/// A backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub id: BackupId,
    /// Greater than that of each backup that was listed when this one began. No clock affects it.
    pub sequence: u64,
    /// What it holds.
    pub origin: Origin,
    /// Set by the tool that made it.
    pub labels: Labels,
    /// The bytes of its files without their holes, in whole blocks.
    pub bytes: u64,
    /// Its files, directories and other inodes.
    pub inodes: u64,
    /// In a listing: a prune that has taken it for abandoned may yet delete it. This is not stored.
    #[serde(skip)]
    pub is_unconfirmed: bool,
}

impl Backup {
    /// Whether it lacks data that was damaged in the volume.
    pub fn is_partial(&self) -> bool {
        self.labels.contains_key(PARTIAL_LABEL)
    }

    /// Whether it may take an older backup's place. A snapshot that has been through a loss of data may have zeros.
    pub(crate) fn is_faithful(&self) -> bool {
        !self.is_partial() && !self.has_been_through_loss()
    }

    /// Whether data was given up between its snapshot and itself.
    pub(crate) fn has_been_through_loss(&self) -> bool {
        self.labels.get(PAST_LABEL).is_some_and(|cause| cause.parse() == Ok(Cause::DataLoss))
    }

    /// Whether it records its branch.
    pub fn has_history(&self) -> bool {
        self.labels.contains_key(BRANCH_LABEL)
    }

    /// The branch that it records, unless that is the first.
    pub fn branch(&self) -> Option<Branch> {
        Branch::parse(self.labels.get(BRANCH_LABEL)?)
    }

    /// Whether its volume is known to have been on its branch when it was made.
    pub(crate) fn was_on_current_branch(&self) -> bool {
        self.has_history() && !self.labels.contains_key(PAST_LABEL)
    }

    /// Records how many files could not be read in full.
    pub(crate) fn set_unread(&mut self, files: u64) {
        match files {
            0 => self.labels.remove(PARTIAL_LABEL),
            _ => self.labels.insert(PARTIAL_LABEL.into(), files.to_string()),
        };
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub backup: Backup,
    /// The run that wrote it.
    pub run: RunId,
    /// The tree of [`super::Record`]s.
    pub records: Root,
    /// The tree of access times, one for each entry. They are apart because reading a volume changes all of them.
    /// The [`super::Stamp`]s of large files follow.
    pub atimes: Root,
}
