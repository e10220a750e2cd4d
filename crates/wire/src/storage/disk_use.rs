//! Who uses a disk, as its node tells the primaries that write to it.

use holdfast_types::VolumeId;
use serde::{Deserialize, Serialize};

/// Those among whom a disk is shared fairly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tenant {
    /// The volume in the keys of its chunks, which clones have in common.
    pub family: VolumeId,
    /// `None` for the metadata service, which removes the chunks of all members of the family.
    pub volume: Option<VolumeId>,
}

impl Tenant {
    /// Whether the two are, or may be, one volume.
    pub fn may_be(self, other: Self) -> bool {
        self.family == other.family && self.volume.zip(other.volume).is_none_or(|(one, other)| one == other)
    }
}

/// The present use of a disk. Times count from the arrival of the message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUse {
    /// Up to two tenants, each with the milliseconds for which it counts as active.
    pub tenants: Vec<(Tenant, u16)>,
    /// The milliseconds for which small writes count as frequent.
    pub small_writes_ms: u16,
}
