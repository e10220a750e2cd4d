//! Sets of groups, and the groups that hold a volume's chunks.
//!
//! The groups of one set are in one pool, and have the same number of replicas. A volume uses the first 2^n groups of
//! one set, so a set grows without moving a chunk. The ids carry all of this, so a chunk's key alone determines its
//! group:
//!
//! ```text
//! set id                      bits 3-6 pool    bits 0-2 replicas
//! group id                    bits 16-22 set   bits 0-15 number within the set
//! volume id, default pool     bits 48-50 set   bits 43-47 n + 1   bits 40-42 shard - 1   bits 0-39 serial number
//!   other pools: bit 52 is 1  bits 45-51 set   bits 40-44 n + 1   bits 37-39 shard - 1   bits 0-36 serial number
//! ```
//! A volume id without upper bits uses the groups that the cluster was formed with. Snapshots and clones have such ids,
//! but their chunks carry the id of their family. The ids of one set are adjacent, and ascend with the sets. All stay
//! below 2^53, which JSON numbers hold exactly.

use crate::id::{ChunkIndex, GroupId, InodeId, VolumeId};
use crate::limits::{GROUPS_MAX, REPLICAS_MAX};
use crate::pool::{POOLS_MAX, PoolId};
use crate::prng::mix;
use serde::{Deserialize, Serialize};

/// The bits of a volume's serial number.
pub const SERIAL_BITS: u32 = 40;
/// The same outside the default pool.
const POOLED_SERIAL_BITS: u32 = 37;
/// Marks the id of a volume outside the default pool.
const POOLED: u64 = 1 << 52;
/// The bits of a volume id that name its shard.
pub(crate) const SHARD_BITS: u32 = 3;
const SIZE_BITS: u32 = 5;
const REPLICAS_BITS: u32 = 3;
const GROUP_SET_SHIFT: u32 = GROUPS_MAX.ilog2();
const _: () = assert!(REPLICAS_MAX < 1 << REPLICAS_BITS, "the replicas take three bits of an id");
const _: () = assert!(
    (SetId::LAST.0 as u64) < POOLED >> (POOLED_SERIAL_BITS + SHARD_BITS + SIZE_BITS),
    "a set fits in a volume id"
);

/// A set of groups: a pool and a number of replicas. The default set has 0 for both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SetId(pub u32);

impl SetId {
    /// The set that the cluster was formed with.
    pub const DEFAULT: Self = Self(0);
    /// The highest id.
    pub const LAST: Self = Self((POOLS_MAX << REPLICAS_BITS) + REPLICAS_MAX as u32);

    /// The set with this many replicas in a pool, in a cluster that was formed with `default` replicas.
    pub fn with(pool: PoolId, replicas: u32, default: u32) -> Self {
        let is_default = pool == PoolId::DEFAULT && replicas == default;
        if is_default { Self::DEFAULT } else { Self((pool.0 << REPLICAS_BITS) + replicas) }
    }

    /// Its pool.
    pub fn pool(self) -> PoolId {
        PoolId(self.0 >> REPLICAS_BITS)
    }

    /// The set of a family's chunks.
    pub fn of(family: VolumeId) -> Self {
        GroupRange::of(family, 1).set
    }

    /// Its number of replicas; `None` for the default set.
    pub fn replicas(self) -> Option<u32> {
        (self != Self::DEFAULT).then_some(self.0 % (1 << REPLICAS_BITS))
    }

    /// The members that must be in sync for a write: a majority. `None` for the default set.
    pub fn min_in_sync(self) -> Option<u32> {
        self.replicas().map(majority)
    }

    /// Its group with this number.
    pub fn group(self, number: u32) -> GroupId {
        GroupId((self.0 << GROUP_SET_SHIFT) + number)
    }
}

/// The first groups of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupRange {
    pub set: SetId,
    /// The number of groups, a power of two.
    pub groups: u32,
}

