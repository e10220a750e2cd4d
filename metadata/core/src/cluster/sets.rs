//! The replicated changes to [sets of groups](holdfast_types::sets).
//!
//! Invariants:
//! * A set has a power of two of groups, numbered without gaps. It never shrinks.
//! * The groups of every volume exist: the command that creates a volume adds those that are missing.
//! * A set that holds no volume's data is *vacant*. Only its groups may restart empty without an operator's consent, or
//!   give up homes. A new volume gets those back at once, and one that a metadata restore revives gets them soon.

use super::deltas::Change;
use super::parameters::NewVolume;
use super::placement::Place;
use super::{Cluster, views};
use crate::command::SetCommand;
use crate::error::{Applied, Fail, ensure};
use crate::machine::Context;
use crate::tables::cluster::{self as rows, GroupRow, NodeRow};
use crate::txn::Txn;
use holdfast_types::{Epoch, GroupId, GroupRange, MapVersion, NodeId, SetId, ShardId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::map::View;
use holdfast_wire::metadata::{MetadataError, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The groups that a further set starts with, unless the pool was formed with fewer.
const FIRST_GROUPS: u32 = 256;

/// Applies a command. A new volume goes into `shard`.
pub(super) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    command: &SetCommand,
    shard: ShardId,
) -> Applied<Response> {
    match command {
        SetCommand::CreateVolume { name, limits, open, labels, range, views } => {
            check_groups(cluster, *range, views)?;
            let created =
                cluster.create_volume(txn, NewVolume { name, limits: *limits, open: *open, labels }, *range, shard)?;
            complete(cluster, txn, context, *range, views);
            Ok(created)
        }
        SetCommand::Restart { views } => {
            // A volume may have been created since the leader looked.
            let vacant = vacant(cluster);
            let views: Vec<_> = views.iter().filter(|view| vacant.contains(&view.group.set())).cloned().collect();
            cluster.update(txn, context, &[], &views)
        }
        SetCommand::DropHomes { homes } => {
            drop_homes(cluster, txn, context, homes);
            Ok(Response::Done)
        }
        SetCommand::Refill { set } => {
            let range = GroupRange { set: *set, groups: cluster.groups.count(*set) };
            complete(cluster, txn, context, range, &[]);
            Ok(Response::Done)
        }
    }
}

/// Whether ascending ids are those of whole sets, in a pool that was formed with `formed` groups.
pub(crate) fn are_whole(groups: impl Iterator<Item = GroupId>, formed: u32) -> bool {
    let mut counts: BTreeMap<SetId, u32> = BTreeMap::new();
    for group in groups {
        let count = counts.entry(group.set()).or_default();
        if group.number() != *count {
            return false;
        }
        *count += 1;
    }
    counts.values().all(|count| count.is_power_of_two()) && counts.get(&SetId::DEFAULT).copied().unwrap_or(0) >= formed
}

/// The fewest groups that a volume in this set has.
pub(super) fn least_groups(cluster: &Cluster, set: SetId) -> u32 {
    let formed = cluster.settings.groups;
    if set == SetId::DEFAULT { formed } else { formed.min(FIRST_GROUPS) }
}

/// Splits the numbers of a range at each size that a volume may have. The same volumes use all groups of a part, so
/// these hold equal amounts of data, and each part is placed by itself.
pub(super) fn parts(cluster: &Cluster, range: GroupRange) -> impl Iterator<Item = Range<u32>> + use<> {
    let first = 0..least_groups(cluster, range.set);
    let all = std::iter::successors(Some(first), |part| Some(part.end..2 * part.end));
    all.take_while(move |part| !part.is_empty() && part.end <= range.groups)
}

/// Each set with all its groups.
pub(super) fn all(cluster: &Cluster) -> impl Iterator<Item = GroupRange> {
    cluster.groups.sets().map(|set| GroupRange { set, groups: cluster.groups.count(set) })
}

/// The sets that hold no data of a volume, a deleted volume or a snapshot. The default set is never among them.
pub(super) fn vacant(cluster: &Cluster) -> BTreeSet<SetId> {
    let mut vacant: BTreeSet<SetId> = cluster.groups.sets().filter(|set| *set != SetId::DEFAULT).collect();
    if !vacant.is_empty() {
        let deleted = cluster.deleted.rows().values().map(|row| &row.entry);
        let volumes = cluster.volumes.values().filter(|row| !row.deleting).chain(deleted);
        for family in volumes.map(|row| row.record.family()).chain(cluster.families.all().map(|family| family.id)) {
            vacant.remove(&SetId::of(family));
        }
    }
    vacant
}

/// The most replicas of any set that is not vacant.
pub(super) fn replicas_needed(cluster: &Cluster) -> u32 {
    let vacant = vacant(cluster);
    let used = cluster.groups.sets().filter(|set| !vacant.contains(set));
    used.map(|set| cluster.replicas(set)).max().unwrap_or(0)
}

/// The nodes that may take new homes.
pub(super) fn nodes_in_use(cluster: &Cluster) -> impl Iterator<Item = &NodeRow> {
    cluster.nodes.values().filter(|row| row.place == StoragePlace::In && !row.record.disks.is_empty())
}

/// Whether a group of this set lacks a home, and a node could give it one.
pub(super) fn can_refill(cluster: &Cluster, set: SetId) -> bool {
    let replicas = set.replicas().unwrap_or(0) as usize;
    let has_free_node =
        |row: &GroupRow| nodes_in_use(cluster).any(|node| row.homes.iter().all(|place| place.0 != node.record.id));
    replicas > 0 && cluster.groups.in_set(set).any(|(_, row)| row.homes.len() < replicas && has_free_node(row))
}

/// Refuses more replicas than there are nodes in use.
pub(super) fn require_nodes(nodes: usize, replicas: u32) -> Result<(), MetadataError> {
    if nodes >= replicas as usize {
        return Ok(());
    }
    let reason = format!(
        "{replicas} replicas need {replicas} storage nodes, and {nodes} are in use; add nodes, or ask for fewer"
    );
    Err(MetadataError::Invalid { reason })
}

fn check_groups(cluster: &Cluster, range: GroupRange, new: &[View]) -> Applied<()> {
    let is_complete = cluster.groups.count(range.set) as usize + new.len() >= range.groups as usize;
    ensure!(
        range.groups.is_power_of_two() && is_complete && new.iter().all(views::is_valid),
        "the views of the new groups are invalid"
    );
    let nodes: BTreeSet<NodeId> = nodes_in_use(cluster).map(|row| row.record.id).collect();
    require_nodes(nodes.len(), range.set.replicas().unwrap_or(0)).map_err(Fail::Refused)?;
    if new.iter().flat_map(View::members).any(|member| !nodes.contains(&member.node)) {
        let reason = "a storage node was drained while the volume's groups were placed; try again".into();
        return Err(Fail::Unkept(MetadataError::Unavailable { reason }));
    }
    Ok(())
}

/// Adds the groups that a range lacks, and the homes that its set gave up while it was vacant.
fn complete(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, range: GroupRange, new: &[View]) {
    let replicas = range.set.replicas().unwrap_or(0) as usize;
    let short = cluster.groups.in_set(range.set).filter(|(_, row)| row.homes.len() < replicas);
    let mut changed: Vec<_> = short.map(|(group, row)| (group, refilled(cluster, group, row, replicas))).collect();
    // A restore may forget groups whose replicas still exist. It advances the index beyond their epochs.
    let epoch = Epoch(context.index.0);
    let version = MapVersion(context.index.0);
    let numbered = range.ids().skip((range.groups as usize).saturating_sub(new.len())).zip(new);
    let missing = numbered.filter(|(group, _)| cluster.groups.get(*group).is_none());
    changed.extend(missing.map(|(group, view)| (group, GroupRow::new(View { epoch, ..view.clone() }, version))));
    if changed.is_empty() {
        return;
    }
    for (group, row) in changed {
        txn.put(rows::group(group), &row);
        cluster.groups.put(group, row);
    }
    cluster.publish(txn, context, Change::default());
    // No delta carries a new group.
    cluster.deltas.forget();
}

/// A group with homes on further nodes. The planner spreads and balances them afterwards.
fn refilled(cluster: &Cluster, group: GroupId, row: &GroupRow, replicas: usize) -> GroupRow {
    let is_free = |node: &&NodeRow| row.homes.iter().all(|place| place.0 != node.record.id);
    let mut free: Vec<&NodeRow> = nodes_in_use(cluster).filter(is_free).collect();
    let turn = group.number() as usize % free.len().max(1);
    free.rotate_left(turn);
    let mut row = row.clone();
    for NodeRow { record, .. } in free.into_iter().take(replicas - row.homes.len()) {
        let former = row.leaving.iter().position(|place| place.0 == record.id).map(|at| row.leaving.remove(at));
        row.homes.push(former.unwrap_or((record.id, record.disks[0].id)));
    }
    row
}

fn drop_homes(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, homes: &[(GroupId, Place)]) {
    let vacant = vacant(cluster);
    let mut change = Change::default();
    for (group, place) in homes.iter().filter(|(group, _)| vacant.contains(&group.set())) {
        let has_other = |row: &&GroupRow| row.homes.len() > 1 && row.homes.contains(place);
        let Some(mut row) = cluster.groups.get(*group).filter(has_other).cloned() else { continue };
        row.homes.retain(|home| home != place);
        row.leaving.push(*place);
        row.settle();
        txn.put(rows::group(*group), &row);
        change.homes.push((*group, row.kept()));
        cluster.groups.put(*group, row);
    }
    if !change.homes.is_empty() {
        cluster.publish(txn, context, change);
    }
}
