//! Manifests: what a backup is of, and the roots of its two trees.

use super::names::{BackupId, RunId};
use super::tree::Root;
use holdfast_types::{ClusterId, Timestamp, VolumeId};
use holdfast_wire::namespace::{Labels, Limits};
use holdfast_wire::open::OpenPolicy;
use serde::{Deserialize, Serialize};

/// The snapshot that a backup holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its volume's name.
    pub volume: String,
    /// Its volume's id.
    pub source: VolumeId,
    /// Its family.
    pub family: VolumeId,
    /// Its id.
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

/// A backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Its id.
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
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub backup: Backup,
    /// The run that wrote it.
    pub run: RunId,
    /// The tree of [`super::Record`]s.
    pub records: Root,
    /// The tree of access times, one for each entry. They are apart because reading a volume changes all of them.
    pub atimes: Root,
}
