//! The row of a cluster that is encrypted, or has been. Feature level 6.

use super::Row;
use holdfast_wire::encryption::SealingPair;
use serde::{Deserialize, Serialize};

/// The cluster's sealing key, in one row of shard 0.
pub(crate) const SEALING: u8 = 0x98;

/// The cluster's sealing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealingRow {
    /// It never changes, because a quarantine may be opened at any later time.
    pub(crate) pair: SealingPair,
    /// False once no server asks for encryption any more.
    pub(crate) is_encrypted: bool,
}

impl Row for SealingRow {}

/// Key of that row.
pub(crate) fn key() -> Vec<u8> {
    vec![SEALING]
}
