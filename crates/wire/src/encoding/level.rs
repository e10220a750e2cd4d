//! Levels: one number for each set of messages, Raft commands, rows and storage records.
//!
//! The same numbers have two uses. A build speaks a range of *protocol levels* ([`crate::build::Build`]). A cluster has
//! one replicated *feature level*, and nothing that needs a higher level is proposed or stored.
//! Code asks for a named capability, a [`Feature`]. Only this module knows which level brings which.
//!
//! Invariants:
//! * A cluster's feature level only rises, and only while every server speaks the new level.
//! * At any feature level, servers still answer mounts of every earlier release.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A protocol level or feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Level(pub u32);

impl Level {
    /// Release 0.1.0.
    pub const V1: Self = Self(1);
    /// Release 0.2.0.
    pub const V2: Self = Self(2);
    /// Release 0.3.0.
    pub const V3: Self = Self(3);
    /// Release 0.4.0.
    pub const V4: Self = Self(4);
    /// Release 0.5.0.
    pub const V5: Self = Self(5);
    /// Release 0.6.0.
    pub const V6: Self = Self(6);
    /// The highest level that this build knows.
    pub const NEWEST: Self = Self::V6;

    /// The level for a stored number. The number is 0 until the cluster is formed, which counts as level 1.
    pub fn from_stored(number: u32) -> Self {
        Self(number).max(Self::V1)
    }

    /// Whether a cluster at this level may use `feature`.
    pub fn has(self, feature: Feature) -> bool {
        self >= feature.level()
    }

    /// Checks that a cluster at this level may use `feature`.
    ///
    /// # Errors
    /// [`LevelTooLow`], which names the command that raises the level.
    pub fn require(self, feature: Feature) -> Result<(), LevelTooLow> {
        if self.has(feature) {
            return Ok(());
        }
        let (needed, name) = feature.definition();
        let reason = format!(
            "{name} needs feature level {needed}, and the cluster is at level {self}. Upgrade every server, then run: holdfast admin \
             upgrade finalize"
        );
        Err(LevelTooLow(reason))
    }
}

