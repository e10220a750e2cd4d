//! What storage nodes hold, for comparing it with the metadata: the versions of chunks, and the newest families.
//! Protocol level 3.

use crate::family::Family;
use crate::map::MapUpdate;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, MapVersion, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One version of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVersion {
    pub chunk: ChunkKey,
    /// The offset just past its last written byte.
    pub length: u32,
    /// The offset just past the last block that is allocated to it. See also [`Self::is_cut`].
    pub reserved_end: u32,
    /// Whether its contender list has entries, which outlast a truncation.
    pub has_contenders: bool,
}

impl StoredVersion {
    /// The offset within the chunk from which it takes no space.
    pub fn extent(&self) -> u32 {
        self.length.max(self.reserved_end)
    }

    /// Whether a truncation within a block has given it its length. Feature level 6.
    ///
    /// Released types cannot gain a field, so `reserved_end` then equals the length. It is otherwise a whole block.
    pub fn is_cut(&self) -> bool {
        self.reserved_end == self.length && !u64::from(self.length).is_multiple_of(BLOCK_BYTES)
    }

    /// Whether all that it does is hide older versions.
    pub fn is_tombstone(&self) -> bool {
        self.extent() == 0 && !self.has_contenders
    }
}

/// The first chunks of a range of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// All versions of those chunks, in key order.
    pub versions: Vec<StoredVersion>,
    /// The listing covers the range up to this key.
    pub through: ChunkKey,
}

/// All families as of one version of the map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownFamilies {
    /// 0 if nothing is known.
    pub version: MapVersion,
    /// The families that have members.
    pub families: BTreeMap<VolumeId, Family>,
}

impl KnownFamilies {
    /// Follows an update of the map, with the families that came with it. Returns whether a member may have let go of
    /// layers, whose versions a node may then overwrite or delete.
    pub fn follow(&mut self, update: &MapUpdate, changed: &[Family]) -> bool {
        let mut has_released = match update {
            MapUpdate::Full(map) if map.version > self.version => {
                *self = Self { version: map.version, families: BTreeMap::new() };
                true
            }
            MapUpdate::Delta(delta) if delta.from <= self.version && delta.to > self.version => {
                self.version = delta.to;
                false
            }
            MapUpdate::Full(_) | MapUpdate::Delta(_) | MapUpdate::Unchanged => return false,
        };
        for family in changed {
            let before = self.families.insert(family.id, family.clone());
            has_released |= before.map_or(0, |before| before.releases()) != family.releases();
        }
        self.families.retain(|_, family| !family.is_empty());
        has_released
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{ClusterMap, MapDelta};

    #[test]
    fn only_newer_updates_count_and_a_release_is_reported() {
        let full = |version| MapUpdate::Full(ClusterMap { version: MapVersion(version), ..Default::default() }.into());
        let delta = |from, to| {
            MapUpdate::Delta(Box::new(MapDelta { from: MapVersion(from), to: MapVersion(to), ..Default::default() }))
        };
        let (mut known, mut family) = (KnownFamilies::default(), Family::of(VolumeId(1)));
        assert!(known.follow(&full(5), &[]));
        family.seal(VolumeId(1), VolumeId(2)).unwrap();
        assert!(!known.follow(&delta(5, 6), &[family.clone()]), "a new snapshot frees nothing");
        family.remove(VolumeId(2));
        assert!(!known.follow(&delta(7, 8), &[family.clone()]) && !known.follow(&full(4), &[]));
        assert_eq!(known.families[&VolumeId(1)].snapshots().len(), 1);
        assert!(known.follow(&delta(6, 8), &[family.clone()]));
        assert_eq!((known.version, &known.families[&VolumeId(1)]), (MapVersion(8), &family));
        assert!(known.follow(&full(9), &[]) && known.families.is_empty());
    }
}
