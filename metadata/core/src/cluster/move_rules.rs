//! Decides who may mount, snapshot and roll back a volume that is being moved, and its copy.
//!
//! Invariants:
//! * Only the mover's current turn has a session on the copy, or takes snapshots of it.
//! * Whatever may change the volume's contents clears `unchanged_since`.

use super::Cluster;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::tables::moves::MoveRow;
use crate::txn::Txn;
use holdfast_types::{SessionId, Timestamp, VolumeId};
use holdfast_wire::metadata::{ClientRecord, MetadataError};
use holdfast_wire::moves::{Activity, MOVER_INSTANCE, Move, SILENCE_MAX, turn_of};
use holdfast_wire::snapshot::Snapshot;

/// What the mover is doing. A clock that has jumped either way makes it look silent until its next renewal.
fn activity(row: &MoveRow, now: Timestamp) -> Activity {
    let is_silent = now.as_nanos().abs_diff(row.renewed.as_nanos()) > SILENCE_MAX.as_nanos();
    if is_silent { Activity::Stopped } else { row.activity }
}

pub(super) fn is_turn(row: &MoveRow, turn: u64) -> bool {
    row.turn == turn && row.activity != Activity::Stopped
}

/// The sessions on a volume and its snapshots: the mover's, and the others.
pub(super) fn sessions(cluster: &Cluster, volume: VolumeId) -> (Vec<SessionId>, Vec<SessionId>) {
    let is_source = cluster.moves.get(volume).is_some();
    let mut movers = Vec::new();
    let mut others = Vec::new();
    for id in cluster.snapshots_of(volume).map(|row| row.snapshot.id).chain([volume]) {
        for (session, row) in cluster.live.of(id) {
            // The mover reads only snapshots of the volume that it moves.
            let is_movers = row.client.instance == MOVER_INSTANCE && !(is_source && id == volume);
            if is_movers { movers.push(session) } else { others.push(session) }
        }
    }
    (movers, others)
}

/// A move as its callers see it.
pub(super) fn status(cluster: &Cluster, volume: VolumeId, row: &MoveRow, now: Timestamp) -> Move {
    Move {
        volume: cluster.volumes[&volume].record.clone(),
        copy: cluster.volumes[&row.copy].record.clone(),
        turn: row.turn,
        activity: activity(row, now),
        mounts: sessions(cluster, volume).1.len() as u32,
        unchanged_since: row.unchanged_since,
        last_writer: row.last_writer,
    }
}

/// All moves.
pub(super) fn statuses(cluster: &Cluster, now: Timestamp) -> Vec<Move> {
    cluster.moves.all().map(|(volume, row)| status(cluster, volume, &row, now)).collect()
}

fn is_closed(cluster: &Cluster, volume: VolumeId, row: &MoveRow, now: Timestamp) -> bool {
    activity(row, now) == Activity::Ready && sessions(cluster, volume).1.is_empty()
}

fn closed(cluster: &Cluster, volume: VolumeId) -> String {
    format!("volume {:?} is in the last step of a move", cluster.volumes[&volume].record.name)
}

fn is_copy(cluster: &Cluster, volume: VolumeId) -> Fail {
    let name = &cluster.volumes[&volume].record.name;
    invalid(format!(
        "this is the unfinished copy of volume {name:?}, which is being moved. Finish that with `holdfast admin volume \
         move`, or give it up with --cancel"
    ))
}

/// Checks a new session on a volume or a snapshot.
pub(super) fn admit(cluster: &Cluster, context: &Context<'_>, id: VolumeId, client: &ClientRecord) -> Applied<()> {
    let owner = cluster.families.listed(id).map_or(id, |snapshot| snapshot.source);
    let Some((volume, row)) = cluster.moves.involving(owner) else { return Ok(()) };
    if client.instance == MOVER_INSTANCE && id != volume {
        return if is_turn(&row, client.instance_generation.0) { Ok(()) } else { Err(turn_is_over()) };
    }
    if owner == row.copy {
        return Err(is_copy(cluster, volume));
    }
    if is_closed(cluster, volume, &row, context.stamp) {
        return Err(Fail::Refused(MetadataError::Unavailable { reason: closed(cluster, volume) }));
    }
    Ok(())
}

