//! The row of a cluster that is encrypted, or has been. Feature level 6.

use super::Row;
use holdfast_wire::encryption::SealingPair;
use holdfast_wire::retirement::KeyId;
use serde::{Deserialize, Serialize};

/// The cluster's sealing key, in one row of shard 0.
pub(crate) const SEALING: u8 = 0x98;

/// What the leader decides about the sealing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sealing {
    /// The pair with which mounts seal now.
    pub(crate) pair: SealingPair,
    /// The signing key at the time when the pair was chosen. A voter that had that key may know the pair too.
    pub(crate) authority: Option<KeyId>,
    /// False once no server asks for encryption any more.
    pub(crate) is_encrypted: bool,
}

/// The cluster's sealing keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealingRow {
    pub(crate) current: Sealing,
    /// One for each signing key that was replaced. They stay, because a quarantine may be opened at any later time.
    pub(crate) former: Vec<SealingPair>,
}

impl SealingRow {
    /// The current pair and the former ones.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = &SealingPair> {
        self.former.iter().chain([&self.current.pair])
    }
}

impl Row for SealingRow {}

/// Key of that row.
pub(crate) fn key() -> Vec<u8> {
    vec![SEALING]
}
