//! The cluster map: nodes, views and live sessions. Its version is a log index of shard 0.
//!
//! Invariants of every map that shard 0 publishes:
//! * `primary` is one of `in_sync`; `in_sync` is never empty; no disk of a node appears twice in a view.
//! * A view's epoch rises with every change.
//! * A session id at or below `session_newest` that is not in `sessions` has ended permanently.

use crate::branches::Breaks;
use crate::extensions::{Extension, Extensions, tag};
use crate::level::Level;
use crate::service_terms::ServiceTerms;
use holdfast_types::{
    DiskId, Epoch, GroupId, Incarnation, MapVersion, MemberId, NodeId, PoolId, ServerId, SessionId, SetId, ShardId,
    VolumeId,
};
use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The members that serve a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct View {
    /// Rises with every change.
    pub epoch: Epoch,
    /// The member that numbers operations; one of `in_sync`.
    pub primary: MemberId,
    /// Members that hold every acknowledged operation durably. Sorted.
    pub in_sync: Vec<MemberId>,
    /// Members that receive operations and are being resynced. Sorted.
    pub syncing: Vec<MemberId>,
}

impl View {
    /// The view of a group that is on no disk, because its pool has lost its volumes and then its disks. Its only
    /// member is on the reserved node 0.
    pub fn dormant(epoch: Epoch) -> Self {
        let placeholder = MemberId { node: NodeId(0), disk: DiskId(0), incarnation: Incarnation(0) };
        Self { epoch, primary: placeholder, in_sync: vec![placeholder], syncing: Vec::new() }
    }

    /// Whether it is a [dormant](Self::dormant) group's.
    pub fn is_dormant(&self) -> bool {
        self.primary.node == NodeId(0)
    }

    /// Whether the member, with this incarnation, is in the view.
    pub fn has(&self, member: MemberId) -> bool {
        self.in_sync.contains(&member) || self.syncing.contains(&member)
    }

    /// All members.
    pub fn members(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.in_sync.iter().chain(&self.syncing).copied()
    }
}

/// A disk as its node last registered it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRecord {
    /// Unique within the node.
    pub id: DiskId,
    /// Its current incarnation.
    pub incarnation: Incarnation,
    /// Total bytes.
    pub capacity: u64,
}

/// The label that a storage node gives itself, so that mounts on its host recognize it: `BOOT/NAMESPACE`, the kernel's
/// boot id and the inode number of the node's network namespace. It only guides reads.
pub const KERNEL_LABEL: &str = ".kernel";

/// The label that a storage node gives itself if its configuration asks for encryption.
pub const ENCRYPTED_LABEL: &str = ".encrypted";

/// The label that names a storage node's zone.
pub const ZONE_LABEL: &str = "zone";

/// A storage node as the cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub id: NodeId,
    /// `HOST:PORT` of the data transport.
    pub address: String,
    /// Failure domains from the widest to the narrowest, for instance `("rack", "r1")`, [`KERNEL_LABEL`],
    /// [`ENCRYPTED_LABEL`], and the [pools of its disks](crate::pools).
    pub labels: Vec<(String, String)>,
    pub disks: Vec<DiskRecord>,
    /// False while the leader counts it as silent.
    pub alive: bool,
}

impl NodeRecord {
    /// The value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Its disks, each with its last reported incarnation.
    pub fn incarnations(&self) -> impl Iterator<Item = (DiskId, Incarnation)> + '_ {
        self.disks.iter().map(|disk| (disk.id, disk.incarnation))
    }
}

/// What a live session may do, as storage nodes need to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionGrant {
    /// The only volume whose chunks it may touch.
    pub volume: VolumeId,
    /// The session may only read.
    pub read_only: bool,
}

/// The groups of a [set](holdfast_types::sets) other than the default one, by number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSet {
    /// As [`ClusterMap::views`].
    pub views: Vec<View>,
    /// As [`ClusterMap::homes`].
    pub homes: Vec<Vec<(NodeId, DiskId)>>,
}

/// What a map has once groups were added to its cluster. Feature level 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedGroups {
    /// The number of groups that the cluster was formed with. The default set may have grown since.
    pub formed: u32,
    /// The other sets.
    pub sets: BTreeMap<SetId, GroupSet>,
}

/// A public X25519 key. An encrypted cluster's own is an extension of its map: with it, a host that has no disk key can
/// write what only the cluster can read. Feature level 6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealingKey(pub [u8; 32]);

impl Extension for SealingKey {
    const TAG: u16 = tag::SEALING_KEY;
}

