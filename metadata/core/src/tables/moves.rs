//! Shard 0's rows about the moves of volumes. Feature level 3.

use super::{Key, Row};
use holdfast_types::{SessionId, Timestamp, VolumeId};
use holdfast_wire::moves::Activity;
use serde::{Deserialize, Serialize};

/// The moves, by volume.
pub(crate) const MOVE: u8 = 0x5b;

/// A move. [`holdfast_wire::moves::Move`] explains the fields that it shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MoveRow {
    pub(crate) copy: VolumeId,
    pub(crate) attempt: u64,
    /// Of the request that began the attempt.
    pub(crate) nonce: u128,
    /// What the mover said last, and when.
    pub(crate) activity: Activity,
    pub(crate) renewed: Timestamp,
    pub(crate) unchanged_since: Option<VolumeId>,
    pub(crate) last_writer: SessionId,
}

impl Row for MoveRow {}

/// Key of a volume's move.
pub(crate) fn key(volume: VolumeId) -> Vec<u8> {
    Key::of(MOVE).number(volume.0).done()
}
