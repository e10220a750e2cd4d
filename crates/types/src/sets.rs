//! Sets of groups, and the groups that hold a volume's chunks.
//!
//! The groups of one set have the same number of replicas. A volume uses the first 2^n groups of one set, so a set
//! grows without moving a chunk. The ids carry all of this, so a chunk's key alone determines its group:
//!
//! ```text
//! group id    bits 16-18 set     bits 0-15 number within the set
//! volume id   bits 48-50 set     bits 43-47 n + 1     bits 40-42 shard - 1     bits 0-39 serial number
//! ```
//! A volume id without upper bits uses the groups that the pool was formed with. Snapshots and clones have such ids,
//! but their chunks carry the id of their family. All ids stay below 2^53, which JSON numbers hold exactly.

use crate::id::{ChunkIndex, GroupId, InodeId, VolumeId};
use crate::limits::{GROUPS_MAX, REPLICAS_MAX};
use crate::prng::mix;
use serde::{Deserialize, Serialize};

/// The bits of a volume's serial number.
pub const SERIAL_BITS: u32 = 40;
const VOLUME_SIZE_SHIFT: u32 = SERIAL_BITS + crate::shards::SHARD_BITS;
const VOLUME_SET_SHIFT: u32 = 48;
const GROUP_SET_SHIFT: u32 = GROUPS_MAX.ilog2();
const _: () = assert!(REPLICAS_MAX < 8, "a set takes three bits of an id");

/// A set of groups: its number of replicas, or 0 for the default set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SetId(pub u32);

impl SetId {
    /// The set with the number of replicas that the pool was formed with.
    pub const DEFAULT: Self = Self(0);

    /// The set with this many replicas, in a pool that was formed with `default`.
    pub fn with(replicas: u32, default: u32) -> Self {
        if replicas == default { Self::DEFAULT } else { Self(replicas) }
    }

    /// The set of a family's chunks.
    pub fn of(family: VolumeId) -> Self {
        GroupRange::of(family, 1).set
    }

    /// Its number of replicas; `None` for the default set.
    pub fn replicas(self) -> Option<u32> {
        (self != Self::DEFAULT).then_some(self.0)
    }

    /// The members that must be in sync for a write: a majority. `None` for the default set.
    pub fn min_in_sync(self) -> Option<u32> {
        self.replicas().map(|replicas| replicas / 2 + 1)
    }

    /// Its group with this number.
    pub fn group(self, number: u32) -> GroupId {
        GroupId((self.0 << GROUP_SET_SHIFT) + number)
    }
}

/// The first groups of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupRange {
    /// The set.
    pub set: SetId,
    /// The number of groups, a power of two.
    pub groups: u32,
}

impl GroupRange {
    /// The groups of a family's chunks, in a pool that was formed with `formed` groups.
    pub fn of(family: VolumeId, formed: u32) -> Self {
        let set = family.0 >> VOLUME_SET_SHIFT;
        let size = (family.0 >> VOLUME_SIZE_SHIFT) as u32 % 32;
        if set > REPLICAS_MAX as u64 || !(1..=GROUP_SET_SHIFT + 1).contains(&size) {
            return Self { set: SetId::DEFAULT, groups: formed };
        }
        Self { set: SetId(set as u32), groups: 1 << (size - 1) }
    }

    /// The id of a new volume in these groups, in a pool that was formed with `formed` groups.
    pub fn volume(self, serial: VolumeId, formed: u32) -> VolumeId {
        if self == Self::of(serial, formed) {
            return serial;
        }
        let size = u64::from(self.groups.ilog2() + 1);
        VolumeId((u64::from(self.set.0) << VOLUME_SET_SHIFT) | (size << VOLUME_SIZE_SHIFT) | serial.0)
    }

    /// Its groups, ascending.
    pub fn ids(self) -> impl Iterator<Item = GroupId> {
        (0..self.groups).map(move |number| self.set.group(number))
    }
}

impl VolumeId {
    /// The id without the bits that name its groups. Serial numbers rise with each new volume and snapshot.
    #[must_use]
    pub fn serial(self) -> Self {
        Self(self.0 % (1 << SERIAL_BITS))
    }
}

impl GroupId {
    /// The group of a chunk: number `(hash(volume, inode) + index) mod groups` of the volume's [`GroupRange`].
    ///
    /// Consecutive chunks of a file map to consecutive groups, and different files start at different groups.
    ///
    /// # Panics
    /// When the volume uses the `formed` groups, and that is not a power of two.
    pub fn of(volume: VolumeId, inode: InodeId, index: ChunkIndex, formed: u32) -> Self {
        let GroupRange { set, groups } = GroupRange::of(volume, formed);
        assert!(groups.is_power_of_two(), "groups {groups} is not a power of two");
        let hash = mix(mix(volume.0) ^ inode.0);
        // The cast truncates on purpose: only the low bits matter.
        set.group((hash.wrapping_add(index.0) & u64::from(groups - 1)) as u32)
    }

    /// Its set.
    pub fn set(self) -> SetId {
        SetId(self.0 >> GROUP_SET_SHIFT)
    }

    /// Its number within its set.
    pub fn number(self) -> u32 {
        self.0 % GROUPS_MAX
    }
}

/// Parses a number of replicas that a user has given.
///
/// # Errors
/// A message that states the valid numbers.
pub fn parse_replicas(text: &str) -> Result<u32, String> {
    let valid = text.parse().ok().filter(|replicas| (1..=REPLICAS_MAX as u32).contains(replicas));
    valid.ok_or_else(|| format!("{text:?} is not a whole number from 1 to {REPLICAS_MAX}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_volumes_id_names_the_groups_of_its_chunks() {
        let serial = VolumeId((1 << SERIAL_BITS) - 1);
        for (set, groups) in [(0, 8), (0, 512), (1, 1), (1, 8), (7, GROUPS_MAX)] {
            let range = GroupRange { set: SetId(set), groups };
            let id = range.volume(serial, 8);
            assert_eq!((GroupRange::of(id, 8), id.serial(), id == serial), (range, serial, (set, groups) == (0, 8)));
            assert!(id.0 < 1 << 53);
            let used: BTreeSet<GroupId> =
                (0..groups).map(|index| GroupId::of(id, InodeId(5), ChunkIndex(index.into()), 8)).collect();
            assert!(used.iter().copied().eq(range.ids()) && used.iter().all(|group| group.set() == range.set));
        }
        assert_eq!(GroupRange::of(VolumeId(u64::MAX), 8), GroupRange { set: SetId::DEFAULT, groups: 8 });
    }
}
