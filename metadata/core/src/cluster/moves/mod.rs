//! Applies the commands that begin, renew and end the move of a volume.
//!
//! Invariants:
//! * A move's volume and its copy are both in use, and neither is a standby or part of another move.
//! * One command gives the copy everything that shard 0 knows of the volume. Until then, the volume has lost nothing.
//!
//! The submodules keep the rows, choose the copy's place, and watch its space.

pub(super) mod move_guard;
pub(crate) mod move_plan;
pub(super) mod move_table;

use super::attempts::{self, invalid, move_rules};
use super::deleted::retired;
use super::groups::pools::Pool;
use super::{Cluster, snapshots};
use crate::command::{ClusterCommand, MoveCommand};
use crate::error::{Applied, Fail, ensure};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::cluster::VolumeEntryRow;
use crate::tables::moves::MoveRow;
use crate::tables::snapshot::SnapshotRow;
use crate::txn::Txn;
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{InjectedBug, PoolId, SessionId, SetId, VolumeId};
use holdfast_wire::deletion::INLINE_LABEL;
use holdfast_wire::lineage::{SNAPSHOT_LABEL, VOLUME_LABEL, first_volume_id};
use holdfast_wire::metadata::Response;
use holdfast_wire::moves::{
    ATTEMPT_LABEL, Activity, MOVES_MAX, MoveChange, ORIGINAL_LABEL, is_temporary, original_of, retired_name,
};
use holdfast_wire::outside_writer::OutsideWriter::Mover;
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::volume::{Labels, VolumeRecord};
use std::collections::BTreeMap;

/// Applies a command.
pub(super) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    command: &MoveCommand,
) -> Applied<Response> {
    match command {
        MoveCommand::Begin { volume, labels_version, nonce, create } => {
            let entry = snapshots::in_use(cluster, *volume)?;
            match cluster.moves.get(*volume) {
                Some(row) if row.nonce == *nonce => Ok(answer(cluster, context, *volume)),
                _ if entry.labels_version != *labels_version => Ok(Response::VolumeFacts(vec![entry.facts()])),
                _ => begin(cluster, txn, context, *volume, *nonce, create.as_deref()),
            }
        }
        MoveCommand::Change { volume, change: MoveChange::Renew { attempt, activity }, .. } => {
            let row = cluster
                .moves
                .get(*volume)
                .filter(|row| row.attempt == *attempt)
                .ok_or_else(|| attempts::ended(Mover))?;
            if row.activity != Activity::Stopped {
                cluster.moves.put(txn, *volume, MoveRow { activity: *activity, renewed: context.stamp, ..row });
            }
            if *activity == Activity::Stopped {
                end_attempt(cluster, txn, context, *volume);
            }
            Ok(answer(cluster, context, *volume))
        }
        MoveCommand::Change {
            volume,
            change: MoveChange::Switch { attempt, copy, holds, last_writer, labels_version },
            clock_ms,
        } => {
            let Some(row) =
                cluster.moves.get(*volume).filter(|_| attempts::is_current(cluster, *volume, Mover, *attempt))
            else {
                return switched(cluster, *copy).map(Response::Volume).ok_or_else(|| attempts::ended(Mover));
            };
            let status = move_rules::status(cluster, *volume, &row, context.stamp);
            let is_current = status.is_current(*holds)
                && row.last_writer == *last_writer
                && cluster.volumes[volume].labels_version == *labels_version;
            match pair_snapshots(cluster, *volume, row.copy).filter(|_| is_current && status.mounts == 0) {
                Some(pairs) => switch(cluster, txn, context, *volume, row.copy, pairs, *clock_ms),
                None => Ok(Response::Moves(vec![status])),
            }
        }
        MoveCommand::Change { volume, change: MoveChange::Cancel { copy }, .. } => {
            if let Some(record) = switched(cluster, *copy) {
                return Err(invalid(format!("volume {:?} has moved already; move it back instead", record.name)));
            }
            if cluster.moves.get(*volume).is_some_and(|row| row.copy == *copy) {
                cancel(cluster, txn, context, *volume);
            }
            Ok(Response::Done)
        }
    }
}

fn answer(cluster: &Cluster, context: &Context<'_>, volume: VolumeId) -> Response {
    let row = cluster.moves.get(volume);
    Response::Moves(row.iter().map(|row| move_rules::status(cluster, volume, row, context.stamp)).collect())
}

