//! Makes a backup.
//!
//! ```text
//! walk ──▶ describe inodes ──▶ read, hash and seal segments ──▶ build trees, fill packs ──▶ commit
//! ```
//! The two middle stages run many steps at once, and keep their order. `prune` explains the commit.

use crate::bucket::Bucket;
use crate::control::{Control, Phase, Progress, compute};
use crate::cursor::malformed;
use crate::descent;
use crate::error::{Error, FileError, Result};
use crate::format::{
    Backup, BackupId, Blocks, Folder, Id, Manifest, NewBlob, Origin, Record, Root, RunId, SEGMENT_BYTES, Segment,
    Stamp, Trail, TreeBuilder, random,
};
use crate::index::Index;
use crate::inode::{self, Unread};
use crate::keep;
use crate::markers;
use crate::outline::Outline;
use crate::presence::Presence;
use crate::previous::{Inode, Previous};
use crate::reader::{Form, Reader};
use crate::scratch::{Log, Set};
use crate::verify::Affected;
use crate::volume::{Source, Stat};
use crate::walk::{Found, Walk, unreadable};
use crate::writer::{Kind, Writer};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use holdfast_client::ClientError;
use holdfast_types::Timestamp;
use holdfast_types::prng::mix;
use holdfast_wire::namespace::FileKind;
use holdfast_wire::run_error::RunError;
use holdfast_wire::volume::Labels;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Another attempt is needed only if a prune or damage takes data away meanwhile.
const ATTEMPTS: u32 = 5;
/// The most inodes and the most records in flight. Each record holds at most one segment.
const INODES: usize = 64;
const RECORDS: usize = 96;
/// The average values of a leaf. A changed file costs one leaf of records, and each leaf an entry in the index.
const RECORDS_PER_LEAF: u64 = 16;
const ATIMES_PER_LEAF: u64 = 64;

/// A finished backup.
#[derive(Clone, Debug)]
pub struct Created {
    pub backup: Backup,
    /// The bytes that were read from the snapshot. The others were known to be unchanged.
    pub bytes_read: u64,
    /// The files with data that is damaged in the volume. If there are any, the backup is partial.
    pub unread: Affected,
    /// The last backup of a volume in another cluster that goes on with the same history.
    pub fork: Option<Backup>,
}

impl Created {
    /// What a partial backup lacks, and the remedy.
    pub fn warning(&self) -> Option<String> {
        let Self { backup: Backup { id, .. }, unread, .. } = self;
        (unread.count > 0).then(|| RunError::Partial { backup: &id.to_string(), files: &unread.to_string() }.encode())
    }
}

/// A record with its key in the tree, and the sealed blobs that it adds.
struct Item {
    key: u64,
    record: Record,
    atime: Option<Timestamp>,
    stamp: Option<Stamp>,
    blobs: Vec<(Kind, Id, Bytes)>,
}

impl Item {
    fn new(key: u64, record: Record) -> Self {
        Self { key, record, atime: None, stamp: None, blobs: Vec::new() }
    }
}

enum Step {
    Ready(Box<Item>),
    Read(Unread),
}

/// They are made on demand, because a file may have millions.
type Steps = Box<dyn Iterator<Item = Step> + Send>;

impl From<Item> for Step {
    fn from(item: Item) -> Self {
        Self::Ready(Box::new(item))
    }
}

/// One pass over the snapshot.
struct Pass {
    source: Arc<dyn Source>,
    reader: Arc<Reader>,
    /// As of the start of the pass.
    index: Arc<Index>,
    previous: Arc<Previous>,
    /// The blobs that the backup refers to.
    used: Set,
    bytes_read: AtomicU64,
}

