//! The names of what can be mounted: volumes, and snapshots as `VOLUME@NAME`. No two have the same name.

use crate::common::{LEADER_TIMEOUT, volumes};
use anyhow::{Context, Result};
use holdfast_client::{Cluster, Snapshots};
use holdfast_types::VolumeId;
use holdfast_wire::snapshot::{Snapshot, split_name};
use std::collections::{BTreeMap, BTreeSet};

/// Names by id.
pub type Names = BTreeMap<VolumeId, String>;

/// The error for a volume that does not exist.
pub(crate) fn no_volume(name: &str) -> String {
    let hint = if split_name(name).is_some() { ", and the snapshots with `holdfast snapshot list`" } else { "" };
    format!("there is no volume {name:?}; list the volumes with `holdfast volume list`{hint}")
}

/// The names of all volumes.
pub async fn of_volumes(cluster: &Cluster) -> Result<Names> {
    Ok(volumes(cluster).await?.into_iter().map(|volume| (volume.id, volume.name)).collect())
}

/// The snapshots that were taken of a volume, oldest first. They keep its former name if it is undeleted under another.
pub(crate) async fn snapshots_of(cluster: &Cluster, id: VolumeId) -> Result<Vec<Snapshot>> {
    let mut all = Snapshots::of(cluster, LEADER_TIMEOUT).list(None).await?;
    all.retain(|snapshot| snapshot.source == id);
    Ok(all)
}

/// Adds the names of those ids that are snapshots.
pub(crate) async fn add_snapshots(
    cluster: &Cluster,
    names: &mut Names,
    ids: impl Iterator<Item = VolumeId>,
) -> Result<()> {
    let mut unknown: BTreeSet<VolumeId> = ids.filter(|id| !names.contains_key(id)).collect();
    while let Some(first) = unknown.first().copied() {
        let after = VolumeId(first.0.saturating_sub(1));
        let page = Snapshots::of(cluster, LEADER_TIMEOUT).page(None, None, after).await?;
        let Some(last) = page.last().map(|last| last.id) else { break };
        names
            .extend(page.iter().filter(|found| unknown.contains(&found.id)).map(|found| (found.id, found.full_name())));
        unknown.retain(|id| *id > last);
    }
    Ok(())
}

/// The id of a volume or a snapshot. Adds a snapshot to `names`.
pub(crate) async fn resolve(cluster: &Cluster, names: &mut Names, wanted: &str) -> Result<VolumeId> {
    if let Some((id, _)) = names.iter().find(|(_, name)| *name == wanted) {
        return Ok(*id);
    }
    let (volume, name) = split_name(wanted).with_context(|| no_volume(wanted))?;
    let found = Snapshots::of(cluster, LEADER_TIMEOUT).find(volume, name).await?;
    let id = found.with_context(|| no_volume(wanted))?.id;
    names.insert(id, wanted.into());
    Ok(id)
}
