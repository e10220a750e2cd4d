//! The cluster status, as shard 0's leader reports it.

use super::formation;
use super::rebuild::{Rebuild, is_too_full};
use super::space::{of_pool, space};
use crate::cluster::Cluster;
use crate::cluster::groups::sets;
use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::heard::{DISK_HANGS_MS, DiskHealth};
use crate::cluster::liveness::path_times::RoundTrips;
use crate::cluster::liveness::slow::{Slow, is_far_slower};
use crate::health::{Absence, Crowding, DiskFacts, Observation, PoolChange};
use crate::shard_facts::ShardFacts;
use crate::tables::cluster::{GroupRow, NodeRow};
use holdfast_types::{DiskId, GroupId, MemberId, NodeId, SetId};
use holdfast_wire::admin::{ClusterStatus, DiskStatus, SessionState, SessionStatus, StoragePlace, StorageStatus};
use holdfast_wire::health::GroupState;
use holdfast_wire::map::{ENCRYPTED_LABEL, KERNEL_LABEL};
use holdfast_wire::metadata::DiskState;
use holdfast_wire::pools::{POOL_LABEL, PoolStatus, Pools};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum degraded groups listed in a status.
const DEGRADED_SHOWN: usize = 32;

/// The state of the cluster, without sessions and builds.
pub(crate) fn observe(live: Liveness<'_>, slow: &Slow, rebuild: &Rebuild) -> Observation {
    let machine = live.machine;
    let vacant = sets::vacant(machine);
    let state = |(group, row): (GroupId, &GroupRow)| {
        if vacant.contains(&group.set()) { GroupState::Healthy } else { group_state(live, group, row) }
    };
    let groups: Vec<GroupState> = machine.groups.iter().map(state).collect();
    let is_degraded = |(_, state): &(GroupId, &GroupState)| !matches!(state, GroupState::Healthy | GroupState::Moving);
    let degraded = || machine.groups.iter().map(|(group, _)| group).zip(&groups).filter(is_degraded);
    let blocked = degraded().filter(|(group, state)| **state == GroupState::Blocked && group.set() != SetId::DEFAULT);
    let blocked_elsewhere = blocked.map(|(group, _)| group).collect();
    let gone = machine.nodes.iter().filter(|(_, row)| row.place == StoragePlace::Gone);
    let status = ClusterStatus {
        cluster: live.config.cluster,
        version: machine.version(),
        replicas: machine.settings.replicas,
        groups_total: groups.len() as u32,
        groups_degraded: degraded().count() as u32,
        groups_waiting: groups.iter().filter(|state| **state == GroupState::Blocked).count() as u32,
        degraded: degraded().take(DEGRADED_SHOWN).map(|(group, _)| group).collect(),
        metadata: machine.server_records(),
        storage: machine.present().map(|(_, row)| storage_status(live, slow, rebuild, row)).collect(),
        storage_gone: gone.map(|(id, _)| *id).collect(),
        rebuild: rebuild.status().clone(),
        sessions: Vec::new(),
    };
    let down = status.storage.iter().filter(|node| !node.alive);
    let disks = live.heard().iter().flat_map(|(node, heard)| heard.disks.iter().map(move |disk| (*node, disk)));
    let facts = |disk: &DiskState| DiskFacts {
        reserve: disk.reserve,
        stored: disk.stored,
        hangs: disk.oldest_operation_ms > DISK_HANGS_MS,
        is_too_full: is_too_full(disk),
    };
    let mut crowding = Crowding::of(&status);
    for (group, row) in machine.groups.iter().filter(|(group, _)| !vacant.contains(&group.set())) {
        crowding.add(&row.view.in_sync, machine.replicas(group.set()) as usize, machine.min_in_sync(group));
    }
    Observation {
        crowded: crowding.into_counts(),
        groups,
        blocked_elsewhere,
        pool: space(machine, live.heard(), machine.formed()),
        pools: pools(live),
        pool_changes: pool_changes(machine),
        stranded: rebuild.stranded().clone(),
        obstacle: formation::obstacle(live),
        disks: disks.map(|(node, disk)| ((node, disk.id), facts(disk))).collect(),
        absences: down.map(|node| (node.id, absence(live, node.id))).collect(),
        slow_paths: RoundTrips::of(live).outliers(is_far_slower),
        kept: kept(live),
        misplaced: live.heard().iter().map(|(node, heard)| (*node, heard.extras.misplaced.clone())).collect(),
        refused_as_plain: live
            .heard()
            .iter()
            .map(|(node, heard)| (*node, heard.extras.refused_as_plain.clone()))
            .collect(),
        level: machine.level(),
        ..Observation::of_status(status)
    }
}

/// The groups of which each running disk keeps given-up blocks, according to their primaries.
fn kept(live: Liveness<'_>) -> BTreeMap<(NodeId, DiskId), BTreeSet<GroupId>> {
    let is_up = |node: NodeId| !live.is_silent(node) && !live.machine.is_gone(node);
    let reports = live.heard().iter().filter(|(node, _)| is_up(**node)).flat_map(|(_, heard)| &heard.extras.kept.0);
    let mut kept: BTreeMap<_, BTreeSet<GroupId>> = BTreeMap::new();
    for (group, member) in reports.filter(|(_, member)| is_up(member.node)) {
        kept.entry((member.node, member.disk)).or_default().insert(*group);
    }
    kept
}

