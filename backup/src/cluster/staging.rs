//! The volume that a restore or an import fills, under a temporary name.
//!
//! Invariant: the wanted name appears in one step, as a clone of the finished volume. That step fails if the name is
//! taken. So no failure leaves a partial volume under that name, and nothing but a staging volume is ever deleted.

use super::outage;
use super::session::{LEADER_TIMEOUT, Session, ask, delete, describe};
use super::sink::VolumeSink;
use crate::control::Control;
use crate::error::{Error, Result};
use crate::format::random;
use crate::volume::Sink;
use futures_util::future::BoxFuture;
use holdfast_client::{Cluster, ClusterFile, MountError, RequestError, Snapshots, list_pools};
use holdfast_wire::metadata::{MetadataError, Request, Response, create_volume};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::pools::Placement;
use holdfast_wire::volume::{Labels, Limits, VolumeFacts, VolumeRecord, check_new_volume_name};
use std::sync::Arc;
use std::time::Duration;

/// The label of a staging volume. Its value is the wanted name.
const STAGING_LABEL: &str = "holdfast.io/restoring";
/// The characters of the wanted name in the temporary one, each of up to four bytes.
const NAME_CHARS_MAX: usize = 24;
/// How long a cancelled command may clean up. Supervisors kill a process a few seconds after SIGTERM.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(4);

pub struct Staging<'a> {
    file: &'a ClusterFile,
    cluster: Cluster,
    wanted: &'a str,
    temporary: String,
    session: Option<Session>,
    bytes_needed: u64,
}

impl<'a> Staging<'a> {
    /// Checks the name, and deletes what earlier restores to it have left.
    pub async fn begin(file: &'a ClusterFile, wanted: &'a str) -> Result<Self> {
        check_new_volume_name(wanted).map_err(Error::Invalid)?;
        let cluster = Cluster::connect(file)?;
        let mut is_taken = false;
        for volume in volumes(&cluster).await? {
            is_taken |= volume.record.name == wanted;
            if staged_as(&volume) == Some(wanted) {
                discard(&cluster, &volume).await?;
            }
        }
        if is_taken {
            return Err(Error::VolumeExists(wanted.into()));
        }
        let temporary = format!("{}{:08x}", prefix(wanted), u32::from_le_bytes(random()));
        Ok(Self { file, cluster, wanted, temporary, session: None, bytes_needed: 0 })
    }

    /// Makes [`Self::fill`] fail before it writes anything, if the pool lacks room for so many bytes.
    pub fn needing(self, bytes_needed: u64) -> Self {
        Self { bytes_needed, ..self }
    }

    /// Whether the cluster has a pool of this name that is up.
    pub async fn can_use(&self, pool: &str, replicas: Option<u32>) -> Result<bool> {
        if list_pools(&self.cluster, LEADER_TIMEOUT).await?.named(pool).is_none_or(|pool| pool.nodes == 0) {
            return Ok(false);
        }
        match outage::check(&self.cluster, &Placement { pool: Some(pool.into()), replicas }).await {
            Err(Error::PoolDown(_)) => {
                tracing::warn!(pool, "the backed-up volume's pool is down, so the default pool is used");
                Ok(false)
            }
            checked => checked.map(|()| true),
        }
    }

    /// Lets `work` fill a new volume, which then gets its name and these settings. Ends the staging.
    pub async fn fill<T>(
        mut self,
        placement: &Placement,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
        control: &Control,
        work: impl FnOnce(Arc<dyn Sink>) -> BoxFuture<'a, Result<T>>,
    ) -> Result<T> {
        let cluster = self.cluster.clone();
        control.guard(outage::check(&cluster, placement)).await?;
        let filled = async {
            let result = work(self.open(placement).await?).await?;
            self.sync().await?;
            self.publish(limits, open, labels).await.map(|()| result)
        };
        let published = tokio::select! {
            published = control.guard(filled) => published,
            error = outage::lasting(&cluster, placement) => Err(error),
        };
        let volume = self.temporary.clone();
        let out_of_time = async {
            control.cancelled().await;
            tokio::time::sleep(CLEANUP_TIMEOUT).await;
        };
        tokio::select! {
            () = self.end() => {}
            () = out_of_time => tracing::warn!(volume, "the temporary volume stays; the next attempt deletes it"),
        }
        published
    }

