//! The input of the health model, and the names of its subjects.

use holdfast_types::{DiskId, GroupId, NodeId, PoolId, ServerId, ShardId};
use holdfast_wire::admin::ClusterStatus;
use holdfast_wire::authority::{Bulletin, Holder, Report};
use holdfast_wire::build::Build;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::encryption::Directories;
use holdfast_wire::evidence::DiskFaults;
use holdfast_wire::health::{DiskReports, GroupState, MisplacedDisks, VolumeUse};
use holdfast_wire::hosts::{HostList, HostStatus};
use holdfast_wire::level::Level;
use holdfast_wire::moves::Move;
use holdfast_wire::peer::PoolSpace;
use holdfast_wire::pools::Pools;
use holdfast_wire::rival::Rival;
use holdfast_wire::scheduler::{StandbyStatus, TaskStatus};
use holdfast_wire::shards::ShardList;
use std::collections::{BTreeMap, BTreeSet};

/// The authorities and the age, and each server's last report on its certificate.
pub type Certificates = (Bulletin, BTreeMap<Holder, Report>);

/// What shard 0's leader knows at one moment. Whatever is left empty causes no finding.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Servers, nodes and groups. The model does not read the sessions.
    pub status: ClusterStatus,
    /// Groups and processes that wait for an operator.
    pub faults: DiskFaults,
    /// The state of each group.
    pub groups: Vec<GroupState>,
    /// The blocked groups outside the default set, ascending.
    pub blocked_elsewhere: Vec<GroupId>,
    /// The groups whose given-up data is being marked.
    pub unmarked: BTreeSet<GroupId>,
    /// The number of groups that a metadata restore could not list, and that are not compared yet.
    pub uncompared: usize,
    /// The names of the volumes with files that a metadata restore has marked, each with their number.
    pub lost_files: Vec<(String, u64)>,
    /// The storage nodes that prove a rollback of the metadata servers.
    pub rollback_witnesses: BTreeSet<NodeId>,
    /// The disks that keep blocks which were given up, each with those groups.
    pub kept: BTreeMap<(NodeId, DiskId), BTreeSet<GroupId>>,
    /// The disks in places that a new one would not get.
    pub misplaced: BTreeMap<NodeId, MisplacedDisks>,
    /// The new disks that get no group, because they are plain in an encrypted cluster.
    pub refused_as_plain: BTreeMap<NodeId, Vec<DiskId>>,
    /// Whether the cluster is encrypted.
    pub is_encrypted: bool,
    /// Each server's last report on its data directories.
    pub directories: Vec<Directories>,
    /// The default pool's space.
    pub pool: Option<PoolSpace>,
    pub pools: Pools,
    /// The disks that name another pool than they are in.
    pub pool_changes: Vec<PoolChange>,
    /// The lost and draining disks with a replica that no other disk can take.
    pub stranded: BTreeSet<(NodeId, DiskId)>,
    /// Why the cluster cannot form, although all its nodes have registered.
    pub obstacle: Option<String>,
    /// The disks of the nodes that this leader has heard from.
    pub disks: BTreeMap<(NodeId, DiskId), DiskFacts>,
    /// What the nodes have reported about their disks.
    pub reports: BTreeMap<NodeId, DiskReports>,
    /// The slow paths that neither end is to blame for, each with its round trip in microseconds.
    pub slow_paths: Vec<(NodeId, NodeId, u32)>,
    /// Why nodes are down.
    pub absences: BTreeMap<NodeId, Absence>,
    /// The metadata servers that do not answer the leader.
    pub unheard: BTreeSet<ServerId>,
    /// The metadata servers that vote in their own shard, and have yet to get their vote in shard 0.
    pub unpromoted: BTreeSet<ServerId>,
    /// The metadata servers that are low on disk space.
    pub low_on_space: BTreeSet<ServerId>,
    /// The shards of volumes, if there are several.
    pub shards: ShardList,
    /// The further shards without volumes and snapshots.
    pub empty_shards: BTreeSet<ShardId>,
    /// The hosts of `holdfast host`.
    pub hosts: HostList,
    /// The hosts that have left, and whose agents still call.
    pub former_hosts: Vec<HostStatus>,
    /// For each machine, the groups with redundancy that would take no writes without it.
    pub crowded: BTreeMap<String, u32>,
    /// Whether a shard refuses growth, because too few of its servers have space.
    pub metadata_full: bool,
    pub volumes: Vec<VolumeUse>,
    /// The deleted volumes that are not purged yet.
    pub deleted: DeletedUse,
    /// The builds of the servers and nodes.
    pub builds: BTreeSet<Build>,
    /// The feature level.
    pub level: Level,
    /// `None` if the metadata servers have no signing key.
    pub certificates: Option<Certificates>,
    /// The scheduled tasks.
    pub tasks: Vec<TaskStatus>,
    /// The standbys that are not deleted.
    pub standbys: Vec<StandbyStatus>,
    /// By the name of a standby, what may have replaced its source. By that of another volume, its fork.
    pub rivals: BTreeMap<String, Rival>,
    /// The moves of volumes, each with the reason for which its target takes no writes.
    pub moves: Vec<(Move, Option<String>)>,
    /// The names of the volumes that are above their size ceilings.
    pub overfull: Vec<String>,
    /// The credential of this leader's scheduler, if that has work.
    pub scheduler: Option<CredentialId>,
}

