//! Copies a tree of files without a repository: a directory into a new volume, or a snapshot's path into a directory.

use crate::builder::{Builder, Change};
use crate::cluster::{Reading, Staging};
use crate::control::{Control, Phase, Progress};
use crate::error::{Error, FileError, Result};
use crate::format::Trail;
use crate::inode::{self, Unread};
use crate::local::{Destination, DirectorySource};
use crate::select::Selection;
use crate::volume::{Sink, Source};
use crate::walk::{Found, Walk, unreadable};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_client::ClusterFile;
use holdfast_wire::namespace::FileKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The most inodes and the most segments that are read at once.
const READS: usize = 64;

/// A finished copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// The bytes of its files without their holes.
    pub bytes: u64,
    /// Its files, directories and other inodes.
    pub inodes: u64,
    /// The owners and extended attributes that this user or the local file system could not set.
    pub omitted: u64,
}

/// One path of a backup or a snapshot, and where its copy goes.
#[derive(Clone, Debug)]
pub struct Extract {
    /// From the volume's root.
    pub path: PathBuf,
    /// A local path that does not exist. The copy appears there once it is complete and durable.
    pub to: PathBuf,
}

/// Copies a directory into a new volume, which appears under its name only once it is complete and durable.
///
/// # Errors
/// If the name is taken, or a file cannot be read or changes while it is read.
pub fn import<'a>(
    cluster: &'a ClusterFile,
    directory: &'a Path,
    volume: &'a str,
    replicas: Option<u32>,
    control: &'a Control,
) -> BoxFuture<'a, Result<Copied>> {
    async move {
        let source: Arc<dyn Source> = Arc::new(DirectorySource::open(directory)?);
        let work = |sink| copy(Arc::clone(&source), Walk::new(Arc::clone(&source)), sink, control).boxed();
        Staging::begin(cluster, volume).await?.fill(replicas, Default::default(), control, work).await
    }
    .boxed()
}

/// Copies one path out of a snapshot, given by its volume's name and its own.
///
/// # Errors
/// If there is no such path, the destination exists, or a file cannot be read or written.
pub fn extract<'a>(
    cluster: &'a ClusterFile,
    (volume, snapshot): (&'a str, &'a str),
    wanted: &'a Extract,
    control: &'a Control,
) -> BoxFuture<'a, Result<Copied>> {
    async move {
        let selection = Selection::new(&wanted.path, Destination::name())?;
        let destination = Destination::prepare(&wanted.to)?;
        let mut reading = Reading::begin(cluster, volume, Some(snapshot)).await?;
        let work = async {
            let (source, _) = reading.open(false).await?;
            let walk = Walk::of_path(Arc::clone(&source), &selection.path, selection.name.clone()).await?;
            let walk = walk.ok_or_else(|| selection.not_found("the snapshot"))?;
            copy(source, walk, destination.sink(), control).await
        };
        let copied = control.guard(work).await;
        reading.end().await;
        let copied = copied?;
        Ok(Copied { omitted: destination.publish()?, ..copied })
    }
    .boxed()
}

enum Step {
    Ready(Box<Change>, Trail),
    Read(Unread),
}

type Steps = Box<dyn Iterator<Item = Step> + Send>;

pub async fn copy(source: Arc<dyn Source>, walk: Walk, sink: Arc<dyn Sink>, control: &Control) -> Result<Copied> {
    let mut changes = walk
        .into_stream()
        .map_ok(move |found| describe(Arc::clone(&source), found).boxed())
        .try_buffered(READS)
        .map_ok(|steps: Steps| stream::iter(steps).map(Ok::<Step, Error>))
        .try_flatten()
        .map_ok(|step| perform(step).boxed())
        .try_buffered(READS)
        .boxed();
    let (mut builder, mut copied) = (Builder::new(sink), Copied::default());
    while let Some((change, trail)) = changes.try_next().await? {
        match &change {
            Change::Entry(..) => copied.inodes += 1,
            Change::Segment(.., data) => copied.bytes += data.len() as u64,
            Change::Xattr(..) | Change::Link(..) | Change::Leave => {}
        }
        builder.apply(change, &trail).await?;
        control.report(Progress { phase: Phase::Copy, done: copied.bytes, total: copied.bytes, inodes: copied.inodes });
    }
    builder.finish().await.map(|()| copied)
}

async fn describe(source: Arc<dyn Source>, found: Found) -> Result<Steps> {
    let (Found::Entry(.., trail) | Found::Link(.., trail) | Found::Leave(_, trail)) = &found;
    let trail = trail.clone();
    steps(&*source, found, &trail).await.map_err(unreadable(&trail))
}

async fn steps(source: &dyn Source, found: Found, trail: &Trail) -> Result<Steps, FileError> {
    let ready = |change| Step::Ready(Box::new(change), trail.clone());
    let one = |change| -> Steps { Box::new(std::iter::once(ready(change))) };
    let (steps, stat) = match found {
        Found::Link(name, inode, _) => return Ok(one(Change::Link(name, inode))),
        Found::Leave(stat, _) => (one(Change::Leave), stat),
        Found::Entry(name, stat, _) => {
            let entry = one(Change::Entry(inode::entry(source, name, &stat, None).await?, stat.atime));
            let steps: Steps = match stat.kind {
                FileKind::Directory => return Ok(entry),
                FileKind::File => Box::new(entry.chain(inode::segments(source, &stat, trail).await?.map(Step::Read))),
                _ => entry,
            };
            (steps, stat)
        }
    };
    let xattrs = inode::xattrs(source, &stat).await?.into_iter().map(|(name, value)| ready(Change::Xattr(name, value)));
    Ok(Box::new(steps.chain(Vec::from_iter(xattrs))))
}

async fn perform(step: Step) -> Result<(Change, Trail)> {
    match step {
        Step::Ready(change, trail) => Ok((*change, trail)),
        Step::Read((file, index, blocks)) => {
            let data = file.read(index, blocks).await.map_err(unreadable(&file.trail))?;
            Ok((Change::Segment(index, blocks, data), file.trail.clone()))
        }
    }
}
