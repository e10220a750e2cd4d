//! What a restore reports.

use holdfast_types::{GroupId, NodeId, ShardId, VolumeId};
use holdfast_wire::level::Level;
use std::collections::BTreeSet;

/// The result of a restore, for the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The storage node with the newest map, if that was newer than the backup.
    pub learned_from: Option<NodeId>,
    /// The total number of groups.
    pub groups: usize,
    /// Groups whose views changed in an unknown way. Each restarts from one replica, and the others resync from it.
    pub compared: Vec<GroupId>,
    /// Of those, the groups whose replica may be incomplete.
    pub unknown: Vec<GroupId>,
    /// The number of sessions ended.
    pub sessions: u64,
    /// The number of deleted volumes that can be undeleted.
    pub deleted: u64,
    /// The volumes and snapshots that were purged or deleted after the backup, and stay gone.
    pub gone: Vec<String>,
    /// The volumes that were rolled back after the backup, and stay so.
    pub rolled_back: Vec<String>,
    /// The backup has snapshots, and no storage node could say which of them still exist.
    pub are_snapshots_unverified: bool,
    /// Whether the files were compared with the stored chunks.
    pub are_files_compared: bool,
    /// The groups that could not be listed. Each is compared before it serves.
    pub uncompared: BTreeSet<GroupId>,
    /// The volumes with files in such groups.
    pub volumes_uncompared: BTreeSet<VolumeId>,
    /// The files that lack bytes.
    pub files_lost: u64,
    /// The volumes that have such files or trimmed ones or ones whose newer content is dropped, or that were rolled back since the backup.
    pub volumes_with_losses: BTreeSet<VolumeId>,
    /// The files that have grown since the backup.
    pub files_extended: u64,
    /// The files with chunks that the backup does not know, and that the restored service will remove.
    pub files_dropped: u64,
    /// The level to which the restore has raised the cluster, if the backup is of a lower one than this release serves.
    pub raised_to: Option<Level>,
    /// The credentials that were revoked or have expired after the backup, and stay so.
    pub revoked: Vec<String>,
    /// The hosts that have departed after the backup, and stay out.
    pub hosts_removed: Vec<u64>,
    /// No storage node could say which those are.
    pub are_revocations_unknown: bool,
    /// The shards without volumes that have got no server.
    pub shards_dropped: Vec<ShardId>,
}