impl Observation {
    /// The part that a leader of any release reports.
    pub fn of_status(status: ClusterStatus) -> Self {
        Self {
            status,
            faults: DiskFaults::default(),
            groups: Vec::new(),
            blocked_elsewhere: Vec::new(),
            unmarked: BTreeSet::new(),
            uncompared: 0,
            lost_files: Vec::new(),
            rollback_witnesses: BTreeSet::new(),
            kept: BTreeMap::new(),
            misplaced: BTreeMap::new(),
            refused_as_plain: BTreeMap::new(),
            is_encrypted: false,
            directories: Vec::new(),
            pool: None,
            pools: Pools::default(),
            pool_changes: Vec::new(),
            stranded: BTreeSet::new(),
            obstacle: None,
            disks: BTreeMap::new(),
            reports: BTreeMap::new(),
            slow_paths: Vec::new(),
            absences: BTreeMap::new(),
            unheard: BTreeSet::new(),
            unpromoted: BTreeSet::new(),
            low_on_space: BTreeSet::new(),
            shards: ShardList::default(),
            empty_shards: BTreeSet::new(),
            hosts: HostList::default(),
            former_hosts: Vec::new(),
            crowded: BTreeMap::new(),
            metadata_full: false,
            volumes: Vec::new(),
            deleted: DeletedUse::default(),
            builds: BTreeSet::new(),
            level: Level::V1,
            certificates: None,
            tasks: Vec::new(),
            standbys: Vec::new(),
            rivals: BTreeMap::new(),
            moves: Vec::new(),
            overfull: Vec::new(),
            scheduler: None,
        }
    }
}

/// A disk that names another pool than it is in.
#[derive(Clone, Debug)]
pub struct PoolChange {
    pub disk: (NodeId, DiskId),
    /// The pool that it is in.
    pub from: String,
    /// The pool that it names.
    pub to: String,
    /// How many more nodes its pool needs before the disk can be drained.
    pub nodes_missing: usize,
}

/// The totals of the deleted volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedUse {
    /// Their number.
    pub volumes: u64,
    /// The sum of their file sizes, in each pool.
    pub bytes: BTreeMap<PoolId, u64>,
}

/// What a heartbeat says about a disk beyond its status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFacts {
    /// The free bytes below which it refuses writes.
    pub reserve: u64,
    /// The bytes that its replicas use.
    pub stored: u64,
    /// Whether an operation is stuck on it.
    pub hangs: bool,
    /// It has too little space to take new groups.
    pub is_too_full: bool,
}

/// Why a storage node counts as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It announced a planned stop.
    Stopped,
    /// Its peers found its port closed.
    Exited,
    /// Its heartbeats have stopped.
    Silent,
}

impl Absence {
    pub(crate) const fn cause(self) -> &'static str {
        match self {
            Self::Stopped => "it was stopped",
            Self::Exited => "its process has exited",
            Self::Silent => "it sends no heartbeats",
        }
    }
}

/// The subject of a finding or event about a metadata server.
pub fn server_subject(id: ServerId) -> String {
    format!("metadata server {}", id.0)
}

/// The subject of a finding or event about a storage node.
pub fn node_subject(id: NodeId) -> String {
    format!("storage node {}", id.0)
}

/// The subject of a finding or event about a disk.
pub fn disk_subject(node: NodeId, disk: DiskId) -> String {
    format!("disk {} of storage node {}", disk.0, node.0)
}

/// Joins the first few names, and counts the rest.
pub(super) fn some_of(names: &[String]) -> String {
    const SHOWN: usize = 8;
    match names.split_at_checked(SHOWN) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        Some(_) | None => names.join(", "),
    }
}
