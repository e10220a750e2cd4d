//! The replicated changes to [sets of groups](holdfast_types::sets).
//!
//! Invariants:
//! * A set has a power of two of groups, numbered without gaps. It never shrinks.
//! * The groups of every volume exist: the command that creates a volume adds those that are missing.
//! * A set that holds no volume's data is *vacant*. Only its groups may restart empty without an operator's consent, or
//!   give up homes. A new volume gets those back at once, and one that a metadata restore revives gets them soon.
//! * A vacant set outside the default pool leaves its disks if they are all drained. It is then *dormant*, and its next
//!   volume places all its groups anew.

use super::pools::Pool;
use super::views;
use crate::cluster::Cluster;
use crate::cluster::map::deltas::Change;
use crate::cluster::parameters::NewVolume;
use crate::cluster::placement::Place;
use crate::command::{SetCommand, home};
use crate::error::{Applied, Fail, ensure};
use crate::machine::Context;
use crate::tables::cluster::{self as rows, GroupRow, NodeRow};
use crate::txn::Txn;
use holdfast_types::{Epoch, GroupId, GroupRange, MapVersion, NodeId, PoolId, SetId, ShardId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::map::View;
use holdfast_wire::metadata::{MetadataError, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The groups that a further set starts with, unless the cluster was formed with fewer.
const FIRST_GROUPS: u32 = 256;

/// Applies a command. A new volume goes into `shard`.
pub(crate) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    command: &SetCommand,
    shard: ShardId,
) -> Applied<Response> {
    match command {
        SetCommand::CreateVolume { name, limits, open, labels, range, views } => {
            let new = NewVolume { name, limits: *limits, open: *open, labels };
            create(cluster, txn, context, new, Site { pool: Pool::DEFAULT, range: *range, shard }, views)
        }
        SetCommand::CreateInPool { pool, name, limits, open, labels, range, views } => {
            let new = NewVolume { name, limits: *limits, open: *open, labels };
            create(cluster, txn, context, new, Site { pool: cluster.pool_named(pool), range: *range, shard }, views)
        }
        SetCommand::RenamePool => {
            if let Some((id, name)) = cluster.due_renaming().map(|(id, name)| (id, name.to_owned())) {
                cluster.name_pool(txn, id, Some(&name));
            }
            Ok(Response::Done)
        }
        SetCommand::Vacate { set } => {
            vacate(cluster, txn, context, *set);
            Ok(Response::Done)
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

/// Whether ascending ids are those of whole sets, in a cluster that was formed with `formed` groups.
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
pub(crate) fn least_groups(cluster: &Cluster, set: SetId) -> u32 {
    let formed = cluster.settings.groups;
    if set == SetId::DEFAULT { formed } else { formed.min(FIRST_GROUPS) }
}

/// Splits the numbers of a range at each size that a volume may have. The same volumes use all groups of a part, so
/// these hold equal amounts of data, and each part is placed by itself.
pub(crate) fn parts(cluster: &Cluster, range: GroupRange) -> impl Iterator<Item = Range<u32>> + use<> {
    let first = 0..least_groups(cluster, range.set);
    let all = std::iter::successors(Some(first), |part| Some(part.end..2 * part.end));
    all.take_while(move |part| !part.is_empty() && part.end <= range.groups)
}

/// Each set that is not dormant, with all its groups.
pub(crate) fn all(cluster: &Cluster) -> impl Iterator<Item = GroupRange> {
    cluster
        .groups
        .sets()
        .filter(|set| !cluster.groups.is_dormant(*set))
        .map(|set| GroupRange { set, groups: cluster.groups.count(set) })
}

/// The sets that hold no data of a volume, a deleted volume or a snapshot. The default set is never among them.
pub(crate) fn vacant(cluster: &Cluster) -> BTreeSet<SetId> {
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

/// The most replicas of any set in a pool that is not vacant.
pub(crate) fn replicas_needed(cluster: &Cluster, pool: Pool<'_>) -> u32 {
    let vacant = vacant(cluster);
    let used = cluster.groups.sets().filter(|set| Some(set.pool()) == pool.id() && !vacant.contains(set));
    used.map(|set| cluster.replicas(set)).max().unwrap_or(0)
}

/// The nodes that may take new homes in a pool.
pub(crate) fn nodes_in_use<'a>(cluster: &'a Cluster, pool: Pool<'a>) -> impl Iterator<Item = &'a NodeRow> {
    let is_in_use = move |row: &&NodeRow| row.place == StoragePlace::In && cluster.disks_in(row, pool).next().is_some();
    cluster.nodes.values().filter(is_in_use)
}

/// Whether a group of this set lacks a home, and a node could give it one.
pub(crate) fn can_refill(cluster: &Cluster, set: SetId) -> bool {
    let replicas = set.replicas().unwrap_or(0) as usize;
    let nodes = || nodes_in_use(cluster, Pool::Numbered(set.pool()));
    let has_free_node = |row: &GroupRow| nodes().any(|node| row.homes.iter().all(|place| place.0 != node.record.id));
    replicas > 0 && cluster.groups.in_set(set).any(|(_, row)| is_short(row, replicas) && has_free_node(row))
}

fn is_short(row: &GroupRow, replicas: usize) -> bool {
    row.homes.len() < replicas && !row.view.is_dormant()
}

/// Refuses more replicas than a pool has nodes in use.
pub(crate) fn require_nodes(
    cluster: &Cluster,
    pool: Pool<'_>,
    nodes: usize,
    replicas: u32,
) -> Result<(), MetadataError> {
    if nodes >= replicas as usize {
        return Ok(());
    }
    let within = in_pool(cluster, pool);
    let reason = format!(
        "{replicas} replicas need {replicas} storage nodes, and {nodes} are in use{within}; add nodes, or ask for fewer"
    );
    Err(MetadataError::Invalid { reason })
}

/// The words that name a pool in a message. A cluster with one pool needs none.
pub(crate) fn in_pool(cluster: &Cluster, pool: Pool<'_>) -> String {
    if cluster.pools().len() > 1 { format!(" in pool {}", cluster.pool_name(pool)) } else { String::new() }
}

/// Where a new volume's chunks and names go.
#[derive(Clone, Copy)]
struct Site<'a> {
    pool: Pool<'a>,
    range: GroupRange,
    shard: ShardId,
}

fn create(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    new: NewVolume<'_>,
    Site { pool, range, shard }: Site<'_>,
    views: &[View],
) -> Applied<Response> {
    check_groups(cluster, pool, range, views)?;
    let created = cluster.create_volume(txn, new, range, shard)?;
    if let Pool::Unused(name) = pool {
        cluster.name_pool(txn, range.set.pool(), Some(name));
    }
    complete(cluster, txn, context, range, views);
    Ok(created)
}

fn check_groups(cluster: &Cluster, pool: Pool<'_>, range: GroupRange, new: &[View]) -> Applied<()> {
    let again = |what: &str| {
        let reason = format!("{what} while the volume's groups were placed; try again");
        Err(Fail::Unkept(MetadataError::Unavailable { reason }))
    };
    let GroupRange { set, groups } = range;
    let placed = cluster.groups.count_placed(set);
    let is_complete = placed as usize + new.len() >= groups as usize && groups.max(placed) >= cluster.groups.count(set);
    if cluster.number_for(pool).ok() != Some(set.pool()) || (!is_complete && set.pool() != PoolId::DEFAULT) {
        return again("the pools changed");
    }
    ensure!(
        groups.is_power_of_two() && is_complete && new.iter().all(views::is_valid),
        "the views of the new groups are invalid"
    );
    let nodes: BTreeSet<NodeId> = nodes_in_use(cluster, pool).map(|row| row.record.id).collect();
    require_nodes(cluster, pool, nodes.len(), set.replicas().unwrap_or(0)).map_err(Fail::Refused)?;
    let mut disks = new.iter().flat_map(View::members).map(home);
    if disks.any(|place| !nodes.contains(&place.0) || cluster.pool_of(place) != pool) {
        return again("a storage node was drained");
    }
    Ok(())
}

/// Adds the groups that a range lacks, and the homes that its set gave up while it was vacant.
fn complete(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, range: GroupRange, new: &[View]) {
    let replicas = range.set.replicas().unwrap_or(0) as usize;
    let short = cluster.groups.in_set(range.set).filter(|(_, row)| is_short(row, replicas));
    let mut changed: Vec<_> = short.map(|(group, row)| (group, refilled(cluster, group, row, replicas))).collect();
    // A restore may forget groups whose replicas still exist. It advances the index beyond their epochs.
    let epoch = Epoch(context.index.0);
    let version = MapVersion(context.index.0);
    let numbered = range.ids().skip((range.groups as usize).saturating_sub(new.len())).zip(new);
    let missing = numbered.filter(|(group, _)| cluster.groups.get(*group).is_none_or(|row| row.view.is_dormant()));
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
    let pool = Pool::Numbered(group.set().pool());
    let mut free: Vec<&NodeRow> = nodes_in_use(cluster, pool).filter(is_free).collect();
    let rotation = group.number() as usize % free.len().max(1);
    free.rotate_left(rotation);
    let mut row = row.clone();
    for node in free.into_iter().take(replicas - row.homes.len()) {
        let former = row.leaving.iter().position(|place| place.0 == node.record.id).map(|at| row.leaving.remove(at));
        row.homes.extend(former.or_else(|| cluster.disks_in(node, pool).next()));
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

/// Makes a set dormant. Its pool loses its number with its last set.
fn vacate(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, set: SetId) {
    if set.pool() == PoolId::DEFAULT || cluster.groups.is_dormant(set) || !vacant(cluster).contains(&set) {
        return;
    }
    let mut change = Change::default();
    let epochs: Vec<(GroupId, Epoch)> = cluster.groups.in_set(set).map(|(id, row)| (id, row.view.epoch)).collect();
    for (group, epoch) in epochs {
        let row = GroupRow::dormant(epoch.next(), MapVersion(context.index.0));
        txn.put(rows::group(group), &row);
        change.views.push((group, row.view.clone()));
        change.homes.push((group, Vec::new()));
        cluster.groups.put(group, row);
        if cluster.last_writable.remove(&group).is_some() {
            txn.remove(rows::last_writable(group));
        }
    }
    if !cluster.pools_with_groups().contains(&set.pool()) {
        cluster.name_pool(txn, set.pool(), None);
    }
    cluster.publish(txn, context, change);
}
