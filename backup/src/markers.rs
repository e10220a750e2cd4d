//! Finds and replaces the lost markers of backups.
//!
//! A backup has a manifest and two markers. A command that leaves fewer has recorded why beforehand: a backup by its
//! marker in [`Folder::Running`], a prune by one in [`Folder::Aborted`] or [`Folder::Removed`]. Anything else is a loss.
//!
//! Invariant: no backup is deleted because a marker is absent, unless its manifest or its data is damaged too.

use crate::bucket::{Bucket, Listing};
use crate::cursor::Needs;
use crate::error::{Error, Result};
use crate::format::{BackupId, Folder, Manifest, RunName};
use crate::reader::Reader;
use std::sync::Arc;

const MARKERS: [Folder; 2] = [Folder::Backups, Folder::Confirmed];

/// A sound manifest that lacks markers, and that no prune has given up.
pub struct Gap {
    manifest: Manifest,
    missing: Vec<Folder>,
    /// The backup that wrote it is running or was killed, which explains the gap.
    is_unfinished: bool,
}

impl Gap {
    /// The paths of the markers that were lost.
    pub fn lost(&self) -> impl Iterator<Item = String> + '_ {
        self.missing.iter().filter(|_| !self.is_unfinished).map(|folder| folder.path(self.manifest.backup.id))
    }

    /// The backup, if it has lost both markers and is therefore not listed.
    pub fn unlisted(&self) -> Option<BackupId> {
        (self.missing == MARKERS && !self.is_unfinished).then_some(self.manifest.backup.id)
    }
}

pub async fn gaps(bucket: &Bucket) -> Result<Vec<Gap>> {
    let manifests = bucket.names::<BackupId>(Folder::Manifests).await?;
    let complete = bucket.names::<BackupId>(Folder::Backups).await?;
    let confirmed = bucket.names::<BackupId>(Folder::Confirmed).await?;
    let mut gaps = Vec::new();
    for id in manifests {
        if !complete.contains(&id) || !confirmed.contains(&id) {
            gaps.extend(examine(bucket, id).await?);
        }
    }
    Ok(gaps)
}

/// Looks at each object before those that a backup or a prune changes earlier, so that their work never seems a loss.
async fn examine(bucket: &Bucket, id: BackupId) -> Result<Option<Gap>> {
    let running = bucket.names::<RunName>(Folder::Running).await?;
    let mut missing = Vec::new();
    for folder in MARKERS {
        if !bucket.exists(folder.path(id)).await? {
            missing.push(folder);
        }
    }
    if missing.is_empty() || bucket.exists(Folder::Removed.path(id)).await? {
        return Ok(None);
    }
    if missing.contains(&Folder::Confirmed) && bucket.exists(Folder::Aborted.path(id)).await? {
        return Ok(None);
    }
    match bucket.manifest(id).await {
        Ok(manifest) => {
            let is_unfinished = running.iter().any(|name| name.run == manifest.run);
            Ok(Some(Gap { manifest, missing, is_unfinished }))
        }
        Err(Error::NoBackup(_) | Error::Damaged(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes the missing markers, by the steps of a backup's commit. Returns the paths of those that were lost.
pub async fn mend(bucket: &Arc<Bucket>) -> Result<Vec<String>> {
    let mut mended = Vec::new();
    for gap in gaps(bucket).await? {
        let id = gap.manifest.backup.id;
        if gap.missing.contains(&Folder::Backups) {
            if gap.is_unfinished || (gap.missing == MARKERS && !is_whole(bucket, &gap.manifest).await?) {
                continue;
            }
            bucket.mark(Folder::Backups, &[id]).await?;
        }
        if !gap.missing.contains(&Folder::Confirmed) || bucket.confirm(id).await? {
            mended.extend(gap.lost());
        }
    }
    Ok(mended)
}

/// Whether each blob of a manifest is in a sound pack.
async fn is_whole(bucket: &Arc<Bucket>, manifest: &Manifest) -> Result<bool> {
    let reader = Reader::open(bucket).await?;
    let mut needs = Needs::default();
    match needs.add(&reader, manifest).await {
        Err(Error::Damaged(_)) => return Ok(false),
        result => result?,
    }
    let index = reader.refresh().await?;
    bucket.sync(Folder::Packs).await?;
    Ok(needs.all.iter().all(|id| index.is_stored(&id)))
}

/// The complete backups, with those that have lost their markers.
pub async fn listing(bucket: &Bucket) -> Result<Listing> {
    let unmarked = gaps(bucket).await?.iter().filter_map(Gap::unlisted).collect();
    Ok(Listing { unmarked, ..bucket.listing().await? })
}