/// Everything a node or client needs to route and to validate requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// The log index of shard 0 that last changed the map. 0: no map yet.
    pub version: MapVersion,
    /// Feature level activated in the whole cluster.
    pub feature_level: u32,
    /// The target number of replicas in the default set.
    pub replicas: u32,
    /// The default set's writes wait if fewer members are in sync. Half the replicas, rounded down, plus one.
    pub min_in_sync: u32,
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// The default set's views by group; [`Self::groups`] has those of all sets. The length is a power of two. Empty
    /// until enough nodes have registered.
    pub views: Vec<View>,
    /// For each group, the disks that must keep their replicas: the group's homes and, until a move is complete, its
    /// former homes. A disk that is neither here nor in the view may delete its replica.
    pub homes: Vec<Vec<(NodeId, DiskId)>>,
    /// Live sessions. A mount that follows the map gets none.
    pub sessions: BTreeMap<SessionId, SessionGrant>,
    /// The highest session id assigned so far.
    pub session_newest: SessionId,
    /// The shards that hold volumes, and the terms that fence their leaders' chunk removals.
    pub service_terms: ServiceTerms,
    /// The metadata servers with their `HOST:PORT`. Empty until the first leader has recorded them.
    pub servers: BTreeMap<ServerId, String>,
    /// `None` while the cluster has only the groups that it was formed with.
    pub added: Option<AddedGroups>,
    /// The shards of those `servers` that do not hold shard 1. Feature level 3.
    pub holders: BTreeMap<ServerId, ShardId>,
    /// The groups that serve no mount of a shard yet, because it has still to [mark](crate::loss) what they have lost.
    /// Feature level 4.
    pub unmarked: BTreeSet<(ShardId, GroupId)>,
    /// The breaks that a metadata restore must not forget. Feature level 4.
    pub breaks: Breaks,
    /// Later fields. Feature level 6.
    pub extensions: Extensions,
}

impl ClusterMap {
    /// The key with which hosts encrypt what they keep outside of data directories. Only an encrypted cluster has one.
    pub fn sealing_key(&self) -> Option<SealingKey> {
        self.extensions.get().ok().flatten()
    }

    /// Whether no host may write names or contents in plain. Below feature level 6, only the storage nodes' labels tell.
    pub fn is_encrypted(&self) -> bool {
        self.sealing_key().is_some() || self.nodes.values().any(|node| node.label(ENCRYPTED_LABEL).is_some())
    }

    /// Whether a server can lead a shard, now or once the servers that are joining have arrived.
    pub fn may_lead(&self, server: ServerId, shard: ShardId) -> bool {
        let held = self.holders.get(&server).copied().unwrap_or(ShardId::VOLUMES);
        if shard != ShardId::CLUSTER {
            return held == shard;
        }
        let shards: BTreeSet<ShardId> = self.holders.values().copied().chain([ShardId::VOLUMES]).collect();
        held.votes_among(shards.len())
    }

    /// The servers that can lead a shard, with their addresses.
    pub fn servers_of(&self, shard: ShardId) -> BTreeMap<ServerId, String> {
        let able = self.servers.iter().filter(|(id, _)| self.may_lead(**id, shard));
        able.map(|(id, address)| (*id, address.clone())).collect()
    }

    /// The cluster's feature level, as far as this map knows.
    pub fn level(&self) -> Level {
        Level::from_stored(self.feature_level)
    }

    /// The view of a group, if the cluster is formed.
    pub fn view(&self, group: GroupId) -> Option<&View> {
        let views = if group.set() == SetId::DEFAULT { &self.views } else { &self.set(group.set())?.views };
        views.get(group.number() as usize)
    }

    /// The disks that must keep their replicas of a group.
    pub fn homes_of(&self, group: GroupId) -> &[(NodeId, DiskId)] {
        let default = (group.set() == SetId::DEFAULT).then_some(&self.homes);
        let homes = default.or_else(|| self.set(group.set()).map(|set| &set.homes));
        homes.and_then(|homes| homes.get(group.number() as usize)).map_or(&[], Vec::as_slice)
    }

    /// Whether a disk may delete its replica of a group: it is neither a member nor a home, and the group is whole.
    /// A dormant group has no volume, so its replicas hold only what a purge has missed.
    pub fn may_discard(&self, group: GroupId, place: (NodeId, DiskId)) -> bool {
        let Some(view) = self.view(group) else { return false };
        if view.is_dormant() {
            return true;
        }
        let homes = self.homes_of(group);
        !homes.is_empty()
            && !homes.contains(&place)
            && !view.members().any(|member| (member.node, member.disk) == place)
            // Only a group that no volume uses has fewer homes than replicas.
            && view.in_sync.len() >= self.replicas_of(group).min(homes.len())
    }