pub async fn create(
    bucket: &Arc<Bucket>,
    source: Arc<dyn Source>,
    origin: &Origin,
    labels: &Labels,
    control: &Control,
) -> Result<Created> {
    let subject = bucket.keys().id(origin.key().to_string().as_bytes()).prefix();
    let presence = Presence::begin(bucket, Some(subject)).await?;
    let interrupted = presence.of_subject().await?;
    let reader = Reader::open(bucket).await?;
    let mut bytes_read = 0;
    for _ in 0..ATTEMPTS {
        let mut listing = bucket.listing().await?;
        let backups = &listing.backups;
        let previous = Arc::new(load_previous(bucket, &reader, backups, origin).await?);
        let source = Arc::clone(&source);
        let index = reader.refresh().await?;
        let pass = Arc::new(Pass {
            source,
            reader: Arc::clone(&reader),
            index,
            previous,
            used: Default::default(),
            bytes_read: Default::default(),
        });
        let backup = Backup {
            id: BackupId(u64::from_le_bytes(random())),
            sequence: backups.iter().map(|backup| backup.sequence.saturating_add(1)).max().unwrap_or(0),
            origin: origin.clone(),
            labels: labels.clone(),
            bytes: 0,
            inodes: 0,
            is_unconfirmed: false,
        };
        let (mut manifest, unread) = write(bucket, &pass, presence.run(), backup, control).await?;
        descent::complete(bucket, &reader, &listing, &mut manifest).await?;
        bytes_read += pass.bytes_read.load(Relaxed);
        if commit(bucket, &pass, &manifest).await? {
            presence.end(interrupted).await;
            match markers::mend(bucket).await {
                Ok(mended) => {
                    for marker in &mended {
                        tracing::warn!(marker, "replaced a lost marker");
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot check the markers of the other backups"),
            }
            listing.backups.push(manifest.backup.clone());
            keep::sort(&mut listing.backups);
            let fork = listing.fork_of(origin.key()).cloned();
            return Ok(Created { backup: manifest.backup, bytes_read, unread, fork });
        }
        tracing::info!("some of the backup's data was pruned or found damaged meanwhile; sending it again");
        // Once it is listed, rules may have removed older backups in its favour.
        bucket.abort(manifest.backup.id).await?;
    }
    Err(Error::Contended(ATTEMPTS))
}

async fn load_previous(bucket: &Bucket, reader: &Arc<Reader>, backups: &[Backup], origin: &Origin) -> Result<Previous> {
    let Some(id) = Previous::choose(backups, origin).map(|backup| backup.id) else { return Ok(Previous::default()) };
    match async { Previous::load(reader, &bucket.manifest(id).await?, origin).await }.await {
        Err(Error::NoBackup(_)) => Ok(Previous::default()),
        Err(Error::Damaged(reason)) => {
            tracing::warn!(backup = %id, reason, "the previous backup is unusable, so every file is read");
            Ok(Previous::default())
        }
        result => result,
    }
}

/// Stores every blob of a backup durably. Also returns the files that could not be read in full.
async fn write(
    bucket: &Arc<Bucket>,
    pass: &Arc<Pass>,
    run: RunId,
    mut backup: Backup,
    control: &Control,
) -> Result<(Manifest, Affected)> {
    let mut writer = Writer::new(bucket, run, backup.origin.bytes);
    let mut records = TreeBuilder::new(bucket.keys().clone(), RECORDS_PER_LEAF);
    let mut atimes = TreeBuilder::new(bucket.keys().clone(), ATIMES_PER_LEAF);
    let mut items = pass.items();
    let mut outline = Outline::default();
    let mut unread = Affected::default();
    let stamps = Log::default();
    while let Some(Item { key, record, atime, stamp, mut blobs }) = items.try_next().await? {
        outline.step(&record).map_err(malformed)?;
        unread.follow(outline.trail(), &record, matches!(&record, Record::Segment(segment) if segment.is_unread()));
        let leaves = [records.push(key, &record), atime.and_then(|atime| atimes.push(key, &atime))];
        blobs.extend(leaves.into_iter().filter_map(|leaf| pass.seal_if_new(Kind::Metadata, leaf?)));
        for (kind, id, sealed) in blobs {
            writer.add(kind, id, &sealed).await?;
        }
        if let Some(stamp) = stamp {
            stamps.push(&(key, stamp));
        }
        backup.inodes += u64::from(atime.is_some());
        if let Record::Segment(segment) = &record {
            backup.bytes += segment.blocks.bytes();
        }
        let total = backup.origin.bytes.max(backup.bytes);
        control.report(Progress { phase: Phase::Backup, done: backup.bytes, total, inodes: backup.inodes });
    }
    let mut at = 0;
    while let Some((key, stamp)) = stamps.next(&mut at) {
        if let Some((kind, id, sealed)) =
            atimes.push(key, &stamp).and_then(|leaf| pass.seal_if_new(Kind::Metadata, leaf))
        {
            writer.add(kind, id, &sealed).await?;
        }
    }
    let records = finish_tree(pass, &mut writer, records).await?;
    let atimes = finish_tree(pass, &mut writer, atimes).await?;
    writer.finish().await?;
    backup.set_unread(unread.count);
    Ok((Manifest { backup, run, records, atimes }, unread))
}

async fn finish_tree(pass: &Pass, writer: &mut Writer, tree: TreeBuilder) -> Result<Root> {
    let (root, blobs) = tree.finish();
    for blob in blobs {
        if let Some((kind, id, sealed)) = pass.seal_if_new(Kind::Metadata, blob) {
            writer.add(kind, id, &sealed).await?;
        }
    }
    Ok(root)
}

/// Returns whether the backup is now complete and durable. If not, the caller must abort it.
async fn commit(bucket: &Bucket, pass: &Pass, manifest: &Manifest) -> Result<bool> {
    let id = manifest.backup.id;
    bucket.check_config().await?;
    bucket.put_manifest(manifest).await?;
    let index = pass.reader.refresh().await?;
    let is_whole = pass.used.iter().all(|id| index.is_stored(&id));
    if !is_whole {
        return Ok(false);
    }
    bucket.sync(Folder::Packs).await?;
    bucket.mark(Folder::Backups, &[id]).await?;
    bucket.confirm(id).await
}

/// The key of an inode's record. Those of its segments and attributes have further numbers.
fn key(stat: &Stat, number: u64) -> u64 {
    mix(stat.inode.0).wrapping_add(number)
}

impl Pass {
    fn items(self: &Arc<Self>) -> BoxStream<'static, Result<Item>> {
        let describing = Arc::clone(self);
        let reading = Arc::clone(self);
        Walk::new(Arc::clone(&self.source))
            .into_stream()
            .map_ok(move |found| Arc::clone(&describing).describe(found).boxed())
            .try_buffered(INODES)
            .map_ok(|steps: Steps| stream::iter(steps).map(Ok::<Step, Error>))
            .try_flatten()
            .map_ok(move |step| Arc::clone(&reading).perform(step).boxed())
            .try_buffered(RECORDS)
            .boxed()
    }

    /// Notes that the backup refers to a blob. Returns whether the caller must store it.
    fn claim(&self, id: &Id) -> bool {
        self.used.insert(id) && !self.index.is_stored(id)
    }

    fn seal_if_new(&self, kind: Kind, NewBlob { id, plain }: NewBlob) -> Option<(Kind, Id, Bytes)> {
        self.claim(&id).then(|| (kind, id, self.reader.keys().seal_blob(&plain)))
    }

    fn is_stored(&self, segment: &Segment) -> bool {
        !segment.is_unread() && segment.blobs().all(|id| self.index.is_stored(id))
    }

    /// The item of a segment whose blobs are all stored or claimed.
    fn refer(&self, stat: &Stat, segment: Segment) -> Item {
        self.used.extend(segment.blobs().copied());
        let stamp = self.stamp(stat, segment.index).filter(|_| !segment.is_unread());
        Item { stamp, ..Item::new(key(stat, segment.index + 1), Record::Segment(segment)) }
    }

    /// For a file of one segment, its version says as much.
    fn stamp(&self, stat: &Stat, index: u64) -> Option<Stamp> {
        if stat.size > SEGMENT_BYTES { self.source.stamp(stat, index) } else { None }
    }

    async fn describe(self: Arc<Self>, found: Found) -> Result<Steps> {
        let one = |item: Item| -> Steps { Box::new(std::iter::once(item.into())) };
        let (steps, stat, trail) = match found {
            Found::Link(name, inode, trail) => return Ok(one(Item::new(trail.hash(), Record::Link { name, inode }))),
            Found::Leave(stat, trail) => (one(Item::new(key(&stat, u64::MAX), Record::Leave)), stat, trail),
            Found::Entry(name, stat, trail) => {
                let unchanged = self.previous.unchanged(&stat);
                let entry = inode::entry(&*self.source, name, &stat, unchanged.map(|unchanged| unchanged.open)).await;
                let entry = Item::new(key(&stat, 0), Record::Entry(entry.map_err(unreadable(&trail))?));
                let entry = one(Item { atime: Some(stat.atime), ..entry });
                let steps: Steps = match stat.kind {
                    FileKind::Directory => return Ok(entry),
                    FileKind::File if stat.size > 0 => {
                        Box::new(entry.chain(self.segments(&stat, unchanged, &trail).await?))
                    }
                    _ => entry,
                };
                (steps, stat, trail)
            }
        };
        let xattrs = inode::xattrs(&*self.source, &stat).await.map_err(unreadable(&trail))?;
        let step = move |(number, (name, value))| Item::new(key(&stat, number), Record::Xattr { name, value }).into();
        Ok(Box::new(steps.chain((1u64 << 62..).zip(xattrs).map(step))))
    }

    async fn segments(self: &Arc<Self>, stat: &Stat, unchanged: Option<Inode>, trail: &Trail) -> Result<Steps> {
        // A stamp shows a write that has left the times and the checksums as they were.
        let is_unwritten = |index| {
            self.stamp(stat, index).is_none_or(|now| self.previous.unchanged_segment(stat.inode, index, now).is_some())
        };
        if let Some(unchanged) = unchanged
            && self.previous.segments(unchanged).all(|segment| self.is_stored(&segment) && is_unwritten(segment.index))
        {
            let pass = Arc::clone(self);
            let stat = stat.clone();
            return Ok(Box::new(
                self.previous.segments(unchanged).map(move |segment| pass.refer(&stat, segment).into()),
            ));
        }
        match inode::segments(&*self.source, stat, trail).await {
            Ok(segments) => Ok(Box::new(segments.map(Step::Read))),
            Err(FileError::Cluster(ClientError::Damaged)) => {
                Ok(Box::new(std::iter::once(self.refer(stat, Segment::unread(0, Blocks::from_iter([0]))).into())))
            }
            Err(error) => Err(unreadable(trail)(error)),
        }
    }

    async fn perform(self: Arc<Self>, step: Step) -> Result<Item> {
        let (file, index, blocks) = match step {
            Step::Ready(item) => return Ok(*item),
            Step::Read(unread) => unread,
        };
        let stamp = self.stamp(&file.stat, index);
        let unchanged = stamp.and_then(|stamp| self.previous.unchanged_segment(file.stat.inode, index, stamp));
        if let Some(same) = unchanged.filter(|old| old.blocks == blocks && self.is_stored(old)) {
            return Ok(self.refer(&file.stat, same));
        }
        // Any other failure may pass, and would affect most files.
        let data = match file.read(index, blocks).await {
            Err(FileError::Cluster(ClientError::Damaged)) => {
                return Ok(self.refer(&file.stat, Segment::unread(index, blocks)));
            }
            data => data.map_err(unreadable(&file.trail))?,
        };
        self.bytes_read.fetch_add(data.len() as u64, Relaxed);
        let keys = self.reader.keys().clone();
        let hashed = data.clone();
        let content = compute(data.len(), move || keys.id(&hashed)).await?;
        let base = self.previous.base(file.stat.inode, &file.trail, index);
        let is_same = |old: &Segment| (old.content, old.blocks) == (content, blocks) && self.is_stored(old);
        if let Some(same) = base.clone().filter(is_same).or_else(|| self.previous.patched(&content).filter(is_same)) {
            return Ok(self.refer(&file.stat, Segment { index, ..same }));
        }
        let base = match base.and_then(|base| base.sums.map(|sums| (base, sums))) {
            Some((base, sums)) if !self.index.is_stored(&content) && self.index.is_stored(&sums) => {
                self.reader.fetch(&[sums], Form::Plain).await?.remove(&sums).map(|sums| (base, sums))
            }
            _ => None,
        };
        let pass = Arc::clone(&self);
        let bytes = data.len();
        let encode = move || {
            let mut segment = Segment::whole(index, blocks, content);
            let base = base.as_ref().map(|(a, b)| (a, &b[..]));
            let (sums, part) = segment.encode(pass.reader.keys(), &data, base, |id| pass.index.is_stored(id));
            let new = [(Kind::Metadata, sums), (Kind::Data, part)];
            let blobs = new.into_iter().filter_map(|(kind, blob)| pass.seal_if_new(kind, blob?)).collect();
            Item { blobs, ..pass.refer(&file.stat, segment) }
        };
        compute(bytes, encode).await
    }
}
