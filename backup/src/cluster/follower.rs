//! One attempt of a standby's follower. [`holdfast_wire::standby`] has the states.
//!
//! ```text
//! begin ──▶ apply ──▶ write the inventory ──▶ snapshot ──▶ remove it ──▶ snapshot ──▶ reach
//! ```
//! So the point has exactly the backup's files, and the next attempt reads the inventory from the other snapshot.
//!
//! Invariant: an attempt that ends anywhere before `reach` leaves the previous point, and the next attempt starts from
//! that.

use super::session::{LEADER_TIMEOUT, Session, describe};
use super::sink::VolumeSink;
use super::source::SnapshotSource;
use crate::control::Control;
use crate::course::Course;
use crate::error::{Error, FileError, Result};
use crate::format::{Backup, BackupId, Keys, Manifest, Origin, SEGMENT_BYTES, VolumeKey};
use crate::reader::Reader;
use crate::standby::{Decoder, Inventory, Rows, apply};
use holdfast_client::{Client, ClientError, Cluster, ClusterFile, OpenMode, RequestError, Schedules, Snapshots};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::branches::Descent;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{Attributes, NamespaceError, SetAttributes, SetTime};
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::snapshot::{Snapshot, split_name};
use holdfast_wire::standby::{ATTEMPT_LABEL, Point, RELEASED_LABEL};
use holdfast_wire::volume::Labels;
use std::sync::Arc;

/// Takes a snapshot of what a volume held when it became a standby, unless the follower has begun or it was empty.
/// Returns that snapshot, which stays until a user deletes it.
///
/// # Errors
/// If the cluster does not answer, or refuses.
pub async fn keep_contents(cluster: &Cluster, status: &StandbyStatus) -> Result<Option<Snapshot>> {
    match try_to_keep(cluster, status).await {
        // The follower and the operator's command both do this. The other may have deleted an empty snapshot, and begun.
        Err(error @ RequestError::Refused(_)) => {
            let now = Schedules::of(cluster, LEADER_TIMEOUT).standby(status.volume).await?;
            Ok(try_to_keep(cluster, &now.ok_or(error)?).await?)
        }
        kept => Ok(kept?),
    }
}

async fn try_to_keep(cluster: &Cluster, status: &StandbyStatus) -> Result<Option<Snapshot>, RequestError> {
    let snapshots = Snapshots::of(cluster, LEADER_TIMEOUT);
    let name = status.standby.kept_name();
    let find = async || Ok(snapshots.find(&status.name, &name).await?.filter(|found| found.source == status.volume));
    if status.standby.attempt > 0 {
        return find().await;
    }
    let kept = match snapshots.create(&status.name, &name, Labels::new()).await {
        Ok(kept) => kept,
        Err(error @ RequestError::Refused(MetadataError::SnapshotExists { .. } | MetadataError::Invalid { .. })) => {
            find().await?.ok_or(error)?
        }
        Err(error) => return Err(error),
    };
    if kept.inodes > 1 {
        return Ok(Some(kept));
    }
    snapshots.delete(kept.id).await?;
    Ok(None)
}

/// What the cluster knows that a standby's next backup depends on.
///
/// # Errors
/// If the cluster does not answer, or the point has changed since `status`.
pub async fn course_of<'a>(file: &ClusterFile, cluster: &Cluster, status: &'a StandbyStatus) -> Result<Course<'a>> {
    let volume = describe(cluster, &status.name).await?;
    let last = status.standby.point.as_ref();
    let point = match status.point() {
        Some(point) => Some(backup_of(cluster, point).await?),
        None => None,
    };
    Ok(Course {
        source: &status.standby.following.source,
        own: VolumeKey { cluster: file.cluster, id: volume.first_id() },
        descent: Descent::of(&volume.labels),
        followed: last.map(|point| VolumeKey { cluster: point.source.0, id: point.source.1 }),
        point,
        may_lack_data: last.is_some_and(Point::may_lack_data),
        is_released: last.is_some_and(|point| volume.labels.get(RELEASED_LABEL) == Some(&point.attempt.to_string())),
    })
}

