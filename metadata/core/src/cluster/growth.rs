//! The leader's decisions about sets of groups: the groups of a new volume, and the upkeep of vacant sets.

use super::formation::{first_views, serving_disks};
use super::liveness::Liveness;
use super::parameters::NewVolume;
use super::sets;
use super::steps::blocked_groups;
use crate::command::{ClusterCommand, SetCommand};
use holdfast_types::{GroupRange, MemberId, SetId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::level::Feature;
use holdfast_wire::map::View;
use holdfast_wire::metadata::MetadataError;

/// Up to this many disks, a volume has the fewest groups of its set.
const SMALL_POOL_DISKS: usize = 8;
/// With three replicas, a disk then holds 100 to 200 of a volume's groups.
const GROUPS_PER_DISK: usize = 32;
/// Every group costs each storage node and mount some memory, so only `init` creates more.
const ADDED_GROUPS_MAX: usize = 4096;

/// The command that creates a volume in as many groups as suit the pool.
pub(super) fn create_volume(
    live: Liveness<'_>,
    new: NewVolume<'_>,
    replicas: Option<u32>,
) -> Result<ClusterCommand, MetadataError> {
    let machine = live.machine;
    if replicas.is_some() && machine.groups.is_empty() {
        let reason = "the pool is not formed yet: too few storage nodes have registered".into();
        return Err(MetadataError::Unavailable { reason });
    }
    let set = replicas.map_or(SetId::DEFAULT, |replicas| SetId::with(replicas, machine.settings.replicas));
    let (range, views) = match machine.level().require(Feature::ReplicaCounts) {
        Ok(()) => groups(live, set)?,
        Err(_) if set == SetId::DEFAULT => (machine.formed(), Vec::new()),
        Err(error) => return Err(error.into()),
    };
    let NewVolume { limits, open, .. } = new;
    let name = new.name.to_owned();
    let labels = new.labels.clone();
    Ok(if range == machine.formed() {
        ClusterCommand::CreateVolume { name, limits, open, labels }
    } else {
        ClusterCommand::Sets(SetCommand::CreateVolume { name, limits, open, labels, range, views })
    })
}

/// The groups of a new volume in a set, and the views of those that do not exist yet.
fn groups(live: Liveness<'_>, set: SetId) -> Result<(GroupRange, Vec<View>), MetadataError> {
    let machine = live.machine;
    let replicas = machine.replicas(set);
    let have = machine.groups.count(set);
    let nodes = sets::nodes_in_use(machine).count();
    if set != SetId::DEFAULT {
        sets::require_nodes(nodes, replicas)?;
    }
    let disks: usize = sets::nodes_in_use(machine).map(|row| row.record.disks.len()).sum();
    let suited = if disks > SMALL_POOL_DISKS { disks.next_power_of_two() * GROUPS_PER_DISK } else { 0 };
    let range = GroupRange { set, groups: sets::least_groups(machine, set).max(suited.min(ADDED_GROUPS_MAX) as u32) };
    if range.groups <= have {
        return Ok((range, Vec::new()));
    }
    let serving = serving_disks(live);
    // A new leader has not heard from every node yet, and would crowd the groups on the first few.
    let is_awaited = |node| !live.heard().contains_key(&node) && !live.is_silent(node);
    let is_early = sets::nodes_in_use(machine).any(|row| is_awaited(row.record.id));
    if serving.len() < replicas as usize && have > 0 && !is_early {
        return Ok((GroupRange { set, groups: have }, Vec::new()));
    }
    if serving.len() < replicas as usize || is_early {
        let reason = format!("only {} of {nodes} storage nodes are up to take the volume's groups", serving.len());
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
    if let Some(set) = machine.groups.sets().find(is_short).filter(|_| machine.level().has(Feature::Refills)) {
        return Some(ClusterCommand::Sets(SetCommand::Refill { set }));
    }
    let too_wide = vacant.iter().filter(|set| machine.replicas(**set) as usize > sets::nodes_in_use(machine).count());
    let is_drained = |node| machine.nodes.get(&node).is_some_and(|row| row.place != StoragePlace::In);
    let homes: Vec<_> = too_wide
        .flat_map(rows)
        .filter(|(_, row)| row.homes.len() > 1)
        .filter_map(|(group, row)| Some((group, *row.homes.iter().find(|place| is_drained(place.0))?)))
        .collect();
    (!homes.is_empty()).then_some(ClusterCommand::Sets(SetCommand::DropHomes { homes }))
}
