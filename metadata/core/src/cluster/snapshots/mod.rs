//! Applies shard 0's commands about snapshots, clones and rollbacks.
//!
//! ```text
//! Seal ──▶ pending ──shard 1 has committed it──▶ listed ──Delete──▶ gone
//!             └──shard 1 has followed the family without it──▶ gone
//! ```
//! Invariants:
//! * A family's members are its pending, listed and hidden snapshots, and its volumes that are not being purged.
//! * The snapshots of one pause are sealed by one command and settled by one, all or none. The state in memory has no
//!   rollback, so a seal checks every member before it changes anything.
//!
//! The submodules keep the families and the browsers, and start the branches of volumes' histories.

pub(super) mod branches;
pub(crate) mod browsers;
pub(super) mod families;

use super::Cluster;
use super::attempts::{self, move_rules, standby_rules};
use super::deleted::retired;
use super::map::deltas::Change;
use super::parameters::NewVolume;
use crate::command::SnapshotCommand;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::cluster::VolumeEntryRow;
use crate::tables::snapshot::SnapshotRow;
use crate::txn::Txn;
use holdfast_types::{MapVersion, SessionId, SnapshotNumber, Timestamp, VolumeId};
use holdfast_wire::family::{Family, FamilyFull};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::snapshot::{NewGroup, NewSnapshot, SNAPSHOTS_MAX, Seal, Snapshot};
use holdfast_wire::volume::VolumeRecord;
use std::collections::BTreeMap;

/// Applies a command.
pub(super) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    command: &SnapshotCommand,
) -> Applied<Response> {
    match command {
        SnapshotCommand::Seal(request) => seal(cluster, txn, context, std::slice::from_ref(request))?,
        SnapshotCommand::SealGroup(seals) => seal(cluster, txn, context, seals)?,
        SnapshotCommand::Settle { snapshot, used } => settle(cluster, txn, context, &[(*snapshot, *used)]),
        SnapshotCommand::SettleGroup(members) => settle(cluster, txn, context, members),
        SnapshotCommand::Delete { snapshot } => {
            if let Some(found) = cluster.families.listed(*snapshot) {
                standby_rules::may_delete(cluster, found)?;
                let name = found.full_name();
                move_rules::release(cluster, txn, context, *snapshot);
                require_unmounted(cluster, *snapshot, name)?;
                let browsers: Vec<SessionId> = browsers::of_snapshot(cluster, *snapshot).collect();
                cluster.fence(txn, context, &browsers);
                remove(cluster, txn, context, *snapshot);
            }
        }
        SnapshotCommand::Clone { snapshot, name, limits, open, labels, nonce } => {
            let new = NewVolume { name, limits: *limits, open: *open, labels };
            return clone(cluster, txn, context, *snapshot, *nonce, new).map(Response::Volume);
        }
        SnapshotCommand::Rollback { snapshot, labels_version, nonce } => {
            roll_back(cluster, txn, context, *snapshot, *nonce, *labels_version)?;
        }
    }
    Ok(Response::Done)
}

/// Removes the volumes that are being purged from their families, and from the standbys.
pub(super) fn follow_purges(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>) {
    let purged = cluster.volumes.deleting().map(|row| (row.record.family(), row.record.id));
    for (family, volume) in purged.collect::<Vec<_>>() {
        for row in retired::hidden_snapshots(cluster, volume) {
            remove(cluster, txn, context, row.snapshot.id);
        }
        leave(cluster, txn, context, family, volume);
        cluster.schedules.remove_standby(txn, volume);
    }
}

/// The record of a volume, deleted or not, or of a snapshot, pending or not.
pub(crate) fn record(cluster: &Cluster, id: VolumeId) -> Option<VolumeRecord> {
    let snapshot = || cluster.families.snapshots().get(&id).map(|row| cluster.record_of(&row.snapshot));
    cluster.volume_or_deleted(id).cloned().or_else(snapshot)
}

/// A volume's sessions that can write, ascending.
pub(crate) fn writers(cluster: &Cluster, volume: VolumeId) -> impl Iterator<Item = SessionId> + '_ {
    cluster.live.of(volume).filter(|(_, row)| !row.grant.read_only).map(|(id, _)| id)
}

/// What a seal adds to the state.
#[derive(Default)]
struct Sealed {
    /// In the order of the request.
    snapshots: Vec<Snapshot>,
    families: BTreeMap<VolumeId, Family>,
}