/// A former copy that has taken its volume's place. Nothing else gives a volume a lineage.
fn switched(cluster: &Cluster, copy: VolumeId) -> Option<VolumeRecord> {
    let entry = cluster.volumes.get(&copy).filter(|entry| !entry.deleting && entry.labels.contains_key(VOLUME_LABEL));
    entry.map(|entry| entry.record.clone())
}

fn begin(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    nonce: u128,
    create: Option<&ClusterCommand>,
) -> Applied<Response> {
    attempts::require_unclaimed(cluster, volume, &[Mover])?;
    let copy = match (cluster.moves.get(volume), create) {
        (Some(row), _) => row.copy,
        (None, None) => return Ok(Response::Moves(Vec::new())),
        (None, Some(create)) => {
            require_movable(cluster, volume)?;
            let Response::Volume(record) = cluster.apply_command(txn, context, create)? else {
                return Err(Fail::Broken(format!("{create:?} creates no copy")));
            };
            record.id
        }
    };
    let attempt = context.index.0;
    let row = MoveRow {
        copy,
        attempt,
        nonce,
        activity: Activity::Copying,
        renewed: context.stamp,
        unchanged_since: None,
        last_writer: SessionId::NONE,
    };
    cluster.moves.put(txn, volume, row);
    end_attempt(cluster, txn, context, volume);
    let entry = cluster.volumes[&volume].clone();
    cluster.put_volume(txn, VolumeEntryRow { labels_version: entry.labels_version + 1, ..entry });
    Ok(answer(cluster, context, volume))
}

fn require_movable(cluster: &Cluster, volume: VolumeId) -> Applied<()> {
    let entry = &cluster.volumes[&volume];
    let name = &entry.record.name;
    let reason = if cluster.schedules.standbys().contains_key(&volume) {
        format!(
            "{name:?} is a standby, whose follower cannot change volumes; promote it first, or create a new standby"
        )
    } else if entry.labels.contains_key(INLINE_LABEL) {
        format!("{name:?} is an inline volume, which is deleted when its pod unmounts it")
    } else if cluster.moves.all().len() >= MOVES_MAX {
        format!("at most {MOVES_MAX} volumes move at once; finish or cancel some")
    } else {
        return Ok(());
    };
    Err(invalid(reason))
}

/// Fences the mover's sessions, and deletes its snapshots of the volume.
fn end_attempt(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &mut Context<'_>, volume: VolumeId) {
    attempts::fence(cluster, txn, context, volume, Mover);
    remove_snapshots(cluster, txn, context, volume, is_temporary);
}

/// Deletes some listed snapshots of a volume, and fences their sessions. A mover's pending ones are never listed.
fn remove_snapshots(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    is_meant: impl Fn(&Snapshot) -> bool,
) {
    let meant = cluster.snapshots_of(volume).filter(|row| row.pending.is_none() && is_meant(&row.snapshot));
    for id in meant.map(|row| row.snapshot.id).collect::<Vec<_>>() {
        let sessions: Vec<SessionId> = cluster.live.of(id).map(|(session, _)| session).collect();
        cluster.fence(txn, context, &sessions);
        snapshots::remove(cluster, txn, context, id);
    }
}

/// Ends a volume's move, if it has one, and purges the copy.
pub(super) fn cancel(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &mut Context<'_>, volume: VolumeId) {
    let Some(MoveRow { copy, .. }) = cluster.moves.get(volume) else { return };
    end_attempt(cluster, txn, context, volume);
    remove_snapshots(cluster, txn, context, copy, |_| true);
    cluster.moves.remove(txn, volume);
    cluster.put_volume(txn, VolumeEntryRow { deleting: true, ..cluster.volumes[&copy].clone() });
}

