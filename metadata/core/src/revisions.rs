//! The changes that earlier releases have made to the rules of `apply`.
//!
//! After a power cut, each server replays its log from its own index. A command must then have the effect that it had
//! when it was acknowledged, so `apply` keeps the rules of every feature level. The [gate](crate::gate) keeps all other
//! code from meeting a level below [`Level::LOWEST`].
//!
//! Invariants:
//! * Only `apply` and its checker name a [`Revision`]. `tests/tidy.rs` lists their files.
//! * The level of a revision never changes.

use holdfast_wire::level::Level;
use holdfast_wire::outside_writer::OutsideWriter;

/// A change of the rules, which holds for the commands that are applied at its level or above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Revision {
    /// Write leases on inodes, and asynchronous directory operations under them.
    WriteLeases,
    /// Holes cost nothing, because the metadata counts the blocks of a file.
    BlockCounts,
    /// A size reservation beyond a lowered limit, for writes that were acknowledged before.
    Overdrafts,
    /// A mount goes on under a new session after its old one was ended for silence.
    Resume,
    /// Deleted volumes can be undeleted.
    RetainedVolumes,
    /// A group restarts although no in-sync member has returned.
    GroupRecovery,
    /// A change time that a wrong clock has set may go back.
    ClockCorrection,
    /// Programs and shared memory keep other hosts out, and any call can wait for that.
    Guards,
    /// A mount that resumes commits its buffered changes.
    Replay,
    /// A create or a truncation commits a small file's content with it.
    StagedContent,
    /// A size commit that another host's has overtaken still advances the modification time.
    OrderedWriteTimes,
    /// A change of size waits for other sessions' reservations, and is recorded within a block too.
    ExactResizes,
    /// Purges visit the chunks that truncations, orphans and former members of a family have left.
    LeftoverPurges,
    /// A late duplicate of its creation does not revive a revoked credential.
    FinalRevocations,
    /// Disks and volumes belong to pools.
    Pools,
    /// Storage nodes count what a volume stores, and stop one that is far above its limit.
    Audits,
    /// Volumes move to another pool, number of replicas or shard.
    Moves,
    /// A host that only reads a file may lock all of it shared, although another uses it as shared memory.
    ReaderLocks,
    /// Hard links, and changes of extended attributes and ACLs, as asynchronous operations.
    AsyncLinksAndXattrs,
    /// A move keeps the old volume and its snapshots for a metadata restore, and records the volume's former place.
    RetiredVolumes,
    /// A mover or a follower does nothing outside its attempt, even where its move or standby has ended.
    StrictAttempts,
    /// A metadata shard without volumes can be removed.
    AbandonedShards,
    /// A promotion, a replacement and a loss of data start a branch of a volume's history.
    Branches,
    /// A mount keeps the pages of unchanged files when its leases end.
    Revalidation,
    /// A mount resumes beside hosts that have not replaced it, and its open files are kept for it.
    Footprints,
    /// A writer gets a turn at a whole file that other hosts have open and do not read.
    TurnsBesideReaders,
    /// The leader recovers the first length of a delegated file, and a close carries the size commit.
    SizedCloses,
    /// A clone or a rollback recounts the files with block maps, if its snapshot was taken while a recount was queued.
    InheritedRecounts,
    /// A mount changes a file that another holds only once that one has answered, or is fenced.
    Takings,
    /// The files that a metadata restore has marked are indexed, and count against the cluster's health.
    LostFileIndex,
    /// A mount shows the snapshots of its volume in `.snapshots`.
    Browsing,
    /// Storage nodes say what an ended session has overwritten.
    TrackedOverwrites,
    /// A backup does not count as a mount of a moving volume.
    MovesBesideBackups,
    /// A file can have its own wait without its own rule, and the leader gives a WAL index its policy.
    GuardWaits,
}

impl Revision {
    /// The one from which an ended attempt leaves nothing behind: no late snapshot, and no session that may resume.
    pub(crate) fn confining(writer: OutsideWriter) -> Self {
        match writer {
            OutsideWriter::Follower => Self::StrictAttempts,
            OutsideWriter::Mover => Self::Moves,
        }
    }

    pub(crate) fn holds_at(self, level: Level) -> bool {
        let since = match self {
            Self::WriteLeases
            | Self::BlockCounts
            | Self::Overdrafts
            | Self::Resume
            | Self::RetainedVolumes
            | Self::GroupRecovery
            | Self::ClockCorrection => 2,
            Self::Guards
            | Self::Replay
            | Self::StagedContent
            | Self::OrderedWriteTimes
            | Self::ExactResizes
            | Self::LeftoverPurges
            | Self::FinalRevocations
            | Self::Pools
            | Self::Audits
            | Self::Moves => 3,
            Self::ReaderLocks
            | Self::AsyncLinksAndXattrs
            | Self::RetiredVolumes
            | Self::StrictAttempts
            | Self::AbandonedShards
            | Self::Branches
            | Self::Revalidation
            | Self::Footprints
            | Self::TurnsBesideReaders
            | Self::SizedCloses
            | Self::InheritedRecounts => 4,
            Self::Takings
            | Self::LostFileIndex
            | Self::Browsing
            | Self::TrackedOverwrites
            | Self::MovesBesideBackups
            | Self::GuardWaits => 5,
        };
        level >= Level(since)
    }
}
