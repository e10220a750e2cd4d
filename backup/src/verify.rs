//! Checks backups: reads each blob that they need once, and names the files that damage affects.

use crate::bucket::Bucket;
use crate::control::{Control, Phase, Progress};
use crate::cursor::{Cursor, Needs, scan};
use crate::error::{Error, Result};
use crate::format::{BackupId, Folder, Id, Manifest, Record, Trail};
use crate::markers;
use crate::outline::Outline;
use crate::reader::{Form, Reader};
use crate::scratch::Set;
use holdfast_types::{InodeId, Timestamp};
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

/// The most bytes and blobs of one step of reading.
const BATCH_BYTES: u64 = 64 << 20;
const BATCH_BLOBS: usize = 8192;
/// The most paths in a result, and in a one-line message.
const PATHS_MAX: usize = 10_000;
const PATHS_SHOWN: usize = 5;

/// Why a partial backup lacks data.
pub const UNREAD_CAUSE: &str = "it is partial, because some data was damaged in the volume";

/// The files whose data is damaged or missing.
#[derive(Clone, Debug, Default)]
pub struct Affected {
    /// How many paths.
    pub count: u64,
    /// The first 10,000 of them.
    pub paths: Vec<String>,
    /// Those that have further names.
    linked: HashSet<InodeId>,
    /// The inode that segments belong to and whether it has further names, until it is counted.
    current: Option<(InodeId, bool)>,
}

impl Affected {
    /// Takes the next record. `is_lost` counts only for a segment.
    pub(crate) fn follow(&mut self, trail: &Trail, record: &Record, is_lost: bool) {
        let is_new = match record {
            Record::Entry(entry) => {
                self.current = Some((entry.inode, entry.linked));
                false
            }
            Record::Segment(_) => match self.current.take_if(|_| is_lost) {
                Some((inode, true)) => self.linked.insert(inode),
                Some((_, false)) => true,
                None => false,
            },
            Record::Link { inode, .. } => self.linked.contains(inode),
            Record::Xattr { .. } | Record::Leave => false,
        };
        self.count += u64::from(is_new);
        if is_new && self.paths.len() < PATHS_MAX {
            self.paths.push(trail.show());
        }
    }
}

impl fmt::Display for Affected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown: Vec<String> = self.paths.iter().take(PATHS_SHOWN).map(|path| format!("{path:?}")).collect();
        write!(f, "{}", shown.join(", "))?;
        match self.count.saturating_sub(shown.len() as u64) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// The backups that can be restored.
    pub sound: Vec<BackupId>,
    /// The partial backups that are otherwise sound, each with the files that it lacks data of.
    pub partial: Vec<(BackupId, Affected)>,
    /// The others, each with the cause. No files are named if the list of files is itself damaged.
    pub damaged: Vec<(BackupId, String, Affected)>,
    /// The packs that are damaged, whether or not a backup needs them.
    pub packs: Vec<String>,
    /// The markers and copies of the configuration that are missing or damaged. The next backup replaces them.
    pub to_replace: Vec<String>,
    /// The bytes of blobs that were checked.
    pub bytes: u64,
}

/// A backup that is removed meanwhile is left out of the result.
pub async fn verify(bucket: &Arc<Bucket>, ids: &[BackupId], quick: bool, control: &Control) -> Result<Verified> {
    let reader = Reader::open(bucket).await?;
    let mut needs = Needs::default();
    let mut readable = Vec::new();
    let mut verified = Verified::default();
    for id in ids.iter().copied() {
        let read = async {
            let manifest = bucket.complete_manifest(id).await?;
            needs.add(&reader, &manifest).await.map(|()| manifest)
        };
        match read.await {
            Ok(manifest) => readable.push(manifest),
            Err(Error::Damaged(cause)) => verified.damaged.push((id, cause, Affected::default())),
            Err(Error::NoBackup(_)) => {}
            Err(error) => return Err(error),
        }
    }
    let lost;
    (lost, verified.bytes) = find_lost(&reader, &needs.all, quick, control).await?;
    for manifest in readable {
        let id = manifest.backup.id;
        match assess(&reader, &manifest, &lost).await {
            Ok((None, affected)) if affected.count == 0 => verified.sound.push(id),
            Ok((None, affected)) => verified.partial.push((id, affected)),
            Ok((Some(cause), affected)) => verified.damaged.push((id, cause, affected)),
            Err(Error::Damaged(cause)) => verified.damaged.push((id, cause, Affected::default())),
            Err(error) => return Err(error),
        }
    }
    let listed = bucket.complete_ids().await?;
    verified.damaged.retain(|(id, ..)| listed.contains(id));
    let mut packs = reader.damaged();
    packs.extend(reader.index().broken());
    verified.to_replace.extend(bucket.bad_configs().iter().map(|path| (*path).to_owned()));
    verified.to_replace.extend(markers::gaps(bucket).await?.iter().flat_map(markers::Gap::lost));
    verified.packs.extend(packs.into_iter().map(|pack| Folder::Packs.path(pack)));
    Ok(verified)
}

