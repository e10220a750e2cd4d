//! Levels: one number for each set of messages, Raft commands, rows and storage records.
//!
//! The same numbers have two uses. A build speaks a range of *protocol levels* ([`crate::build::Build`]). A cluster has
//! one replicated *feature level*, and nothing that needs a higher level is proposed or stored.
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
    /// The release after 0.2.0.
    pub const V3: Self = Self(3);
    /// The highest level that this build knows.
    pub const NEWEST: Self = Self::V3;

    /// The level for a stored number. The number is 0 until the pool is formed, which counts as level 1.
    pub fn from_stored(number: u32) -> Self {
        Self(number).max(Self::V1)
    }

    /// Checks that a cluster at this level may use `feature`.
    ///
    /// # Errors
    /// [`LevelTooLow`], which names the command that raises the level.
    pub fn require(self, needed: Self, feature: &str) -> Result<(), LevelTooLow> {
        if self >= needed {
            return Ok(());
        }
        let reason = format!(
            "{feature} needs feature level {needed}, and the cluster is at level {self}. Upgrade every server, then run: holdfast admin \
             upgrade finalize"
        );
        Err(LevelTooLow(reason))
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
        assert_eq!(Level::V2.require(Level::V2, "this"), Ok(()));
        let error = Level::from_stored(0).require(Level::V2, "this").unwrap_err().to_string();
        assert!(error.contains("this needs feature level 2, and the cluster is at level 1"), "{error}");
        assert!(error.ends_with("holdfast admin upgrade finalize"), "{error}");
    }
}
