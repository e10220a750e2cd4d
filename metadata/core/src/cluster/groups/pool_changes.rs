//! What follows when a disk names another pool than it is in: it is drained, it waits, or its pool is renamed.
//!
//! ```text
//! disk:  in the pool that it names ──names another──▶ changing ──its last group has left──▶ in the pool that it names
//! ```

use super::pools::Pool;
use super::sets;
use crate::cluster::Cluster;
use crate::cluster::placement::Place;
use crate::revisions::Revision;
use crate::tables::cluster::NodeRow;
use holdfast_types::{NodeId, PoolId};
use std::collections::{BTreeMap, BTreeSet};

/// A disk that names another pool than it is in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Changing<'a> {
    pub(crate) place: Place,
    pub(crate) from: Pool<'a>,
    pub(crate) to: Pool<'a>,
    /// The other nodes that stay in its pool, and how many the pool's volumes need.
    pub(crate) others: usize,
    pub(crate) needed: usize,
}

impl Changing<'_> {
    /// Whether its pool can do without it. If so, it is drained.
    pub(super) fn is_spared(&self) -> bool {
        self.others >= self.needed
    }
}

impl Cluster {
    /// The nodes in use that have a disk in a pool, and name that pool for it.
    pub(crate) fn nodes_staying_in(&self, pool: Pool<'_>) -> BTreeSet<NodeId> {
        let stays = |row: &&NodeRow| self.disks_in(row, pool).any(|place| self.pool_named_by(place) == Some(pool));
        sets::nodes_in_use(self, pool).filter(stays).map(|row| row.record.id).collect()
    }

    /// The disks that name another pool than they are in.
    pub(crate) fn changing_disks(&self) -> Vec<Changing<'_>> {
        let mut known = BTreeMap::new();
        let changing = self.listed_disks().filter_map(|place| {
            let from = self.pool_of(place);
            let to = self.pool_named_by(place).filter(|to| *to != from)?;
            let (staying, needed) =
                known.entry(from).or_insert_with(|| (self.nodes_staying_in(from), sets::replicas_needed(self, from)));
            // A replica cannot move within a node while it serves.
            let others = staying.len() - usize::from(staying.contains(&place.0));
            Some(Changing { place, from, to, others, needed: *needed as usize })
        });
        changing.collect()
    }

    /// The disks that are drained so that they can change their pool.
    pub(crate) fn departing_disks(&self) -> BTreeSet<Place> {
        self.changing_disks().iter().filter(|disk| disk.is_spared()).map(|disk| disk.place).collect()
    }

    /// A pool that takes a new name: all its disks give it that name, which no pool with groups has. A pool that a
    /// metadata restore has left without a name takes one from any of its disks.
    pub(crate) fn due_renaming(&self) -> Option<(PoolId, &str)> {
        let mut changing = self.changing_disks().into_iter().filter(|_| Revision::Pools.holds_at(self.level()));
        let mut refused = BTreeSet::new();
        changing.find_map(|Changing { from, to, .. }| {
            let (Pool::Numbered(id), Pool::Unused(name)) = (from, to) else { return None };
            let is_nameless = id != PoolId::DEFAULT && !self.pool_names.0.contains_key(&id);
            let agrees = |place| self.pool_of(place) != from || self.pool_named_by(place) == Some(to);
            (is_nameless || (refused.insert(id) && self.listed_disks().all(agrees))).then_some((id, name))
        })
    }
}
