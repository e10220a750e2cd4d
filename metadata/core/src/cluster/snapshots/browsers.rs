//! The sessions through which mounts read their volumes' snapshots. See [`holdfast_wire::browsing`].
//!
//! Invariant: a live browser has a live parent, and reads a listed snapshot of that parent's volume, which has the
//! label. The command that ends one of these fences the browser. So the map in which a snapshot has left its family has
//! none of its sessions, and a storage node never answers a browser from a chunk whose version it has collected.

use crate::cluster::Cluster;
use crate::cluster::parameters::NewSession;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::cluster::LiveRow;
use crate::txn::Txn;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::browsing::{self, BROWSERS_MAX, Browse, DIRECTORY, ShownSnapshot};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Response};
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::standby;
use std::collections::BTreeMap;

/// The most browsers of one parent. A mount opens the next while it is still closing those that it has replaced.
const SESSIONS_MAX: usize = 2 * BROWSERS_MAX;

impl Cluster {
    /// The parent of a session, if that is a browser.
    pub(crate) fn parent_of(&self, row: &LiveRow) -> Option<SessionId> {
        browsing::parent_of(&row.client.instance).filter(|_| Revision::Browsing.holds_at(self.level()))
    }

    /// The volume of a session's parent, if it is a browser.
    pub(crate) fn browsed_volume(&self, session: SessionId) -> Option<VolumeId> {
        Some(self.live.get(&self.parent_of(self.live.get(&session)?)?)?.grant.volume)
    }

    /// The browsers of a session.
    pub(crate) fn browsers_of(&self, parent: SessionId) -> Vec<SessionId> {
        let volume = self.live.get(&parent).map(|row| row.grant.volume).filter(|volume| is_on(self, *volume));
        let all = volume.into_iter().flat_map(|volume| of_volume(self, volume));
        all.filter(|browser| self.parent_of(&self.live[browser]) == Some(parent)).collect()
    }
}

fn is_on(cluster: &Cluster, volume: VolumeId) -> bool {
    Revision::Browsing.holds_at(cluster.level())
        && cluster.volumes.get(&volume).is_some_and(|row| browsing::is_on(&row.labels))
}

fn live_parent(cluster: &Cluster, parent: SessionId) -> Result<&LiveRow, MetadataError> {
    let reason = || EndReason::Other("the session of the mount has ended".into());
    cluster.live.get(&parent).ok_or_else(|| MetadataError::SessionEnded { reason: reason() })
}

/// The snapshots that a volume's mounts show, by name. `None` if they show none.
///
/// A volume that was undeleted under another name may have two snapshots of one name. The newer one is shown.
fn shown(cluster: &Cluster, volume: VolumeId) -> Option<BTreeMap<&str, &Snapshot>> {
    is_on(cluster, volume).then(|| {
        let listed = cluster.snapshots_of(volume).filter_map(|row| cluster.families.listed(row.snapshot.id));
        let for_users = listed.filter(|found| browsing::is_shown(found) && standby::attempt_of(found).is_none());
        for_users.map(|found| (found.name.as_str(), found)).collect()
    })
}

/// The answer to `BrowseRequest::List`.
pub(crate) fn list(cluster: &Cluster, parent: SessionId) -> Result<Response, MetadataError> {
    let describe = |found: &Snapshot| ShownSnapshot { id: found.id, name: found.name.clone(), created: found.created };
    let listing = shown(cluster, live_parent(cluster, parent)?.grant.volume).map(|shown| {
        let mut all: Vec<ShownSnapshot> = shown.into_values().map(describe).collect();
        all.sort_by_key(|snapshot| snapshot.id);
        all
    });
    Ok(Response::Shown(listing))
}

/// Opens a browser.
pub(crate) fn open(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    by: CredentialId,
    Browse { parent, snapshot }: Browse,
    nonce: u128,
) -> Applied<Response> {
    let row = live_parent(cluster, parent).map_err(Fail::Refused)?;
    let found = shown(cluster, row.grant.volume).and_then(|all| all.into_values().find(|one| one.id == snapshot));
    let Some(found) = found else {
        return Err(Fail::Refused(MetadataError::NoSnapshot { name: format!("of id {}", snapshot.0) }));
    };
    let client = ClientRecord {
        host: row.client.host.clone(),
        pid: row.client.pid,
        mount_point: format!("{}/{DIRECTORY}/{}", row.client.mount_point, found.name),
        instance: browsing::instance(parent),
        ..ClientRecord::default()
    };
    let record = cluster.record_of(found);
    let new = NewSession { volume: &record.name, client: &client, read_only: true, nonce };
    let opened = cluster.open_session_on(txn, context, &record, new)?;
    if let Response::SessionOpened { session, .. } = &opened {
        cluster.bind(txn, *session, by);
        let replaced = replaced_by(cluster, parent, *session, snapshot);
        cluster.fence(txn, context, &replaced);
    }
    Ok(opened)
}

/// The browsers that make way for a new one: any on the same snapshot, and the oldest if there are too many.
fn replaced_by(cluster: &Cluster, parent: SessionId, new: SessionId, snapshot: VolumeId) -> Vec<SessionId> {
    let others = cluster.browsers_of(parent).into_iter().filter(|other| *other != new);
    let (mut replaced, mut kept): (Vec<_>, Vec<_>) =
        others.partition(|other| cluster.live[other].grant.volume == snapshot);
    kept.sort();
    replaced.extend(&kept[..kept.len().saturating_sub(SESSIONS_MAX - 1)]);
    replaced
}

/// The browsers of a snapshot.
pub(crate) fn of_snapshot(cluster: &Cluster, snapshot: VolumeId) -> impl Iterator<Item = SessionId> + '_ {
    cluster.live.of(snapshot).filter(|(_, row)| cluster.parent_of(row).is_some()).map(|(session, _)| session)
}

fn of_volume(cluster: &Cluster, volume: VolumeId) -> impl Iterator<Item = SessionId> + '_ {
    cluster.snapshots_of(volume).flat_map(|row| of_snapshot(cluster, row.snapshot.id))
}

/// Runs a change of a volume's labels, and fences its browsers if that switches browsing off.
pub(crate) fn while_relabelling(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    volume: VolumeId,
    relabel: impl FnOnce(&mut Cluster, &mut Txn<'_>) -> Applied<Response>,
) -> Applied<Response> {
    let was_on = is_on(cluster, volume);
    let response = relabel(cluster, txn)?;
    if was_on && !is_on(cluster, volume) {
        let browsers: Vec<SessionId> = of_volume(cluster, volume).collect();
        cluster.fence(txn, context, &browsers);
    }
    Ok(response)
}