/// Refuses a snapshot of a turn that is over, and one that would keep the mover from finishing.
pub(super) fn may_take(cluster: &Cluster, context: &Context<'_>, snapshot: &Snapshot) -> Applied<()> {
    if is_outdated(cluster, snapshot) {
        return Err(turn_is_over());
    }
    match cluster.moves.involving(snapshot.source).filter(|_| turn_of(snapshot).is_none()) {
        Some((volume, row)) if snapshot.source == row.copy => Err(is_copy(cluster, volume)),
        Some((volume, row)) if is_closed(cluster, volume, &row, context.stamp) => {
            Err(Fail::Refused(MetadataError::SnapshotFailed { reason: closed(cluster, volume) }))
        }
        Some(_) | None => Ok(()),
    }
}

/// Whether a snapshot is a mover's, and its turn is over.
pub(super) fn is_outdated(cluster: &Cluster, snapshot: &Snapshot) -> bool {
    let is_current = |turn| cluster.moves.involving(snapshot.source).is_some_and(|(_, row)| is_turn(&row, turn));
    cluster.level().has(holdfast_wire::level::Feature::Moves) && turn_of(snapshot).is_some_and(|turn| !is_current(turn))
}

/// Refuses to delete, roll back or otherwise take over a copy.
pub(super) fn require_no_copy(cluster: &Cluster, id: VolumeId) -> Applied<()> {
    match cluster.moves.involving(id) {
        Some((volume, row)) if row.copy == id => Err(is_copy(cluster, volume)),
        Some(_) | None => Ok(()),
    }
}

/// Records a seal. `has_writers`: it has paused or skipped sessions.
pub(super) fn note_seal(cluster: &mut Cluster, txn: &mut Txn<'_>, snapshot: &Snapshot, has_writers: bool) {
    // A mount that may resume has writes that are in no snapshot.
    if has_writers || snapshot.lacks_writes_of().is_some() {
        return note_change(cluster, txn, snapshot.source);
    }
    if let Some(row) = cluster.moves.get(snapshot.source).filter(|row| row.unchanged_since.is_none()) {
        cluster.moves.put(txn, snapshot.source, MoveRow { unchanged_since: Some(snapshot.id), ..row });
    }
}

/// Records that a volume's contents may change.
pub(super) fn note_change(cluster: &mut Cluster, txn: &mut Txn<'_>, volume: VolumeId) {
    if let Some(row) = cluster.moves.get(volume).filter(|row| row.unchanged_since.is_some()) {
        cluster.moves.put(txn, volume, MoveRow { unchanged_since: None, ..row });
    }
}

/// Records a new session that can write.
pub(super) fn note_writer(cluster: &mut Cluster, txn: &mut Txn<'_>, id: VolumeId, session: SessionId) {
    match cluster.moves.involving(id) {
        Some((volume, row)) if row.copy == id => {
            cluster.moves.put(txn, volume, MoveRow { last_writer: row.last_writer.max(session), ..row });
        }
        Some(_) | None => note_change(cluster, txn, id),
    }
}

/// Fences a silent mover's sessions on a snapshot, if nothing else keeps that from being deleted.
pub(super) fn release(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &mut Context<'_>, snapshot: VolumeId) {
    let row = cluster.families.listed(snapshot).and_then(|found| cluster.moves.get(found.source));
    if row.is_some_and(|row| activity(&row, context.stamp) == Activity::Stopped)
        && cluster.live.of(snapshot).all(|(_, row)| row.client.instance == MOVER_INSTANCE)
    {
        let sessions: Vec<SessionId> = cluster.live.of(snapshot).map(|(session, _)| session).collect();
        cluster.fence(txn, context, &sessions);
    }
}

pub(super) fn turn_is_over() -> Fail {
    invalid("the move was cancelled, or another command has taken it over".into())
}

pub(super) fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