impl Sealed {
    /// Adds a member, unless the cluster must refuse it.
    fn add(&mut self, cluster: &Cluster, now: Timestamp, new: &NewSnapshot) -> Applied<()> {
        let VolumeEntryRow { record, labels, .. } = in_use(cluster, new.volume)?;
        let newest = self.snapshots.last().map_or(cluster.settings.volume_newest, |last| last.id.serial());
        let mut snapshot = Snapshot {
            id: record.id.shard().volume(newest.next()),
            source: record.id,
            volume: record.name.clone(),
            name: new.name.clone(),
            family: record.family(),
            created: now,
            bytes: 0,
            inodes: 0,
            limits: record.limits(),
            open: record.open,
            labels: cluster.with_lineage(&new.labels, labels),
        };
        if Revision::RetiredVolumes.holds_at(cluster.level()) {
            FormerPlaces::of(labels).write(&mut snapshot.labels);
        }
        attempts::may_take(cluster, &snapshot)?;
        move_rules::may_take(cluster, now, &snapshot)?;
        require_free(cluster, &snapshot)?;
        if cluster.families.snapshots().len() + self.snapshots.len() >= SNAPSHOTS_MAX {
            return Err(invalid(format!("a cluster has at most {SNAPSHOTS_MAX} snapshots; delete some")));
        }
        let present = || cluster.families.get(snapshot.family).cloned().unwrap_or_else(|| Family::of(record.id));
        let family = self.families.entry(snapshot.family).or_insert_with(present);
        family.seal(record.id, snapshot.id).map_err(|full| invalid(format!("volume {:?}: {full}", record.name)))?;
        self.snapshots.push(snapshot);
        Ok(())
    }
}

/// Refuses a group whose seal would be refused now, so that no writer pauses for it.
pub(crate) fn check_group(cluster: &Cluster, now: Timestamp, new: &NewGroup) -> Result<(), MetadataError> {
    let mut sealed = Sealed::default();
    new.members().try_for_each(|member| sealed.add(cluster, now, &member)).map_err(|fail| match fail {
        Fail::Refused(error) => error,
        other => unreachable!("a seal reads no table: {other:?}"),
    })
}

/// Moves each volume to a new layer, and keeps the old one for a pending snapshot.
fn seal(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, seals: &[Seal]) -> Applied<()> {
    for Seal { new, pause, .. } in seals {
        let name = &in_use(cluster, new.volume)?.record.name;
        let is_retry = cluster.families.named(name, &new.name).is_some_and(|row| row.nonce == new.nonce);
        if is_retry || cluster.families.sealed_in(new.volume.shard(), *pause).next().is_some() {
            return Ok(());
        }
    }
    let mut sealed = Sealed::default();
    for Seal { new, writers: paused, .. } in seals {
        sealed.add(cluster, context.stamp, new)?;
        // It could write with a map that lacks the new layer.
        if let Some(session) = writers(cluster, new.volume).find(|session| !paused.contains(session)) {
            let reason = format!("session {} has mounted the volume meanwhile", session.0);
            return Err(Fail::Refused(MetadataError::SnapshotFailed { reason }));
        }
    }
    for (snapshot, Seal { new, pause, writers: paused }) in sealed.snapshots.into_iter().zip(seals) {
        cluster.settings.volume_newest = snapshot.id.serial();
        move_rules::note_seal(cluster, txn, &snapshot, !paused.is_empty());
        let pending = Some((*pause, MapVersion(context.index.0)));
        cluster.families.put_snapshot(txn, SnapshotRow { snapshot, nonce: new.nonce, pending });
    }
    for family in sealed.families.into_values() {
        publish(cluster, txn, context, family, None);
    }
    Ok(())
}

/// Lists pending snapshots with their bytes and inodes. Drops them all if one is not committed, or not wanted any more.
fn settle(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, members: &[(VolumeId, Option<(u64, u64)>)]) {
    let pending = |id: &VolumeId| cluster.families.snapshots().get(id).filter(|row| row.pending.is_some());
    let listed = |(id, used): &(VolumeId, Option<(u64, u64)>)| {
        let (row, (bytes, inodes)) = pending(id).zip(*used)?;
        let snapshot = Snapshot { bytes, inodes, ..row.snapshot.clone() };
        let is_wanted =
            require_free(cluster, &snapshot).is_ok() && attempts::outdated_taker(cluster, &snapshot).is_none();
        is_wanted.then_some(SnapshotRow { snapshot, nonce: row.nonce, pending: None })
    };
    if let Some(rows) = members.iter().map(listed).collect::<Option<Vec<_>>>() {
        return rows.into_iter().for_each(|row| cluster.families.put_snapshot(txn, row));
    }
    let dropped: Vec<VolumeId> = members.iter().map(|(id, _)| *id).filter(|id| pending(id).is_some()).collect();
    for id in dropped {
        remove(cluster, txn, context, id);
    }
}

fn clone(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    snapshot: VolumeId,
    nonce: u128,
    new: NewVolume<'_>,
) -> Applied<VolumeRecord> {
    if let Some(made) = cluster.volume_named(new.name).filter(|made| cluster.families.has_nonce(made.family(), nonce)) {
        return Ok(made.clone());
    }
    let (_, mut family) = listed(cluster, snapshot)?;
    let id = snapshot.shard().volume(cluster.settings.volume_newest.next());
    let layer = family.layer(snapshot).unwrap_or(SnapshotNumber(0));
    family.branch_from(snapshot, id).map_err(full)?;
    cluster.create_volume(txn, new, cluster.formed(), id.shard())?;
    let mut entry = cluster.volumes[&id].clone();
    entry.record.origin = Some((family.id, layer));
    entry.record.groups = cluster.range_of(family.id).groups;
    let record = entry.record.clone();
    cluster.put_volume(txn, entry);
    publish(cluster, txn, context, family, Some(nonce));
    Ok(record)
}

