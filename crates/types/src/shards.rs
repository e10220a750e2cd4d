//! Metadata shards, and the ids that name them.
//!
//! Shard 0 describes the cluster. Every other shard holds the namespaces of whole families: a volume with its
//! snapshots and clones. A volume's id carries its shard ([layout](crate::sets)), so a request or a chunk's key needs
//! no table to find it.

use crate::id::{SessionId, ShardId, VolumeId};
use crate::sets::{SERIAL_BITS, SHARD_BITS};

/// The most shards that hold volumes.
pub const SHARDS_MAX: u32 = 1 << SHARD_BITS;
/// The fewest shards of which a majority survives the loss of any one.
const SHARDS_FOR_QUORUM: usize = 3;

impl ShardId {
    /// The shard that holds nodes, views, the cluster map, session ids and the list of volumes.
    pub const CLUSTER: Self = Self(0);
    /// The first shard that holds volumes. A cluster is founded with it, and releases up to 0.2.0 know no other.
    pub const VOLUMES: Self = Self(1);

    /// Whether it may be a shard that holds volumes.
    pub fn holds_volumes(self) -> bool {
        (1..=SHARDS_MAX).contains(&self.0)
    }

    /// Whether its servers vote in shard 0, in a cluster with this many shards of volumes.
    ///
    /// All do, unless there are two shards. Each would then stop the other when it fails, so the founders keep the votes.
    pub fn votes_among(self, shards: usize) -> bool {
        shards >= SHARDS_FOR_QUORUM || self == Self::VOLUMES
    }

    /// Its position among the two shards that a server holds and a mount uses: shard 0, and one with volumes.
    pub fn slot(self) -> usize {
        usize::from(self != Self::CLUSTER)
    }

    /// The id of a volume or snapshot in this shard.
    pub fn volume(self, serial: VolumeId) -> VolumeId {
        VolumeId((u64::from(self.0 - 1) << SERIAL_BITS) | serial.0)
    }

    /// The session in which this shard's leader asks the storage nodes.
    pub fn session(self) -> SessionId {
        SessionId(SessionId::SERVICE.0 - u64::from(self.0 - 1))
    }
}

impl VolumeId {
    /// The shard that holds the volume, and all of its family.
    pub fn shard(self) -> ShardId {
        ShardId((self.0 >> self.serial_bits()) as u32 % SHARDS_MAX + 1)
    }
}

impl SessionId {
    /// The shard whose leader has this session, if it is no mount's.
    pub fn service_of(self) -> Option<ShardId> {
        let below = u32::try_from(Self::SERVICE.0 - self.0).ok()?;
        (below < SHARDS_MAX).then(|| ShardId(below + 1))
    }

    /// Whether it is a session of the metadata service.
    pub fn is_service(self) -> bool {
        self.service_of().is_some()
    }
}

/// The position of the server to ask after the one at `at` has failed, in a list of `count`. Repeated, it visits all.
///
/// Neighbours in a long list tend to share a shard, and to fail together. A caller that waited for each of them in turn
/// would miss its deadline, so the step is nearly half of the list.
pub fn next_server(at: usize, count: usize) -> usize {
    let step = match count {
        0..=5 => 1,
        // These have no factor in common with the count.
        _ if count % 2 == 1 => count / 2,
        _ if count.is_multiple_of(4) => count / 2 - 1,
        _ => count / 2 - 2,
    };
    (at + step) % count
}

/// Parses the number of a shard for volumes that a user has given.
///
/// # Errors
/// A message that states the valid numbers.
pub fn parse_shard(text: &str) -> Result<ShardId, String> {
    let valid = text.trim().parse().ok().map(ShardId).filter(|shard| shard.holds_volumes());
    valid.ok_or_else(|| format!("{text:?} is not a whole number from 1 to {SHARDS_MAX}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GroupRange, SetId};

    #[test]
    fn the_search_for_a_leader_visits_every_server_and_leaves_a_silent_shard_at_once() {
        for count in 1..=72 {
            let visited = std::iter::successors(Some(0), |at| Some(next_server(*at, count))).take(count);
            assert_eq!(visited.collect::<std::collections::BTreeSet<_>>().len(), count);
        }
        for (shards, size) in (3..=8).flat_map(|shards| [(shards, 3), (shards, 5)]) {
            assert!((0..shards * size).all(|at| next_server(at, shards * size) / size != at / size));
        }
    }

    #[test]
    fn ids_name_their_shard_whatever_their_groups_are() {
        let serial = VolumeId((1 << SERIAL_BITS) - 1);
        for shard in (1..=SHARDS_MAX).map(ShardId) {
            for (set, groups) in [(0, 8), (0, 512), (7, 1 << 16)] {
                let range = GroupRange { set: SetId(set), groups };
                let id = range.volume(shard.volume(serial), 8);
                assert_eq!((id.shard(), id.serial(), GroupRange::of(id, 8)), (shard, serial, range));
                assert!(id.0 < 1 << 53);
            }
            let (range, serial) = (GroupRange { set: SetId::LAST, groups: 1 << 16 }, VolumeId((1 << 37) - 1));
            let id = range.volume(shard.volume(serial), 8);
            assert_eq!((id.shard(), id.serial(), GroupRange::of(id, 8)), (shard, serial, range));
            assert!(id.0 < 1 << 53);
            assert_eq!(shard.session().service_of(), Some(shard));
        }
        assert_eq!((ShardId::VOLUMES.volume(serial), ShardId::VOLUMES.session()), (serial, SessionId::SERVICE));
        let mounts = [SessionId::NONE, SessionId(1), SessionId(u64::MAX - u64::from(SHARDS_MAX))];
        assert_eq!(mounts.map(SessionId::service_of), [None; 3]);
    }
}
