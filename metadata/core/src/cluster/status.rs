//! The cluster status, as shard 0's leader reports it.

use super::heard::DiskHealth;
use super::liveness::Liveness;
use super::rebuild::Rebuild;
use super::slow::Slow;
use crate::tables::cluster::{GroupRow, NodeRow};
use crate::tables::session::{Phase, SessionRow};
use holdfast_types::{GroupId, MemberId, SessionId};
use holdfast_wire::admin::{ClusterStatus, DiskStatus, SessionState, SessionStatus, StoragePlace, StorageStatus};
use std::collections::BTreeMap;

/// Maximum degraded groups listed in a status.
const DEGRADED_SHOWN: usize = 32;

/// The status of the pool and of all sessions. `sessions` is this server's replica of shard 1.
pub(super) fn cluster_status(
    live: Liveness<'_>,
    slow: &Slow,
    rebuild: &Rebuild,
    sessions: &BTreeMap<SessionId, SessionRow>,
) -> ClusterStatus {
    let machine = live.machine;
    let has_ended = |member: &MemberId| matches!(live.health(*member), DiskHealth::Gone | DiskHealth::OtherIncarnation);
    let has_restarted = |member: &MemberId| live.health(*member) == DiskHealth::OtherIncarnation;
    let is_down = |in_sync: &[MemberId]| in_sync.iter().all(has_ended) || in_sync.iter().any(has_restarted);
    let short = |row: &GroupRow, needed: u32| (row.view.in_sync.len() as u32) < needed || is_down(&row.view.in_sync);
    let groups = || machine.groups.iter().enumerate();
    let degraded = || groups().filter(|(_, row)| short(row, machine.settings.replicas));
    ClusterStatus {
        cluster: live.config.cluster,
        version: machine.version(),
        replicas: machine.settings.replicas,
        groups_total: machine.settings.groups,
        groups_degraded: degraded().count() as u32,
        groups_waiting: groups().filter(|(_, row)| short(row, machine.settings.min_in_sync)).count() as u32,
        degraded: degraded().take(DEGRADED_SHOWN).map(|(number, _)| GroupId(number as u32)).collect(),
        metadata: machine.server_records(),
        storage: machine.present().map(|(_, row)| storage_status(live, slow, rebuild, row)).collect(),
        storage_gone: machine
            .nodes
            .iter()
            .filter(|(_, row)| row.place == StoragePlace::Gone)
            .map(|(id, _)| *id)
            .collect(),
        rebuild: rebuild.status().clone(),
        sessions: machine
            .live
            .iter()
            .map(|(id, row)| SessionStatus {
                id: *id,
                volume: row.grant.volume,
                host: row.client.host.clone(),
                pid: row.client.pid,
                mount_point: row.client.mount_point.clone(),
                instance: row.client.instance.clone(),
                instance_generation: row.client.instance_generation,
                state: session_standing(sessions, *id),
                since: row.since,
            })
            .collect(),
    }
}

/// A session's state according to this server's replica of shard 1.
fn session_standing(sessions: &BTreeMap<SessionId, SessionRow>, session: SessionId) -> SessionState {
    let Some(row) = sessions.get(&session) else { return SessionState::Attaching };
    match (&row.phase, row.parked) {
        (Phase::Ending { reason }, _) => SessionState::Ending { reason: reason.clone() },
        (Phase::Attached, Some(since)) => SessionState::Silent { since },
        (Phase::Attached, None) => SessionState::Attached { caching: row.caching },
    }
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
        labels: record.labels.clone(),
        disks: disks.collect(),
    }
}