fn roll_back(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    id: VolumeId,
    nonce: u128,
    labels_version: u64,
) -> Applied<()> {
    let (snapshot, family) = listed(cluster, id)?;
    if cluster.families.has_nonce(family.id, nonce) {
        return Ok(());
    }
    attempts::require_unclaimed(cluster, snapshot.source, &OutsideWriter::ALL)?;
    start_again(cluster, txn, context, id, Some((nonce, labels_version)))
}

/// Rolls a snapshot's volume back to it. A request of a user has a nonce, and the version of the labels that it saw.
pub(super) fn start_again(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    id: VolumeId,
    request: Option<(u128, u64)>,
) -> Applied<()> {
    let (snapshot, mut family) = listed(cluster, id)?;
    let (nonce, labels_version) = request.unzip();
    let name = snapshot.full_name();
    let mut entry = in_use(cluster, snapshot.source).cloned().map_err(|_| {
        invalid(format!("the volume of snapshot {name:?} was deleted; make a new one with `volume create NEW --from`"))
    })?;
    require_unmounted(cluster, snapshot.source, entry.record.name.clone())?;
    if labels_version.is_some_and(|seen| entry.labels_version != seen) {
        return Err(invalid("the volume was changed during the request; nothing was rolled back".into()));
    }
    family.branch_from(id, snapshot.source).map_err(full)?;
    entry.labels_version += 1;
    cluster.put_volume(txn, entry);
    move_rules::note_change(cluster, txn, snapshot.source);
    publish(cluster, txn, context, family, nonce);
    Ok(())
}

/// Removes a snapshot that has no sessions.
pub(super) fn remove(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, id: VolumeId) {
    if let Some(row) = cluster.families.take_snapshot(txn, id) {
        leave(cluster, txn, context, row.snapshot.family, id);
    }
}

fn leave(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, family: VolumeId, member: VolumeId) {
    if let Some(mut family) = cluster.families.get(family).filter(|family| family.layer(member).is_some()).cloned() {
        family.remove(member);
        publish(cluster, txn, context, family, None);
    }
}

/// Injected bug: every member leaves a family.
pub(super) fn dissolve(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, family: VolumeId) {
    let members = cluster.families.get(family).into_iter().flat_map(Family::members);
    for (member, _) in members.collect::<Vec<_>>() {
        leave(cluster, txn, context, family, member);
    }
}

/// Stores a family in a new version of the map.
fn publish(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, mut family: Family, nonce: Option<u128>) {
    family.version = MapVersion(context.index.0);
    if cluster.version() < family.version {
        cluster.publish(txn, context, Change::default());
    }
    if family.is_empty() {
        // Only a full map tells the storage nodes that a family is gone.
        cluster.deltas.forget();
    }
    cluster.families.put_family(txn, family, nonce);
}

fn listed(cluster: &Cluster, id: VolumeId) -> Applied<(Snapshot, Family)> {
    let found = cluster
        .families
        .listed(id)
        .and_then(|found| Some((found.clone(), cluster.families.get(found.family)?.clone())));
    found.ok_or_else(|| Fail::Refused(MetadataError::NoSnapshot { name: format!("of id {}", id.0) }))
}

pub(super) fn in_use(cluster: &Cluster, volume: VolumeId) -> Applied<&VolumeEntryRow> {
    let row = cluster.volumes.get(&volume).filter(|row| !row.deleting);
    row.ok_or_else(|| Fail::Refused(MetadataError::NoVolume { name: format!("of id {}", volume.0) }))
}

fn require_free(cluster: &Cluster, snapshot: &Snapshot) -> Applied<()> {
    let name = snapshot.full_name();
    match (cluster.volume_named(&name), cluster.families.with_full_name(&name)) {
        (Some(_), _) => Err(Fail::Refused(MetadataError::VolumeExists { name })),
        (_, Some(_)) => Err(Fail::Refused(MetadataError::SnapshotExists { name })),
        (None, None) => Ok(()),
    }
}

/// Browsers are no mounts.
pub(super) fn require_unmounted(cluster: &Cluster, id: VolumeId, name: String) -> Applied<()> {
    match (cluster.live.of(id).count() - browsers::of_snapshot(cluster, id).count()) as u32 {
        0 => Ok(()),
        sessions => Err(Fail::Refused(MetadataError::Busy { name, sessions })),
    }
}

fn full(error: FamilyFull) -> Fail {
    invalid(error.to_string())
}

fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
