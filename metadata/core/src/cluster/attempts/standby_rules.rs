//! A standby's point, which its readers get. `mod.rs` keeps all but the follower from the standby itself.
//!
//! Invariant: a point's snapshots cannot be deleted.

use super::invalid;
use crate::cluster::Cluster;
use crate::error::{Applied, Fail};
use holdfast_types::VolumeId;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::standby::{Point, Standby, attempt_of};

/// A standby's point, if that has its snapshot.
pub(crate) fn point_of<'a>(cluster: &'a Cluster, standby: &'a Standby) -> Option<(&'a Point, &'a Snapshot)> {
    let point = standby.point.as_ref()?;
    Some((point, cluster.families.listed(point.snapshot)?))
}

pub(crate) fn require_point(cluster: &Cluster, standby: &Standby, name: &str) -> Applied<Point> {
    point_of(cluster, standby).map(|(point, _)| point.clone()).ok_or_else(|| no_point(name))
}

fn no_point(name: &str) -> Fail {
    invalid(format!(
        "the standby {name:?} holds no complete backup yet; see `holdfast admin standby list`, or end it with `holdfast admin standby cancel`"
    ))
}

/// The name of what a session gets that asks for `name`: a reader of a standby gets its point.
pub(crate) fn resolve(cluster: &Cluster, name: &str, read_only: bool) -> Applied<String> {
    let standby = cluster.volume_named(name).and_then(|record| cluster.schedules.standbys().get(&record.id));
    let Some(standby) = standby.filter(|_| read_only) else { return Ok(name.into()) };
    point_of(cluster, standby).map(|(_, snapshot)| snapshot.full_name()).ok_or_else(|| no_point(name))
}

/// The volume whose rights apply to a session on `id`: for a point, its standby.
pub(crate) fn rights_of(cluster: &Cluster, id: VolumeId) -> VolumeId {
    cluster.families.listed(id).filter(|snapshot| attempt_of(snapshot).is_some()).map_or(id, |snapshot| snapshot.source)
}

/// Refuses to delete a snapshot of a point.
pub(crate) fn may_delete(cluster: &Cluster, snapshot: &Snapshot) -> Applied<()> {
    let point = cluster.schedules.standbys().get(&snapshot.source).and_then(|standby| standby.point.as_ref());
    if point.is_some_and(|point| [point.snapshot, point.inventory.0].contains(&snapshot.id)) {
        let name = snapshot.full_name();
        return Err(invalid(format!("{name:?} belongs to the last point of a standby; promote or purge that volume")));
    }
    Ok(())
}
