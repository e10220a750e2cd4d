//! The cluster map: nodes, views and live sessions. Its version is a log index of shard 0.
//!
//! Invariants of every map that shard 0 publishes:
//! * `primary` is one of `in_sync`; `in_sync` is never empty; no disk of a node appears twice in a view.
//! * A view's epoch rises with every change.
//! * A session id at or below `session_newest` that is not in `sessions` has ended permanently.

use crate::level::Level;
use holdfast_types::{
    DiskId, Epoch, GroupId, Incarnation, MapVersion, MemberId, NodeId, ServerId, SessionId, Term, VolumeId,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The members that serve a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

/// The label that names a storage node's zone.
pub const ZONE_LABEL: &str = "zone";

/// A storage node as the cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node.
    pub id: NodeId,
    /// `HOST:PORT` of the data transport.
    pub address: String,
    /// Failure domains from the widest to the narrowest, for instance `("rack", "r1")`, and [`KERNEL_LABEL`].
    pub labels: Vec<(String, String)>,
    /// Its disks.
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

/// Everything a node or client needs to route and to validate requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The log index of shard 0 that last changed the map. 0: no map yet.
    pub version: MapVersion,
    /// Feature level activated in the whole cluster.
    pub feature_level: u32,
    /// The target number of replicas per group.
    pub replicas: u32,
    /// Writes wait if fewer members are in sync. Half the replicas, rounded down, plus one.
    pub min_in_sync: u32,
    /// Nodes by id.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Views by group. The length is the number of groups, a power of two. Empty until enough nodes have registered.
    pub views: Vec<View>,
    /// For each group, the disks that must keep their replicas: the group's homes and, until a move is complete, its
    /// former homes. A disk that is neither here nor in the view may delete its replica.
    pub homes: Vec<Vec<(NodeId, DiskId)>>,
    /// Live sessions.
    pub sessions: BTreeMap<SessionId, SessionGrant>,
    /// The highest session id assigned so far.
    pub session_newest: SessionId,
    /// The term of the newest shard 1 leader that has announced chunk removals. It fences earlier leaders' removals.
    pub service_term: Term,
    /// The metadata servers with their `HOST:PORT`. Empty until the first leader has recorded them.
    pub servers: BTreeMap<ServerId, String>,
}

impl ClusterMap {
    /// The cluster's feature level, as far as this map knows.
    pub fn level(&self) -> Level {
        Level::from_stored(self.feature_level)
    }

    /// The view of a group, if the pool is formed.
    pub fn view(&self, group: GroupId) -> Option<&View> {
        self.views.get(group.0 as usize)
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
            self.views[group.0 as usize] = view.clone();
        }
        for (group, homes) in &delta.homes {
            if let Some(known) = self.homes.get_mut(group.0 as usize) {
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
        self.service_term = self.service_term.max(delta.service_term);
        self.version = delta.to;
        true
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
    /// Sessions ended.
    pub sessions_ended: Vec<SessionId>,
    /// The highest session id assigned by `to`.
    pub session_newest: SessionId,
    /// The map's `service_term` at `to`.
    pub service_term: Term,
}

/// The answer to a request for the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapUpdate {
    /// The requester's map is current.
    Unchanged,
    /// The full map.
    Full(Box<ClusterMap>),
    /// The changes since the requester's version.
    Delta(Box<MapDelta>),
}