/// Those of these backups that lack an object, or need one that is known to be damaged. It reads little if none does.
pub async fn damaged_among(bucket: &Arc<Bucket>, reader: &Arc<Reader>, ids: &[BackupId]) -> Result<Vec<BackupId>> {
    let is_whole = async {
        let mut needs = Needs::default();
        for id in ids {
            needs.add(reader, &bucket.manifest(*id).await?).await?;
        }
        let index = reader.index();
        Ok(needs.all.iter().all(|id| index.is_stored(&id)))
    };
    match is_whole.await {
        Ok(true) => return Ok(Vec::new()),
        Ok(false) | Err(Error::Damaged(_) | Error::NoBackup(_)) => {}
        Err(error) => return Err(error),
    }
    Ok(verify(bucket, ids, true, &Control::default()).await?.damaged.into_iter().map(|(id, ..)| id).collect())
}

/// The blobs without a sound copy, and the bytes that were read.
async fn find_lost(reader: &Reader, ids: &Set, quick: bool, control: &Control) -> Result<(Set, u64)> {
    let index = reader.index();
    // Even a quick check reads the blobs that are missing or suspect.
    let stored = || {
        let packs = index.tables().keys().filter(|pack| !quick || !index.is_sound(**pack));
        let needed = packs.flat_map(|pack| index.contents(*pack)).filter(|place| ids.contains(&place.slot.id));
        let firsts = needed.filter(|place| index.places(place.slot.id).next().is_some_and(|first| first == *place));
        firsts.map(|place| (place.slot.id, u64::from(place.slot.length)))
    };
    let missing = ids.iter().filter(|id| index.places(*id).next().is_none()).map(|id| (id, 0));
    let total = stored().map(|(_, length)| length).sum();
    let mut wanted: Box<dyn Iterator<Item = (Id, u64)> + Send + '_> = Box::new(missing.chain(stored()).fuse());
    let lost = Set::default();
    let mut done = 0;
    loop {
        let mut batch = Vec::new();
        let end = done + BATCH_BYTES;
        while done < end && batch.len() < BATCH_BLOBS {
            let Some((id, length)) = wanted.next() else { break };
            batch.push(id);
            done += length;
        }
        if batch.is_empty() {
            return Ok((lost, total));
        }
        let found = reader.fetch(&batch, Form::Sealed).await?;
        lost.extend(batch.into_iter().filter(|id| !found.contains_key(id)));
        control.report(Progress { phase: Phase::Verify, done, total, inodes: 0 });
    }
}

/// The files that a backup cannot restore in full, and the cause if it lies in the repository.
async fn assess(reader: &Arc<Reader>, manifest: &Manifest, lost: &Set) -> Result<(Option<String>, Affected)> {
    let mut affected = Affected::default();
    let mut first = None;
    let mut visit = |outline: &Outline, record: Record| {
        let missing = match &record {
            Record::Segment(segment) => segment.data_blobs().find(|id| lost.contains(id)).copied(),
            _ => None,
        };
        first = first.or(missing);
        let is_unread = matches!(&record, Record::Segment(segment) if segment.is_unread());
        affected.follow(outline.trail(), &record, missing.is_some() || is_unread);
    };
    scan(reader, manifest, &mut visit).await?;
    let mut atimes = Cursor::open(reader, manifest.atimes).await?;
    while atimes.next::<Timestamp>().await?.is_some() {}
    Ok((first.map(|id| reader.cause(&id)), affected))
}
