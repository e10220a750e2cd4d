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
//! 5. marks itself confirmed                    is not complete, and deletes its manifest.
//! ```
//! A prune relies only on packs that are condemned later than its own, so two prunes never rely on each other. Any prune
//! finishes what a killed one has condemned.
//!
//! The store may be full. So a prune works in rounds, and copies no more in one than it has freed in the earlier ones.

use crate::bucket::Bucket;
use crate::control::{Control, Phase, Progress};
use crate::cursor::Needs;
use crate::error::{Error, Result, unless_full};
use crate::format::{BackupId, Folder, PackName, RunId};
use crate::index::Place;
use crate::markers;
use crate::presence::{Activity, Presence};
use crate::reader::{Form, Reader};
use crate::scratch::Set;
use crate::verify::damaged_among;
use crate::writer::{Kind, Writer};
use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The default of [`Prune::abandon_after`]: ten missed heartbeats.
pub const ABANDON_AFTER: Duration = Duration::from_mins(10);

/// A prune to make. The default removes no backup.
#[derive(Clone, Debug)]
pub struct Prune {
    /// The backups to remove. Unknown ids are ignored.
    pub remove: Vec<BackupId>,
    /// The backups that rules no longer keep. They stay while one that the rules keep in their place is damaged,
    /// and while they are [held](crate::Listing::holds).
    pub expired: Vec<BackupId>,
    /// A command that has been silent for this long counts as killed. Any value is safe: a backup that is running after
    /// all sends its data again.
    pub abandon_after: Duration,
}

impl Default for Prune {
    fn default() -> Self {
        Self { remove: Vec::new(), expired: Vec::new(), abandon_after: ABANDON_AFTER }
    }
}

/// A finished prune.
#[derive(Clone, Debug, Default)]
pub struct Pruned {
    /// The backups that were removed.
    pub removed: Vec<BackupId>,
    /// The backups that stay because they are being restored.
    pub in_use: Vec<BackupId>,
    /// The damaged backups because of which expired ones stay.
    pub damaged: Vec<BackupId>,
    /// The lost markers that were replaced.
    pub replaced: Vec<String>,
    /// Some partly needed packs stay, because the store has no room for a copy of what is needed.
    pub lacked_room: bool,
    /// The bytes of the deleted packs.
    pub bytes_deleted: u64,
    /// The bytes that were copied from them to new packs.
    pub bytes_copied: u64,
    /// The other commands that are running or were interrupted recently. What they have written stays.
    pub running: usize,
}

impl Pruned {
    /// What the prune could not do, and the remedy.
    pub fn warning(&self) -> Option<String> {
        let Some(id) = self.damaged.first() else {
            let text = "there is no room to compact the objects that are partly needed; free 64 MiB there, or remove \
                        more backups, and prune again";
            return self.lacked_room.then(|| text.into());
        };
        Some(format!(
            "kept the expired backups, because backup {id} is damaged; see `holdfast backup verify URL`. Make a new \
             backup, which may repair it, or remove it with `holdfast backup prune URL {id}`"
        ))
    }
}

pub async fn prune(bucket: &Arc<Bucket>, wanted: &Prune, control: &Control) -> Result<Pruned> {
    bucket.make_folders().await;
    let presence = Presence::begin(bucket, None).await?;
    let pruned = async {
        let activity = presence.others(wanted.abandon_after).await?;
        let reader = Reader::open(bucket).await?;
        let mut pruned = remove_backups(bucket, &reader, wanted, &activity).await?;
        bucket.sweep(Folder::Packs, activity.horizon_ms).await?;
        bucket.sweep(Folder::Manifests, activity.horizon_ms).await?;
        // Until the lost markers are back, it is unknown which manifests are incomplete.
        let replaced = unless_full(markers::mend(bucket).await)?;
        if replaced.is_some() {
            unless_full(abort_unfinished(bucket, &activity).await)?;
        }
        pruned.replaced = replaced.unwrap_or_default();
        let run = presence.run();
        let mut collector = Collector {
            bucket,
            reader,
            run,
            needs: Default::default(),
            seen: Default::default(),
            bytes_deleted: 0,
            bytes_copied: 0,
            control,
        };
        pruned.lacked_room = unless_full(collector.collect(&activity.runs).await)?.is_none();
        pruned.bytes_deleted = collector.bytes_deleted;
        pruned.bytes_copied = collector.bytes_copied;
        tidy(bucket, &activity).await?;
        Ok::<_, Error>(pruned)
    };
    let pruned = pruned.await;
    presence.end(Vec::new()).await;
    pruned
}

