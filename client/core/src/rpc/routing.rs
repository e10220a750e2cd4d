//! Chooses the replica for a read: the nearest in-sync member.
//!
//! * Equally near members on other hosts share the large reads. Otherwise the primary wins a tie: it never has to refuse
//!   a read that meets a write, and its confirmation rounds serve the reads of all mounts.
//! * A mount with a disk cache does not spread its reads. Members may have different stamps, so each read of a chunk, in
//!   each mount of the host, should go to the same one.
//! * A member that has left the view may not know it, and then lacks this mount's own writes: a primary carries pending
//!   changes into its next view, and acknowledges them there before the mount has that map. So a group that has
//!   acknowledged a change in a view that the map lacks is read only from its primary.
//! * A member that fails or is much slower than the primary is avoided for a while, unless it becomes the primary.

use crate::config::Config;
use crate::payload::{Caching, Distance, Replica, Route};
use holdfast_types::prng::mix;
use holdfast_types::size::KIB;
use holdfast_types::{ChunkKey, Epoch, GroupId, InjectedBug, Instant, MemberId, NodeId};
use holdfast_wire::map::{ClusterMap, KERNEL_LABEL, NodeRecord, View, ZONE_LABEL};
use std::collections::BTreeMap;
use std::time::Duration;

/// Reads of at least this size are spread. By eye: from here on, the transfer costs more than a round trip.
const SPREAD_BYTES_MIN: u64 = 64 * KIB;
/// A member is slow if its reads take this long, and `SLOW_FACTOR` times as long as the primary's. By eye: two seeks.
const SLOW: Duration = Duration::from_millis(20);
const SLOW_FACTOR: u32 = 4;
/// Replaces `SLOW` for large reads on this host. They wait behind the mount's read-ahead, and the primary gets none to
/// compare them with. By eye: the default read-ahead at 40 MiB/s.
const SLOW_LARGE: Duration = Duration::from_millis(200);
/// The newest read has this fraction of the weight in a node's average latency.
const SMOOTHING: u32 = 8;
/// How long a member is avoided. The time doubles with each fault that soon follows another.
const AVOIDED_MIN: Duration = Duration::from_secs(1);
const AVOIDED_MAX: Duration = Duration::from_secs(32);

/// What the mount's reads have shown of a node.
#[derive(Default)]
struct ReadHistory {
    latency: Duration,
    avoided_until: Instant,
    avoided_for: Duration,
}

pub(super) struct Routing {
    kernel: Option<String>,
    zone: Option<String>,
    /// Makes mounts choose differently among equally near members.
    salt: u64,
    /// Both have an entry for each node of the map at the most.
    distances: BTreeMap<NodeId, Distance>,
    histories: BTreeMap<NodeId, ReadHistory>,
    /// Groups that have acknowledged a change in a newer view than the map's, with its epoch.
    ahead: BTreeMap<GroupId, Epoch>,
    ignores_epochs: bool,
    has_disk_cache: bool,
    /// Set if the mount has a disk cache, and the cluster can validate it.
    caching: Option<Caching>,
}

impl Routing {
    pub fn new(config: &Config) -> Self {
        Self {
            kernel: config.kernel.clone(),
            zone: config.zone.clone(),
            salt: if config.has_disk_cache { 0 } else { config.nonce as u64 },
            distances: BTreeMap::new(),
            histories: BTreeMap::new(),
            ahead: BTreeMap::new(),
            ignores_epochs: config.bugs.has(InjectedBug::AcknowledgedEpochIgnored),
            has_disk_cache: config.has_disk_cache,
            caching: None,
        }
    }

    pub fn on_map(&mut self, map: &ClusterMap) {
        self.ahead.retain(|group, epoch| map.view(*group).is_none_or(|view| view.epoch < *epoch));
        self.histories.retain(|node, _| map.nodes.contains_key(node));
        // Without a zone of its own, the mount is in that of the nearest node on its host.
        let neighbours =
            map.nodes.values().filter_map(|node| Some((self.on_this_host(node)?, node.label(ZONE_LABEL)?)));
        let zone = self.zone.as_deref().or_else(|| neighbours.min().map(|(_, zone)| zone));
        let distance = |node: &NodeRecord| {
            let is_in_zone = zone.is_some() && node.label(ZONE_LABEL) == zone;
            self.on_this_host(node).unwrap_or(if is_in_zone { Distance::Zone } else { Distance::Remote })
        };
        self.distances = map.nodes.values().map(|node| (node.id, distance(node))).collect();
        if self.has_disk_cache {
            self.caching = Some(if map.is_encrypted() { Caching::Encrypted } else { Caching::Plain });
        }
    }

    fn on_this_host(&self, node: &NodeRecord) -> Option<Distance> {
        let (ours, theirs) = self.kernel.as_deref().zip(node.label(KERNEL_LABEL))?;
        let is_same_boot = ours.split('/').next() == theirs.split('/').next();
        is_same_boot.then_some(if ours == theirs { Distance::Namespace } else { Distance::Host })
    }

