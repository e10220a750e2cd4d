//! Writes a backup into an empty volume.
//!
//! Data is fetched some windows ahead. Names are created in order, and a task for each inode does the rest.

use crate::bucket::Bucket;
use crate::control::{Control, Phase, Progress, compute, joined};
use crate::cursor::{Cursor, malformed};
use crate::error::{Error, Result};
use crate::format::{Backup, Entry, Id, Manifest, Outline, Record, Segment, Trail};
use crate::presence::Presence;
use crate::reader::{Form, Reader};
use crate::verify::{Affected, UNREAD_CAUSE};
use crate::volume::Sink;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use holdfast_client::ClientError;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The bytes of blobs in a window, each record counted as at least `RECORD_BYTES_MIN`.
const WINDOW_BYTES: u64 = 16 << 20;
const RECORD_BYTES_MIN: u64 = 16 << 10;
/// The most windows and the most inodes in flight.
const WINDOWS: usize = 4;
const INODES: usize = 128;

/// A finished restore.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The backup.
    pub backup: Backup,
    /// The files that have holes in place of damaged data. Only a salvage has any.
    pub affected: Affected,
}

/// Records, each segment with its bytes unless they are lost.
type Window = Vec<(Record, Option<Bytes>)>;

pub async fn restore(
    bucket: &Arc<Bucket>,
    manifest: &Manifest,
    sink: Arc<dyn Sink>,
    salvage: bool,
    control: &Control,
) -> Result<Restored> {
    let id = manifest.backup.id;
    // The credentials may be read-only, and the store full.
    let presence = Presence::begin(bucket, Some(id.0)).await.ok();
    let written = write(bucket, manifest, sink, salvage, control).await;
    if let Some(presence) = presence {
        presence.end(Vec::new()).await;
    }
    let is_lossy = matches!(&written, Err(Error::Damaged(_))) || written.as_ref().is_ok_and(|lost| lost.count > 0);
    if is_lossy && !bucket.is_complete(id).await? {
        return Err(Error::NoBackup(format!("{id} any more")));
    }
    match written {
        Ok(affected) => Ok(Restored { backup: manifest.backup.clone(), affected }),
        Err(Error::Damaged(reason)) => Err(Error::Damaged(format!("cannot restore backup {id}: {reason}"))),
        Err(error) => Err(error),
    }
}

async fn write(
    bucket: &Arc<Bucket>,
    manifest: &Manifest,
    sink: Arc<dyn Sink>,
    salvage: bool,
    control: &Control,
) -> Result<Affected> {
    let reader = Reader::open(bucket).await?;
    let mut windows = windows(&reader, Cursor::open(&reader, manifest.records).await?);
    let mut builder = Builder::new(sink, Cursor::open(&reader, manifest.atimes).await?);
    let mut progress = Progress { phase: Phase::Restore, done: 0, total: manifest.backup.bytes, inodes: 0 };
    let (mut outline, mut affected) = (Outline::default(), Affected::default());
    while let Some((window, cause)) = windows.try_next().await? {
        for (record, data) in window {
            outline.step(&record).map_err(malformed)?;
            affected.follow(&outline, &record, data.is_none());
            match &record {
                Record::Entry(_) => progress.inodes += 1,
                Record::Segment(segment) => progress.done += segment.blocks.bytes(),
                Record::Xattr { .. } | Record::Link { .. } | Record::Leave => {}
            }
            builder.apply(record, data, outline.trail()).await?;
            control.report(progress);
        }
        if let Some(cause) = cause.filter(|_| !salvage) {
            return Err(Error::Damaged(format!(
                "{cause}, which affects {affected}. `holdfast admin backup verify` lists all such files. Restore \
                 another backup, or pass --salvage to restore the rest"
            )));
        }
    }
    outline.end().map_err(malformed)?;
    builder.finish().await?;
    Ok(affected)
}

/// Each window comes with the cause of its first lost segment.
fn windows(reader: &Arc<Reader>, records: Cursor) -> BoxStream<'static, Result<(Window, Option<String>)>> {
    let reader = Arc::clone(reader);
    // In a task, so that it proceeds while the caller writes.
    let fetch = move |records| tokio::spawn(fill(Arc::clone(&reader), records)).map(|filled| joined(filled)?);
    stream::try_unfold(records, |cursor| next_records(cursor).boxed()).map_ok(fetch).try_buffered(WINDOWS).boxed()
}

async fn next_records(mut cursor: Cursor) -> Result<Option<(Vec<Record>, Cursor)>> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    while bytes < WINDOW_BYTES {
        let Some(record) = cursor.next::<Record>().await? else { break };
        bytes += match &record {
            Record::Segment(segment) if !segment.fits(u64::MAX) => return Err(malformed("a segment is out of range")),
            Record::Segment(segment) => {
                let parts = segment.parts.iter().map(|part| part.blocks.bytes().max(RECORD_BYTES_MIN));
                parts.sum::<u64>().max(segment.blocks.bytes())
            }
            _ => RECORD_BYTES_MIN,
        };
        records.push(record);
    }
    Ok((!records.is_empty()).then_some((records, cursor)))
}