    /// Whether the cluster has formed at a level that this build does not serve. Only a leader of the previous release
    /// gives out such a map. Storage nodes and mounts do not use it, and wait for the upgrade to be finalized.
    pub fn is_too_old(&self) -> bool {
        (1..Level::LOWEST.0).contains(&self.feature_level) && !self.views.is_empty()
    }

    /// Whether any shard has still to [mark](crate::loss) what a group has lost.
    pub fn is_unmarked(&self, group: GroupId) -> bool {
        let last = self.unmarked.last().map_or(0, |(shard, _)| shard.0);
        (0..=last).any(|shard| self.unmarked.contains(&(ShardId(shard), group)))
    }

    /// The groups of all sets with their views, ascending.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, &View)> {
        let others = self.added.iter().flat_map(|added| &added.sets).map(|(id, set)| (*id, &set.views));
        let sets = std::iter::once((SetId::DEFAULT, &self.views)).chain(others);
        sets.flat_map(|(set, views)| (0..).map(move |number| set.group(number)).zip(views))
    }

    /// The groups that are not [dormant](View::dormant), ascending.
    pub fn placed_groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups().filter(|(_, view)| !view.is_dormant()).map(|(group, _)| group)
    }

    /// The number of groups that the cluster was formed with.
    pub fn formed(&self) -> u32 {
        self.added.as_ref().map_or(self.views.len() as u32, |added| added.formed)
    }

    /// Whether it has groups outside the default pool.
    pub fn has_pools(&self) -> bool {
        self.added.iter().flat_map(|added| added.sets.keys()).any(|set| set.pool() != PoolId::DEFAULT)
    }

    /// A group's target number of replicas.
    pub fn replicas_of(&self, group: GroupId) -> usize {
        group.set().replicas().unwrap_or(self.replicas) as usize
    }

    /// A group's writes wait if fewer members are in sync.
    pub fn min_in_sync_of(&self, group: GroupId) -> usize {
        group.set().min_in_sync().unwrap_or(self.min_in_sync) as usize
    }

    fn set(&self, set: SetId) -> Option<&GroupSet> {
        self.added.as_ref()?.sets.get(&set)
    }

    fn set_mut(&mut self, set: SetId) -> Option<&mut GroupSet> {
        self.added.as_mut()?.sets.get_mut(&set)
    }

    /// A live session's grant. `None` if the session has ended, but also if it is newer than this map, so compare with
    /// `session_newest` first.
    pub fn session(&self, session: SessionId) -> Option<SessionGrant> {
        self.sessions.get(&session).copied()
    }

    /// Applies a delta that starts at or below this map's version, and ignores one that starts above it.
    ///
    /// Returns whether the map has now reached the delta's end.
    pub fn apply(&mut self, delta: &MapDelta) -> bool {
        if delta.from > self.version {
            return false;
        }
        if delta.to <= self.version {
            return true;
        }
        for node in &delta.nodes {
            self.nodes.insert(node.id, node.clone());
        }
        for id in &delta.nodes_removed {
            self.nodes.remove(id);
        }
        for (group, view) in &delta.views {
            let views = match group.set() {
                SetId::DEFAULT => Some(&mut self.views),
                other => self.set_mut(other).map(|set| &mut set.views),
            };
            if let Some(known) = views.and_then(|views| views.get_mut(group.number() as usize)) {
                known.clone_from(view);
            }
        }
        for (group, homes) in &delta.homes {
            let all = match group.set() {
                SetId::DEFAULT => Some(&mut self.homes),
                other => self.set_mut(other).map(|set| &mut set.homes),
            };
            if let Some(known) = all.and_then(|all| all.get_mut(group.number() as usize)) {
                known.clone_from(homes);
            }
        }
        for (session, grant) in &delta.sessions_opened {
            self.sessions.insert(*session, *grant);
        }
        for session in &delta.sessions_ended {
            self.sessions.remove(session);
        }
        self.session_newest = self.session_newest.max(delta.session_newest);
        self.service_terms.merge(&delta.service_terms);
        self.version = delta.to;
        true
    }
}

/// In the encoding of `replicas`: `added` follows the other fields. A map without it has the bytes of release 0.1.0.
const HAS_ADDED: u32 = 1 << 31;
/// Likewise for `holders`, which come next.
const HAS_HOLDERS: u32 = 1 << 30;
/// Likewise for `unmarked`, which follows those.
const HAS_UNMARKED: u32 = 1 << 29;
/// Likewise for `breaks`, which follow those.
const HAS_BREAKS: u32 = 1 << 28;
/// Likewise for `extensions`, which come last.
const HAS_EXTENSIONS: u32 = 1 << 27;