/// The rows that the copy's snapshots get, by their ids. `None` if a snapshot of the volume has no copy yet.
fn pair_snapshots(cluster: &Cluster, volume: VolumeId, copy: VolumeId) -> Option<BTreeMap<VolumeId, SnapshotRow>> {
    let listed = cluster.snapshots_of(copy).filter(|row| row.pending.is_none()).map(|row| &row.snapshot);
    let copies: BTreeMap<VolumeId, &Snapshot> = listed.filter_map(|one| Some((original_of(one)?, one))).collect();
    let pair = |row: &SnapshotRow| {
        let original = &row.snapshot;
        let Snapshot { id, source, family, bytes, inodes, .. } = **copies.get(&original.id)?;
        let mut labels = original.labels.clone();
        // It has these if its volume is a copy that a metadata restore has left.
        labels.retain(|name, _| ![ATTEMPT_LABEL, ORIGINAL_LABEL].contains(&name.as_str()));
        labels.insert(VOLUME_LABEL.into(), original.first_source().0.to_string());
        labels.insert(SNAPSHOT_LABEL.into(), original.first_id().0.to_string());
        let snapshot = Snapshot { id, source, family, bytes, inodes, labels, ..original.clone() };
        Some((id, SnapshotRow { snapshot, nonce: row.nonce, pending: None }))
    };
    cluster.snapshots_of(volume).filter(|row| !is_temporary(&row.snapshot) && !row.is_hidden()).map(pair).collect()
}

/// A volume's former places, and its present one.
fn places_so_far(cluster: &Cluster, volume: VolumeId) -> FormerPlaces {
    let VolumeEntryRow { record, labels, .. } = &cluster.volumes[&volume];
    let replicas = cluster.replicas(SetId::of(record.family()));
    let mut places = FormerPlaces::of(labels);
    places.add(&cluster.pool_name(Pool::Numbered(record.pool())), replicas);
    if record.pool() == PoolId::DEFAULT {
        // It may have a name of its own too.
        places.add(DEFAULT_POOL, replicas);
    }
    places
}

fn switch(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    copy: VolumeId,
    pairs: BTreeMap<VolumeId, SnapshotRow>,
    clock_ms: u64,
) -> Applied<Response> {
    ensure!(cluster.live.of(volume).next().is_none(), "a volume is mounted at the end of its move");
    let backups = move_rules::backups(cluster, volume);
    cluster.fence(txn, context, &backups);
    end_attempt(cluster, txn, context, volume);
    cluster.moves.remove(txn, volume);
    let keeps_old = Revision::RetiredVolumes.holds_at(cluster.level());
    let places = if keeps_old { places_so_far(cluster, volume) } else { FormerPlaces::default() };
    if keeps_old {
        retired::hide_snapshots(cluster, txn, volume, copy);
    } else {
        remove_snapshots(cluster, txn, context, volume, |_| true);
    }
    remove_snapshots(cluster, txn, context, copy, |snapshot| !pairs.contains_key(&snapshot.id));
    for (id, mut row) in pairs {
        places.write(&mut row.snapshot.labels);
        cluster.families.take_snapshot(txn, id);
        cluster.families.put_snapshot(txn, row);
    }
    cluster.credentials.hand_over(txn, volume, copy);
    cluster.schedules.hand_over(txn, volume, copy);

    let old = cluster.volumes[&volume].clone();
    // If the old volume is undeleted, no orchestrator, schedule or backup may take it for the moved one.
    let labels = Labels::from([(VOLUME_LABEL.into(), copy.0.to_string())]);
    let record = VolumeRecord { name: retired_name(&old.record.name), ..old.record.clone() };
    let entry = VolumeEntryRow { record, labels, ..old.clone() };
    if keeps_old {
        retired::keep(cluster, txn, context, entry, clock_ms);
    } else {
        cluster.retire_volume(txn, context, entry, Some(clock_ms));
    }
    if context.bugs.has(InjectedBug::MovePurgesSharedChunks) {
        snapshots::dissolve(cluster, txn, context, old.record.family());
    }

    let VolumeEntryRow { record: VolumeRecord { name, bytes_max, inodes_max, open, .. }, mut labels, .. } = old;
    labels.insert(VOLUME_LABEL.into(), first_volume_id(&labels, volume).0.to_string());
    places.write(&mut labels);
    let new = &cluster.volumes[&copy];
    let limits_version = new.record.limits_version + 1;
    let record = VolumeRecord { name, bytes_max, inodes_max, open, limits_version, ..new.record.clone() };
    let labels_version = new.labels_version.max(old.labels_version) + 1;
    cluster.put_volume(txn, VolumeEntryRow { record: record.clone(), deleting: false, labels_version, labels });
    Ok(Response::Volume(record))
}