/// Removes the chosen and the expired backups, and those whose removal was interrupted.
async fn remove_backups(
    bucket: &Arc<Bucket>,
    reader: &Arc<Reader>,
    wanted: &Prune,
    activity: &Activity,
) -> Result<Pruned> {
    let (mut chosen, damaged) = displaced(bucket, reader, &wanted.expired).await?;
    chosen.extend(&wanted.remove);
    let listed = bucket.complete_ids().await?.into_iter().filter(|id| chosen.contains(id));
    let (in_use, removed): (Vec<BackupId>, Vec<BackupId>) = listed.partition(|id| activity.subjects.contains(&id.0));
    let mut all = bucket.names::<BackupId>(Folder::Removed).await?;
    all.extend(&removed);
    bucket.remove(&Vec::from_iter(all)).await?;
    Ok(Pruned { removed, in_use, damaged, running: activity.subjects.len(), ..Pruned::default() })
}

/// The expired backups whose volume's other backups are whole, and the damaged backups that keep the rest.
async fn displaced(
    bucket: &Arc<Bucket>,
    reader: &Arc<Reader>,
    expired: &[BackupId],
) -> Result<(Vec<BackupId>, Vec<BackupId>)> {
    if expired.is_empty() {
        return Ok(Default::default());
    }
    let listing = bucket.listing().await?;
    if !listing.unreadable.is_empty() {
        return Ok((Vec::new(), listing.unreadable));
    }
    let expired = listing.without_held(expired);
    let (mut going, mut kept): (Vec<_>, Vec<_>) = listing.backups.iter().partition(|one| expired.contains(&one.id));
    let volumes: BTreeSet<_> = going.iter().map(|backup| backup.origin.key()).collect();
    kept.retain(|backup| volumes.contains(&backup.origin.key()));
    let damaged = damaged_among(bucket, reader, &Vec::from_iter(kept.iter().map(|backup| backup.id))).await?;
    for backup in kept.iter().filter(|backup| damaged.contains(&backup.id)) {
        going.retain(|other| other.origin.key() != backup.origin.key());
    }
    Ok((going.iter().map(|backup| backup.id).collect(), damaged))
}

