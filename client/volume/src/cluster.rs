//! The plugins' interface to the cluster.

use crate::error::VolumeError;
use holdfast_client::{RequestError, Snapshots, list_credentials, list_pools};
use holdfast_types::{InstanceGeneration, VolumeId};
use holdfast_wire::admin::{ClusterStatus, ServerPlace};
use holdfast_wire::credential::{CredentialState, Publication, Scope};
use holdfast_wire::health::Health;
use holdfast_wire::metadata::{MetadataError, Request, Response, create_volume};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::pools::{Placement, Pools};
use holdfast_wire::snapshot::{FENCE_SILENT_LABEL, Snapshot};
use holdfast_wire::upgrade::ClusterStatusV2;
use holdfast_wire::volume::{Labels, Limits, VolumeFacts};
use std::future::Future;
use std::time::Duration;

/// The most volumes in one answer of [`Cluster::describe_after`].
pub const PAGE: u32 = 1000;

/// How long a request looks for a leader. Shorter than an orchestrator's call timeout, so that the orchestrator gets
/// the reason.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long storage nodes may take to acknowledge a fence. Longer than it takes to remove a silent node.
const FENCE_TIMEOUT: Duration = Duration::from_mins(1);

/// Why a request to the cluster failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// There is no such volume.
    #[error("no such volume")]
    NoVolume,
    /// There is no such snapshot.
    #[error("no such snapshot")]
    NoSnapshot,
    /// The volume or snapshot exists already.
    #[error("it exists already")]
    Exists,
    /// The snapshot was not taken.
    #[error("{0}")]
    NotTaken(String),
    /// The volume is mounted.
    #[error("it has {}", holdfast_types::readable::count((*.sessions).into(), "mount"))]
    Busy {
        /// The number of mounts.
        sessions: u32,
    },
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The cluster did not answer. The request may have taken effect.
    #[error("{0}")]
    Unavailable(String),
    /// The credential does not allow the request.
    #[error("{0}")]
    Denied(String),
    /// The volume is hidden from this node plugin, because it is not published to its node.
    #[error("the volume is not published to this node")]
    Unpublished,
    /// The answer was unexpected.
    #[error("{0}")]
    Odd(String),
}

impl Refusal {
    /// Converts it to this crate's error for the volume `name`.
    pub(crate) fn about(self, name: &str) -> VolumeError {
        let name = name.to_owned();
        match self {
            Self::NoVolume => VolumeError::NoVolume { name },
            Self::NoSnapshot => VolumeError::NoSnapshot { name },
            Self::NotTaken(reason) => VolumeError::NotTaken { name, reason },
            Self::Exists => VolumeError::Different { name, difference: "was just created by another request".into() },
            Self::Busy { .. } => {
                VolumeError::InUse { name, by: format!("{self}; `holdfast sessions` shows where. Unmount it first") }
            }
            Self::Invalid(reason) => VolumeError::Invalid { reason },
            Self::Unavailable(reason) => VolumeError::Unavailable { reason },
            Self::Denied(reason) => VolumeError::Denied { reason },
            Self::Unpublished => VolumeError::Unpublished { name },
            Self::Odd(reason) => VolumeError::Broken { reason },
        }
    }
}