async fn fill(reader: Arc<Reader>, records: Vec<Record>) -> Result<(Window, Option<String>)> {
    fn segment(record: &Record) -> Option<&Segment> {
        if let Record::Segment(segment) = record { Some(segment) } else { None }
    }
    let ids: Vec<Id> = records.iter().filter_map(segment).flat_map(Segment::data_blobs).copied().collect();
    let blobs = reader.fetch(&ids, Form::Plain).await?;
    let mut cause = ids.iter().find(|id| !blobs.contains_key(*id)).map(|id| reader.cause(id));
    let bytes = blobs.values().map(Bytes::len).sum();
    let assemble = move |record: Record| {
        let data = segment(&record).and_then(|segment| segment.assemble(reader.keys(), |id| blobs.get(id)));
        (record, data)
    };
    let window: Window = compute(bytes, move || records.into_iter().map(assemble).collect()).await?;
    let is_lossy = window.iter().any(|(record, data)| segment(record).is_some() && data.is_none());
    if window.iter().filter_map(|(record, _)| segment(record)).any(Segment::is_unread) {
        cause.get_or_insert_with(|| UNREAD_CAUSE.into());
    }
    cause.get_or_insert_with(|| "some blobs do not add up to their segment".into());
    Ok((window, cause.filter(|_| is_lossy)))
}

/// An inode that exists in the new volume, and is not finished.
struct Made {
    inode: InodeId,
    entry: Entry,
    atime: Timestamp,
    trail: Trail,
}

/// The content of an inode, in the order of its records.
enum Piece {
    Data(u64, Bytes),
    Xattr(Bytes, Bytes),
}

/// Applies records that an [`Outline`] has accepted.
struct Builder {
    sink: Arc<dyn Sink>,
    atimes: Cursor,
    directories: Vec<Made>,
    /// The new numbers of the inodes that have further names.
    linked: HashMap<InodeId, InodeId>,
    /// The task that the next segments and attributes belong to, and its file's size.
    current: Option<(mpsc::Sender<Piece>, u64)>,
    tasks: JoinSet<Result<()>>,
}

fn failed(trail: &Trail) -> impl Fn(ClientError) -> Error + '_ {
    |source| Error::File { action: "restore", path: trail.show(), source }
}

impl Builder {
    fn new(sink: Arc<dyn Sink>, atimes: Cursor) -> Self {
        Self { sink, atimes, directories: Vec::new(), linked: HashMap::new(), current: None, tasks: JoinSet::new() }
    }

    async fn apply(&mut self, record: Record, data: Option<Bytes>, trail: &Trail) -> Result<()> {
        match (record, data) {
            (Record::Entry(entry), _) => self.make(entry, trail).await,
            (Record::Segment(_), None) => Ok(()),
            (Record::Segment(segment), Some(mut data)) => {
                let extents = segment.blocks.extents(segment.index, self.current.as_ref().map_or(0, |(_, size)| *size));
                if extents.iter().map(|extent| extent.end - extent.start).sum::<u64>() != data.len() as u64 {
                    return Err(malformed("a segment has the wrong length"));
                }
                for extent in extents {
                    self.send(Piece::Data(extent.start, data.split_to((extent.end - extent.start) as usize))).await?;
                }
                Ok(())
            }
            (Record::Xattr { name, value }, _) => self.send(Piece::Xattr(name, value)).await,
            (Record::Link { name, inode }, _) => {
                self.sink.link(self.linked[&inode], self.parent(), name).await.map_err(failed(trail))
            }
            (Record::Leave, _) => {
                let directory = self.directories.pop().expect("the outline has an open directory");
                self.start(directory).await
            }
        }
    }

    fn parent(&self) -> InodeId {
        self.directories.last().expect("the outline has an open directory").inode
    }

    async fn make(&mut self, entry: Entry, trail: &Trail) -> Result<()> {
        let atime = self.atimes.next::<Timestamp>().await?.filter(|atime| atime.nanos < 1_000_000_000);
        let atime = atime.ok_or_else(|| malformed("an access time is missing"))?;
        let inode = match &entry.name {
            Some(name) => self.sink.make(self.parent(), name, &entry).await.map_err(failed(trail))?,
            None => self.sink.root(),
        };
        self.linked.extend(entry.linked.then_some((entry.inode, inode)));
        let made = Made { inode, entry, atime, trail: trail.clone() };
        if made.entry.node != NewNode::Directory {
            return self.start(made).await;
        }
        self.directories.push(made);
        Ok(())
    }

    async fn start(&mut self, made: Made) -> Result<()> {
        self.wait_for(INODES - 1).await?;
        let ((sender, pieces), sink) = (mpsc::channel(2), Arc::clone(&self.sink));
        self.current = Some((sender, made.entry.size));
        self.tasks.spawn(async move { complete(&*sink, &made, pieces).await.map_err(failed(&made.trail)) });
        Ok(())
    }

    async fn send(&mut self, piece: Piece) -> Result<()> {
        let (sender, _) = self.current.as_ref().expect("the outline has a current inode");
        match sender.send(piece).await {
            Ok(()) => Ok(()),
            // The task has failed, and has the cause.
            Err(_) => self.wait_for(0).await.and(Err(Error::Cancelled)),
        }
    }

    /// Ends the current inode's content, and waits until no more than `running` inodes are unfinished.
    async fn wait_for(&mut self, running: usize) -> Result<()> {
        self.current = None;
        while self.tasks.len() > running {
            joined(self.tasks.join_next().await.expect("a task is running"))??;
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<()> {
        self.wait_for(0).await
    }
}

async fn complete(sink: &dyn Sink, made: &Made, mut pieces: mpsc::Receiver<Piece>) -> Result<(), ClientError> {
    let (mut piece, mut end) = (pieces.recv().await, 0);
    while let Some(Piece::Data(offset, data)) = piece {
        end = offset + data.len() as u64;
        sink.write(made.inode, offset, data).await?;
        piece = pieces.recv().await;
    }
    if made.entry.node == NewNode::File {
        sink.close(made.inode, Some(made.entry.size).filter(|size| end < *size)).await?;
    }
    while let Some(Piece::Xattr(name, value)) = piece {
        sink.set_xattr(made.inode, name, value).await?;
        piece = pieces.recv().await;
    }
    sink.finish(made.inode, &made.entry, made.atime).await
}
