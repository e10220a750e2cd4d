//! Deleted volumes, which keep their data until they are purged. Feature level 2.

use crate::volume::VolumeRecord;
use holdfast_types::Timestamp;
use serde::{Deserialize, Serialize};

/// How long a deleted volume is kept, unless an administrator has chosen otherwise.
pub const RETENTION_SECONDS_DEFAULT: u64 = 24 * 3600;
/// The longest retention: a year. It catches a wrong unit.
pub const RETENTION_SECONDS_MAX: u64 = 365 * RETENTION_SECONDS_DEFAULT;

/// The label of an inline volume, which names the node of its pod. Such a volume is purged when it is deleted.
pub const INLINE_LABEL: &str = "holdfast.io/ephemeral";
/// The label of a volume that is purged when it is deleted, because its storage class asks for no retention.
pub const UNRETAINED_LABEL: &str = "holdfast.io/no-retention";
/// The label with an orchestrator's name for a volume. A volume loses it when it is undeleted under another name.
pub const NAME_LABEL: &str = "holdfast.io/name";

/// A volume that can be undeleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedVolume {
    /// The volume as it was. Other volumes may have the same name.
    pub record: VolumeRecord,
    /// Rises from one deletion to the next.
    pub order: u64,
    /// When it was deleted, by the leader's wall clock. For display only.
    pub at: Timestamp,
    /// The time for which the cluster must still run before it purges the volume.
    pub seconds_left: u64,
    /// The sum of its file sizes, in whole blocks.
    pub bytes: u64,
    /// Its files, directories and symbolic links.
    pub inodes: u64,
}

/// A page of the deleted volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedPage {
    /// How long a volume is kept if it is deleted now. 0 until the upgrade is finalized.
    pub retention_seconds: u64,
    /// The volumes, by id. Empty only if there are no more.
    pub volumes: Vec<DeletedVolume>,
}