/// The cluster operations that the plugins need. Each may be retried when its outcome is unknown.
pub trait Cluster: Clone + Send + Sync + 'static {
    /// Creates a volume.
    fn create(
        &self,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Creates a volume with its own pool or number of replicas.
    fn create_placed(
        &self,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
        placement: &Placement,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// The pools.
    fn pools(&self) -> impl Future<Output = Result<Pools, Refusal>> + Send;

    /// A volume, if there is one.
    fn describe(&self, name: &str) -> impl Future<Output = Result<Option<VolumeFacts>, Refusal>> + Send;

    /// Up to `PAGE` volumes in name order, starting after `after`. Empty at the end.
    fn describe_after(&self, after: &str, limit: u32)
    -> impl Future<Output = Result<Vec<VolumeFacts>, Refusal>> + Send;

    /// Replaces a volume's labels if they are unchanged since `seen`. Returns whether it did.
    fn label(&self, seen: &VolumeFacts, labels: Labels) -> impl Future<Output = Result<bool, Refusal>> + Send;

    /// Sets a volume's limits.
    fn limit(&self, name: &str, limits: Limits) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Sets a volume's open policy.
    fn set_open(&self, name: &str, open: OpenPolicy) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Deletes an unmounted volume if its labels are unchanged since `seen`. Returns whether it did.
    fn delete(&self, seen: &VolumeFacts) -> impl Future<Output = Result<bool, Refusal>> + Send;

    /// Takes a snapshot of a volume.
    fn snapshot(
        &self,
        volume: &str,
        name: &str,
        labels: Labels,
    ) -> impl Future<Output = Result<Snapshot, Refusal>> + Send;

    /// Takes a snapshot of each volume at one instant, all or none.
    fn snapshot_group(
        &self,
        volumes: &[String],
        name: &str,
        labels: Labels,
    ) -> impl Future<Output = Result<Vec<Snapshot>, Refusal>> + Send;

    /// The next snapshots after an id that have these names, oldest first. Empty at the end.
    fn snapshots(
        &self,
        volume: Option<&str>,
        name: Option<&str>,
        after: VolumeId,
    ) -> impl Future<Output = Result<Vec<Snapshot>, Refusal>> + Send;

    /// Deletes an unmounted snapshot. Succeeds if there is none.
    fn delete_snapshot(&self, snapshot: VolumeId) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Creates a volume with the contents of a snapshot.
    fn clone_volume(
        &self,
        snapshot: VolumeId,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Fences all sessions of an instance with a lower generation. When this returns, servers refuse their requests and
    /// admit no new such session.
    fn raise_generation(
        &self,
        volume: VolumeId,
        instance: &str,
        generation: u64,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Sets or removes a node's right to mount a volume, if the volume still has the label `key` with `text`.
    fn publish(
        &self,
        volume: VolumeId,
        node: &str,
        publication: Option<Publication>,
        key: String,
        text: String,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Whether a node has a valid credential of its own.
    fn has_credential(&self, node: &str) -> impl Future<Output = Result<bool, Refusal>> + Send;

    /// The cluster's nodes, disks and sessions.
    fn status(&self) -> impl Future<Output = Result<ClusterStatus, Refusal>> + Send;

    /// The leader's findings.
    fn health(&self) -> impl Future<Output = Result<Health, Refusal>> + Send;
}

impl From<RequestError> for Refusal {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Unavailable { .. } | RequestError::Refused(MetadataError::Unavailable { .. }) => {
                Self::Unavailable(error.to_string())
            }
            RequestError::Refused(MetadataError::NoVolume { .. }) => Self::NoVolume,
            RequestError::Refused(MetadataError::NoSnapshot { .. }) => Self::NoSnapshot,
            RequestError::Refused(MetadataError::VolumeExists { .. } | MetadataError::SnapshotExists { .. }) => {
                Self::Exists
            }
            RequestError::Refused(MetadataError::SnapshotFailed { reason }) => Self::NotTaken(reason),
            RequestError::Refused(MetadataError::Busy { sessions, .. }) => Self::Busy { sessions },
            RequestError::Refused(MetadataError::Invalid { reason }) => Self::Invalid(reason),
            RequestError::Refused(MetadataError::Denied { .. } | MetadataError::Forbidden) => {
                Self::Denied(error.to_string())
            }
            RequestError::Identity(_)
            | RequestError::Refused(_)
            | RequestError::Unsupported { .. }
            | RequestError::Incompatible { .. }
            | RequestError::Malformed(_) => Self::Odd(error.to_string()),
        }
    }
}

async fn facts(cluster: &holdfast_client::Cluster, request: Request) -> Result<Vec<VolumeFacts>, Refusal> {
    Ok(cluster.ask(request, PATIENCE).await?)
}

async fn volume(cluster: &holdfast_client::Cluster, request: Request) -> Result<(), Refusal> {
    cluster.request(request, PATIENCE).await?;
    Ok(())
}

/// The labels of a snapshot that fences silent mounts. An orchestrator promises only crash consistency, and would retry
/// for as long as a dead host's session lasts.
fn fencing(mut labels: Labels) -> Labels {
    labels.insert(FENCE_SILENT_LABEL.into(), String::new());
    labels
}

impl Cluster for holdfast_client::Cluster {
    async fn create(&self, name: &str, limits: Limits, open: OpenPolicy, labels: Labels) -> Result<(), Refusal> {
        volume(self, Request::CreateVolume { name: name.into(), limits, open, labels }).await
    }

    async fn create_placed(
        &self,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
        placement: &Placement,
    ) -> Result<(), Refusal> {
        volume(self, create_volume(name.into(), limits, open, labels, placement)).await
    }

    async fn pools(&self) -> Result<Pools, Refusal> {
        Ok(list_pools(self, PATIENCE).await?)
    }

    async fn describe(&self, name: &str) -> Result<Option<VolumeFacts>, Refusal> {
        match facts(self, Request::DescribeVolume { name: name.into() }).await {
            Ok(mut one) => Ok(one.pop()),
            Err(Refusal::NoVolume) => Ok(None),
            // No volume has that name, so this is denied only if the credential may describe none at all.
            Err(Refusal::Denied(_)) => match facts(self, Request::DescribeVolume { name: "/".into() }).await {
                Ok(_) | Err(Refusal::NoVolume) => Err(Refusal::Unpublished),
                Err(refusal) => Err(refusal),
            },
            Err(refusal) => Err(refusal),
        }
    }

    async fn describe_after(&self, after: &str, limit: u32) -> Result<Vec<VolumeFacts>, Refusal> {
        facts(self, Request::DescribeVolumes { after: after.into(), limit }).await
    }

    async fn label(&self, seen: &VolumeFacts, labels: Labels) -> Result<bool, Refusal> {
        let wanted = labels.clone();
        let volume = seen.record.id;
        let version = seen.labels_version;
        let after = facts(self, Request::LabelVolume { volume, version, labels }).await?;
        // A retry after a lost answer finds a newer version, but the wanted labels.
        Ok(after.first().is_some_and(|facts| facts.labels == wanted))
    }

    async fn set_open(&self, name: &str, open: OpenPolicy) -> Result<(), Refusal> {
        volume(self, Request::SetOpenPolicy { name: name.into(), open }).await
    }

    async fn limit(&self, name: &str, limits: Limits) -> Result<(), Refusal> {
        volume(self, Request::LimitVolume { name: name.into(), limits }).await
    }

    async fn delete(&self, seen: &VolumeFacts) -> Result<bool, Refusal> {
        let name = seen.record.name.clone();
        let seen = Some((seen.record.id, seen.labels_version));
        match self.request(Request::DeleteVolume { name, seen }, PATIENCE).await? {
            Response::Done => Ok(true),
            Response::VolumeFacts(_) => Ok(false),
            other => Err(Refusal::Odd(other.unexpected().to_string())),
        }
    }

    async fn snapshot(&self, volume: &str, name: &str, labels: Labels) -> Result<Snapshot, Refusal> {
        Ok(Snapshots::of(self, PATIENCE).create(volume, name, fencing(labels)).await?)
    }

    async fn snapshot_group(&self, volumes: &[String], name: &str, labels: Labels) -> Result<Vec<Snapshot>, Refusal> {
        Ok(Snapshots::of(self, PATIENCE).create_group(volumes, name, fencing(labels)).await?)
    }

    async fn snapshots(
        &self,
        volume: Option<&str>,
        name: Option<&str>,
        after: VolumeId,
    ) -> Result<Vec<Snapshot>, Refusal> {
        Ok(Snapshots::of(self, PATIENCE).page(volume, name, after).await?)
    }

    async fn delete_snapshot(&self, snapshot: VolumeId) -> Result<(), Refusal> {
        Ok(Snapshots::of(self, PATIENCE).delete(snapshot).await?)
    }

    async fn clone_volume(
        &self,
        snapshot: VolumeId,
        name: &str,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
    ) -> Result<(), Refusal> {
        Ok(Snapshots::of(self, PATIENCE).clone_volume(snapshot, name, limits, open, labels).await.map(drop)?)
    }

    async fn raise_generation(&self, of: VolumeId, instance: &str, generation: u64) -> Result<(), Refusal> {
        let instance = instance.to_owned();
        let generation = InstanceGeneration(generation);
        let request = Request::RaiseGeneration { volume: of, instance, generation };
        Ok(self.ask(request, FENCE_TIMEOUT).await?)
    }

    async fn publish(
        &self,
        volume: VolumeId,
        node: &str,
        publication: Option<Publication>,
        key: String,
        text: String,
    ) -> Result<(), Refusal> {
        let request = Request::PublishVolume { volume, node: node.into(), publication, if_label: Some((key, text)) };
        self.request(request, FENCE_TIMEOUT).await?;
        Ok(())
    }

    async fn has_credential(&self, node: &str) -> Result<bool, Refusal> {
        let scope = Scope::Node { node: node.into() };
        let all = list_credentials(self, PATIENCE).await?;
        Ok(all.iter().any(|known| known.scope == scope && known.standing == CredentialState::Valid))
    }

    async fn health(&self) -> Result<Health, Refusal> {
        let status: ClusterStatusV2 = self.ask(Request::StatusV2, PATIENCE).await?;
        status
            .extensions
            .get()
            .ok()
            .flatten()
            .ok_or_else(|| Refusal::Odd("the leader has not reported the cluster's health".into()))
    }

    async fn status(&self) -> Result<ClusterStatus, Refusal> {
        let status: ClusterStatus = self.ask(Request::Status, PATIENCE).await?;
        // A long-running plugin must find servers that joined after it read its cluster file.
        let present = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
        self.learn(&present.map(|server| (server.id, server.address.clone())).collect());
        Ok(status)
    }
}