/// A capability that release 0.1.0 lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    // ---- level 2 ----
    /// Write leases on inodes, and asynchronous directory operations under them.
    WriteLeases,
    /// Holes cost nothing, because the metadata counts the blocks of a file.
    BlockCounts,
    /// Several size commits in one mutation.
    SizeCommitBatches,
    /// A size reservation beyond a lowered limit, for writes that were acknowledged before.
    Overdrafts,
    /// A rename that leaves a whiteout.
    Whiteouts,
    /// A mount goes on under a new session after its old one was ended for silence.
    Resume,
    /// Chunks may have reserved blocks.
    ReservedBlocks,
    /// Any in-sync member serves reads.
    MemberReads,
    /// Several chunk requests in one frame.
    Envelopes,
    /// Further purges join those that are sent to a group.
    PurgeBatches,
    /// Mounts report the quality of their network paths.
    PathReports,
    /// Snapshots, clones and rollbacks.
    Snapshots,
    /// Restoring a volume from a backup.
    VolumeRestores,
    /// Scheduled snapshots and backups.
    Schedules,
    /// Issued credentials, which own their sessions.
    Credentials,
    /// The metadata servers sign certificates.
    ServerSigning,
    /// Deleted volumes can be undeleted.
    RetainedVolumes,
    /// Volumes with their own number of replicas.
    ReplicaCounts,
    /// A group restarts although no in-sync member has returned.
    GroupRecovery,
    /// The cluster's events are in the log.
    RecordedEvents,
    /// Metadata servers report each other's runs, which exposes a rolled-back directory.
    Witnesses,
    /// A change time that a wrong clock has set may go back.
    ClockCorrection,
    /// Each server reports its admission, findings, events and traffic to an administrator.
    ServerReports,

    // ---- level 3 ----
    /// Programs and shared memory keep other hosts out, and any call can wait for that.
    Guards,
    /// A removal fails if its directory has moved.
    ConditionalRemovals,
    /// A mount that resumes commits its buffered changes.
    Replay,
    /// A create or a truncation commits a small file's content with it.
    StagedContent,
    /// A change of the mode that only clears the set-id bits.
    RelativeModes,
    /// A size commit that leaves the modification time alone.
    UntimedSizeCommits,
    /// A size commit that another host's has overtaken still advances the modification time.
    OrderedWriteTimes,
    /// A change of size waits for other sessions' reservations, and is recorded within a block too.
    ExactResizes,
    /// Mounts learn the sizes that other hosts give to their open files.
    GrowthAnnouncements,
    /// Purges visit the chunks that truncations, orphans and former members of a family have left.
    LeftoverPurges,
    /// A metadata restore marks the bytes that storage no longer has.
    LostTails,
    /// A snapshot skips or fences silent mounts.
    SnapshotsPastSilence,
    /// Schedules name times of day.
    TimesOfDay,
    /// A backup target remembers its repository.
    TargetRepositories,
    /// Backup targets have schedules of their own.
    TargetTasks,
    /// Volumes that follow the backups of another.
    Standbys,
    /// Storage nodes keep committed positions of the metadata logs, and vouch for a restarted server.
    Watermarks,
    /// A late duplicate of its creation does not revive a revoked credential.
    FinalRevocations,
    /// Storage nodes record the blocks that no member can supply.
    LostBlocks,
    /// A former member offers its blocks to the primary before it discards them.
    Salvage,
    /// Storage nodes report the members that answer no probe.
    UnresponsiveReports,
    /// Heartbeats name the volumes whose fences are open.
    OpenFences,
    /// Heartbeats carry the round-trip times to other nodes.
    PathTimes,
    /// A listing of chunks gives the number of the last operation on each.
    NumberedChunks,
    /// Storage nodes list their families and chunks for a metadata restore.
    Inventories,
    /// Metadata servers remember how each server was started.
    Launches,
    /// Several small reads from one node in one frame.
    ReadEnvelopes,
    /// Groups get homes again if a metadata restore has brought a volume back into them.
    Refills,
    /// Disks and volumes belong to pools.
    Pools,
    /// Hosts that change one directory or append to one file take turns at its write lease.
    Turns,
    /// Storage nodes copy between the files of a volume.
    Copies,
    /// Limits on a volume's bytes, requests and namespace changes per second.
    RateLimits,
    /// More than one shard holds volumes.
    Shards,
    /// Members tell their primaries which volumes use their disks.
    DiskUse,
    /// Storage nodes count what a volume stores, and stop one that is far above its limit.
    Audits,
    /// Volumes move to another pool, number of replicas or shard.
    Moves,

    // ---- level 4 ----
    /// A host that only reads a file may lock all of it shared, although another uses it as shared memory.
    ReaderLocks,
    /// Hard links, and changes of extended attributes and ACLs, as asynchronous operations.
    AsyncLinksAndXattrs,
    /// A mount with a valid lease gets answers without ReadIndex, and confirms all views with one request for the map.
    LeasedQueries,
    /// A move keeps the old volume and its snapshots for a metadata restore, and records the volume's former place.
    RetiredVolumes,
    /// A mover or a follower does nothing outside its attempt, even where its move or standby has ended.
    StrictAttempts,
    /// Data that an operator gives up reads as an error.
    GivenUpBlocks,
    /// A metadata shard without volumes can be removed.
    AbandonedShards,
    /// A promotion, a replacement and a loss of data start a branch of a volume's history.
    Branches,
    /// The metadata service keeps the hosts of `holdfast host`, and each has its own credential.
    Hosts,
    /// A mount keeps the pages of unchanged files when its leases end.
    Revalidation,
    /// A mount resumes beside hosts that have not replaced it, and its open files are kept for it.
    Footprints,
    /// One request overwrites several ranges of a chunk.
    Patches,
    /// A writer gets a turn at a whole file that other hosts have open and do not read.
    TurnsBesideReaders,
    /// The leader recovers the first length of a delegated file, and a close carries the size commit.
    SizedCloses,
    /// A clone or a rollback recounts the files with block maps, if its snapshot was taken while a recount was queued.
    InheritedRecounts,

    // ---- level 5 ----
    /// A mount changes a file that another holds only once that one has answered, or is fenced.
    Takings,
    /// The cluster records the new address of any metadata server.
    MovedServers,
    /// A silent mount is fenced for good once another host changes anything.
    StrictFences,
    /// A file keeps what it has grown by in a group that is compared after a metadata restore.
    LateComparisons,
    /// The files that a metadata restore has marked are indexed, and count against the cluster's health.
    LostFileIndex,
    /// Storage nodes say what an ended session has overwritten.
    TrackedOverwrites,
    /// A backup does not count as a mount of a moving volume.
    MovesBesideBackups,
    /// Given-up blocks can be taken back from a disk that has returned.
    TakingBack,
    /// Every storage node sends its heartbeats to all voters, so a follower may count their silence.
    OverheardHeartbeats,
    /// A mount ends the session that a dead mount on its host has left.
    Predecessors,
    /// A file can have its own wait without its own rule, and the leader gives a WAL index its policy.
    GuardWaits,
    /// A mount says when it starts a read again, so the leader need not guess which readers a turn would starve.
    Rereads,
    /// A mount shows the snapshots of its volume in `.snapshots`.
    Browsing,
    /// The leader tells subscribed mounts what has changed in their volume.
    ChangeFeeds,
    /// Snapshots of several volumes at one instant.
    GroupSnapshots,
    /// Servers report how their directories are encrypted, and rotate their disk keys.
    DiskKeys,
    /// Storage nodes validate what a mount has in its disk cache.
    DiskCaches,

    // ---- level 6 ----
    /// The cluster remembers each place of backups, and the terms on which a target starts a repository.
    BackupPlaces,
    /// Storage nodes give a restore the copies of the metadata that are on their disks.
    MetadataCopies,
    /// Shard 0 records the certified keys, and the signing key is replaced when a host that knows it departs.
    RetiredKeys,
    /// Storage nodes keep the revocations, for a metadata restore.
    KeptRevocations,
    /// A disk's reserve takes only acknowledged writes, and members tell their primaries whether it still does.
    MemberReserves,
    /// An encrypted cluster has a key pair, with which mounts encrypt their quarantines.
    SealingKeys,
    /// The metadata servers and the storage disks each record how far the other side has come.
    Timelines,
    /// A chunk records the length to which a truncation has cut it.
    CutMarks,
    /// The holder of a delegation may exceed a limit that it did not know of, as the holder of a write lease may.
    DelegatedOverdrafts,
    /// The tokens by which `flock` on a directory excludes other hosts.
    DirectoryLocks,
    /// An entry records the mount that has made it exclusively, and another host that replaces it fences that mount.
    HeldNames,
    /// The rename of a directory takes the held files below it.
    DirectoryTakings,
    /// The leader withholds the volume lease for an absent mount, and records a rollback that keeps one out.
    SparedVolumes,
    /// A subscriber names the inodes that concern it, and compares its directories after a gap.
    DefaultNotify,
    /// A mount that has a shared file open for writing changes it, and has pages of it, only during its turn.
    FileTurns,
}

