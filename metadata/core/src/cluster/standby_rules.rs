//! Decides who may mount, snapshot and roll back a standby.
//!
//! Invariants:
//! * Only the follower's current turn has a session on a standby. Once a turn has begun, only it takes snapshots.
//! * A point's snapshots cannot be deleted.

use super::Cluster;
use crate::error::{Applied, Fail};
use holdfast_types::VolumeId;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::metadata::{ClientRecord, MetadataError};
use holdfast_wire::scheduler::CREDENTIAL;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::standby::{FOLLOWER_INSTANCE, Point, Standby, turn_of};

/// A standby's point, if that has its snapshot.
pub(super) fn point_of<'a>(cluster: &'a Cluster, standby: &'a Standby) -> Option<(&'a Point, &'a Snapshot)> {
    let point = standby.point.as_ref()?;
    Some((point, cluster.families.listed(point.snapshot)?))
}

pub(super) fn require_point(cluster: &Cluster, standby: &Standby, name: &str) -> Applied<Point> {
    point_of(cluster, standby).map(|(point, _)| point.clone()).ok_or_else(|| no_point(name))
}

fn no_point(name: &str) -> Fail {
    invalid(format!(
        "the standby {name:?} holds no complete backup yet; see `holdfast admin standby list`, or end it with `holdfast admin standby cancel`"
    ))
}

/// The name of what a session gets that asks for `name`: a reader of a standby gets its point.
pub(super) fn admit(
    cluster: &Cluster,
    by: CredentialId,
    name: &str,
    client: &ClientRecord,
    read_only: bool,
) -> Applied<String> {
    let standby = cluster.volume_named(name).and_then(|record| cluster.schedules.standbys().get(&record.id));
    let is_scheduler = cluster.credentials.named(CREDENTIAL).is_some_and(|(id, _)| id == by);
    let Some(standby) = standby else {
        if is_scheduler && client.instance == FOLLOWER_INSTANCE {
            return Err(invalid(format!("{name:?} no longer follows its source")));
        }
        return Ok(name.into());
    };
    if read_only {
        return point_of(cluster, standby).map(|(_, snapshot)| snapshot.full_name()).ok_or_else(|| no_point(name));
    }
    if is_scheduler && is_turn(standby, client.instance_generation.0) {
        return Ok(name.into());
    }
    Err(invalid(format!(
        "{name:?} is a standby, which only its follower writes. Mount it read-only, or run: holdfast admin standby promote"
    )))
}

pub(super) fn is_turn(standby: &Standby, turn: u64) -> bool {
    standby.is_applying && !standby.is_stopped && standby.turn == turn
}

/// The volume whose rights apply to a session on `id`: for a point, its standby.
pub(crate) fn rights_of(cluster: &Cluster, id: VolumeId) -> VolumeId {
    cluster.families.listed(id).filter(|snapshot| turn_of(snapshot).is_some()).map_or(id, |snapshot| snapshot.source)
}

/// Refuses a snapshot that could hold half of a backup.
pub(super) fn may_take(cluster: &Cluster, snapshot: &Snapshot) -> Applied<()> {
    let is_allowed = match (cluster.schedules.standbys().get(&snapshot.source), turn_of(snapshot)) {
        (None, _) => true,
        (Some(standby), Some(turn)) => is_turn(standby, turn),
        (Some(standby), None) => standby.turn == 0,
    };
    let reason =
        "the volume is a standby; use the snapshot of its last point, which `holdfast admin snapshot list` shows"
            .into();
    if is_allowed { Ok(()) } else { Err(invalid(reason)) }
}

/// Refuses to delete a snapshot of a point.
pub(super) fn may_delete(cluster: &Cluster, snapshot: &Snapshot) -> Applied<()> {
    let point = cluster.schedules.standbys().get(&snapshot.source).and_then(|standby| standby.point.as_ref());
    if point.is_some_and(|point| [point.snapshot, point.inventory.0].contains(&snapshot.id)) {
        let name = snapshot.full_name();
        return Err(invalid(format!("{name:?} belongs to the last point of a standby; promote or purge that volume")));
    }
    Ok(())
}

/// Refuses to roll a standby back.
pub(super) fn may_roll_back(cluster: &Cluster, snapshot: &Snapshot) -> Applied<()> {
    if cluster.schedules.standbys().contains_key(&snapshot.source) {
        return Err(invalid("the volume is a standby; promote it first, or use `volume create NEW --from`".into()));
    }
    Ok(())
}

pub(super) fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
