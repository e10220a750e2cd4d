//! Shard 0's rows of deleted volumes that can be undeleted. Feature level 2.

use super::cluster::VolumeEntryRow;
use super::{Key, Row};
use holdfast_types::{LogIndex, Timestamp, VolumeId};
use holdfast_wire::deletion::RETENTION_SECONDS_DEFAULT;
use serde::{Deserialize, Serialize};

/// Deleted volumes.
pub(crate) const DELETED: u8 = 0x38;
/// The retention and its clock, in one row.
pub(crate) const RETENTION: u8 = 0x39;

/// A deleted volume. It has no [`VolumeEntryRow`] of its own, and all its rows in shard 1 and its chunks remain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedRow {
    pub(crate) entry: VolumeEntryRow,
    /// The index of the command that deleted it.
    pub(crate) order: LogIndex,
    /// The wall-clock time of that command, for display only.
    pub(crate) at: Timestamp,
    /// The reading of the retention clock from which its retention counts.
    pub(crate) since_ms: u64,
    /// The retention at the time of the deletion.
    pub(crate) retention_seconds: u64,
}

impl DeletedRow {
    /// The milliseconds until it is purged, when the retention clock reads `clock_ms`.
    pub(crate) fn left_ms(&self, clock_ms: u64) -> u64 {
        (self.since_ms + self.retention_seconds * 1000).saturating_sub(clock_ms)
    }
}

impl Row for DeletedRow {}

/// The retention and its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetentionRow {
    /// How long a volume is kept if it is deleted now. 0: it is purged at once.
    pub(crate) seconds: u64,
    /// The retention clock: the time that successive leaders have counted.
    pub(crate) clock_ms: u64,
}

impl Default for RetentionRow {
    fn default() -> Self {
        Self { seconds: RETENTION_SECONDS_DEFAULT, clock_ms: 0 }
    }
}

impl Row for RetentionRow {}

/// Key of a deleted volume.
pub(crate) fn key(volume: VolumeId) -> Vec<u8> {
    Key::of(DELETED).number(volume.0).done()
}

/// Key of the retention.
pub(crate) fn retention() -> Vec<u8> {
    vec![RETENTION]
}
