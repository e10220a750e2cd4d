//! Writes a backup, or one of its paths, into a sink. Data is fetched some windows ahead.

use crate::bucket::Bucket;
use crate::builder::{Builder, Change};
use crate::control::{Control, Phase, Progress, compute, joined};
use crate::error::{Error, Result};
use crate::format::{Backup, Id, Manifest, Record, Segment};
use crate::presence::Presence;
use crate::reader::{Form, Reader};
use crate::select::{Item, Items, Selection};
use crate::verify::{Affected, UNREAD_CAUSE};
use crate::volume::Sink;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use std::sync::Arc;

/// The bytes of blobs in a window, each record counted as at least `RECORD_BYTES_MIN`.
const WINDOW_BYTES: u64 = 16 << 20;
const RECORD_BYTES_MIN: u64 = 16 << 10;
/// The most windows in flight.
const WINDOWS: usize = 4;

/// A finished restore.
#[derive(Clone, Debug)]
pub struct Restored {
    pub backup: Backup,
    /// The bytes that were restored, in whole blocks.
    pub bytes: u64,
    /// The inodes that were restored.
    pub inodes: u64,
    /// The files that have holes in place of damaged data. Only a salvage has any.
    pub affected: Affected,
}

/// Records, each segment with its bytes unless they are lost.
type Window = Vec<(Item, Option<Bytes>)>;

pub async fn restore(
    bucket: &Arc<Bucket>,
    manifest: &Manifest,
    only: Option<&Selection>,
    sink: Arc<dyn Sink>,
    salvage: bool,
    control: &Control,
) -> Result<Restored> {
    let id = manifest.backup.id;
    // The credentials may be read-only, and the store full.
    let presence = Presence::begin(bucket, Some(id.0)).await.ok();
    let written = write(bucket, manifest, only, sink, salvage, control).await;
    if let Some(presence) = presence {
        presence.end(Vec::new()).await;
    }
    let is_lossy = matches!(&written, Err(Error::Damaged(_)))
        || written.as_ref().is_ok_and(|restored| restored.affected.count > 0);
    if is_lossy && !bucket.is_complete(id).await? {
        return Err(Error::NoBackup(format!("{id} any more")));
    }
    match written {
        Err(Error::Damaged(reason)) => Err(Error::Damaged(format!("cannot restore backup {id}: {reason}"))),
        written => written,
    }
}

async fn write(
    bucket: &Arc<Bucket>,
    manifest: &Manifest,
    only: Option<&Selection>,
    sink: Arc<dyn Sink>,
    salvage: bool,
    control: &Control,
) -> Result<Restored> {
    let reader = Reader::open(bucket).await?;
    let (items, total) = Items::open(&reader, manifest, only).await?;
    let mut windows = windows(&reader, items);
    let mut builder = Builder::new(sink);
    let mut affected = Affected::default();
    let mut progress = Progress { phase: Phase::Restore, done: 0, total, inodes: 0 };
    while let Some((window, cause)) = windows.try_next().await? {
        for (Item { record, atime, trail }, data) in window {
            affected.follow(&trail, &record, data.is_none());
            let change = match record {
                Record::Entry(entry) => {
                    progress.inodes += 1;
                    Change::Entry(entry, atime)
                }
                Record::Segment(segment) => {
                    progress.done += segment.blocks.bytes();
                    let Some(data) = data else { continue };
                    Change::Segment(segment.index, segment.blocks, data)
                }
                Record::Xattr { name, value } => Change::Xattr(name, value),
                Record::Link { name, inode } => Change::Link(name, inode),
                Record::Leave => Change::Leave,
            };
            builder.apply(change, &trail).await?;
            control.report(progress);
        }
        if let Some(cause) = cause.filter(|_| !salvage) {
            return Err(Error::Damaged(format!(
                "{cause}, which affects {affected}. `holdfast backup verify` lists all such files. Restore \
                 another backup, or pass --salvage to restore the rest"
            )));
        }
    }
    builder.finish().await?;
    Ok(Restored { backup: manifest.backup.clone(), bytes: progress.done, inodes: progress.inodes, affected })
}

/// Each window comes with the cause of its first lost segment.
fn windows(reader: &Arc<Reader>, records: Items) -> BoxStream<'static, Result<(Window, Option<String>)>> {
    let reader = Arc::clone(reader);
    // In a task, so that it proceeds while the caller writes.
    let fetch = move |records| tokio::spawn(fill(Arc::clone(&reader), records)).map(|filled| joined(filled)?);
    stream::try_unfold(records, |cursor| next_records(cursor).boxed()).map_ok(fetch).try_buffered(WINDOWS).boxed()
}

async fn next_records(mut cursor: Items) -> Result<Option<(Vec<Item>, Items)>> {
    let mut records = Vec::new();
    let mut bytes = 0;
    while bytes < WINDOW_BYTES {
        let Some(item) = cursor.next().await? else { break };
        bytes += match &item.record {
            Record::Segment(segment) => {
                let parts = segment.parts.iter().map(|part| part.blocks.bytes().max(RECORD_BYTES_MIN));
                parts.sum::<u64>().max(segment.blocks.bytes())
            }
            _ => RECORD_BYTES_MIN,
        };
        records.push(item);
    }
    Ok((!records.is_empty()).then_some((records, cursor)))
}

async fn fill(reader: Arc<Reader>, records: Vec<Item>) -> Result<(Window, Option<String>)> {
    fn segment(item: &Item) -> Option<&Segment> {
        if let Record::Segment(segment) = &item.record { Some(segment) } else { None }
    }
    let ids: Vec<Id> = records.iter().filter_map(segment).flat_map(Segment::data_blobs).copied().collect();
    let blobs = reader.fetch(&ids, Form::Plain).await?;
    let mut cause = ids.iter().find(|id| !blobs.contains_key(*id)).map(|id| reader.cause(id));
    let bytes = blobs.values().map(Bytes::len).sum();
    let assemble = move |record: Item| {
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