    fn distance(&self, node: NodeId) -> Distance {
        self.distances.get(&node).copied().unwrap_or(Distance::Remote)
    }

    pub fn route(&self, node: NodeId, replica: Replica) -> Route {
        Route { distance: self.distance(node), replica }
    }

    /// How a read uses the disk cache. One from this host does not: that would only copy between local disks.
    pub fn caching(&self, route: Route) -> Option<Caching> {
        self.caching.filter(|_| route.distance > Distance::Host)
    }

    /// The member to read `length` bytes of a chunk from. `view` is that of `group`.
    pub fn nearest(
        &self,
        now: Instant,
        map: &ClusterMap,
        group: GroupId,
        view: &View,
        chunk: ChunkKey,
        length: u32,
    ) -> MemberId {
        if self.ahead.contains_key(&group) {
            return view.primary;
        }
        let is_fit = |node: NodeId| {
            map.nodes.get(&node).is_some_and(|record| record.alive)
                && self.histories.get(&node).is_none_or(|history| history.avoided_until <= now)
        };
        // A mount reads a chunk from one member, whose page cache then has it.
        let draw = mix(self.salt ^ mix(chunk.inode.0 ^ mix(chunk.index.0)));
        let fit = view.in_sync.iter().copied().filter(|member| *member == view.primary || is_fit(member.node));
        let rank = |member: &MemberId| {
            let distance = self.distance(member.node);
            let spreads = distance > Distance::Host && u64::from(length) >= SPREAD_BYTES_MIN && self.caching.is_none();
            (distance, spreads || *member != view.primary, mix(draw ^ member.node.0))
        };
        fit.min_by_key(rank).unwrap_or(view.primary)
    }

    /// A group has acknowledged a change in `epoch`.
    pub fn on_acknowledged(&mut self, map: &ClusterMap, group: GroupId, epoch: Epoch) {
        if map.view(group).is_some_and(|view| view.epoch < epoch) && !self.ignores_epochs {
            let newest = self.ahead.entry(group).or_default();
            *newest = epoch.max(*newest);
        }
    }

    /// A node has served a read of `length` bytes in a group whose primary is on `primary`.
    pub fn on_read(&mut self, now: Instant, node: NodeId, primary: NodeId, length: u32, took: Duration) {
        let is_local_large = self.distance(node) <= Distance::Host && u64::from(length) >= SPREAD_BYTES_MIN;
        let slow = if is_local_large { SLOW_LARGE } else { SLOW };
        let usual = self.histories.get(&primary).map_or(Duration::ZERO, |history| history.latency);
        let history = self.histories.entry(node).or_default();
        history.latency = (history.latency * (SMOOTHING - 1) + took) / SMOOTHING;
        if node != primary && took.min(history.latency) > slow.max(usual * SLOW_FACTOR) {
            self.avoid(now, node);
        }
    }

