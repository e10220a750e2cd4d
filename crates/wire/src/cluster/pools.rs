//! Storage pools (docs/design/pools.md).
//!
//! A storage node names the pool of each disk in a label. Every release stores a node's labels and puts them in the
//! map, so the names need no new form of either.

use crate::cluster::space::PoolSpace;
use crate::extensions::{Extension, tag};
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{DiskId, NodeId, PoolId};
use serde::{Deserialize, Serialize};

/// Begins the name of the label with a disk's pool. The disk's id follows.
pub const POOL_LABEL: &str = ".pool.";

/// The label by which a disk names its pool.
pub fn pool_label(disk: DiskId, pool: &str) -> (String, String) {
    (format!("{POOL_LABEL}{}", disk.0), pool.into())
}

/// The pool that a disk names among its node's labels, if any.
pub fn named_pool(labels: &[(String, String)], disk: DiskId) -> Option<&str> {
    let is_own = |name: &str| name.strip_prefix(POOL_LABEL).is_some_and(|id| id.parse() == Ok(disk.0));
    labels.iter().find(|(name, _)| is_own(name)).map(|(_, pool)| pool.as_str())
}

/// Where a new volume keeps its chunks. Only a [move](crate::moves) changes that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// `None`: the default pool.
    pub pool: Option<String>,
    /// `None`: the cluster's number.
    pub replicas: Option<u32>,
}

impl Placement {
    /// In the default pool.
    pub fn of_replicas(replicas: Option<u32>) -> Self {
        Self { pool: None, replicas }
    }

    /// Its pool, unless it asks for the default pool in a way that every release understands.
    pub fn named_pool(&self) -> Option<&str> {
        self.pool.as_deref().filter(|pool| *pool != DEFAULT_POOL)
    }
}

/// The pools, with the default pool first: an extension of the cluster's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pools(pub Vec<PoolStatus>);

/// A pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolStatus {
    pub name: String,
    /// `None` while it has no groups.
    pub id: Option<PoolId>,
    /// Its disks, ascending.
    pub disks: Vec<(NodeId, DiskId)>,
    /// The nodes in use that have one of them.
    pub nodes: u32,
    /// The most replicas of any of its volumes.
    pub nodes_needed: u32,
    /// For volumes with the cluster's number of replicas. `None` until the leader has heard from its live nodes.
    pub space: Option<PoolSpace>,
}

impl Extension for Pools {
    const TAG: u16 = tag::POOLS;
}

impl Pools {
    /// Whether any pool has a name of its own.
    pub fn are_named(&self) -> bool {
        self.0.iter().any(|pool| pool.name != DEFAULT_POOL)
    }

    /// The pool that a user means by a name.
    pub fn named(&self, name: &str) -> Option<&PoolStatus> {
        if name == DEFAULT_POOL { self.numbered(PoolId::DEFAULT) } else { self.0.iter().find(|pool| pool.name == name) }
    }

    /// The pool with a number.
    pub fn numbered(&self, id: PoolId) -> Option<&PoolStatus> {
        self.0.iter().find(|pool| pool.id == Some(id))
    }

    /// Whether a user's name means the pool with this number.
    pub fn is_name_of(&self, name: &str, id: PoolId) -> bool {
        self.named(name).map_or(name == DEFAULT_POOL && id == PoolId::DEFAULT, |pool| pool.id == Some(id))
    }

    /// The name of the pool with a number. `None` if that is not known.
    pub fn name_of(&self, id: PoolId) -> Option<&str> {
        self.numbered(id).map(|pool| pool.name.as_str()).or((id == PoolId::DEFAULT).then_some(DEFAULT_POOL))
    }

    /// A disk's pool.
    pub fn of_disk(&self, disk: (NodeId, DiskId)) -> Option<&PoolStatus> {
        self.0.iter().find(|pool| pool.has(disk))
    }
}

impl PoolStatus {
    /// Whether a disk is in it.
    pub fn has(&self, disk: (NodeId, DiskId)) -> bool {
        self.disks.binary_search(&disk).is_ok()
    }

    /// Whether it is the default pool.
    pub fn is_default(&self) -> bool {
        self.id == Some(PoolId::DEFAULT)
    }
}
