//! Retired volumes: what a move leaves in the old place. Feature level 4.
//!
//! A metadata backup from before the switch knows only the old volume and its snapshots, so their chunks must outlive the
//! switch. The old volume is a deleted one. Its snapshots are *hidden*: they stay in their family, but have no name.
//!
//! Invariants:
//! * A hidden snapshot has no session, and is removed when its volume is purged.
//! * The leader purges no retired volume while a schedule has yet to back up the metadata of its switch.

use crate::cluster::Cluster;
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::cluster::VolumeEntryRow;
use crate::tables::deleted::DeletedRow;
use crate::tables::snapshot::SnapshotRow;
use crate::txn::Txn;
use holdfast_types::VolumeId;
use holdfast_wire::deletion::RETENTION_SECONDS_DEFAULT;
use holdfast_wire::lineage::{SNAPSHOT_LABEL, VOLUME_LABEL};
use holdfast_wire::moves::original_of;
use holdfast_wire::scheduler::Task;
use holdfast_wire::volume::Labels;
use std::collections::BTreeMap;

/// The label of a retired volume: the recorded uptime at its switch. The command that opens a run records the uptime, so
/// a run with a greater one was opened after the switch.
const UPTIME_LABEL: &str = "holdfast.io/retired-at";

/// Whether a volume is retired, and a target's newest scheduled metadata backup is older than its switch.
fn awaits_backup(cluster: &Cluster, row: &DeletedRow) -> bool {
    // A user can set any label, but must not keep a volume from being purged for ever.
    let is_past = |at_ms: &u64| *at_ms <= cluster.credentials.uptime_ms();
    let switched_ms = row.entry.labels.get(UPTIME_LABEL).and_then(|text| text.parse().ok()).filter(is_past);
    let began_ms = |id| cluster.schedules.progress().get(&(id, Task::MetadataBackup))?.success.map(|(at_ms, _)| at_ms);
    switched_ms.is_some() && backup_tasks(cluster).any(|id| began_ms(id) <= switched_ms)
}

/// The deleted volumes that the leader may purge.
pub(crate) fn purgeable(cluster: &Cluster) -> impl Iterator<Item = &DeletedRow> {
    cluster.deleted.rows().values().filter(|row| !awaits_backup(cluster, row))
}

fn backup_tasks(cluster: &Cluster) -> impl Iterator<Item = VolumeId> + '_ {
    cluster.schedules.target_tasks().values().filter(|row| row.task == Task::MetadataBackup).map(|row| row.id)
}

/// Retires a volume, and makes the scheduled metadata backups due.
pub(crate) fn keep(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    mut entry: VolumeEntryRow,
    clock_ms: u64,
) {
    let uptime_ms = cluster.credentials.uptime_ms();
    entry.labels.insert(UPTIME_LABEL.into(), uptime_ms.to_string());
    // A shorter retention is about volumes that users delete. The cluster does not know of backups to files.
    let seconds = cluster.deleted.retention().seconds.max(RETENTION_SECONDS_DEFAULT);
    cluster.keep_deleted(txn, context, entry, clock_ms, seconds);
    for id in backup_tasks(cluster).collect::<Vec<_>>() {
        cluster.schedules.bring_forward(txn, id, Task::MetadataBackup, uptime_ms);
    }
}

/// Hides a volume's snapshots. Those of its copy must still name their originals.
pub(crate) fn hide_snapshots(cluster: &mut Cluster, txn: &mut Txn<'_>, volume: VolumeId, copy: VolumeId) {
    let pair = |row: &SnapshotRow| Some((original_of(&row.snapshot)?, row.snapshot.id));
    let copies: BTreeMap<VolumeId, VolumeId> = cluster.snapshots_of(copy).filter_map(pair).collect();
    let paired = cluster.snapshots_of(volume).filter_map(|row| Some((row.clone(), *copies.get(&row.snapshot.id)?)));
    for (mut row, successor) in paired.collect::<Vec<_>>() {
        cluster.families.take_snapshot(txn, row.snapshot.id);
        row.snapshot.volume.clear();
        // As for the volume: the successor has taken its identity, so it takes the one that the successor has left.
        row.snapshot.labels =
            Labels::from([(VOLUME_LABEL.into(), copy.0.to_string()), (SNAPSHOT_LABEL.into(), successor.0.to_string())]);
        cluster.families.put_snapshot(txn, row);
    }
}

/// The hidden snapshots of a volume.
pub(crate) fn hidden_snapshots(cluster: &Cluster, volume: VolumeId) -> Vec<SnapshotRow> {
    cluster.snapshots_of(volume).filter(|row| row.is_hidden()).cloned().collect()
}

/// Makes an undeleted volume an ordinary one, if it was retired. A snapshot whose name is taken stays hidden.
pub(crate) fn revive(cluster: &mut Cluster, txn: &mut Txn<'_>, volume: VolumeId) {
    if !Revision::RetiredVolumes.holds_at(cluster.level()) {
        return;
    }
    let mut entry = cluster.volumes[&volume].clone();
    for mut row in hidden_snapshots(cluster, volume) {
        row.snapshot.volume.clone_from(&entry.record.name);
        if cluster.mountable(&row.snapshot.full_name()).is_none() {
            cluster.families.put_snapshot(txn, row);
        }
    }
    if entry.labels.remove(UPTIME_LABEL).is_some() {
        cluster.put_volume(txn, entry);
    }
}
