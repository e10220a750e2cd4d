//! Which pool each disk is in, and the pools' names (docs/design/pools.md).
//!
//! Invariants:
//! * A disk is in the pool of the groups that it keeps. Only one that keeps none is in the pool that it names. So no
//!   change of a configuration puts a replica outside its pool.
//! * A group gets homes only on the disks of its pool.
//! * Below feature level 3, every disk of a formed cluster is in the default pool, as earlier releases have it.
//! * No two pools have one name.

use crate::cluster::Cluster;
use crate::cluster::placement::Place;
use crate::revisions::Revision;
use crate::tables::cluster::{self as rows, NodeRow};
use crate::txn::Txn;
use holdfast_types::pool::{DEFAULT_POOL, POOLS_MAX};
use holdfast_types::{NodeId, PoolId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::pools::named_pool;
use std::collections::{BTreeMap, BTreeSet};

/// A pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pool<'a> {
    /// One that has groups.
    Numbered(PoolId),
    /// One that is only a name, until its first volume.
    Unused(&'a str),
}

impl Pool<'_> {
    pub(crate) const DEFAULT: Self = Self::Numbered(PoolId::DEFAULT);

    pub(crate) fn id(self) -> Option<PoolId> {
        match self {
            Self::Numbered(id) => Some(id),
            Self::Unused(_) => None,
        }
    }
}

impl Cluster {
    /// The pool that a name means.
    pub(crate) fn pool_named<'a>(&self, name: &'a str) -> Pool<'a> {
        let numbered = || self.pool_names.0.iter().find(|(_, known)| *known == name).map(|(id, _)| *id);
        if name == DEFAULT_POOL { Pool::DEFAULT } else { numbered().map_or(Pool::Unused(name), Pool::Numbered) }
    }

    /// A pool's name. After a metadata restore, a pool that is newer than the backup lacks one for a moment.
    pub(crate) fn pool_name(&self, pool: Pool<'_>) -> String {
        match pool {
            Pool::Unused(name) => name.into(),
            Pool::Numbered(id) => match self.pool_names.0.get(&id) {
                Some(name) => name.clone(),
                None if id == PoolId::DEFAULT => DEFAULT_POOL.into(),
                None => format!("#{}", id.0),
            },
        }
    }

    /// The pool that a disk is in.
    pub(crate) fn pool_of(&self, place: Place) -> Pool<'_> {
        if !self.groups.is_empty() && !Revision::Pools.holds_at(self.level()) {
            return Pool::DEFAULT;
        }
        let kept = || self.groups.pools_on(place).map(Pool::Numbered);
        let named = self.pool_named_by(place);
        // Only a metadata restore can leave groups of two pools on a disk.
        kept().find(|pool| Some(*pool) == named).or_else(|| kept().next()).or(named).unwrap_or(Pool::DEFAULT)
    }

    /// The pool in a disk's configuration. `None` if its node does not list the disk.
    pub(super) fn pool_named_by(&self, (node, disk): Place) -> Option<Pool<'_>> {
        let record = &self.nodes.get(&node)?.record;
        let is_listed = record.disks.iter().any(|listed| listed.id == disk);
        is_listed.then(|| named_pool(&record.labels, disk).map_or(Pool::DEFAULT, |name| self.pool_named(name)))
    }

    /// A node's disks in a pool.
    pub(crate) fn disks_in<'a>(&'a self, row: &'a NodeRow, pool: Pool<'a>) -> impl Iterator<Item = Place> + 'a {
        places(row).filter(move |place| self.pool_of(*place) == pool)
    }

    /// The pools of a node's disks. A node without disks counts towards the default pool.
    pub(crate) fn pools_of(&self, node: NodeId) -> BTreeSet<Pool<'_>> {
        let disks = self.nodes.get(&node).into_iter().flat_map(places).chain(self.groups.disks_of(node));
        let pools: BTreeSet<Pool<'_>> = disks.map(|place| self.pool_of(place)).collect();
        if pools.is_empty() { [Pool::DEFAULT].into() } else { pools }
    }

    /// The default pool and every pool that has groups or disks, each with its disks in ascending order.
    pub(crate) fn pools(&self) -> BTreeMap<Pool<'_>, Vec<Place>> {
        let numbered = self.pools_with_groups().into_iter().chain([PoolId::DEFAULT]);
        let mut pools: BTreeMap<_, Vec<Place>> = numbered.map(|id| (Pool::Numbered(id), Vec::new())).collect();
        for place in self.listed_disks() {
            pools.entry(self.pool_of(place)).or_default().push(place);
        }
        pools.values_mut().for_each(|disks| disks.sort_unstable());
        pools
    }

    /// The pools that have groups on disks.
    pub(crate) fn pools_with_groups(&self) -> BTreeSet<PoolId> {
        self.groups.sets().filter(|set| !self.groups.is_dormant(*set)).map(|set| set.pool()).collect()
    }

    /// The number that a pool has, or gets with its first volume.
    pub(crate) fn number_for(&self, pool: Pool<'_>) -> Result<PoolId, MetadataError> {
        let taken = self.pools_with_groups();
        let free = || (1..=POOLS_MAX).map(PoolId).find(|id| !taken.contains(id));
        pool.id().or_else(free).ok_or_else(|| MetadataError::Invalid {
            reason: format!(
                "{POOLS_MAX} pools beside the default pool have had volumes, which is the limit; use one of them, or \
                 first purge a pool's volumes and drain its nodes"
            ),
        })
    }

    /// Gives a pool a name, or takes it away.
    pub(super) fn name_pool(&mut self, txn: &mut Txn<'_>, id: PoolId, name: Option<&str>) {
        match name {
            Some(name) => self.pool_names.0.insert(id, name.into()),
            None => self.pool_names.0.remove(&id),
        };
        txn.put(rows::pool_names(), &self.pool_names);
    }

    /// The disks that the present nodes list.
    pub(super) fn listed_disks(&self) -> impl Iterator<Item = Place> + '_ {
        self.nodes.values().filter(|row| row.place != StoragePlace::Gone).flat_map(places)
    }
}

fn places(row: &NodeRow) -> impl Iterator<Item = Place> + '_ {
    row.record.disks.iter().map(|disk| (row.record.id, disk.id))
}
