//! The rows of all groups, indexed by node and disk, so that a node event touches only that node's groups.
//!
//! The index is derived from the rows. Every server builds it at start and updates it with each row.
//!
//! The submodules have the rules by which a group's view, homes, set and pool change.

mod homes;
#[cfg(test)]
mod model;
mod pool_changes;
pub(super) mod pools;
pub(crate) mod sets;
pub(super) mod source;
pub(crate) mod views;

use super::placement::Place;
use crate::command::home;
use crate::tables::cluster::GroupRow;
use crate::visits::Visits;
use holdfast_types::limits::GROUPS_MAX;
use holdfast_types::{DiskId, GroupId, GroupRange, NodeId, PoolId, SetId};
use std::collections::{BTreeMap, BTreeSet};

/// The groups of all sets. Each set's numbers start at 0 and have no gaps.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    rows: BTreeMap<GroupId, GroupRow>,
    index: Index,
    changes: u64,
    visits: Visits,
}

/// The number of groups on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupCount {
    /// Groups with a home on the disk.
    pub(crate) homes: u32,
    /// Groups that are leaving the disk.
    pub(crate) leaving: u32,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Index {
    /// The groups that have a home, former home or member on each node.
    of: BTreeMap<NodeId, BTreeSet<GroupId>>,
    kept: BTreeMap<Place, GroupCount>,
    /// The homes on each disk, by set and by the bit length of the group's number.
    homes: BTreeMap<(Place, SetId, u32), u32>,
    /// The current and former homes on each disk, by pool.
    pools: BTreeMap<(Place, PoolId), u32>,
    /// Groups with a home that is not in sync, a former home, or a syncing member.
    unsettled: BTreeSet<GroupId>,
    /// Groups whose primary is not on their first home.
    astray: BTreeSet<GroupId>,
}

impl Groups {
    /// Adds a group, or replaces its row.
    pub(super) fn put(&mut self, group: GroupId, row: GroupRow) {
        if let Some(old) = self.rows.get(&group) {
            self.index.forget(group, old);
        }
        self.index.learn(group, &row);
        self.rows.insert(group, row);
        self.changes += 1;
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<&GroupRow> {
        self.rows.get(&group)
    }

    /// The number of groups in all sets.
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// All groups, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &GroupRow)> {
        self.starting_at(GroupId(0))
    }

    /// The groups from this id on, ascending.
    pub(super) fn starting_at(&self, first: GroupId) -> impl Iterator<Item = (GroupId, &GroupRow)> {
        self.visits.of(self.rows.range(first..)).map(|(group, row)| (*group, row))
    }

    /// The groups of a set, ascending.
    pub(super) fn in_set(&self, set: SetId) -> impl DoubleEndedIterator<Item = (GroupId, &GroupRow)> {
        self.visits.of(self.rows.range(set.group(0)..set.group(GROUPS_MAX))).map(|(group, row)| (*group, row))
    }

    /// The number of groups in a set.
    pub(super) fn count(&self, set: SetId) -> u32 {
        self.in_set(set).next_back().map_or(0, |(last, _)| last.number() + 1)
    }

    /// The sets that have groups, ascending.
    pub(crate) fn sets(&self) -> impl Iterator<Item = SetId> {
        let first = |from: SetId| self.starting_at(from.group(0)).next().map(|(group, _)| group.set());
        std::iter::successors(first(SetId::DEFAULT), move |set| first(SetId(set.0 + 1)))
    }

    /// Whether a set's groups are on no disk.
    pub(crate) fn is_dormant(&self, set: SetId) -> bool {
        self.get(set.group(0)).is_some_and(|row| row.view.is_dormant())
    }

    /// The number of a set's groups that are on disks: all or none.
    pub(super) fn count_placed(&self, set: SetId) -> u32 {
        if self.is_dormant(set) { 0 } else { self.count(set) }
    }

    /// The pools of the groups that have a current or former home on a disk.
    pub(super) fn pools_on(&self, place: Place) -> impl Iterator<Item = PoolId> + '_ {
        self.index.pools.range((place, PoolId(0))..=(place, PoolId(u32::MAX))).map(|((_, pool), _)| *pool)
    }

    /// A node's disks that are a current or former home of any group.
    pub(super) fn disks_of(&self, node: NodeId) -> impl Iterator<Item = Place> + '_ {
        self.index.kept.range((node, DiskId(0))..=(node, DiskId(u32::MAX))).map(|(place, _)| *place)
    }

    /// How many groups of a range have a home on a disk.
    pub(super) fn homes_on(&self, place: Place, GroupRange { set, groups }: GroupRange) -> u32 {
        self.index.homes.range((place, set, 0)..=(place, set, groups.ilog2())).map(|(_, homes)| homes).sum()
    }

    /// The number of row changes since this server started. Results derived from the rows stay valid until it rises.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// The rows that scans have visited so far.
    pub(super) fn visited(&self) -> u64 {
        self.visits.count()
    }

    /// The groups that have a home, former home or member on a node.
    pub(super) fn of(&self, node: NodeId) -> impl Iterator<Item = (GroupId, &GroupRow)> {
        self.rows_of(self.index.of.get(&node).into_iter().flatten())
    }

    /// The disks that are a current or former home of any group.
    pub(super) fn kept(&self) -> &BTreeMap<Place, GroupCount> {
        &self.index.kept
    }

    /// Groups with a home that is not in sync, a former home, or a syncing member.
    pub(super) fn unsettled(&self) -> impl Iterator<Item = (GroupId, &GroupRow)> {
        self.rows_of(self.index.unsettled.iter())
    }

    /// Groups whose primary is not on their first home.
    pub(super) fn astray(&self) -> impl Iterator<Item = (GroupId, &GroupRow)> {
        self.rows_of(self.index.astray.iter())
    }

    fn rows_of<'a>(
        &'a self,
        groups: impl DoubleEndedIterator<Item = &'a GroupId> + 'a,
    ) -> impl Iterator<Item = (GroupId, &'a GroupRow)> {
        self.visits.of(groups).map(|group| (*group, &self.rows[group]))
    }
}

