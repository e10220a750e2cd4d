//! Applies the changes of standbys.
//!
//! Invariant: a volume stops being a standby only before its first attempt, or in the command that rolls it back to its
//! point.

use crate::cluster::Cluster;
use crate::cluster::attempts::standby_rules::{point_of, require_point};
use crate::cluster::attempts::{self, invalid};
use crate::cluster::snapshots::{self, branches};
use crate::error::Applied;
use crate::machine::Context;
use crate::txn::Txn;
use holdfast_types::VolumeId;
use holdfast_wire::metadata::Response;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::outside_writer::OutsideWriter::Follower;
use holdfast_wire::scheduler::ScheduleAnswer;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::standby::{Attempt, Following, Point, Standby, StandbyChange, attempt_of};
use holdfast_wire::volume::Limits;

/// An interrupted attempt is undone by a rollback only while the volume's history has fewer branches than this. Later
/// the follower compares the volume with the backup instead, which leaves the other branches to promotions and users.
const UNDO_DEPTH_MAX: usize = 256;

/// Applies a change.
pub(crate) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    change: &StandbyChange,
) -> Applied<Response> {
    let name = snapshots::in_use(cluster, volume)?.record.name.clone();
    let standby = cluster.schedules.standbys().get(&volume).cloned();
    let meant = |number: &u64| standby.clone().filter(|standby| standby.number == *number);
    let halted = || invalid(format!("{name:?} no longer follows its source"));
    match change {
        StandbyChange::Follow { labels_version, following } => {
            follow(cluster, txn, context, volume, *labels_version, following)?;
        }
        StandbyChange::Stop { number } => {
            if let Some(standby) = meant(number) {
                require_point(cluster, &standby, &name)?;
                cluster.schedules.put_standby(txn, volume, Standby { is_stopped: true, ..standby });
                attempts::fence(cluster, txn, context, volume, Follower);
            }
        }
        StandbyChange::Promote { number } => {
            let point = meant(number).map(|standby| promote(cluster, txn, context, volume, &name, &standby));
            return Ok(Response::Schedules(ScheduleAnswer::Promoted(point.transpose()?)));
        }
        StandbyChange::Cancel { number } => match meant(number) {
            Some(standby) if point_of(cluster, &standby).is_some() => {
                return Err(invalid(format!("{name:?} holds a backup; run: holdfast admin standby promote")));
            }
            Some(standby) if standby.attempt > 0 => {
                return Err(invalid(format!(
                    "the follower has begun to change {name:?}. Promote it once it holds a backup. If it had files, \
                     `volume create NEW --from {name}@{}` brings them back",
                    standby.kept_name()
                )));
            }
            Some(_) => cluster.schedules.remove_standby(txn, volume),
            None => {}
        },
        StandbyChange::Fence => attempts::fence(cluster, txn, context, volume, Follower),
        StandbyChange::Begin { number } => {
            let standby = meant(number).filter(|standby| !standby.is_stopped).ok_or_else(halted)?;
            let attempt = begin(cluster, txn, context, volume, &name, standby)?;
            return Ok(Response::Schedules(ScheduleAnswer::Attempt(attempt)));
        }
        StandbyChange::Reach(point) => {
            if standby.as_ref().is_some_and(|standby| standby.point.as_ref() == Some(point)) {
                return Ok(Response::Done);
            }
            let is_current = attempts::is_current(cluster, volume, Follower, point.attempt);
            let standby = standby.clone().filter(|_| is_current).ok_or_else(halted)?;
            let is_own = |found: &Snapshot| found.source == volume && attempt_of(found) == Some(point.attempt);
            if !cluster.families.listed(point.snapshot).is_some_and(is_own) {
                return Err(invalid(format!("the new point of {name:?} has no snapshot")));
            }
            let reached = Standby { is_applying: false, point: Some(point.clone()), ..standby };
            cluster.schedules.put_standby(txn, volume, reached);
        }
    }
    Ok(Response::Done)
}

