//! Gives the copy of a moving volume the contents of the volume's snapshots, one after another.

use super::preallocation::Preallocations;
use super::reading::{TEMPORARY_LABEL, origin_of, versioned_source};
use super::session::{LEADER_TIMEOUT, Session};
use super::sink::VolumeSink;
use super::source::SnapshotSource;
use crate::control::Control;
use crate::error::Result;
use crate::format::Origin;
use crate::standby::Mirror;
use holdfast_client::{Cluster, ClusterFile, Snapshots};
use holdfast_types::VolumeId;
use holdfast_wire::moves::Move;
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::snapshot::Snapshot;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The time between two looks for the deletion of a snapshot.
const POLL: Duration = Duration::from_millis(200);

/// One attempt's hold on the copy.
pub struct Copier<'a> {
    file: &'a ClusterFile,
    cluster: &'a Cluster,
    own: &'a Move,
    /// The snapshot whose contents the copy has durably, and what those are.
    held: Option<(VolumeId, Mirror)>,
}

impl<'a> Copier<'a> {
    pub fn new(file: &'a ClusterFile, cluster: &'a Cluster, own: &'a Move) -> Self {
        Self { file, cluster, own, held: None }
    }

    /// The snapshot whose contents the copy has durably, if that is known.
    pub fn holds(&self) -> Option<VolumeId> {
        self.held.as_ref().map(|(snapshot, _)| *snapshot)
    }

    /// Copies a snapshot. Returns false if it was deleted meanwhile, as a backup deletes its own when it ends.
    pub async fn copy(&mut self, snapshot: &Snapshot, control: &Control) -> Result<bool> {
        let Err(error) = self.try_to_copy(snapshot, control).await else { return Ok(true) };
        if self.is_deleted(snapshot).await? { Ok(false) } else { Err(error) }
    }

    /// A backup first fences the readers of its temporary snapshot, and deletes it only once that is confirmed.
    async fn is_deleted(&self, snapshot: &Snapshot) -> Result<bool> {
        let patience = if snapshot.labels.contains_key(TEMPORARY_LABEL) { LEADER_TIMEOUT } else { Duration::ZERO };
        let until = Instant::now() + patience;
        loop {
            let now = Snapshots::of(self.cluster, LEADER_TIMEOUT).find(&snapshot.volume, &snapshot.name).await?;
            let is_deleted = now.is_none_or(|now| now.id != snapshot.id);
            if is_deleted || Instant::now() >= until {
                return Ok(is_deleted);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn try_to_copy(&mut self, snapshot: &Snapshot, control: &Control) -> Result<()> {
        let reading = self.open(&snapshot.full_name(), snapshot.id, true).await?;
        let source = versioned_source(self.cluster, &reading, &origin_of(self.file, snapshot)).await;
        let writing = self.open(&self.own.copy.name, self.own.copy.id, false).await?;
        let tree = Arc::new(SnapshotSource::new(&writing, &Origin::default(), None));
        let updated = async {
            let mirror = match self.held.take() {
                Some((_, mirror)) => mirror,
                None => Mirror::survey(tree.clone(), control).await?,
            };
            let sink = VolumeSink::with_preallocations(&writing, Preallocations::of(&reading, Arc::clone(&source)));
            mirror.update(source, snapshot.bytes, tree, Arc::new(sink), control).await
        };
        let mirror = match updated.await {
            Ok(mirror) => mirror,
            Err(error) => {
                writing.close().await;
                return Err(error);
            }
        };
        writing.commit().await?;
        reading.close().await;
        self.held = Some((snapshot.id, mirror));
        Ok(())
    }

    async fn open(&self, name: &str, id: VolumeId, read_only: bool) -> Result<Session> {
        Session::in_attempt(self.file, name, id, read_only, OutsideWriter::Mover, self.own.attempt).await
    }
}
