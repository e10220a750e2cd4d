//! Removes backups, deletes the packs that no backup needs, and compacts those that are partly needed.
//!
//! There is no lock. Each side announces itself first and looks second, so at least one of them sees the other:
//!
//! ```text
//! a backup                                     a prune
//! 1. writes its manifest                       1. condemns packs, for good
//! 2. checks that each of its blobs is in       2. reads all manifests, and copies each blob that they need and that
//!    a pack that is not condemned, or             is in no pack that is not condemned
//!    starts again                              3. deletes the packs, and then their markers
//! 3. marks itself complete
//! 4. checks that it is not aborted             To drop an incomplete backup, a prune marks it aborted, checks that it
//!                                              is not complete, and deletes its manifest.
//! ```
//! A prune relies only on packs that are condemned later than its own, so two prunes never rely on each other. Any prune
//! finishes what a killed one has condemned.

use crate::bucket::Bucket;
use crate::control::{Control, Phase, Progress};
use crate::cursor::Needs;
use crate::error::{Error, Result};
use crate::format::{BackupId, Folder, Id, PackName, RunId};
use crate::index::Place;
use crate::presence::{Activity, Presence};
use crate::reader::{Form, Reader};
use crate::writer::{Kind, Writer};
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// The default of [`Prune::abandon_after`]: ten missed heartbeats.
pub const ABANDON_AFTER: Duration = Duration::from_secs(600);

/// A prune to make. The default removes no backup.
#[derive(Clone, Debug)]
pub struct Prune {
    /// The backups to remove. Unknown ids are ignored.
    pub remove: Vec<BackupId>,
    /// A command that has been silent for this long counts as killed. Any value is safe: a backup that is running after
    /// all sends its data again.
    pub abandon_after: Duration,
}

impl Default for Prune {
    fn default() -> Self {
        Self { remove: Vec::new(), abandon_after: ABANDON_AFTER }
    }
}

/// A finished prune.
#[derive(Clone, Debug, Default)]
pub struct Pruned {
    /// The backups that were removed.
    pub removed: Vec<BackupId>,
    /// The backups that stay because they are being restored.
    pub in_use: Vec<BackupId>,
    /// The bytes of the deleted packs.
    pub bytes_deleted: u64,
    /// The bytes that were copied from them to new packs.
    pub bytes_copied: u64,
    /// The other commands that are running or were interrupted recently. What they have written stays.
    pub running: usize,
}

pub async fn prune(bucket: &Arc<Bucket>, wanted: &Prune, control: &Control) -> Result<Pruned> {
    let presence = Presence::begin(bucket, None).await?;
    let pruned = async {
        let activity = presence.others(wanted.abandon_after).await?;
        let mut pruned = remove_backups(bucket, &wanted.remove, &activity).await?;
        let (needs, seen) = Default::default();
        let reader = Reader::open(bucket).await?;
        let collector = Collector { bucket, reader, run: presence.run(), needs, seen, bytes_copied: 0, control };
        (pruned.bytes_deleted, pruned.bytes_copied) = collector.collect(&activity.runs).await?;
        tidy(bucket, &activity).await?;
        Ok::<_, Error>(pruned)
    };
    let pruned = pruned.await;
    presence.end(Vec::new()).await;
    pruned
}

