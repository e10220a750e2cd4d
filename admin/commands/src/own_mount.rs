//! Refuses a repository in a mount of the volume that is to be backed up, before anything is written there.
//!
//! A container or a gateway can hide the mount from this check. The backup then finds its repository in its snapshot.

use crate::common::{ask_status, volumes};
use anyhow::Result;
use holdfast_backup::{Error, directory_of};
use holdfast_client::Cluster;
use holdfast_mounts::{host_name, mounted, seen_through, source_of};
use std::path::Path;

/// Fails if `url` is a directory in a mount of this cluster's `volume` on this host.
pub async fn refuse(cluster: &Cluster, volume: &str, url: &str) -> Result<()> {
    let Some(directory) = directory_of(url)? else { return Ok(()) };
    let table = mounted();
    let source = source_of(volume);
    if !table.iter().any(|mount| mount.source == source) {
        return Ok(());
    }
    let existing = std::path::absolute(directory)?.ancestors().find_map(|path| path.canonicalize().ok());
    let around = existing.and_then(|path| seen_through(&table, &path)).filter(|(mount, _)| mount.source == source);
    let Some((around, _)) = around else { return Ok(()) };
    // Another cluster may have a volume of the same name.
    let Some(own) = volumes(cluster).await?.into_iter().find(|record| record.name == volume) else { return Ok(()) };
    let is_around = |point: &Path| table.iter().any(|mount| mount.device == around.device && mount.point == point);
    let sessions = ask_status(cluster).await?.sessions;
    if sessions
        .iter()
        .any(|one| one.volume == own.id && one.host == host_name() && is_around(Path::new(&one.mount_point)))
    {
        return Err(Error::InsideVolume(volume.into()).into());
    }
    Ok(())
}