/// A point's backup, as far as the point and its snapshot describe it.
async fn backup_of(cluster: &Cluster, point: &Point) -> Result<Backup> {
    // By its id, because it keeps its name if the standby is undeleted under another.
    let all = Snapshots::of(cluster, LEADER_TIMEOUT).list(split_name(&point.inventory.1).map(|(name, _)| name)).await?;
    let snapshot = all.into_iter().find(|snapshot| snapshot.id == point.snapshot);
    let Snapshot { labels, bytes, inodes, .. } =
        snapshot.ok_or_else(|| Error::Invalid("the standby's point has changed meanwhile".into()))?;
    let (cluster, source) = point.source;
    let origin = Origin { cluster, source, snapshot: point.order, taken: point.taken, ..Origin::default() };
    Ok(Backup { id: BackupId(point.backup), sequence: 0, origin, labels, bytes, inodes, is_unconfirmed: false })
}

/// An attempt that has begun.
pub struct Attempt<'a> {
    file: &'a ClusterFile,
    cluster: &'a Cluster,
    status: &'a StandbyStatus,
    number: u64,
    /// What the volume holds, if that is known.
    inventory: Option<Inventory>,
}

impl<'a> Attempt<'a> {
    /// If the point `is_damaged`, its inventory no longer says what the volume holds.
    pub async fn begin(
        file: &'a ClusterFile,
        cluster: &'a Cluster,
        status: &'a StandbyStatus,
        is_damaged: bool,
    ) -> Result<Self> {
        let attempt = Schedules::of(cluster, LEADER_TIMEOUT).begin_attempt(status).await?;
        let inventory = match &attempt.base {
            Some(base) if !is_damaged => read_inventory(file, base).await?,
            Some(_) | None => None,
        };
        Ok(Self { file, cluster, status, number: attempt.number, inventory })
    }

    async fn open(&self) -> Result<Session> {
        let StandbyStatus { name, volume, .. } = self.status;
        Session::in_attempt(self.file, name, *volume, false, OutsideWriter::Follower, self.number).await
    }

    async fn snapshot(&self, prefix: &str, mut labels: Labels) -> Result<Snapshot, RequestError> {
        let name = format!("{prefix}-{}", self.number);
        labels.insert(ATTEMPT_LABEL.into(), self.number.to_string());
        Snapshots::of(self.cluster, LEADER_TIMEOUT).create(&self.status.name, &name, labels).await
    }

    /// Reads the volume, unless it is known what that holds.
    pub async fn survey(&mut self, keys: &Keys, control: &Control) -> Result<()> {
        if self.inventory.is_none() {
            let session = self.open().await?;
            let inventory = control.guard(survey(&session, keys, control)).await;
            self.inventory = Some(end(session, inventory).await?);
        }
        Ok(())
    }

    /// Makes a backup the standby's point, whose snapshot gets these labels. If the backup cannot be read, the volume
    /// keeps what was written, and the attempt can go on with another.
    pub async fn reach(
        &mut self,
        reader: &Arc<Reader>,
        manifest: &Manifest,
        labels: Labels,
        control: &Control,
    ) -> Result<()> {
        let backup = &manifest.backup;
        let spare = spare_name(self.number);
        // A pass over another backup may have left its own.
        let parking = format!(".holdfast-parked-{}-{}", self.number, backup.id);
        let parking = FileName::new(parking.as_bytes()).expect("it is a valid name");
        let known = self.inventory.take();

        let session = self.open().await?;
        let written = control.guard(async {
            let inventory = match known {
                Some(known) => known,
                None => survey(&session, reader.keys(), control).await?,
            };
            let sink = Arc::new(VolumeSink::new(&session));
            let rows = apply(reader, manifest, sink, &inventory, &parking, control).await?;
            write_inventory(&session.client, session.root.inode, &spare, rows).await.map_err(failed("write", &spare))
        });
        let written = written.await;
        let root = end(session, written).await?;
        let inventory = self.snapshot("standby-inventory", Labels::new()).await?;

        let session = self.open().await?;
        let removed = remove_inventory(&session.client, &root, &spare).await.map_err(failed("write", &spare));
        end(session, removed).await?;
        let origin = &backup.origin;
        let point = Point {
            attempt: self.number,
            snapshot: self.snapshot("standby", labels).await?.id,
            inventory: (inventory.id, inventory.full_name()),
            backup: backup.id.0,
            source: (origin.cluster, origin.source),
            order: origin.snapshot,
            taken: origin.taken,
            settings: (origin.limits, origin.open),
        };
        Ok(Schedules::of(self.cluster, LEADER_TIMEOUT).reach(self.status.volume, point).await?)
    }
}