impl Serialize for ClusterMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let flag = |flag: u32, is_set: bool| if is_set { flag } else { 0 };
        let flags = flag(HAS_ADDED, self.added.is_some())
            | flag(HAS_HOLDERS, !self.holders.is_empty())
            | flag(HAS_UNMARKED, !self.unmarked.is_empty())
            | flag(HAS_BREAKS, !self.breaks.is_empty())
            | flag(HAS_EXTENSIONS, self.extensions != Extensions::default());
        let replicas = self.replicas | flags;
        let mut fields = serializer.serialize_tuple(2 + flags.count_ones() as usize)?;
        fields.serialize_element(&(self.version, self.feature_level, replicas, self.min_in_sync))?;
        let Self { nodes, views, homes, sessions, session_newest, service_terms, servers, .. } = self;
        fields.serialize_element(&(nodes, views, homes, sessions, session_newest, service_terms, servers))?;
        if let Some(added) = &self.added {
            fields.serialize_element(added)?;
        }
        if !self.holders.is_empty() {
            fields.serialize_element(&self.holders)?;
        }
        if !self.unmarked.is_empty() {
            fields.serialize_element(&self.unmarked)?;
        }
        if !self.breaks.is_empty() {
            fields.serialize_element(&self.breaks)?;
        }
        if flags & HAS_EXTENSIONS != 0 {
            fields.serialize_element(&self.extensions)?;
        }
        fields.end()
    }
}

impl<'de> Deserialize<'de> for ClusterMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(7, MapVisitor)
    }
}

struct MapVisitor;

impl<'de> Visitor<'de> for MapVisitor {
    type Value = ClusterMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a cluster map")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<ClusterMap, A::Error> {
        let short = |parts| <A::Error as de::Error>::invalid_length(parts, &self);
        let (version, feature_level, flagged, min_in_sync): (_, _, u32, _) =
            parts.next_element()?.ok_or_else(|| short(0))?;
        let (nodes, views, homes, sessions, session_newest, service_terms, servers) =
            parts.next_element()?.ok_or_else(|| short(1))?;
        let added = if flagged & HAS_ADDED == 0 { None } else { Some(parts.next_element()?.ok_or_else(|| short(2))?) };
        let holders =
            if flagged & HAS_HOLDERS == 0 { BTreeMap::new() } else { parts.next_element()?.ok_or_else(|| short(3))? };
        let unmarked = if flagged & HAS_UNMARKED == 0 {
            BTreeSet::new()
        } else {
            parts.next_element()?.ok_or_else(|| short(4))?
        };
        let breaks = if flagged & HAS_BREAKS == 0 {
            Breaks::default()
        } else {
            parts.next_element()?.ok_or_else(|| short(5))?
        };
        let extensions = if flagged & HAS_EXTENSIONS == 0 {
            Extensions::default()
        } else {
            parts.next_element()?.ok_or_else(|| short(6))?
        };
        Ok(ClusterMap {
            version,
            feature_level,
            replicas: flagged & !(HAS_ADDED | HAS_HOLDERS | HAS_UNMARKED | HAS_BREAKS | HAS_EXTENSIONS),
            min_in_sync,
            nodes,
            views,
            homes,
            sessions,
            session_newest,
            service_terms,
            servers,
            added,
            holders,
            unmarked,
            breaks,
            extensions,
        })
    }
}

/// The changes between two versions of the map. A change to any other field is sent as a full map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    /// Applies to maps of this version or newer.
    pub from: MapVersion,
    /// The version it leads to.
    pub to: MapVersion,
    /// Nodes that are new or changed.
    pub nodes: Vec<NodeRecord>,
    /// Nodes that are gone.
    pub nodes_removed: Vec<NodeId>,
    /// Views that changed, each with a higher epoch.
    pub views: Vec<(GroupId, View)>,
    /// Groups whose homes changed.
    pub homes: Vec<(GroupId, Vec<(NodeId, DiskId)>)>,
    /// Sessions opened and still alive at `to`.
    pub sessions_opened: Vec<(SessionId, SessionGrant)>,
    pub sessions_ended: Vec<SessionId>,
    /// The highest session id assigned by `to`.
    pub session_newest: SessionId,
    /// The service terms that have risen.
    pub service_terms: ServiceTerms,
}

impl MapDelta {
    /// Whether it changes nodes, views or homes.
    pub fn changes_routes(&self) -> bool {
        !(self.nodes.is_empty() && self.nodes_removed.is_empty() && self.views.is_empty() && self.homes.is_empty())
    }
}

/// The answer to a request for the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapUpdate {
    /// The requester's map is current.
    Unchanged,
    /// The full map. All who get it share one copy.
    Full(Arc<ClusterMap>),
    /// The changes since the requester's version.
    Delta(Box<MapDelta>),
}
