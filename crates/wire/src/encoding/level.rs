//! Levels: one number for each set of messages, Raft commands, rows and storage records.
//!
//! The same numbers have two uses. A build speaks a range of *protocol levels* ([`crate::build::Build`]). A cluster has
//! one replicated *feature level*, and nothing that needs a higher level is proposed or stored.
//! A build serves two levels: that of the previous release, [`Level::LOWEST`], and its own. Code asks for what the
//! newer one adds by name, as a [`Feature`].
//!
//! Invariants:
//! * A cluster's feature level only rises, and only while every server speaks the new level.
//! * At either level, servers answer mounts of the previous release.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A protocol level or feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Level(pub u32);

impl Level {
    /// Release 0.1.0. Each metadata shard begins at this level.
    pub const V1: Self = Self(1);
    /// Release 0.5.0.
    pub const V5: Self = Self(5);
    /// Release 0.6.0.
    pub const V6: Self = Self(6);
    /// The lowest level that this build speaks and serves. It still opens the data of lower ones.
    pub const LOWEST: Self = Self::V5;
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
        let (needed, name) = (feature.level(), feature.name());
        let reason = format!(
            "{name} needs feature level {needed}, and the cluster is at level {self}. Upgrade every server, then run: holdfast admin \
             upgrade finalize"
        );
        Err(LevelTooLow(reason))
    }
}

/// A capability that the previous release lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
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
    /// The lowest level that has it. `apply` depends on this, so it never changes after a release.
    pub fn level(self) -> Level {
        Level::V6
    }

    /// Its name in an error.
    fn name(self) -> &'static str {
        match self {
            Self::BackupPlaces => "remembering the terms and places of backups",
            Self::MetadataCopies => "a restore from the data disks",
            Self::RetiredKeys => "retiring a signing key",
            Self::KeptRevocations => "keeping revocations for a restore",
            Self::MemberReserves => "a report of a disk's reserve",
            Self::SealingKeys => "an encrypted quarantine",
            Self::Timelines => "recording the cluster's progress",
            Self::CutMarks => "recording where a chunk was cut",
            Self::DelegatedOverdrafts => "a reservation beyond a limit under a delegation",
            Self::DirectoryLocks => "a lock on a directory",
            Self::HeldNames => "holding a name",
            Self::DirectoryTakings => "taking the files below a directory",
            Self::SparedVolumes => "withholding the volume lease",
            Self::DefaultNotify => "events of other hosts by default",
            Self::FileTurns => "a turn at a file that several hosts write",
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
        assert_eq!(Level::V6.require(Feature::DirectoryLocks), Ok(()));
        let error = Level::V5.require(Feature::DirectoryLocks).unwrap_err().to_string();
        assert!(
            error.contains("a lock on a directory needs feature level 6, and the cluster is at level 5"),
            "{error}"
        );
        assert!(error.ends_with("holdfast admin upgrade finalize"), "{error}");
    }
}