/// Removes the incomplete backups whose run has ended.
async fn abort_unfinished(bucket: &Bucket, activity: &Activity) -> Result<()> {
    let complete = bucket.complete_ids().await?;
    for id in bucket.names::<BackupId>(Folder::Manifests).await?.difference(&complete).copied() {
        match bucket.manifest(id).await {
            Ok(manifest) if activity.runs.contains(&manifest.run) => {}
            Ok(_) | Err(Error::Damaged(_)) => _ = bucket.abort(id).await?,
            Err(Error::NoBackup(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Deletes the markers whose object is gone, and what killed commands have left.
async fn tidy(bucket: &Bucket, activity: &Activity) -> Result<()> {
    let objects: [(Folder, &[Folder]); 5] = [
        // An aborted backup may have marked itself complete just before it was killed.
        (Folder::Backups, &[Folder::Manifests, Folder::Confirmed]),
        (Folder::Confirmed, &[Folder::Manifests, Folder::Backups]),
        (Folder::Aborted, &[Folder::Manifests]),
        (Folder::Condemned, &[Folder::Packs]),
        (Folder::Damaged, &[Folder::Packs]),
    ];
    for (markers, objects) in objects {
        let mut orphans = bucket.names::<String>(markers).await?;
        orphans.retain(|name| name.parse::<PackName>().is_ok() || name.parse::<BackupId>().is_ok());
        for folder in objects {
            if !orphans.is_empty() {
                orphans = &orphans - &bucket.names::<String>(*folder).await?;
                bucket.sync(*folder).await?;
            }
        }
        bucket.delete(markers, &Vec::from_iter(orphans)).await?;
    }
    // The prune that wrote such a marker has seen that the backup is complete.
    let late = &bucket.names::<BackupId>(Folder::Aborted).await? & &bucket.names(Folder::Confirmed).await?;
    bucket.delete(Folder::Aborted, &Vec::from_iter(late)).await?;
    bucket.delete(Folder::Running, &activity.abandoned).await
}

struct Collector<'a> {
    bucket: &'a Arc<Bucket>,
    reader: Arc<Reader>,
    run: RunId,
    needs: Needs,
    /// The manifests that `needs` covers.
    seen: BTreeSet<BackupId>,
    bytes_deleted: u64,
    bytes_copied: u64,
    control: &'a Control,
}

impl Collector<'_> {
    async fn collect(&mut self, spared: &BTreeSet<RunId>) -> Result<()> {
        // Chosen from a listing that is older than the manifests, so that a finished backup's packs are not among them.
        let index = self.reader.index();
        self.read_manifests().await?;
        let mut queue = VecDeque::from(index.by_cost(&index.victims(&self.needs.all, spared), &self.needs.all));
        while let Some((mut cost, first)) = queue.pop_front() {
            let mut round = BTreeSet::from([first]);
            let freed = self.bytes_deleted.saturating_sub(self.bytes_copied);
            while let Some((more, pack)) = queue.front().copied().filter(|(more, _)| cost + more <= freed) {
                cost += more;
                round.insert(pack);
                queue.pop_front();
            }
            self.replace(round).await?;
        }
        Ok(())
    }

    /// Deletes those of these packs whose needed blobs can be saved.
    async fn replace(&mut self, victims: BTreeSet<PackName>) -> Result<()> {
        // Copying before condemning keeps running backups from sending the same data again.
        let mut victims = self.evacuate(victims).await?;
        while !victims.is_empty() {
            let condemned = self.condemn(&victims).await?;
            victims.retain(|pack| !condemned.contains(pack));
            self.read_manifests().await?;
            let mut empty = self.evacuate(condemned).await?;
            // If its marker was lost meanwhile, a backup may rely on the pack.
            let index = self.reader.index();
            empty.retain(|pack| index.condemned().contains(pack));
            // Another process may have been killed before it made a deletion or a pack durable.
            for folder in [Folder::Backups, Folder::Confirmed, Folder::Manifests, Folder::Packs] {
                self.bucket.sync(folder).await?;
            }
            self.bucket.delete(Folder::Packs, &empty).await?;
            self.bytes_deleted += empty.iter().map(|pack| pack.bytes()).sum::<u64>();
        }
        Ok(())
    }

    /// Condemns the packs, or at least one of them if the store is full. Returns those that are condemned.
    async fn condemn(&self, packs: &[PackName]) -> Result<BTreeSet<PackName>> {
        match self.bucket.mark(Folder::Condemned, packs).await {
            Ok(()) => Ok(packs.iter().copied().collect()),
            Err(Error::Full { object, reason }) => {
                let marked = self.bucket.names::<PackName>(Folder::Condemned).await?;
                let condemned: BTreeSet<PackName> =
                    packs.iter().copied().filter(|pack| marked.contains(pack)).collect();
                if condemned.is_empty() {
                    let reason = format!("{reason}; a prune needs room for an empty object, so free a little space");
                    return Err(Error::Store { action: "write", object, reason });
                }
                self.bucket.sync(Folder::Condemned).await.map(|()| condemned)
            }
            Err(error) => Err(error),
        }
    }

    /// Adds what the manifests need that exist now, complete or not.
    async fn read_manifests(&mut self) -> Result<()> {
        let mut ids = self.bucket.names::<BackupId>(Folder::Manifests).await?;
        ids.extend(self.bucket.names::<BackupId>(Folder::Confirmed).await?);
        for id in ids {
            if !self.seen.insert(id) {
                continue;
            }
            let mut read = self.read_manifest(id).await;
            if matches!(read, Err(Error::Damaged(_))) {
                if self.bucket.abort(id).await? {
                    continue;
                }
                // It is complete now, but may still have been written during the first read.
                read = self.read_manifest(id).await;
            }
            match read {
                Ok(()) | Err(Error::NoBackup(_)) => {}
                Err(Error::Damaged(cause)) => {
                    return Err(Error::Damaged(format!(
                        "no data was deleted, because it is unknown what backup {id} needs: {cause}. Repair the \
                         object, or remove that backup with `holdfast backup prune URL {id}`"
                    )));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn read_manifest(&mut self, id: BackupId) -> Result<()> {
        let manifest = self.bucket.manifest(id).await?;
        self.needs.add(&self.reader, &manifest).await
    }

    /// Makes sure that each needed blob of the victims has a checked, durable copy in another sound pack. Returns the
    /// victims for which that holds.
    async fn evacuate(&mut self, victims: BTreeSet<PackName>) -> Result<Vec<PackName>> {
        let index = self.reader.refresh().await?;
        let needed = |pack: PackName| -> Vec<Place> {
            index.contents(pack).filter(|place| self.needs.all.contains(&place.slot.id)).collect()
        };
        let bytes = |places: &[Place]| places.iter().map(|place| u64::from(place.slot.length)).sum::<u64>();
        let total = victims.iter().map(|pack| bytes(&needed(*pack))).sum();
        let mut writer = Writer::new(self.bucket, self.run, index.tables().keys().map(|pack| pack.bytes()).sum());
        let safe = Set::default();
        let mut done = 0;
        for pack in &victims {
            let places = needed(*pack);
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
                safe.insert(&slot.id);
                self.bytes_copied += u64::from(slot.length);
            }
            done += bytes(&places);
            self.control.report(Progress { phase: Phase::Compact, done, total, inodes: 0 });
        }
        writer.finish().await?;
        // A pack without a table may hold what is missing, and an operator may be able to repair it.
        let is_whole = LazyCell::new(|| self.needs.all.iter().all(|id| index.places(id).next().is_some()));
        let is_empty = |pack: &PackName| match index.tables().get(pack) {
            Some(Some(_)) => needed(*pack).iter().all(|place| safe.contains(&place.slot.id)),
            Some(None) => *is_whole,
            None => false,
        };
        Ok(victims.into_iter().filter(is_empty).collect())
    }
}
