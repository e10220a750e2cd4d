//! One turn of a standby's follower. [`holdfast_wire::standby`] has the states.
//!
//! ```text
//! begin ──▶ apply ──▶ write the inventory ──▶ snapshot ──▶ remove it ──▶ snapshot ──▶ reach
//! ```
//! So the point has exactly the backup's files, and the next turn reads the inventory from the other snapshot.
//!
//! Invariant: a turn that ends anywhere before `reach` leaves the previous point, and the next turn starts from that.

use super::session::{LEADER_TIMEOUT, Session};
use super::sink::VolumeSink;
use super::source::SnapshotSource;
use crate::control::Control;
use crate::error::{Error, FileError, Result};
use crate::format::{Manifest, Origin, SEGMENT_BYTES};
use crate::reader::Reader;
use crate::standby::{Decoder, Inventory, Rows, apply};
use holdfast_client::{Client, ClientError, Cluster, ClusterFile, OpenMode, RequestError, Schedules, Snapshots};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{Attributes, Labels, NamespaceError, SetAttributes, SetTime};
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::standby::{Point, TURN_LABEL};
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
    if status.standby.turn > 0 {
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

/// Makes a backup the standby's point.
pub async fn take_turn(
    file: &ClusterFile,
    cluster: &Cluster,
    status: &StandbyStatus,
    reader: &Arc<Reader>,
    manifest: &Manifest,
    control: &Control,
) -> Result<()> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let turn = schedules.begin_turn(status).await?;
    let stored = match &turn.base {
        Some(base) => read_inventory(file, base).await?,
        None => None,
    };
    let backup = &manifest.backup;
    let spare = spare_name(turn.number);
    let open = || Session::in_turn(file, &status.name, status.volume, false, OutsideWriter::Follower, turn.number);
    let snapshot = async |prefix: &str| {
        let name = format!("{prefix}-{}", turn.number);
        let labels = [(TURN_LABEL.into(), turn.number.to_string())];
        Snapshots::of(cluster, LEADER_TIMEOUT).create(&status.name, &name, Labels::from(labels)).await
    };

    let session = open().await?;
    let written = control.guard(async {
        let inventory = match stored {
            Some(stored) => stored,
            None => {
                tracing::info!(volume = status.name, "the standby has no inventory, so all its files are read");
                let source = SnapshotSource::new(&session, &Origin::default(), None);
                Inventory::survey(Arc::new(source), reader.keys(), control).await?
            }
        };
        let rows = apply(reader, manifest, Arc::new(VolumeSink::new(&session)), &inventory, &spare, control).await?;
        write_inventory(&session.client, session.root.inode, &spare, rows).await.map_err(failed("write", &spare))
    });
    let root = match written.await {
        Ok(root) => root,
        Err(error) => {
            session.close().await;
            return Err(error);
        }
    };
    session.commit().await?;
    let inventory = snapshot("standby-inventory").await?;

    let session = open().await?;
    if let Err(error) = remove_inventory(&session.client, &root, &spare).await {
        session.close().await;
        return Err(failed("write", &spare)(error));
    }
    session.commit().await?;
    let origin = &backup.origin;
    let point = Point {
        turn: turn.number,
        snapshot: snapshot("standby").await?.id,
        inventory: (inventory.id, inventory.full_name()),
        backup: backup.id.0,
        source: (origin.cluster, origin.source),
        order: origin.snapshot,
        taken: origin.taken,
        settings: (origin.limits, origin.open),
    };
    Ok(schedules.reach(status.volume, point).await?)
}

/// A turn's name in the root. Its first number is the inventory's format. If the source has it, only this turn fails.
fn spare_name(turn: u64) -> FileName {
    FileName::new(format!(".holdfast-standby-1-{turn}").as_bytes()).expect("it is a valid name")
}

fn failed(action: &'static str, name: &FileName) -> impl Fn(ClientError) -> Error {
    let path = format!("/{}", String::from_utf8_lossy(name.as_bytes()));
    move |source| Error::File { action, path: path.clone(), source: FileError::Cluster(source) }
}

/// `None` if it is damaged, or has another format.
async fn read_inventory(file: &ClusterFile, point: &Point) -> Result<Option<Inventory>> {
    let ((id, snapshot), name) = (&point.inventory, spare_name(point.turn));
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
