//! Closes a moving volume for the last step, and tracks its changes. `mod.rs` keeps all but the mover from the copy.
//!
//! Invariant: whatever may change the volume's contents clears `unchanged_since`.

use crate::cluster::Cluster;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::moves::MoveRow;
use crate::txn::Txn;
use holdfast_types::{SessionId, Timestamp, VolumeId};
use holdfast_wire::metadata::{ClientRecord, MetadataError};
use holdfast_wire::moves::{Activity, BACKUP_MOUNT_POINT, MOVER_INSTANCE, Move, SILENCE_MAX, attempt_of};
use holdfast_wire::snapshot::Snapshot;

/// What the mover is doing. A clock that has jumped either way makes it look silent until its next renewal.
fn activity(row: &MoveRow, now: Timestamp) -> Activity {
    let is_silent = now.as_nanos().abs_diff(row.renewed.as_nanos()) > SILENCE_MAX.as_nanos();
    if is_silent { Activity::Stopped } else { row.activity }
}

/// The sessions on a moving volume and its snapshots, except the mover's and the backups'. Those read only snapshots.
fn mounts(cluster: &Cluster, volume: VolumeId) -> usize {
    let is_mount = |client: &ClientRecord| client.instance != MOVER_INSTANCE && !is_backup(cluster, client);
    readers(cluster, volume).filter(|(_, client)| is_mount(client)).count() + cluster.live.of(volume).count()
}

/// The sessions that the switch ends in place of waiting for them.
pub(crate) fn backups(cluster: &Cluster, volume: VolumeId) -> Vec<SessionId> {
    readers(cluster, volume).filter(|(_, client)| is_backup(cluster, client)).map(|(session, _)| session).collect()
}

fn readers(cluster: &Cluster, volume: VolumeId) -> impl Iterator<Item = (SessionId, &ClientRecord)> {
    let sessions = cluster.snapshots_of(volume).flat_map(|row| cluster.live.of(row.snapshot.id));
    // A browser ends with its parent, which is counted.
    sessions.filter(|(_, row)| cluster.parent_of(row).is_none()).map(|(session, row)| (session, &row.client))
}

fn is_backup(cluster: &Cluster, client: &ClientRecord) -> bool {
    client.mount_point == BACKUP_MOUNT_POINT && Revision::MovesBesideBackups.holds_at(cluster.level())
}

/// A move as its callers see it.
pub(crate) fn status(cluster: &Cluster, volume: VolumeId, row: &MoveRow, now: Timestamp) -> Move {
    Move {
        volume: cluster.volumes[&volume].record.clone(),
        copy: cluster.volumes[&row.copy].record.clone(),
        attempt: row.attempt,
        activity: activity(row, now),
        mounts: mounts(cluster, volume) as u32,
        unchanged_since: row.unchanged_since,
        last_writer: row.last_writer,
    }
}

/// All moves.
pub(crate) fn statuses(cluster: &Cluster, now: Timestamp) -> Vec<Move> {
    cluster.moves.all().map(|(volume, row)| status(cluster, volume, &row, now)).collect()
}

/// Why a volume takes no new mounts and snapshots, if it is closed.
fn closure(cluster: &Cluster, volume: VolumeId, now: Timestamp) -> Option<String> {
    let is_closed = activity(&cluster.moves.get(volume)?, now) == Activity::Ready && mounts(cluster, volume) == 0;
    is_closed.then(|| format!("volume {:?} is in the last step of a move", cluster.volumes[&volume].record.name))
}

/// Makes a user's new session on a closed volume, or on one of its snapshots, wait.
pub(crate) fn require_open(cluster: &Cluster, context: &Context<'_>, id: VolumeId) -> Applied<()> {
    let volume = cluster.families.listed(id).map_or(id, |snapshot| snapshot.source);
    match closure(cluster, volume, context.stamp) {
        Some(reason) => Err(Fail::Refused(MetadataError::Unavailable { reason })),
        None => Ok(()),
    }
}

/// Refuses a snapshot that would keep the mover from finishing.
pub(crate) fn may_take(cluster: &Cluster, now: Timestamp, snapshot: &Snapshot) -> Applied<()> {
    match closure(cluster, snapshot.source, now).filter(|_| attempt_of(snapshot).is_none()) {
        Some(reason) => Err(Fail::Refused(MetadataError::SnapshotFailed { reason })),
        None => Ok(()),
    }
}

/// Records a seal. `has_writers`: it has paused or skipped sessions.
pub(crate) fn note_seal(cluster: &mut Cluster, txn: &mut Txn<'_>, snapshot: &Snapshot, has_writers: bool) {
    // A mount that may resume has writes that are in no snapshot.
    if has_writers || snapshot.lacks_writes_of().is_some() {
        return note_change(cluster, txn, snapshot.source);
    }
    if let Some(row) = cluster.moves.get(snapshot.source).filter(|row| row.unchanged_since.is_none()) {
        cluster.moves.put(txn, snapshot.source, MoveRow { unchanged_since: Some(snapshot.id), ..row });
    }
}

/// Records that a volume's contents may change.
pub(crate) fn note_change(cluster: &mut Cluster, txn: &mut Txn<'_>, volume: VolumeId) {
    if let Some(row) = cluster.moves.get(volume).filter(|row| row.unchanged_since.is_some()) {
        cluster.moves.put(txn, volume, MoveRow { unchanged_since: None, ..row });
    }
}

/// Records a new session that can write.
pub(crate) fn note_writer(cluster: &mut Cluster, txn: &mut Txn<'_>, id: VolumeId, session: SessionId) {
    match cluster.moves.involving(id) {
        Some((volume, row)) if row.copy == id => {
            cluster.moves.put(txn, volume, MoveRow { last_writer: row.last_writer.max(session), ..row });
        }
        Some(_) | None => note_change(cluster, txn, id),
    }
}

/// Fences a silent mover's sessions on a snapshot, if nothing else keeps that from being deleted.
pub(crate) fn release(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &mut Context<'_>, snapshot: VolumeId) {
    let row = cluster.families.listed(snapshot).and_then(|found| cluster.moves.get(found.source));
    if row.is_some_and(|row| activity(&row, context.stamp) == Activity::Stopped)
        && (cluster.live.of(snapshot))
            .all(|(_, row)| row.client.instance == MOVER_INSTANCE || cluster.parent_of(row).is_some())
    {
        let sessions: Vec<SessionId> = cluster.live.of(snapshot).map(|(session, _)| session).collect();
        cluster.fence(txn, context, &sessions);
    }
}