/// Removes the chosen backups, and the incomplete ones whose run has ended.
async fn remove_backups(bucket: &Bucket, chosen: &[BackupId], activity: &Activity) -> Result<Pruned> {
    let complete = bucket.names::<BackupId>(Folder::Backups).await?;
    let listed = complete.iter().copied().filter(|id| chosen.contains(id));
    let (in_use, removed): (Vec<BackupId>, Vec<BackupId>) = listed.partition(|id| activity.subjects.contains(&id.0));
    bucket.remove(&removed).await?;
    for id in bucket.names::<BackupId>(Folder::Manifests).await? {
        if complete.contains(&id) {
            continue;
        }
        match bucket.manifest(id).await {
            Ok(manifest) if activity.runs.contains(&manifest.run) => {}
            Ok(_) | Err(Error::Damaged(_)) => _ = abort(bucket, id).await?,
            Err(Error::NoBackup(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Pruned { removed, in_use, running: activity.subjects.len(), ..Pruned::default() })
}

/// Removes a backup unless it is complete. Returns whether it did.
async fn abort(bucket: &Bucket, id: BackupId) -> Result<bool> {
    if bucket.is_complete(id).await? {
        return Ok(false);
    }
    bucket.mark(Folder::Aborted, &[id]).await?;
    if bucket.is_complete(id).await? {
        return Ok(false);
    }
    bucket.delete(Folder::Manifests, &[id]).await?;
    Ok(true)
}

/// Deletes the markers whose object is gone, and what killed commands have left.
async fn tidy(bucket: &Bucket, activity: &Activity) -> Result<()> {
    // An aborted backup may have marked itself complete just before it was killed.
    let complete = bucket.names::<BackupId>(Folder::Backups).await?;
    let mut sound = bucket.names::<BackupId>(Folder::Manifests).await?;
    sound.extend(bucket.names::<BackupId>(Folder::Confirmed).await?);
    bucket.delete(Folder::Backups, &complete.difference(&sound).copied().collect::<Vec<_>>()).await?;
    let objects = [
        (Folder::Condemned, Folder::Packs),
        (Folder::Damaged, Folder::Packs),
        (Folder::Aborted, Folder::Manifests),
        (Folder::Confirmed, Folder::Backups),
    ];
    for (markers, objects) in objects {
        let mut orphans = bucket.names::<String>(markers).await?;
        orphans.retain(|name| name.parse::<PackName>().is_ok() || name.parse::<BackupId>().is_ok());
        if !orphans.is_empty() {
            let present = bucket.names::<String>(objects).await?;
            let orphans: Vec<String> = orphans.difference(&present).cloned().collect();
            bucket.sync(objects).await?;
            bucket.delete(markers, &orphans).await?;
        }
    }
    bucket.sweep(Folder::Packs, activity.horizon_ms).await?;
    bucket.sweep(Folder::Manifests, activity.horizon_ms).await?;
    bucket.delete(Folder::Running, &activity.abandoned).await
}

struct Collector<'a> {
    bucket: &'a Arc<Bucket>,
    reader: Arc<Reader>,
    run: RunId,
    needs: Needs,
    /// The manifests that `needs` covers.
    seen: BTreeSet<BackupId>,
    bytes_copied: u64,
    control: &'a Control,
}

impl Collector<'_> {
    /// Returns the bytes deleted and the bytes copied.
    async fn collect(mut self, spared: &BTreeSet<RunId>) -> Result<(u64, u64)> {
        // Chosen from a listing that is older than the manifests, so that a finished backup's packs are not among them.
        let index = self.reader.index();
        self.read_manifests().await?;
        // Copying before condemning keeps running backups from sending the same data again.
        let victims = self.evacuate(index.victims(&self.needs.all, spared)).await?;
        if victims.is_empty() {
            return Ok((0, self.bytes_copied));
        }
        self.bucket.mark(Folder::Condemned, &victims).await?;
        self.read_manifests().await?;
        let victims = self.evacuate(victims.into_iter().collect()).await?;
        // Another process may have been killed before it made a deletion or a pack durable.
        for folder in [Folder::Backups, Folder::Manifests, Folder::Packs] {
            self.bucket.sync(folder).await?;
        }
        self.bucket.delete(Folder::Packs, &victims).await?;
        Ok((victims.iter().map(|pack| pack.bytes()).sum(), self.bytes_copied))
    }

    /// Adds what the manifests need that exist now, complete or not.
    async fn read_manifests(&mut self) -> Result<()> {
        let mut ids = self.bucket.names::<BackupId>(Folder::Manifests).await?;
        ids.extend(self.bucket.names::<BackupId>(Folder::Backups).await?);
        for id in ids {
            if !self.seen.insert(id) {
                continue;
            }
            let read = match self.bucket.manifest(id).await {
                Ok(manifest) => self.needs.add(&self.reader, &manifest).await,
                Err(error) => Err(error),
            };
            match read {
                Ok(()) | Err(Error::NoBackup(_)) => {}
                Err(Error::Damaged(cause)) => {
                    if !abort(self.bucket, id).await? {
                        return Err(Error::Damaged(format!(
                            "no data was deleted, because it is unknown what backup {id} needs: {cause}. Repair the \
                             object, or remove that backup with `holdfast admin backup prune URL {id}`"
                        )));
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes sure that each needed blob of the victims has a checked, durable copy in another sound pack. Returns the
    /// victims for which that holds.
    async fn evacuate(&mut self, victims: BTreeSet<PackName>) -> Result<Vec<PackName>> {
        let index = self.reader.refresh().await?;
        let needed = |pack: PackName| -> Vec<Place> {
            index.contents(pack).filter(|place| self.needs.all.contains(&place.slot.id)).collect()
        };
        let plan: Vec<(PackName, Vec<Place>)> = victims.iter().map(|pack| (*pack, needed(*pack))).collect();
        let bytes = |places: &[Place]| places.iter().map(|place| u64::from(place.slot.length)).sum::<u64>();
        let total = plan.iter().map(|(_, places)| bytes(places)).sum();
        let mut writer = Writer::new(self.bucket, self.run, index.tables().keys().map(|pack| pack.bytes()).sum());
        let (mut safe, mut done) = (HashSet::<Id>::new(), 0);
        for (_, places) in &plan {
            let is_refuge = |copy: &Place| index.is_sound(copy.pack) && !victims.contains(&copy.pack);
            let pending = places.iter().map(|place| place.slot.id).filter(|id| !safe.contains(id));
            let copies = pending.filter_map(|id| index.places(id).find(is_refuge));
            let (own, foreign): (Vec<Place>, Vec<Place>) = copies.partition(|copy| copy.pack.run == self.run);
            safe.extend(own.into_iter().map(|copy| copy.slot.id));
            safe.extend(self.reader.read(foreign, Form::Sealed).await?.into_keys());
            let rest: Vec<Place> = places.iter().filter(|place| !safe.contains(&place.slot.id)).copied().collect();
            let blobs = self.reader.read(rest.clone(), Form::Sealed).await?;
            for Place { slot, .. } in rest {
                let Some(sealed) = blobs.get(&slot.id) else { continue };
                let kind = if self.needs.metadata.contains(&slot.id) { Kind::Metadata } else { Kind::Data };
                writer.add(kind, slot.id, sealed).await?;
                safe.insert(slot.id);
                self.bytes_copied += u64::from(slot.length);
            }
            done += bytes(places);
            self.control.report(Progress { phase: Phase::Compact, done, total, inodes: 0 });
        }
        writer.finish().await?;
        // A pack without a table may hold what is missing, and an operator may be able to repair it.
        let is_whole = self.needs.all.iter().all(|id| index.places(*id).next().is_some());
        let is_empty = |(pack, places): &(PackName, Vec<Place>)| match index.tables().get(pack) {
            Some(Some(_)) => places.iter().all(|place| safe.contains(&place.slot.id)),
            Some(None) => is_whole,
            None => false,
        };
        Ok(plan.into_iter().filter(is_empty).map(|(pack, _)| pack).collect())
    }
}
