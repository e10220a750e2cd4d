//! Forms the cluster: chooses the default pool, and the first views of its groups.

use crate::builds::Builds;
use crate::cluster::groups::pools::Pool;
use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::heard::DiskHealth;
use crate::cluster::placement::first::first_homes;
use crate::cluster::placement::{Disk, Place, PlacementState};
use crate::command::{ClusterCommand, home};
use holdfast_types::{Epoch, MemberId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::map::View;
use std::cmp::Reverse;

/// The command that forms the cluster, once enough nodes have registered.
pub(super) fn form_cluster(live: Liveness<'_>, builds: &Builds) -> Option<ClusterCommand> {
    let (_, ready, replicas) = founders(live).filter(|(_, ready, replicas)| ready.len() >= *replicas as usize)?;
    let members: Vec<MemberId> = ready.into_iter().flatten().collect();
    let views = first_views(live, &members, live.config.groups as usize, replicas);
    Some(ClusterCommand::Form {
        replicas,
        feature_level: builds.first_level().0,
        views,
        volume: live.config.first_volume.clone(),
    })
}

/// What the operator must do if all expected nodes have registered, but too few of them are in the default pool.
pub(super) fn obstacle(live: Liveness<'_>) -> Option<String> {
    let (pool, ready, replicas) = founders(live).filter(|(_, ready, replicas)| ready.len() < *replicas as usize)?;
    Some(format!(
        "{replicas} replicas need {replicas} storage nodes in pool {}, and it has {}",
        live.machine.pool_name(pool),
        ready.len()
    ))
}

/// The pool to form the cluster in, its nodes' disks, and the number of replicas. It is the pool of the disks that name
/// none. If there are none, it is the one with the most nodes, and the first by name among equals.
fn founders(live: Liveness<'_>) -> Option<(Pool<'_>, Vec<Vec<MemberId>>, u32)> {
    let machine = live.machine;
    if machine.settings.groups > 0 {
        return None;
    }
    let nodes = serving_disks(live, |_| true).len();
    if nodes < live.config.storage_expected as usize {
        return None;
    }
    let pools = machine.pools().into_iter().filter(|(_, disks)| !disks.is_empty());
    let pools = pools.map(|(pool, _)| (pool, serving_disks(live, |place| machine.pool_of(place) == pool)));
    let (pool, ready) = pools.min_by_key(|(pool, ready)| (*pool != Pool::DEFAULT, Reverse(ready.len())))?;
    Some((pool, ready, live.config.replicas.min(nodes as u32)))
}

/// For each node that can take new groups, those of the wanted disks that can.
pub(super) fn serving_disks(live: Liveness<'_>, is_wanted: impl Fn(Place) -> bool) -> Vec<Vec<MemberId>> {
    let serves = |member: &MemberId| live.health(*member) == DiskHealth::Serves && is_wanted(home(*member));
    live.machine
        .nodes
        .values()
        .filter(|row| row.place == StoragePlace::In && row.record.alive && !live.is_silent(row.record.id))
        .map(|row| crate::cluster::members(&row.record).filter(serves).collect())
        .filter(|disks: &Vec<MemberId>| !disks.is_empty())
        .collect()
}

/// Views of so many new groups over these disks.
pub(super) fn first_views(live: Liveness<'_>, members: &[MemberId], groups: usize, replicas: u32) -> Vec<View> {
    let machine = live.machine;
    let disk = |member: &MemberId| {
        let record = &machine.nodes[&member.node].record;
        let capacity = record.disks.iter().find(|disk| disk.id == member.disk).map_or(0, |disk| disk.capacity);
        let labels = record.labels.clone();
        Disk { place: home(*member), capacity: capacity.max(1), stand: PlacementState::In, labels, heir: None }
    };
    let homes = first_homes(members.iter().map(disk).collect(), groups, replicas);
    let view = |homes: Vec<_>| {
        let member = |place: &_| members.iter().find(|member| home(**member) == *place).copied();
        let primary = member(&homes[0]).expect("groups are placed on these disks");
        let mut in_sync: Vec<MemberId> = homes.iter().filter_map(member).collect();
        in_sync.sort_unstable();
        View { epoch: Epoch(1), primary, in_sync, syncing: Vec::new() }
    };
    homes.into_iter().map(view).collect()
}