/// Nodes that a group's row names, some perhaps twice.
pub(super) fn nodes(row: &GroupRow) -> impl Iterator<Item = NodeId> {
    let places = row.homes.iter().chain(&row.leaving).map(|place| place.0);
    places.chain(row.view.members().map(|member| member.node))
}

fn homes_key(place: Place, group: GroupId) -> (Place, SetId, u32) {
    (place, group.set(), u32::BITS - group.number().leading_zeros())
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let Some(count) = counts.remove(&key).filter(|count| *count > 1) {
        counts.insert(key, count - 1);
    }
}

impl Index {
    fn learn(&mut self, group: GroupId, row: &GroupRow) {
        for node in nodes(row) {
            self.of.entry(node).or_default().insert(group);
        }
        for place in &row.homes {
            self.kept.entry(*place).or_default().homes += 1;
        }
        for place in &row.homes {
            *self.homes.entry(homes_key(*place, group)).or_default() += 1;
        }
        for place in &row.leaving {
            self.kept.entry(*place).or_default().leaving += 1;
        }
        for place in row.homes.iter().chain(&row.leaving) {
            *self.pools.entry((*place, group.set().pool())).or_default() += 1;
        }
        if !row.placed().is_settled() || !row.view.syncing.is_empty() {
            self.unsettled.insert(group);
        }
        if row.homes.first().is_some_and(|first| *first != home(row.view.primary)) {
            self.astray.insert(group);
        }
    }

    /// Removes a row from the index.
    fn forget(&mut self, group: GroupId, row: &GroupRow) {
        for node in nodes(row) {
            if let Some(groups) = self.of.get_mut(&node) {
                groups.remove(&group);
                if groups.is_empty() {
                    self.of.remove(&node);
                }
            }
        }
        for place in &row.homes {
            self.release(*place, |kept| kept.homes -= 1);
        }
        for place in &row.leaving {
            self.release(*place, |kept| kept.leaving -= 1);
        }
        for place in &row.homes {
            count_down(&mut self.homes, homes_key(*place, group));
        }
        for place in row.homes.iter().chain(&row.leaving) {
            count_down(&mut self.pools, (*place, group.set().pool()));
        }
        self.unsettled.remove(&group);
        self.astray.remove(&group);
    }

    fn release(&mut self, place: Place, one: impl FnOnce(&mut GroupCount)) {
        let kept = self.kept.get_mut(&place).expect("every disk that a row names is registered");
        one(kept);
        if *kept == GroupCount::default() {
            self.kept.remove(&place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;
    use holdfast_types::{DiskId, Epoch, Incarnation, MapVersion, MemberId};
    use holdfast_wire::map::View;

    /// A random row over some of nine nodes, in any valid state.
    fn any_row(prng: &mut Prng) -> GroupRow {
        let mut nodes: Vec<u64> = (1..=9).collect();
        let mut places = Vec::new();
        for _ in 0..prng.between(2, 5) {
            let node = nodes.remove(prng.below(nodes.len() as u64) as usize);
            places.push((NodeId(node), DiskId(prng.below(2) as u32)));
        }
        let leaving = places.split_off(prng.between(1, places.len() as u64) as usize);
        let member = |place: &Place| MemberId { node: place.0, disk: place.1, incarnation: Incarnation(1) };
        let mut in_sync: Vec<MemberId> = places.iter().chain(&leaving).map(member).collect();
        let syncing = in_sync.split_off(prng.between(1, in_sync.len() as u64) as usize);
        let view = View { epoch: Epoch(1), primary: *prng.pick(&in_sync), in_sync, syncing };
        GroupRow { view, changed: MapVersion(1), homes: places, leaving }
    }

    #[test]
    fn node_index_matches_the_rows() {
        let mut prng = Prng::new(7);
        let mut groups = Groups::default();
        (0..32).for_each(|number| groups.put(GroupId(number), any_row(&mut prng)));
        for _ in 0..500 {
            groups.put(GroupId(prng.below(32) as u32), any_row(&mut prng));
            let mut anew = Groups::default();
            groups.iter().for_each(|(group, row)| anew.put(group, row.clone()));
            assert_eq!(groups.index, anew.index);
        }
        for node in (1..=9).map(NodeId) {
            let names = |row: &GroupRow| {
                row.kept().iter().any(|place| place.0 == node) || row.view.members().any(|member| member.node == node)
            };
            let named = (0..32).filter(|number| names(&groups.rows[&GroupId(*number)])).map(GroupId);
            assert!(groups.of(node).map(|(group, _)| group).eq(named), "{node}");
        }
        assert_eq!(groups.changes(), 532);
        assert!(groups.of(NodeId(10)).next().is_none());
    }
}