fn pools(live: Liveness<'_>) -> Pools {
    let machine = live.machine;
    let pools = machine.pools().into_iter().map(|(pool, disks)| PoolStatus {
        name: machine.pool_name(pool),
        id: pool.id(),
        nodes: sets::nodes_in_use(machine, pool).count() as u32,
        nodes_needed: sets::replicas_needed(machine, pool),
        space: of_pool(machine, live.heard(), pool, &disks),
        disks,
    });
    Pools(pools.collect())
}

fn pool_changes(machine: &Cluster) -> Vec<PoolChange> {
    let renamed = machine.due_renaming().map(|(id, _)| id);
    let changing = machine.changing_disks().into_iter().filter(|disk| disk.from.id() != renamed);
    let describe = changing.map(|disk| PoolChange {
        disk: disk.place,
        from: machine.pool_name(disk.from),
        to: machine.pool_name(disk.to),
        nodes_missing: disk.needed.saturating_sub(disk.others),
    });
    describe.collect()
}

fn group_state(live: Liveness<'_>, group: GroupId, row: &GroupRow) -> GroupState {
    let view = &row.view;
    let replicas = live.machine.replicas(group.set()) as usize;
    let health = || view.in_sync.iter().map(|member| live.health(*member));
    let is_down = health().all(|health| health == DiskHealth::Gone)
        || health().any(|health| health == DiskHealth::OtherIncarnation);
    match view.in_sync.len() {
        in_sync if is_down || in_sync < live.machine.min_in_sync(group) => GroupState::Blocked,
        in_sync if in_sync < replicas && view.syncing.is_empty() => GroupState::Degraded,
        in_sync if in_sync < replicas => GroupState::Rebuilding,
        _ if view.syncing.is_empty() && row.leaving.is_empty() => GroupState::Healthy,
        _ => GroupState::Moving,
    }
}

fn absence(live: Liveness<'_>, node: NodeId) -> Absence {
    if live.heard().get(&node).is_some_and(|heard| heard.is_leaving()) {
        Absence::Stopped
    } else if live.is_reported_gone(node) {
        Absence::Exited
    } else {
        Absence::Silent
    }
}

/// Adds the live sessions to a status.
pub(crate) fn with_sessions(status: ClusterStatus, machine: &Cluster, shards: ShardFacts<'_>) -> ClusterStatus {
    let listed = machine.live.iter().map(|(id, row)| SessionStatus {
        id: *id,
        volume: row.grant.volume,
        host: row.client.host.clone(),
        pid: row.client.pid,
        mount_point: row.client.mount_point.clone(),
        instance: row.client.instance.clone(),
        instance_generation: row.client.instance_generation,
        state: shards.session(*id).map_or(SessionState::Attaching, |(_, state)| state),
        since: row.since,
    });
    ClusterStatus { sessions: listed.collect(), ..status }
}

fn storage_status(live: Liveness<'_>, slow: &Slow, rebuild: &Rebuild, row: &NodeRow) -> StorageStatus {
    let record = &row.record;
    let heard = live.heard().get(&record.id);
    let groups = &live.machine.groups;
    let count = |has: &dyn Fn(&GroupRow) -> bool| groups.of(record.id).filter(|(_, row)| has(row)).count() as u32;
    let here = |member: &MemberId| member.node == record.id;
    let homes = count(&|row| row.homes.iter().any(|place| place.0 == record.id));
    let emptied = row.place != StoragePlace::In || rebuild.is_node_given_up(live, row);
    let left = count(&|row| row.leaving.iter().any(|place| place.0 == record.id));
    let disks = record.disks.iter().map(|disk| {
        let state = heard.and_then(|heard| heard.disks.iter().find(|state| state.id == disk.id));
        DiskStatus {
            id: disk.id,
            incarnation: disk.incarnation,
            capacity: state.map_or(disk.capacity, |state| state.capacity),
            free: state.map_or(0, |state| state.free),
            failed: state.is_some_and(|state| state.failed),
            slow: slow.slowness((record.id, disk.id)),
        }
    });
    StorageStatus {
        id: record.id,
        address: record.address.clone(),
        pid: heard.map_or(0, |heard| heard.pid),
        alive: record.alive && !live.is_silent(record.id),
        primary_of: count(&|row| here(&row.view.primary)),
        in_sync_of: count(&|row| row.view.in_sync.iter().any(here)),
        syncing_of: count(&|row| row.view.syncing.iter().any(here)),
        place: row.place,
        home_of: homes,
        leaving_of: left + if emptied { homes } else { 0 },
        given_up: rebuild.is_node_given_up(live, row),
        labels: record
            .labels
            .iter()
            .filter(|(name, _)| name != KERNEL_LABEL && name != ENCRYPTED_LABEL && !name.starts_with(POOL_LABEL))
            .cloned()
            .collect(),
        disks: disks.collect(),
    }
}
