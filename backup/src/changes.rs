//! Reads a whole tree of files, as the changes that would build it.

use crate::builder::Change;
use crate::error::{Error, FileError, Result};
use crate::format::{Blocks, Trail};
use crate::inode::{self, Unread};
use crate::volume::Source;
use crate::walk::{Found, Walk, unreadable};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use holdfast_client::ClientError;
use holdfast_wire::namespace::FileKind;
use std::sync::Arc;

/// The most inodes and the most segments that are read at once.
const READS: usize = 64;

enum Step {
    Ready(Box<Change>, Trail),
    Read(Unread),
}

type Steps = Box<dyn Iterator<Item = Step> + Send>;

/// What becomes of a segment that is damaged in the volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfDamaged {
    Fail,
    /// It has no bytes, and so equals no segment of a backup.
    Empty,
}

/// Reads all that a walk finds, in the order of records.
pub fn changes(
    source: Arc<dyn Source>,
    walk: Walk,
    if_damaged: IfDamaged,
) -> BoxStream<'static, Result<(Change, Trail)>> {
    walk.into_stream()
        .map_ok(move |found| describe(Arc::clone(&source), found, if_damaged).boxed())
        .try_buffered(READS)
        .map_ok(|steps: Steps| stream::iter(steps).map(Ok::<Step, Error>))
        .try_flatten()
        .map_ok(move |step| perform(step, if_damaged).boxed())
        .try_buffered(READS)
        .boxed()
}

async fn describe(source: Arc<dyn Source>, found: Found, if_damaged: IfDamaged) -> Result<Steps> {
    let (Found::Entry(.., trail) | Found::Link(.., trail) | Found::Leave(_, trail)) = &found;
    let trail = trail.clone();
    steps(&*source, found, &trail, if_damaged).await.map_err(unreadable(&trail))
}

async fn steps(source: &dyn Source, found: Found, trail: &Trail, if_damaged: IfDamaged) -> Result<Steps, FileError> {
    let ready = |change| Step::Ready(Box::new(change), trail.clone());
    let one = |change| -> Steps { Box::new(std::iter::once(ready(change))) };
    let (steps, stat) = match found {
        Found::Link(name, inode, _) => return Ok(one(Change::Link(name, inode))),
        Found::Leave(stat, _) => (one(Change::Leave), stat),
        Found::Entry(name, stat, _) => {
            let entry = one(Change::Entry(inode::entry(source, name, &stat, None).await?, stat.atime));
            let steps: Steps = match stat.kind {
                FileKind::Directory => return Ok(entry),
                FileKind::File => match inode::segments(source, &stat, trail).await {
                    Err(FileError::Cluster(ClientError::Damaged)) if if_damaged == IfDamaged::Empty => {
                        Box::new(entry.chain(one(Change::Segment(0, Blocks::from_iter([0]), Bytes::new()))))
                    }
                    segments => Box::new(entry.chain(segments?.map(Step::Read))),
                },
                _ => entry,
            };
            (steps, stat)
        }
    };
    let xattrs = inode::xattrs(source, &stat).await?.into_iter().map(|(name, value)| ready(Change::Xattr(name, value)));
    Ok(Box::new(steps.chain(Vec::from_iter(xattrs))))
}

async fn perform(step: Step, if_damaged: IfDamaged) -> Result<(Change, Trail)> {
    match step {
        Step::Ready(change, trail) => Ok((*change, trail)),
        Step::Read((file, index, blocks)) => {
            let data = match file.read(index, blocks).await {
                Err(FileError::Cluster(ClientError::Damaged)) if if_damaged == IfDamaged::Empty => Bytes::new(),
                read => read.map_err(unreadable(&file.trail))?,
            };
            Ok((Change::Segment(index, blocks, data), file.trail.clone()))
        }
    }
}
