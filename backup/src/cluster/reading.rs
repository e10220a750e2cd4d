//! The snapshot that a backup reads, and the temporary snapshots that killed backups have left.

use super::checksums::Checksums;
use super::session::{EXTRACT_MOUNT_POINT, LEADER_TIMEOUT, Session, ask, delete, describe};
use super::source::SnapshotSource;
use crate::descent;
use crate::error::{Error, Result};
use crate::format::{Origin, random};
use crate::volume::Source;
use holdfast_client::{Cluster, ClusterFile, RequestError, Snapshots};
use holdfast_types::{InodeId, Timestamp, VolumeId};
use holdfast_wire::admin::ClusterStatus;
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::moves::BACKUP_MOUNT_POINT;
use holdfast_wire::snapshot::{Snapshot, SnapshotRequest};
use holdfast_wire::volume::Labels;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

/// The label of a temporary snapshot. Its value is the process id and the [`process_table`] of its backup.
pub use holdfast_wire::snapshot::TEMPORARY_LABEL;
/// How long a backup's session may be absent or silent before the backup counts as killed. If it is alive, it fails.
const SILENT_SECONDS_MAX: i64 = 120;

/// What a snapshot is read for.
#[derive(Clone, Copy)]
pub enum Purpose {
    /// Its source can tell which files are unchanged. That costs a listing of all chunks.
    Backup,
    Extraction,
}

pub struct Reading<'a> {
    file: &'a ClusterFile,
    cluster: Cluster,
    snapshot: Snapshot,
    is_temporary: bool,
    session: Option<Session>,
}

impl<'a> Reading<'a> {
    /// Finds a snapshot, or takes a temporary one. [`Self::end`] must follow.
    pub async fn begin(file: &'a ClusterFile, volume: &str, name: Option<&str>) -> Result<Self> {
        let cluster = Cluster::connect(file)?;
        match remove_abandoned_snapshots(&cluster).await {
            Err(error @ Error::Cluster(RequestError::Unavailable { .. })) => return Err(error),
            Err(error) => tracing::warn!(%error, "cannot delete the snapshots of interrupted backups"),
            Ok(_) => {}
        }
        let snapshots = Snapshots::of(&cluster, LEADER_TIMEOUT);
        let snapshot = match name {
            Some(name) => snapshots.get(volume, name).await?,
            None => {
                let owner = format!("{} {}", std::process::id(), process_table().unwrap_or_default());
                let name = format!("backup-{:016x}", u64::from_le_bytes(random()));
                snapshots.create(volume, &name, Labels::from([(TEMPORARY_LABEL.into(), owner)])).await?
            }
        };
        Ok(Self { file, cluster, snapshot, is_temporary: name.is_none(), session: None })
    }

    /// The name of the snapshot's pool, unless that is the default pool.
    pub async fn pool(&self) -> Result<Option<String>> {
        let pool = holdfast_types::SetId::of(self.snapshot.family).pool();
        if pool == holdfast_types::PoolId::DEFAULT {
            return Ok(None);
        }
        Ok(holdfast_client::list_pools(&self.cluster, LEADER_TIMEOUT).await?.name_of(pool).map(str::to_owned))
    }

    /// The labels that place the snapshot in its volume's history. There are none if the volume is deleted.
    pub async fn history(&self, origin: &Origin) -> Result<Labels> {
        let volume = match describe(&self.cluster, &self.snapshot.volume).await {
            Ok(volume) if volume.first_id() == origin.source => volume,
            Ok(_) | Err(RequestError::Refused(MetadataError::NoVolume { .. })) => return Ok(Labels::new()),
            Err(error) => return Err(error.into()),
        };
        Ok(descent::of_snapshot(&volume.labels, origin))
    }

    /// Whether a local file is one of the open snapshot's, by its number, its size and its time to the nanosecond.
    pub async fn has_file(&self, path: PathBuf) -> bool {
        let Some(session) = &self.session else { return false };
        let Ok(Ok(local)) = tokio::task::spawn_blocking(move || path.metadata()).await else { return false };
        session.client.attributes(InodeId(local.ino())).await.is_ok_and(|own| {
            (own.size, own.mtime.seconds, own.mtime.nanos.into()) == (local.len(), local.mtime(), local.mtime_nsec())
        })
    }

    pub async fn open(&mut self, purpose: Purpose) -> Result<(Arc<dyn Source>, Origin)> {
        let snapshot = &self.snapshot;
        let origin =
            Origin { name: (!self.is_temporary).then(|| snapshot.name.clone()), ..origin_of(self.file, snapshot) };
        let name = snapshot.full_name();
        let source = match purpose {
            Purpose::Backup => {
                let session = self.session.insert(Session::open(self.file, &name, snapshot.id, true).await?);
                versioned_source(&self.cluster, session, &origin).await
            }
            Purpose::Extraction => {
                let session = self.session.insert(Session::to_extract(self.file, &name, snapshot.id).await?);
                Arc::new(SnapshotSource::new(session, &origin, None))
            }
        };
        Ok((source, origin))
    }