    /// Creates the volume. It has no limits, because a volume may hold more than its limits allow.
    async fn open(&mut self, placement: &Placement) -> Result<Arc<dyn Sink>> {
        let name = self.temporary.clone();
        let labels = Labels::from([(STAGING_LABEL.into(), self.wanted.into())]);
        let id =
            match ask(&self.cluster, create_volume(name, Limits::default(), OpenPolicy::default(), labels, placement))
                .await
            {
                Ok(VolumeRecord { id, .. }) => id,
                // The answer to an earlier attempt was lost.
                Err(RequestError::Refused(MetadataError::VolumeExists { .. })) => self.describe().await?.record.id,
                Err(error) => return Err(error.into()),
            };
        let session = self.session.insert(Session::open(self.file, &self.temporary, id, false).await?);
        // Only the volume knows its groups, and so the disk that would be full first.
        let usage = session.client.usage().await.map_err(MountError::Client)?;
        if self.bytes_needed > usage.bytes_available && !usage.has_no_storage() {
            return Err(Error::NoRoom { needed: self.bytes_needed, available: usage.bytes_available });
        }
        Ok(Arc::new(VolumeSink::new(session)))
    }

    async fn describe(&self) -> Result<VolumeFacts, RequestError> {
        describe(&self.cluster, &self.temporary).await
    }

    /// Makes all that was written durable, and ends the session.
    async fn sync(&mut self) -> Result<()> {
        self.session.take().expect("the volume is open").commit().await
    }

    /// Creates the wanted volume.
    async fn publish(&self, limits: Limits, open: OpenPolicy, labels: Labels) -> Result<()> {
        let snapshots = Snapshots::of(&self.cluster, LEADER_TIMEOUT);
        let snapshot = snapshots.create(&self.temporary, "restored", Labels::new()).await?;
        match snapshots.clone_volume(snapshot.id, self.wanted, limits, open, labels).await {
            Ok(_) => Ok(()),
            Err(RequestError::Refused(MetadataError::VolumeExists { name })) => Err(Error::VolumeExists(name)),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the staging volume.
    async fn end(mut self) {
        // An unmount would wait for its writes. The deletion fences it instead.
        self.session = None;
        match async { discard(&self.cluster, &self.describe().await?).await }.await {
            Ok(()) | Err(RequestError::Refused(MetadataError::NoVolume { .. })) => {}
            Err(error) => tracing::warn!(%error, volume = self.temporary, "cannot delete the temporary volume"),
        }
    }
}

fn prefix(wanted: &str) -> String {
    format!("{}.incomplete-restore-", wanted.chars().take(NAME_CHARS_MAX).collect::<String>())
}

/// The name that a volume is to get, if a restore or an import is filling it or has left it. Its present name counts
/// too, because an operator may have undeleted the volume under another to keep it.
pub fn staged_as(volume: &VolumeFacts) -> Option<&str> {
    let wanted = volume.labels.get(STAGING_LABEL)?;
    volume.record.name.starts_with(&prefix(wanted)).then_some(wanted)
}

async fn volumes(cluster: &Cluster) -> Result<Vec<VolumeFacts>, RequestError> {
    let mut all: Vec<VolumeFacts> = Vec::new();
    loop {
        let after = all.last().map(|last| last.record.name.clone()).unwrap_or_default();
        let page: Vec<VolumeFacts> = ask(cluster, Request::DescribeVolumes { after, limit: 1000 }).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Deletes and purges a staging volume and its snapshots. A restore that still writes to it fails.
async fn discard(cluster: &Cluster, volume: &VolumeFacts) -> Result<(), RequestError> {
    let id = volume.record.id;
    let name = &volume.record.name;
    let snapshots = Snapshots::of(cluster, LEADER_TIMEOUT);
    for snapshot in snapshots.list(Some(name)).await? {
        snapshots.delete(snapshot.id).await?;
    }
    let request = Request::DeleteVolume { name: name.clone(), seen: Some((id, volume.labels_version)) };
    match delete(cluster, id, request).await {
        Ok(Response::Done) | Err(RequestError::Refused(MetadataError::NoVolume { .. })) => {}
        Ok(other) => return Err(other.unexpected().into()),
        Err(error) => return Err(error),
    }
    ask::<Response>(cluster, Request::PurgeVolume { volume: id }).await.map(drop)
}
