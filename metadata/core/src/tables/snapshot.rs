//! Shard 0's rows of families and snapshots. Feature level 2.

use super::{Key, Row};
use holdfast_types::{MapVersion, VolumeId};
use holdfast_wire::family::Family;
use holdfast_wire::snapshot::Snapshot;
use serde::{Deserialize, Serialize};

/// Families that have members.
pub(crate) const TREE: u8 = 0x3a;
/// Snapshots.
pub(crate) const SNAPSHOT: u8 = 0x3b;

/// A family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TreeRow {
    pub(crate) family: Family,
    /// The nonces of its latest clones and rollbacks.
    pub(crate) nonces: Vec<u128>,
}

impl Row for TreeRow {}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRow {
    pub(crate) snapshot: Snapshot,
    /// Of the request that took it.
    pub(crate) nonce: u128,
    /// Until shard 1 is known to have committed it: the pause in which its layer was sealed, and the map version that did.
    pub(crate) pending: Option<(u64, MapVersion)>,
}

impl SnapshotRow {
    /// Whether a move has left it behind, without the name of a volume. Feature level 4.
    pub(crate) fn is_hidden(&self) -> bool {
        self.snapshot.volume.is_empty()
    }
}

impl Row for SnapshotRow {}

/// Key of a family.
pub(crate) fn tree(family: VolumeId) -> Vec<u8> {
    Key::of(TREE).number(family.0).done()
}

/// Key of a snapshot.
pub(crate) fn key(snapshot: VolumeId) -> Vec<u8> {
    Key::of(SNAPSHOT).number(snapshot.0).done()
}
