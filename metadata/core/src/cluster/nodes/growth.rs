//! The leader's decisions about sets of groups: the groups of a new volume, and the upkeep of vacant sets.

use super::formation::{first_views, serving_disks};
use super::steps::blocked_groups;
use crate::cluster::Cluster;
use crate::cluster::groups::pools::Pool;
use crate::cluster::groups::sets;
use crate::cluster::liveness::Liveness;
use crate::cluster::parameters::NewVolume;
use crate::cluster::placement::Place;
use crate::command::{ClusterCommand, SetCommand};
use crate::tables::cluster::NodeRow;
use holdfast_types::{GroupRange, MemberId, PoolId, SetId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::map::View;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::pools::Placement;
use std::collections::BTreeSet;

/// Up to this many disks, a volume has the fewest groups of its set.
const SMALL_POOL_DISKS: usize = 8;
/// With three replicas, a disk then holds 100 to 200 of a volume's groups.
const GROUPS_PER_DISK: usize = 32;
/// Every group costs each storage node and mount some memory, so only `init` creates more.
const ADDED_GROUPS_MAX: usize = 4096;

/// The command that creates a volume in as many groups as suit its pool.
pub(crate) fn create_volume(
    live: Liveness<'_>,
    new: NewVolume<'_>,
    placement: &Placement,
) -> Result<ClusterCommand, MetadataError> {
    let machine = live.machine;
    if *placement != Placement::default() && machine.groups.is_empty() {
        let reason = "the pool is not formed yet: too few storage nodes have registered".into();
        return Err(MetadataError::Unavailable { reason });
    }
    let pool = placement.named_pool().map_or(Ok(Pool::DEFAULT), |name| find_pool(machine, name))?;
    let usual = machine.settings.replicas;
    let set = SetId::with(machine.number_for(pool)?, placement.replicas.unwrap_or(usual), usual);
    let (range, views) = match machine.groups.is_empty() {
        // `apply` refuses the volume.
        true => (machine.formed(), Vec::new()),
        false => groups(live, pool, set)?,
    };
    let NewVolume { limits, open, .. } = new;
    let name = new.name.to_owned();
    let labels = new.labels.clone();
    Ok(if range == machine.formed() {
        ClusterCommand::CreateVolume { name, limits, open, labels }
    } else if pool == Pool::DEFAULT {
        ClusterCommand::Sets(SetCommand::CreateVolume { name, limits, open, labels, range, views })
    } else {
        let pool = machine.pool_name(pool);
        ClusterCommand::Sets(SetCommand::CreateInPool { pool, name, limits, open, labels, range, views })
    })
}

/// The pool that a user names for a new volume.
fn find_pool<'a>(machine: &Cluster, name: &'a str) -> Result<Pool<'a>, MetadataError> {
    if machine.due_renaming().is_some() {
        return Err(MetadataError::Unavailable { reason: "a pool is getting its name; try again".into() });
    }
    let pool = machine.pool_named(name);
    let pools = machine.pools();
    if pools.contains_key(&pool) {
        return Ok(pool);
    }
    let reason = if machine.changing_disks().iter().any(|disk| disk.to == pool) {
        format!(
            "pool {name} has no disk yet: those that name it still hold groups of another pool; see `holdfast status`"
        )
    } else {
        let names: Vec<String> = pools.keys().map(|pool| machine.pool_name(*pool)).collect();
        format!(
            "there is no pool {name}; the pools are: {}. A disk joins a pool by the key `pool` in its node's config.toml",
            names.join(", ")
        )
    };
    Err(MetadataError::Invalid { reason })
}