impl GroupRange {
    /// The groups of a family's chunks, in a cluster that was formed with `formed` groups.
    pub fn of(family: VolumeId, formed: u32) -> Self {
        let is_pooled = family.0 & POOLED != 0;
        let upper = (family.0 & !POOLED) >> (serial_bits(is_pooled) + SHARD_BITS);
        let size = upper as u32 % (1 << SIZE_BITS);
        let set = u32::try_from(upper >> SIZE_BITS).map(SetId).ok().filter(|set| {
            *set <= SetId::LAST && set.replicas() != Some(0) && is_pooled == (set.pool() != PoolId::DEFAULT)
        });
        match set.filter(|_| (1..=GROUP_SET_SHIFT + 1).contains(&size)) {
            Some(set) => Self { set, groups: 1 << (size - 1) },
            None => Self { set: SetId::DEFAULT, groups: formed },
        }
    }

    /// Whether the id of a volume in these groups has room for this serial number.
    pub fn has_room_for(self, serial: VolumeId) -> bool {
        serial.0 < 1 << serial_bits(self.set.pool() != PoolId::DEFAULT)
    }

    /// The id of a new volume in these groups, in a cluster that was formed with `formed` groups. `serial` is its id
    /// in the groups that the cluster was formed with.
    pub fn volume(self, serial: VolumeId, formed: u32) -> VolumeId {
        if self == Self::of(serial, formed) {
            return serial;
        }
        let is_pooled = self.set.pool() != PoolId::DEFAULT;
        let groups = (u64::from(self.set.0) << SIZE_BITS) | u64::from(self.groups.ilog2() + 1);
        let upper = (groups << SHARD_BITS) | (serial.0 >> SERIAL_BITS);
        VolumeId((POOLED * u64::from(is_pooled)) | (upper << serial_bits(is_pooled)) | serial.serial().0)
    }

    /// Its groups, ascending.
    pub fn ids(self) -> impl Iterator<Item = GroupId> {
        (0..self.groups).map(move |number| self.set.group(number))
    }
}

fn serial_bits(is_pooled: bool) -> u32 {
    if is_pooled { POOLED_SERIAL_BITS } else { SERIAL_BITS }
}

impl VolumeId {
    /// The id without the bits that name its groups. Serial numbers rise with each new volume and snapshot.
    #[must_use]
    pub fn serial(self) -> Self {
        Self(self.0 % (1 << self.serial_bits()))
    }

    /// The bits of its serial number. Those of its shard follow.
    pub(crate) fn serial_bits(self) -> u32 {
        serial_bits(self.0 & POOLED != 0)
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

/// The members that must be in sync for a write to a group with this many replicas.
pub fn majority(replicas: u32) -> u32 {
    replicas / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_volumes_id_names_the_groups_of_its_chunks() {
        for (set, groups) in [(0, 8), (0, 512), (1, 1), (1, 8), (7, GROUPS_MAX), (9, 1), (SetId::LAST.0, GROUPS_MAX)] {
            let range = GroupRange { set: SetId(set), groups };
            let serial = VolumeId((1 << if set < 8 { 40 } else { 37 }) - 1);
            assert!(range.has_room_for(serial) && !range.has_room_for(serial.next()));
            let id = range.volume(serial, 8);
            assert_eq!((GroupRange::of(id, 8), id.serial(), id == serial), (range, serial, (set, groups) == (0, 8)));
            assert!(id.0 < 1 << 53);
            let used: BTreeSet<GroupId> =
                (0..groups).map(|index| GroupId::of(id, InodeId(5), ChunkIndex(index.into()), 8)).collect();
            assert!(used.iter().copied().eq(range.ids()) && used.iter().all(|group| group.set() == range.set));
        }
        assert_eq!(GroupRange::of(VolumeId(u64::MAX), 8), GroupRange { set: SetId::DEFAULT, groups: 8 });
    }

    #[test]
    fn ids_ascend_with_their_sets_and_those_of_the_default_pool_are_as_released() {
        let id = |set, groups, serial| GroupRange { set: SetId(set), groups }.volume(VolumeId(serial), 8);
        assert_eq!(id(2, 256, 5), VolumeId((2 << 48) | (9 << 43) | 5));
        assert!((1..SetId::LAST.0).all(|set| id(set, GROUPS_MAX, (1 << 37) - 1) < id(set + 1, 1, 0)));
        let set = SetId::with(PoolId(2), 3, 3);
        assert_eq!((set.pool(), set.replicas(), set.min_in_sync()), (PoolId(2), Some(3), Some(2)));
    }
}
