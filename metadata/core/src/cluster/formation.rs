//! Forms the pool: the first views of all groups.

use super::heard::DiskHealth;
use super::liveness::Liveness;
use super::placement::{Disk, PlacementState, first::first_homes};
use crate::builds::Builds;
use crate::command::{ClusterCommand, home};
use holdfast_types::{Epoch, MemberId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::map::View;

/// The command that forms the pool, once enough nodes have registered.
pub(super) fn form_pool(live: Liveness<'_>, builds: &Builds) -> Option<ClusterCommand> {
    let machine = live.machine;
    if machine.settings.groups > 0 {
        return None;
    }
    let ready = serving_disks(live);
    if ready.len() < live.config.storage_expected as usize {
        return None;
    }
    let replicas = live.config.replicas.min(ready.len() as u32);
    let members: Vec<MemberId> = ready.into_iter().flatten().collect();
    let views = first_views(live, &members, live.config.groups as usize, replicas);
    Some(ClusterCommand::Form {
        replicas,
        feature_level: builds.first_level().0,
        views,
        volume: live.config.first_volume.clone(),
    })
}

/// For each node that can take new groups, the disks that can.
pub(super) fn serving_disks(live: Liveness<'_>) -> Vec<Vec<MemberId>> {
    live.machine
        .nodes
        .values()
        .filter(|row| row.place == StoragePlace::In && row.record.alive && !live.is_silent(row.record.id))
        .map(|row| super::members(&row.record).filter(|m| live.health(*m) == DiskHealth::Serves).collect())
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