async fn survey(session: &Session, keys: &Keys, control: &Control) -> Result<Inventory> {
    tracing::info!(volume = session.volume.name, "the standby has no inventory, so all its files are read");
    Inventory::survey(Arc::new(SnapshotSource::new(session, &Origin::default(), None)), keys, control).await
}

/// Ends a session after its work. Its changes are durable if that has succeeded, or has only lacked a backup's data.
async fn end<T>(session: Session, result: Result<T>) -> Result<T> {
    match result {
        Ok(_) | Err(Error::NoBackup(_) | Error::Damaged(_)) => session.commit().await?,
        Err(_) => session.close().await,
    }
    result
}

/// An attempt's name in the root. Its first number is the inventory's format. If the source has it, only this attempt
/// fails.
fn spare_name(attempt: u64) -> FileName {
    FileName::new(format!(".holdfast-standby-1-{attempt}").as_bytes()).expect("it is a valid name")
}

fn failed(action: &'static str, name: &FileName) -> impl Fn(ClientError) -> Error {
    let path = format!("/{}", String::from_utf8_lossy(name.as_bytes()));
    move |source| Error::File { action, path: path.clone(), source: FileError::Cluster(source) }
}

/// `None` if it is damaged, or has another format.
async fn read_inventory(file: &ClusterFile, point: &Point) -> Result<Option<Inventory>> {
    let ((id, snapshot), name) = (&point.inventory, spare_name(point.attempt));
    let session = Session::open(file, snapshot, *id, true).await?;
    let read = async {
        let client = &session.client;
        let mut decoder = Decoder::default();
        let Attributes { inode, size, .. } = client.lookup(session.root.inode, name.clone()).await?;
        let handle = client.open(inode, OpenMode::default()).await?.handle;
        for offset in (0..size).step_by(SEGMENT_BYTES as usize) {
            if !decoder.feed(&client.read(handle, offset, SEGMENT_BYTES as u32).await?) {
                return Ok(None);
            }
        }
        client.release(handle).await.map(|()| decoder.finish())
    };
    let read = read.await;
    session.close().await;
    match read {
        Err(ClientError::Damaged | ClientError::Namespace(NamespaceError::NotFound)) => Ok(None),
        read => read.map_err(failed("read", &name)),
    }
}

/// Returns the attributes that the root had before.
async fn write_inventory(
    client: &Client,
    root: InodeId,
    name: &FileName,
    rows: Rows,
) -> Result<Attributes, ClientError> {
    let before = client.attributes(root).await?;
    let opened = client.create(root, name.clone(), 0o600, OpenMode { write: true, ..OpenMode::default() }).await?;
    if !opened.new {
        return Err(NamespaceError::Exists.into());
    }
    let mut offset = 0;
    for piece in rows.encode() {
        let length = piece.len();
        if client.write(opened.handle, offset, piece).await? as usize != length {
            return Err(ClientError::NoSpace);
        }
        offset += length as u64;
    }
    client.flush(opened.handle).await?;
    client.release(opened.handle).await.map(|()| before)
}

async fn remove_inventory(client: &Client, root: &Attributes, name: &FileName) -> Result<(), ClientError> {
    client.unlink(root.inode, name.clone()).await?;
    let atime = Some(SetTime::At(root.atime));
    let mtime = Some(SetTime::At(root.mtime));
    client.set_attributes(root.inode, SetAttributes { atime, mtime, ..SetAttributes::default() }).await.map(drop)
}