    /// Whether a move has ended the session, and replaced the snapshot with a copy. It can then be opened again.
    pub async fn follow_move(&mut self) -> bool {
        let old = &self.snapshot;
        let now = Snapshots::of(&self.cluster, LEADER_TIMEOUT).find(&old.volume, &old.name).await.unwrap_or_default();
        let Some(copy) = now.filter(|now| now.id != old.id && now.first_id() == old.first_id()) else { return false };
        self.snapshot = copy;
        self.session = None;
        true
    }

    /// Ends the session, and deletes a temporary snapshot.
    pub async fn end(mut self) {
        if let Some(session) = self.session.take() {
            session.close().await;
        }
        if self.is_temporary
            && let Err(error) = self.delete().await
        {
            let snapshot = self.snapshot.full_name();
            tracing::warn!(%error, snapshot, "cannot delete the temporary snapshot; a later backup will");
        }
    }

    async fn delete(&mut self) -> Result<(), RequestError> {
        delete_snapshot(&self.cluster, self.snapshot.id).await?;
        // Afterwards, because a move that ends later drops the copy of a deleted snapshot.
        if self.follow_move().await {
            delete_snapshot(&self.cluster, self.snapshot.id).await?;
        }
        Ok(())
    }
}

/// A snapshot as its backups know it. Their volume stays the same one when it moves.
pub fn origin_of(file: &ClusterFile, snapshot: &Snapshot) -> Origin {
    Origin {
        cluster: file.cluster,
        volume: snapshot.volume.clone(),
        source: snapshot.first_source(),
        family: snapshot.family,
        snapshot: snapshot.first_id(),
        name: Some(snapshot.name.clone()),
        taken: snapshot.created,
        bytes: snapshot.bytes,
        limits: snapshot.limits,
        open: snapshot.open,
    }
}

/// The snapshot of a session as a source that can tell which files are unchanged, if the storage nodes answer.
pub async fn versioned_source(cluster: &Cluster, session: &Session, origin: &Origin) -> Arc<dyn Source> {
    let checksums = match session.volume.origin {
        Some((family, layer)) => Checksums::collect(cluster, family, layer).await,
        None => Err("the snapshot has no layer".into()),
    };
    if let Err(reason) = &checksums {
        tracing::warn!(reason, "cannot tell which files are unchanged, so every file is read");
    }
    Arc::new(SnapshotSource::new(session, origin, checksums.ok()))
}

pub async fn delete_snapshot(cluster: &Cluster, snapshot: VolumeId) -> Result<(), RequestError> {
    delete(cluster, snapshot, Request::Snapshot(Box::new(SnapshotRequest::Delete { snapshot }))).await.map(drop)
}

/// Names the processes that this one can see: those of its user, its namespace and this boot.
fn process_table() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::metadata("/proc/self/ns/pid").ok()?;
    let process = std::fs::metadata("/proc/self").ok()?;
    Some(format!("{}/{}/{}", boot.trim(), namespace.ino(), process.uid()))
}

/// Whether the owner of a temporary snapshot is known to have exited.
fn has_exited(owner: &str) -> bool {
    owner.split_once(' ').is_some_and(|(pid, table)| {
        Some(table) == process_table().as_deref()
            && pid.parse::<u32>().is_ok_and(|pid| matches!(std::fs::exists(format!("/proc/{pid}")), Ok(false)))
    })
}

/// Deletes the temporary snapshots of killed backups, ends their sessions, and returns how many snapshots it deleted.
/// Every backup does this first. A backup from this host counts as killed at once, and any other after two minutes.
///
/// # Errors
/// If the cluster does not answer, or the certificate lacks the role administrator.
pub async fn remove_abandoned_snapshots(cluster: &Cluster) -> Result<usize> {
    let snapshots = Snapshots::of(cluster, LEADER_TIMEOUT).list(None).await?;
    let ClusterStatus { sessions, .. } = ask(cluster, Request::Status).await?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    let is_old = |time: Timestamp| now.saturating_sub(time.seconds) > SILENT_SECONDS_MAX;
    let is_dead = |session: &SessionStatus| matches!(session.state, SessionState::Silent { since } if is_old(since));
    let mut deleted = 0;
    for snapshot in snapshots {
        let (own, others): (Vec<SessionStatus>, Vec<SessionStatus>) = sessions
            .iter()
            .filter(|session| session.volume == snapshot.id)
            .cloned()
            .partition(|session| [BACKUP_MOUNT_POINT, EXTRACT_MOUNT_POINT].contains(&session.mount_point.as_str()));
        let is_abandoned = |owner: &String| has_exited(owner) || (is_old(snapshot.created) && own.iter().all(is_dead));
        if others.is_empty() && snapshot.labels.get(TEMPORARY_LABEL).is_some_and(is_abandoned) {
            delete_snapshot(cluster, snapshot.id).await?;
            deleted += 1;
            continue;
        }
        // Such a session would keep a named snapshot from being deleted.
        for session in own {
            if is_dead(&session) {
                ask::<Response>(cluster, Request::FenceSession { session: session.id }).await?;
            }
        }
    }
    Ok(deleted)
}