    /// Sends reads elsewhere for a while.
    pub fn avoid(&mut self, now: Instant, node: NodeId) {
        let history = self.histories.entry(node).or_default();
        if history.avoided_until <= now {
            let is_relapse = now.since(history.avoided_until) < AVOIDED_MAX;
            let doubled = if is_relapse { history.avoided_for * 2 } else { Duration::ZERO };
            history.avoided_for = doubled.clamp(AVOIDED_MIN, AVOIDED_MAX);
            history.avoided_until = now + history.avoided_for;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{ChunkIndex, DiskId, Generation, Incarnation, InodeId, ServerId, SnapshotNumber, VolumeId};
    use holdfast_wire::metadata::ClientRecord;
    use std::collections::BTreeSet;

    const GROUP: GroupId = GroupId(0);
    const SMALL: u32 = 4096;
    const LARGE: u32 = 1 << 20;

    /// Node 1 is the primary, 2 and 3 are in sync, 4 is syncing, and 5 is no member.
    fn map() -> ClusterMap {
        let member = |node| MemberId { node: NodeId(node), disk: DiskId(1), incarnation: Incarnation(1) };
        let node = |(id, zone): (u64, &str)| {
            let labels = vec![(ZONE_LABEL.into(), zone.into()), (KERNEL_LABEL.into(), format!("boot-{id}/1"))];
            (NodeId(id), NodeRecord { id: NodeId(id), address: String::new(), labels, disks: Vec::new(), alive: true })
        };
        let in_sync = [1, 2, 3].map(member).into();
        let syncing = vec![member(4)];
        ClusterMap {
            nodes: (1..).zip(["a", "a", "b", "c", "b"]).map(node).collect(),
            views: vec![View { epoch: Epoch(1), primary: member(1), in_sync, syncing }],
            ..ClusterMap::default()
        }
    }

    fn routing(map: &ClusterMap, kernel: &str, zone: Option<&str>) -> Routing {
        let config = Config::new("v", ClientRecord::default(), vec![ServerId(1)], 7);
        let mut routing = Routing::new(&Config { kernel: Some(kernel.into()), zone: zone.map(Into::into), ..config });
        routing.on_map(map);
        routing
    }

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(100 + seconds)
    }

    /// The nodes that get the reads of many chunks.
    fn chosen(routing: &Routing, now: Instant, map: &ClusterMap, length: u32) -> Vec<u64> {
        let volume = VolumeId(1);
        let inode = InodeId(2);
        let generation = Generation(1);
        let born = SnapshotNumber(0);
        let chunks = (0..50).map(|index| ChunkKey { volume, inode, generation, index: ChunkIndex(index), born });
        let node = |chunk| routing.nearest(now, map, GROUP, &map.views[0], chunk, length).node.0;
        chunks.map(node).collect::<BTreeSet<_>>().into_iter().collect()
    }

    #[test]
    fn reads_go_to_the_host_then_to_the_zone_and_only_large_ones_are_spread() {
        let map = map();
        for (what, kernel, zone, small, large) in [
            ("beside a member", "boot-2/1", Some("b"), &[2][..], &[2][..]),
            ("in another container of its host", "boot-2/9", None, &[2], &[2]),
            ("beside a syncing member", "boot-4/1", None, &[1], &[1, 2, 3]),
            ("beside a node of a member's zone", "boot-5/1", None, &[3], &[3]),
            ("in a member's zone", "other/1", Some("b"), &[3], &[3]),
            ("in the primary's zone", "other/1", Some("a"), &[1], &[1, 2]),
            ("remote", "other/1", None, &[1], &[1, 2, 3]),
        ] {
            let routing = routing(&map, kernel, zone);
            assert_eq!([SMALL, LARGE].map(|length| chosen(&routing, at(0), &map, length)), [small, large], "{what}");
        }
    }

    #[test]
    fn a_disk_cache_needs_a_remote_node_and_follows_the_encryption() {
        let config = Config::new("v", ClientRecord::default(), vec![ServerId(1)], 7);
        let mut routing = Routing::new(&Config { kernel: Some("boot-4/9".into()), has_disk_cache: true, ..config });
        let mut caching = |map: &ClusterMap| {
            routing.on_map(map);
            [1, 4].map(|node| routing.caching(routing.route(NodeId(node), Replica::Primary)))
        };
        let mut map = map();
        assert_eq!(caching(&map), [Some(Caching::Plain), None]);
        map.nodes.get_mut(&NodeId(5)).unwrap().labels.push((holdfast_wire::map::ENCRYPTED_LABEL.into(), "yes".into()));
        assert_eq!(caching(&map), [Some(Caching::Encrypted), None]);
        assert_eq!([SMALL, LARGE].map(|length| chosen(&routing, at(0), &map, length)), [[1], [1]]);
    }

    #[test]
    fn members_are_not_read_between_a_write_in_a_newer_view_and_its_map() {
        let mut map = map();
        let mut routing = routing(&map, "boot-2/1", None);
        routing.on_acknowledged(&map, GROUP, Epoch(3));
        for (epoch, node) in [(1, 1), (2, 1), (3, 2)] {
            map.views[0].epoch = Epoch(epoch);
            routing.on_map(&map);
            assert_eq!(chosen(&routing, at(0), &map, SMALL), [node], "epoch {epoch}");
        }
    }

    #[test]
    fn a_failing_member_is_avoided_for_longer_each_time() {
        let map = map();
        let mut routing = routing(&map, "boot-2/1", None);
        for (failed, back) in [(0, 1), (1, 3), (3, 7), (100, 101)] {
            routing.avoid(at(failed), NodeId(2));
            assert_eq!([back - 1, back].map(|now| chosen(&routing, at(now), &map, SMALL)), [[1], [2]], "{failed}");
        }
    }

    #[test]
    fn a_slow_member_is_avoided_unless_the_primary_is_slow_too() {
        let map = map();
        for (primary_ms, node) in [(1, 1), (100, 2)] {
            let mut routing = routing(&map, "boot-2/1", None);
            for _ in 0..20 {
                routing.on_read(at(0), NodeId(1), NodeId(1), SMALL, Duration::from_millis(primary_ms));
                routing.on_read(at(0), NodeId(2), NodeId(1), SMALL, Duration::from_millis(100));
            }
            assert_eq!(chosen(&routing, at(0), &map, SMALL), [node]);
        }
    }

    #[test]
    fn the_queue_of_its_own_read_ahead_does_not_drive_a_mount_from_its_host() {
        let map = map();
        for (took_ms, stays) in [(50, true), (400, false)] {
            let mut routing = routing(&map, "boot-2/1", None);
            for _ in 0..20 {
                routing.on_read(at(0), NodeId(2), NodeId(1), LARGE, Duration::from_millis(took_ms));
            }
            assert_eq!(chosen(&routing, at(0), &map, LARGE) == [2], stays, "{took_ms} ms");
        }
    }
}
