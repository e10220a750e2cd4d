//! Chooses each group's members during a restore, from the backup, the storage nodes' newest map and the disks'
//! reports.
//!
//! ```text
//! a storage node has a newer map ──────────────▶ its view, with all its in-sync members
//! no newer map, no operation of a later epoch ──▶ the backup's view
//! a disk has an operation of a later epoch ─────▶ only the replica written last; the others resync from it
//! ```
//! * An operation goes to every in-sync member of its epoch. If no disk has one from after a view's epoch, later views
//!   acknowledged nothing, so that view's members are complete.
//! * A replica that was once in sync and has the last operation may still be incomplete: it may have left and returned,
//!   and a syncing member receives current operations too. It is *proven* if the operations are from the very next
//!   epoch and the disk has the incarnation in which it was in sync, because no single view change removes a member and
//!   adds it back. Any other replica is *unknown*.
//! * No replica is discarded: every disk with data of a changed group is listed as a current or former home.

use super::leap::Leap;
use crate::cluster::placement::Place;
use crate::command::home;
use crate::tables::cluster::GroupRow;
use holdfast_types::{Epoch, GroupId, MapVersion, MemberId, NodeId, OpNumber, PoolId};
use holdfast_wire::admin::HeldByNode;
use holdfast_wire::map::{ClusterMap, View};
use std::collections::BTreeMap;

/// What is known of the groups.
pub(super) struct Known<'a> {
    /// The newest map, if it is newer than the backup.
    pub(super) newest: Option<&'a ClusterMap>,
    /// The disks with data of each group, and the number of each disk's last operation.
    pub(super) holders: BTreeMap<GroupId, Vec<(MemberId, OpNumber)>>,
    pub(super) leap: Leap,
    /// Of the default set.
    pub(super) replicas: usize,
}

/// A group after the restore.
pub(super) struct Regrouped {
    pub(super) row: GroupRow,
    /// Whether it restarts from a single replica.
    pub(super) compared: bool,
    /// Whether that replica may be incomplete.
    pub(super) unknown: bool,
}

/// The disks with data of each group, according to the nodes' reports.
pub(super) fn holders(held: &BTreeMap<NodeId, HeldByNode>) -> BTreeMap<GroupId, Vec<(MemberId, OpNumber)>> {
    let mut holders: BTreeMap<GroupId, Vec<_>> = BTreeMap::new();
    for held in held.values().flat_map(|held| &held.groups) {
        holders.entry(held.group).or_default().push((held.member, held.last));
    }
    holders
}

/// Whether a group may have taken writes without its members that have answered. That needs `min_in_sync` disks: the
/// `unseen` members alone, or one of them and others of the `silent` nodes. The latter counts only if those nodes are at
/// least half of all `nodes`, because otherwise one of those that have answered is expected to have the newest map.
pub(super) fn may_have_gone_on(unseen: usize, min_in_sync: usize, silent: usize, nodes: usize) -> bool {
    unseen >= min_in_sync || (unseen > 0 && silent >= min_in_sync && 2 * silent >= nodes)
}

