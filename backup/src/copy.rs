//! Copies a tree of files without a repository: a directory into a new volume, or a snapshot's path into a directory.

use crate::builder::{Builder, Change};
use crate::changes::{IfDamaged, changes};
use crate::cluster::{Purpose, Reading, Staging};
use crate::control::{Control, Phase, Progress};
use crate::error::Result;
use crate::local::{Destination, DirectorySource, stored_bytes};
use crate::select::Selection;
use crate::volume::{Sink, Source};
use crate::walk::Walk;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use holdfast_client::ClusterFile;
use holdfast_wire::pools::Placement;
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
/// If the name is taken, the pool has too little room, or a file cannot be read or changes while it is read.
pub fn import<'a>(
    cluster: &'a ClusterFile,
    directory: &'a Path,
    volume: &'a str,
    placement: &'a Placement,
    control: &'a Control,
) -> BoxFuture<'a, Result<Copied>> {
    async move {
        let source: Arc<dyn Source> = Arc::new(DirectorySource::open(directory)?);
        let work = |sink| copy(Arc::clone(&source), Walk::new(Arc::clone(&source)), sink, control).boxed();
        let staging = control.guard(Staging::begin(cluster, volume)).await?;
        let bytes = control.guard(async { Ok(stored_bytes(directory).await) }).await?;
        staging
            .needing(bytes)
            .fill(placement, Default::default(), Default::default(), Default::default(), control, work)
            .await
    }
    .boxed()
}

/// Copies one path out of a snapshot, given by its volume's name and its own.
///
/// # Errors
/// If there is no such path, the destination exists, or a file cannot be read or written.
pub fn extract<'a>(
    cluster: &'a ClusterFile,
    volume: &'a str,
    snapshot: &'a str,
    wanted: &'a Extract,
    control: &'a Control,
) -> BoxFuture<'a, Result<Copied>> {
    async move {
        let selection = Selection::new(&wanted.path, Destination::name())?;
        let destination = Destination::prepare(&wanted.to)?;
        let mut reading = Reading::begin(cluster, volume, Some(snapshot)).await?;
        let work = async {
            let (source, _) = reading.open(Purpose::Extraction).await?;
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

pub async fn copy(source: Arc<dyn Source>, walk: Walk, sink: Arc<dyn Sink>, control: &Control) -> Result<Copied> {
    let mut changes = changes(source, walk, IfDamaged::Fail);
    let mut builder = Builder::new(sink);
    let mut copied = Copied::default();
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