impl Feature {
    /// The lowest level that has it.
    pub fn level(self) -> Level {
        self.definition().0
    }

    /// Its level, and its name in an error. `apply` depends on the level, so that of a released feature never changes.
    fn definition(self) -> (Level, &'static str) {
        match self {
            Self::WriteLeases => (Level::V2, "a write lease"),
            Self::BlockCounts => (Level::V2, "counting the blocks of a file"),
            Self::SizeCommitBatches => (Level::V2, "a batch of size commits"),
            Self::Overdrafts => (Level::V2, "a reservation beyond a limit"),
            Self::Whiteouts => (Level::V2, "RENAME_WHITEOUT"),
            Self::Resume => (Level::V2, "resuming a mount"),
            Self::ReservedBlocks => (Level::V2, "reserving blocks"),
            Self::MemberReads => (Level::V2, "reading from any member"),
            Self::Envelopes => (Level::V2, "an envelope"),
            Self::PurgeBatches => (Level::V2, "a batch of purges"),
            Self::PathReports => (Level::V2, "a report of paths"),
            Self::Snapshots => (Level::V2, "a snapshot"),
            Self::VolumeRestores => (Level::V2, "a restore"),
            Self::Schedules => (Level::V2, "a schedule"),
            Self::Credentials => (Level::V2, "managing credentials"),
            Self::ServerSigning => (Level::V2, "signing on the metadata servers"),
            Self::RetainedVolumes => (Level::V2, "keeping deleted volumes"),
            Self::ReplicaCounts => (Level::V2, "a volume with its own number of replicas"),
            Self::GroupRecovery => (Level::V2, "restarting a group from a disk that is not in sync"),
            Self::RecordedEvents => (Level::V2, "recording events"),
            Self::Witnesses => (Level::V2, "a report of runs"),
            Self::ClockCorrection => (Level::V2, "correcting a change time"),
            Self::ServerReports => (Level::V2, "a server's report"),
            Self::Guards => (Level::V3, "guarding an open file"),
            Self::ConditionalRemovals => (Level::V3, "a conditional removal"),
            Self::Replay => (Level::V3, "replaying buffered changes"),
            Self::StagedContent => (Level::V3, "staging a file's content"),
            Self::RelativeModes => (Level::V3, "a relative change of the mode"),
            Self::UntimedSizeCommits => (Level::V3, "a size commit without a time"),
            Self::OrderedWriteTimes => (Level::V3, "ordering the times of writes"),
            Self::ExactResizes => (Level::V3, "recording every change of size"),
            Self::GrowthAnnouncements => (Level::V3, "announcing file sizes"),
            Self::LeftoverPurges => (Level::V3, "purging leftover chunks"),
            Self::LostTails => (Level::V3, "marking lost bytes"),
            Self::SnapshotsPastSilence => (Level::V3, "a snapshot with a silent mount"),
            Self::TimesOfDay => (Level::V3, "a schedule with a time of day"),
            Self::TargetRepositories => (Level::V3, "remembering a target's repository"),
            Self::TargetTasks => (Level::V3, "a schedule of verifications or metadata backups"),
            Self::Standbys => (Level::V3, "a standby"),
            Self::Watermarks => (Level::V3, "a watermark"),
            Self::FinalRevocations => (Level::V3, "refusing a spent nonce"),
            Self::LostBlocks => (Level::V3, "recording lost blocks"),
            Self::Salvage => (Level::V3, "salvaging a former member's blocks"),
            Self::UnresponsiveReports => (Level::V3, "a report of an unresponsive member"),
            Self::OpenFences => (Level::V3, "a report of open fences"),
            Self::PathTimes => (Level::V3, "a report of round-trip times"),
            Self::NumberedChunks => (Level::V3, "a listing of numbered chunks"),
            Self::Inventories => (Level::V3, "an inventory of stored data"),
            Self::ReadEnvelopes => (Level::V3, "an envelope of reads"),
            Self::Refills => (Level::V3, "refilling a set of groups"),
            Self::Pools => (Level::V3, "a storage pool"),
            Self::Turns => (Level::V3, "taking turns at a lease"),
            Self::Copies => (Level::V3, "a copy on the storage nodes"),
            Self::RateLimits => (Level::V3, "a rate limit"),
            Self::Shards => (Level::V3, "a further metadata shard"),
            Self::DiskUse => (Level::V3, "a report of a disk's use"),
            Self::Audits => (Level::V3, "an audit of a volume's space"),
            Self::Moves => (Level::V3, "moving a volume"),
            Self::ReaderLocks => (Level::V4, "a reader's lock beside shared memory"),
            Self::AsyncLinksAndXattrs => (Level::V4, "an asynchronous link or extended attribute"),
            Self::LeasedQueries => (Level::V4, "a query under a lease"),
            Self::RetiredVolumes => (Level::V4, "keeping a moved volume's old snapshots"),
            Self::StrictAttempts => (Level::V4, "refusing a former mover or follower"),
            Self::Launches => (Level::V3, "a report of launches"),
            Self::GivenUpBlocks => (Level::V4, "marking given-up data"),
            Self::AbandonedShards => (Level::V4, "abandoning a metadata shard"),
            Self::Branches => (Level::V4, "a branch of a volume's history"),
            Self::Hosts => (Level::V4, "the list of hosts"),
            Self::Revalidation => (Level::V4, "revalidating cached files"),
            Self::Footprints => (Level::V4, "resuming beside other writers"),
            Self::Patches => (Level::V4, "a write of several ranges"),
            Self::TurnsBesideReaders => (Level::V4, "a turn beside readers"),
            Self::SizedCloses => (Level::V4, "a close with a size commit"),
            Self::InheritedRecounts => (Level::V4, "recounting the files of a clone"),
            Self::Takings => (Level::V5, "taking a file from its holders"),
            Self::MovedServers => (Level::V5, "recording a metadata server's new address"),
            Self::StrictFences => (Level::V5, "the mount option strict_fence"),
            Self::LateComparisons => (Level::V5, "adopting bytes after a restore"),
            Self::LostFileIndex => (Level::V5, "the index of lost files"),
            Self::OverheardHeartbeats => (Level::V5, "counting silence before an election"),
            Self::Predecessors => (Level::V5, "replacing a dead mount at once"),
            Self::Browsing => (Level::V5, "browsing snapshots"),
            Self::ChangeFeeds => (Level::V5, "the mount option notify"),
            Self::GroupSnapshots => (Level::V5, "a group snapshot"),
            Self::DiskKeys => (Level::V5, "encryption at rest"),
            Self::DiskCaches => (Level::V5, "the mount option disk_cache"),
            Self::TakingBack => (Level::V5, "salvaging given-up data"),
            Self::TrackedOverwrites => (Level::V5, "tracking overwrites"),
            Self::MovesBesideBackups => (Level::V5, "finishing a move beside a backup"),
            Self::GuardWaits => (Level::V5, "an open wait without a rule"),
            Self::Rereads => (Level::V5, "a turn beside active readers"),
            Self::BackupPlaces => (Level::V6, "remembering the terms and places of backups"),
            Self::MetadataCopies => (Level::V6, "a restore from the data disks"),
            Self::RetiredKeys => (Level::V6, "retiring a signing key"),
            Self::KeptRevocations => (Level::V6, "keeping revocations for a restore"),
            Self::MemberReserves => (Level::V6, "a report of a disk's reserve"),
            Self::SealingKeys => (Level::V6, "an encrypted quarantine"),
            Self::Timelines => (Level::V6, "recording the cluster's progress"),
            Self::CutMarks => (Level::V6, "recording where a chunk was cut"),
            Self::DelegatedOverdrafts => (Level::V6, "a reservation beyond a limit under a delegation"),
            Self::DirectoryLocks => (Level::V6, "a lock on a directory"),
            Self::HeldNames => (Level::V6, "holding a name"),
            Self::DirectoryTakings => (Level::V6, "taking the files below a directory"),
            Self::SparedVolumes => (Level::V6, "withholding the volume lease"),
            Self::DefaultNotify => (Level::V6, "events of other hosts by default"),
            Self::FileTurns => (Level::V6, "a turn at a file that several hosts write"),
        }
    }
}

/// A feature needs a higher level than the cluster has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LevelTooLow(String);

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_above_the_level_names_the_remedy() {
        assert_eq!(Level::V2.require(Feature::Snapshots), Ok(()));
        let error = Level::from_stored(0).require(Feature::Snapshots).unwrap_err().to_string();
        assert!(error.contains("a snapshot needs feature level 2, and the cluster is at level 1"), "{error}");
        assert!(error.ends_with("holdfast admin upgrade finalize"), "{error}");
    }
}