impl Known<'_> {
    /// A stand-in for the row of a group that was added after the backup of shard 0, and whether the newest map has the
    /// group. If it does not, the members are a guess among the disks with data of its pool, or else among `disks`,
    /// which has one disk of each node.
    pub(super) fn added(&self, group: GroupId, disks: &[MemberId]) -> Option<(GroupRow, bool)> {
        if let Some(view) = self.newest.and_then(|map| map.view(group)) {
            let row = GroupRow::new(view.clone(), MapVersion(0));
            return Some((GroupRow { homes: Vec::new(), ..row }, true));
        }
        let replicas = group.set().replicas().map_or(self.replicas, |replicas| replicas as usize);
        let pool = group.set().pool();
        let of_pool = self.holders.iter().filter(|(other, _)| pool != PoolId::DEFAULT && other.set().pool() == pool);
        let by_node: BTreeMap<NodeId, MemberId> =
            of_pool.flat_map(|(_, holders)| holders).map(|(member, _)| (member.node, *member)).collect();
        let of_pool: Vec<MemberId> = by_node.into_values().collect();
        let disks = if of_pool.is_empty() { disks } else { &of_pool };
        let rotated = disks.iter().cycle().skip(group.number() as usize % disks.len().max(1));
        let mut in_sync: Vec<MemberId> = rotated.take(replicas.min(disks.len())).copied().collect();
        let primary = *in_sync.first()?;
        in_sync.sort_unstable();
        Some((GroupRow::new(View { epoch: Epoch(0), primary, in_sync, syncing: Vec::new() }, MapVersion(0)), false))
    }

    /// A group after the restore, or `None` if its epoch would overflow.
    pub(super) fn regroup(&self, group: GroupId, before: &GroupRow) -> Option<Regrouped> {
        let newest = self.newest.and_then(|map| Some((map.view(group)?, map.homes_of(group))));
        let (view, kept) = match newest {
            Some((view, kept)) if view.epoch >= before.view.epoch => (view.clone(), kept.to_vec()),
            Some(_) | None => (before.view.clone(), before.kept()),
        };
        let none = Vec::new();
        let holders = self.holders.get(&group).unwrap_or(&none);
        let written = holders.iter().map(|(_, last)| last.epoch).max().unwrap_or_default();
        let epoch = Epoch(self.leap.epoch(view.epoch.max(written).0)?);
        let (homes, mut leaving) = self.homes(group, before, &view, kept);
        let compared = written > view.epoch;
        if view.is_dormant() && !compared {
            return Some(Regrouped { row: GroupRow::dormant(epoch, before.changed), compared, unknown: false });
        }
        let mut next = View { epoch, ..view.clone() };
        let mut unknown = false;
        if compared {
            let was_in_sync = |member: MemberId| view.in_sync.iter().any(|other| home(*other) == home(member));
            let proven = |member: MemberId| written == view.epoch.next() && view.in_sync.contains(&member);
            let latest = holders.iter().map(|(_, last)| *last).max()?;
            // Among the replicas with the last operation, prefer a proven one, then one that was in sync.
            let of_last = holders.iter().filter(|(_, last)| *last == latest).map(|(member, _)| *member);
            let only = &of_last.max_by_key(|member| (proven(*member), was_in_sync(*member)))?;
            unknown = !proven(*only);
            next = View { epoch, primary: *only, in_sync: vec![*only], syncing: Vec::new() };
            leaving.extend(holders.iter().map(|(member, _)| home(*member)));
        }
        leaving.extend(next.members().map(home));
        leaving.retain(|place| !homes.contains(place));
        leaving.sort_unstable();
        leaving.dedup();
        let row = GroupRow { view: next, homes, leaving, ..before.clone() };
        Some(Regrouped { row, compared, unknown })
    }

    /// The in-sync members of a group with their present incarnations. The one with the most operations comes first.
    pub(super) fn sources(&self, group: GroupId, view: &View) -> Vec<MemberId> {
        let is_in_sync = |member: MemberId| view.in_sync.iter().any(|other| home(*other) == home(member));
        let holders = self.holders.get(&group).into_iter().flatten();
        let mut holders: Vec<_> = holders.filter(|(member, _)| is_in_sync(*member)).collect();
        holders.sort_by_key(|(_, last)| std::cmp::Reverse(*last));
        holders.into_iter().map(|(member, _)| *member).collect()
    }

    /// Splits a map's single list of a group's disks into homes and former homes.
    fn homes(&self, group: GroupId, before: &GroupRow, view: &View, kept: Vec<Place>) -> (Vec<Place>, Vec<Place>) {
        let same = |places: &[Place]| {
            let mut sorted = places.to_vec();
            sorted.sort_unstable();
            sorted
        };
        if same(&kept) == same(&before.kept()) {
            return (before.homes.clone(), before.leaving.clone());
        }
        // In-sync members first, led by the primary, which becomes the preferred primary.
        let in_sync = |place: &Place| view.in_sync.iter().any(|member| home(*member) == *place);
        let mut ordered = kept;
        ordered.sort_by_key(|place| (*place != home(view.primary), !in_sync(place)));
        let replicas = group.set().replicas().map_or(self.replicas, |replicas| replicas as usize);
        let mut homes = Vec::<Place>::new();
        let mut leaving = Vec::new();
        for place in ordered {
            if homes.len() < replicas && homes.iter().all(|other| other.0 != place.0) {
                homes.push(place);
            } else {
                leaving.push(place);
            }
        }
        (homes, leaving)
    }
}