/// The groups of a new volume in a set, and the views of those that are on no disk yet.
fn groups(live: Liveness<'_>, pool: Pool<'_>, set: SetId) -> Result<(GroupRange, Vec<View>), MetadataError> {
    let machine = live.machine;
    let replicas = machine.replicas(set);
    let have = machine.groups.count_placed(set);
    let departing = machine.departing_disks();
    let takes_groups = |place: Place| machine.pool_of(place) == pool && !departing.contains(&place);
    let disks_of = |row: &NodeRow| machine.disks_in(row, pool).filter(|place| takes_groups(*place)).count();
    let disks: Vec<usize> = sets::nodes_in_use(machine, pool).map(disks_of).filter(|disks| *disks > 0).collect();
    let nodes = disks.len();
    if set != SetId::DEFAULT {
        sets::require_nodes(machine, pool, nodes, replicas)?;
    }
    let disks: usize = disks.into_iter().sum();
    let suited = if disks > SMALL_POOL_DISKS { disks.next_power_of_two() * GROUPS_PER_DISK } else { 0 };
    // A dormant set returns whole.
    let least = sets::least_groups(machine, set).max(machine.groups.count(set) - have);
    let range = GroupRange { set, groups: least.max(suited.min(ADDED_GROUPS_MAX) as u32) };
    if set.pool() != PoolId::DEFAULT && !range.has_room_for(machine.settings.volume_newest.next()) {
        let reason = "the cluster has no volume ids left outside the default pool".into();
        return Err(MetadataError::Invalid { reason });
    }
    if range.groups <= have {
        return Ok((range, Vec::new()));
    }
    let serving = serving_disks(live, takes_groups);
    // A new leader has not heard from every node yet, and would crowd the groups on the first few.
    let is_awaited = |node| !live.heard().contains_key(&node) && !live.is_silent(node);
    let is_early = sets::nodes_in_use(machine, pool).any(|row| is_awaited(row.record.id));
    if serving.len() < replicas as usize && have > 0 && !is_early {
        return Ok((GroupRange { set, groups: have }, Vec::new()));
    }
    if serving.len() < replicas as usize || is_early {
        let within = sets::in_pool(machine, pool);
        let reason =
            format!("only {} of {nodes} storage nodes{within} are up to take the volume's groups", serving.len());
        return Err(MetadataError::Unavailable { reason });
    }
    let members: Vec<MemberId> = serving.into_iter().flatten().collect();
    let missing = sets::parts(machine, range).filter(|part| part.start >= have);
    Ok((range, missing.flat_map(|part| first_views(live, &members, part.len(), replicas)).collect()))
}

/// The next command that keeps vacant sets from holding up the removal of a node, or a later or restored volume.
pub(super) fn tend_vacant(live: Liveness<'_>) -> Option<ClusterCommand> {
    let machine = live.machine;
    let vacant = sets::vacant(machine);
    let rows = |set: &SetId| machine.groups.in_set(*set);
    let views: Vec<_> = blocked_groups(live, vacant.iter().flat_map(rows)).map(|(change, _)| change).collect();
    if !views.is_empty() {
        return Some(ClusterCommand::Sets(SetCommand::Restart { views }));
    }
    let is_short = |set: &SetId| !vacant.contains(set) && sets::can_refill(machine, *set);
    if let Some(set) = machine.groups.sets().find(is_short) {
        return Some(ClusterCommand::Sets(SetCommand::Refill { set }));
    }
    let departing = if vacant.is_empty() { BTreeSet::new() } else { machine.departing_disks() };
    vacant.iter().find_map(|set| release_disks(live, *set, &departing)).map(ClusterCommand::Sets)
}

/// The command that takes a vacant set off the drained disks whose homes have nowhere to move.
fn release_disks(live: Liveness<'_>, set: SetId, departing: &BTreeSet<Place>) -> Option<SetCommand> {
    let machine = live.machine;
    let staying = machine.nodes_staying_in(Pool::Numbered(set.pool()));
    let others = |place: &Place| staying.len() - usize::from(staying.contains(&place.0));
    let is_stranded = |place: &&Place| {
        let is_drained = machine.nodes.get(&place.0).is_some_and(|row| row.place != StoragePlace::In);
        (is_drained || departing.contains(place)) && others(place) < machine.replicas(set) as usize
    };
    let stranded = || {
        let rows = machine.groups.in_set(set);
        rows.filter_map(|(group, row)| Some((group, row, *row.homes.iter().find(is_stranded)?)))
    };
    let homes: Vec<_> =
        stranded().filter(|(_, row, _)| row.homes.len() > 1).map(|(id, _, place)| (id, place)).collect();
    if !homes.is_empty() {
        return Some(SetCommand::DropHomes { homes });
    }
    let (.., last) = stranded().find(|(.., place)| others(place) == 0 && set.pool() != PoolId::DEFAULT)?;
    // A disk that runs first removes the chunks of purged volumes.
    let is_purging = machine.volumes.deleting().any(|row| SetId::of(row.record.family()) == set);
    (!is_purging || live.is_silent(last.0)).then_some(SetCommand::Vacate { set })
}