fn follow(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    labels_version: u64,
    following: &Following,
) -> Applied<()> {
    let entry = snapshots::in_use(cluster, volume)?;
    let name = entry.record.name.clone();
    if entry.labels_version != labels_version {
        return Err(invalid("the volume was changed during the request; try again".into()));
    }
    if cluster.moves.involving(volume).is_some() {
        return Err(invalid(format!("{name:?} is part of a move; finish or cancel that with `holdfast volume move`")));
    }
    if !cluster.schedules.targets().contains_key(&following.target) {
        let target = &following.target;
        return Err(invalid(format!(
            "there is no backup target {target:?}; see `holdfast admin schedule target list`"
        )));
    }
    let following = following.clone();
    let standby = match cluster.schedules.standbys().get(&volume).cloned() {
        Some(old) if old.following.source != following.source && point_of(cluster, &old).is_some() => {
            return Err(invalid(format!(
                "{name:?} holds a backup of {:?}, which another source would overwrite. Use another name, or promote it \
                 and then pass --replace",
                old.following.source
            )));
        }
        // The follower of the old source can neither begin nor end an attempt.
        Some(old) if old.following.source != following.source => {
            Standby { following, number: context.index.0, is_applying: false, is_stopped: false, point: None, ..old }
        }
        Some(old) => Standby { following, is_stopped: false, ..old },
        None => {
            snapshots::require_unmounted(cluster, volume, name)?;
            let number = context.index.0;
            let since = context.stamp;
            Standby { following, number, since, attempt: 0, is_applying: false, is_stopped: false, point: None }
        }
    };
    cluster.schedules.put_standby(txn, volume, standby);
    Ok(())
}

fn begin(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    name: &str,
    standby: Standby,
) -> Applied<Attempt> {
    snapshots::require_unmounted(cluster, volume, name.into())?;
    if standby.attempt == 0 && standby.point.is_none() {
        // The source may hold more than the volume's own limits allow.
        let open = cluster.volumes[&volume].record.open;
        set_settings(cluster, txn, volume, Limits::default(), open);
    }
    let mut base = None;
    if let Some((point, snapshot)) = point_of(cluster, &standby)
        && let Some(family) = cluster.families.get(snapshot.family)
        && let Some(layer) = family.layer(point.snapshot)
    {
        if !standby.is_applying && family.layer(volume) == Some(layer.next()) {
            base = Some(point.clone());
        } else if family.ancestry(layer).depth() < UNDO_DEPTH_MAX {
            base = Some(point.clone());
            snapshots::start_again(cluster, txn, context, point.snapshot, None)?;
        }
    }
    if standby.attempt == 0 {
        branches::before_replacement(cluster, txn, context, volume);
    }
    // A killed follower may have been reading the inventory.
    attempts::fence(cluster, txn, context, volume, Follower);
    let number = context.index.0;
    cluster.schedules.put_standby(txn, volume, Standby { attempt: number, is_applying: true, ..standby });
    Ok(Attempt { number, base: base.filter(|point| cluster.families.listed(point.inventory.0).is_some()) })
}

fn promote(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    name: &str,
    standby: &Standby,
) -> Applied<Point> {
    if !standby.is_stopped {
        return Err(invalid(format!("{name:?} was told to follow again meanwhile; it was not promoted")));
    }
    let point = require_point(cluster, standby, name)?;
    snapshots::start_again(cluster, txn, context, point.snapshot, None)?;
    let (limits, open) = point.settings;
    let own = cluster.volumes[&volume].record.limits();
    set_settings(cluster, txn, volume, if own == Limits::default() { limits } else { own }, open);
    cluster.schedules.remove_standby(txn, volume);
    branches::after_promotion(cluster, txn, context, volume, &point);
    Ok(point)
}

fn set_settings(cluster: &mut Cluster, txn: &mut Txn<'_>, volume: VolumeId, limits: Limits, open: OpenPolicy) {
    let mut entry = cluster.volumes[&volume].clone();
    let record = &mut entry.record;
    if (record.limits(), record.open) != (limits, open) {
        record.bytes_max = limits.bytes;
        record.inodes_max = limits.inodes;
        record.open = open;
        record.limits_version += 1;
        cluster.put_volume(txn, entry);
    }
}
