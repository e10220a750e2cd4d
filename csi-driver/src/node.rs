//! The CSI node service: mounts each attached volume once, and binds it into every pod that uses it.

use crate::controller::{GENERATION, INSTANCE};
use crate::group::{self, PodGroup};
use crate::kept::{Credentials, KeptDirectories};
use crate::metrics::Metrics;
use crate::params::{self, Inline, Wanted};
use crate::proto::node_server::Node;
use crate::proto::node_service_capability::rpc::Type as RpcType;
use crate::proto::node_service_capability::{Rpc, Type};
use crate::proto::volume_health::VolumeHealthEntry;
use crate::proto::volume_usage::Unit;
use crate::proto::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
    NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeHealthRequest, NodeGetVolumeHealthResponse,
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodePublishVolumeResponse,
    NodeServiceCapability, NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnpublishVolumeRequest,
    NodeUnpublishVolumeResponse, NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, Topology, VolumeCondition,
    VolumeHealth, VolumeHealthErrorType, VolumeUsage,
};
use crate::root::Root;
use crate::status::{comes_back, finish, status, status_of_path};
use holdfast_volume::{
    Access, Amounts, Attachment, Cluster, MountHow, Mounts, VolumeError, VolumeFacts, VolumeSpec, Volumes, volume_name,
};
use std::collections::HashMap;
use std::path::Path;
use tonic::{Request, Response, Status, async_trait};

/// The service.
#[derive(Clone)]
pub(crate) struct NodeService<C> {
    pub(crate) volumes: Volumes<C>,
    pub(crate) mounts: Mounts<C>,
    pub(crate) kept: KeptDirectories,
    pub(crate) node: String,
    pub(crate) topology: Topology,
    pub(crate) inline_bytes_max: Option<u64>,
    pub(crate) metrics: Metrics,
}

/// An adverse condition of a volume. `reason` is a word in camel case, for programs.
fn trouble(status: VolumeHealthErrorType, reason: &str, message: impl ToString) -> VolumeHealthEntry {
    VolumeHealthEntry { status: status.into(), reason: reason.into(), message: message.to_string() }
}

/// Converts bytes or inodes to CSI's form.
fn usage(Amounts { available, total, used }: Amounts, unit: Unit) -> VolumeUsage {
    let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    VolumeUsage { available: number(available), total: number(total), used: number(used), unit: unit.into() }
}

impl<C: Cluster> NodeService<C> {
    /// Looks up the volume and this node's attachment, and checks that the attachment allows the request.
    async fn granted(
        &self,
        name: &str,
        context: &HashMap<String, String>,
        wanted: &Wanted,
        at: &Path,
    ) -> Result<(VolumeFacts, Attachment), Status> {
        let facts = self.volumes.get(name).await.map_err(status)?;
        let attached = self.volumes.attachment(name, &self.node).await.map_err(status)?;
        let not =
            |more: String| Err(status(VolumeError::NotAttached { name: name.into(), node: self.node.clone(), more }));
        // A delayed call may carry the context of an earlier attachment.
        let instance = context.get(INSTANCE);
        let generation = context.get(GENERATION);
        let same = instance.is_none_or(|given| *given == attached.instance)
            && generation.is_none_or(|given| *given == attached.generation.to_string());
        if !same {
            let of = |word: Option<&String>| word.cloned().unwrap_or_default();
            return not(format!(
                " as {} generation {} any more; it is attached as {} generation {}",
                of(instance),
                of(generation),
                attached.instance,
                attached.generation
            ));
        }
        if !attached.access.covers(wanted.access) {
            if self.mounts.find(name, at).await.is_ok() {
                let what = format!("volume {name:?} is mounted there as {}, not {}", attached.access, wanted.access);
                return Err(status(VolumeError::Occupied { point: at.into(), what }));
            }
            return not(format!(" as {}, but as {}", wanted.access, attached.access));
        }
        Ok((facts, attached))
    }

    async fn stage(self, request: NodeStageVolumeRequest) -> Result<NodeStageVolumeResponse, Status> {
        let name = params::required("volume_id", &request.volume_id)?;
        let staging = params::path("staging_target_path", &request.staging_target_path)?;
        let wanted = params::wanted(request.volume_capability.as_ref())?;
        let _lock = self.mounts.lock_volume(name).await.map_err(status)?;
        let (facts, attached) = self.granted(name, &request.publish_context, &wanted, staging).await?;
        self.take_credentials(name, staging, &request.secrets).await?;
        let staged = self.mount(&facts, &attached, staging, false, wanted.options).await;
        if staged.as_ref().is_err_and(|refused| !comes_back(refused)) {
            // After a final error the orchestrator may never unstage the volume, so drop the credentials now.
            self.drop_credentials(name, staging).await;
        }
        staged?;
        Ok(NodeStageVolumeResponse {})
    }

    /// Stores a secret's credentials for the lifetime of a mount, which uses them instead of the driver's.
    async fn take_credentials(&self, name: &str, at: &Path, secret: &HashMap<String, String>) -> Result<(), Status> {
        match Credentials::of(secret)? {
            Some(own) => self.kept.keep(at, &own)?,
            None => self.drop_credentials(name, at).await,
        }
        Ok(())
    }

    /// Removes a mount's credentials, unless the mount still exists and its next worker would need them.
    async fn drop_credentials(&self, name: &str, at: &Path) {
        if self.mounts.find(name, at).await.is_err() {
            self.kept.forget(at);
        }
    }

    async fn mount(
        &self,
        facts: &VolumeFacts,
        attached: &Attachment,
        at: &Path,
        read_only: bool,
        options: Vec<String>,
    ) -> Result<(), Status> {
        let how = MountHow { read_only, options, cluster_file: self.kept.cluster_file(at), gated: false };
        self.mounts.mount(facts, attached, at, &how).await.map_err(status)
    }

    /// Applies the class's root parameters and a pod's `fsGroup` to a published volume, unless the publication is
    /// read-only. Staging never does it: that call carries the group too, but does not say whether the pod may write.
    async fn set_owners(&self, name: &str, target: &Path, root: Root, group: Option<PodGroup>) -> Result<(), Status> {
        let has_work = root != Root::default() || group.is_some();
        if !has_work || self.mounts.find(name, target).await.map_err(status)?.is_read_only() {
            return Ok(());
        }
        let at = target.to_path_buf();
        let set = tokio::task::spawn_blocking(move || {
            root.apply(&at).map_err(|errno| format!("the root's owner and mode cannot be set: {errno}"))?;
            let Some(group) = group else { return Ok(()) };
            group::give(&at, group).map_err(|error| format!("files cannot be given to group {}: {error}", group.gid))
        });
        // A retryable code: the volume is mounted by now, and a caller that gave up would leave it mounted.
        set.await.unwrap_or_else(|error| Err(error.to_string())).map_err(Status::unavailable)
    }

    async fn unstage(self, request: NodeUnstageVolumeRequest) -> Result<NodeUnstageVolumeResponse, Status> {
        let name = params::required("volume_id", &request.volume_id)?;
        let staging = params::path("staging_target_path", &request.staging_target_path)?;
        let _lock = self.mounts.lock_volume(name).await.map_err(status)?;
        self.mounts.unmount(name, staging).await.map_err(status)?;
        self.kept.forget(staging);
        Ok(NodeUnstageVolumeResponse {})
    }

    async fn publish(self, request: NodePublishVolumeRequest) -> Result<NodePublishVolumeResponse, Status> {
        let name = params::required("volume_id", &request.volume_id)?;
        let target = params::path("target_path", &request.target_path)?;
        let wanted = params::wanted(request.volume_capability.as_ref())?;
        let ephemeral = params::ephemeral(&request.volume_context)?;
        let _lock = self.mounts.lock_volume(name).await.map_err(status)?;
        if let Some(inline) = ephemeral {
            // The marker comes first, before anything is created that would need cleaning up.
            let in_use = self.kept.begin_inline(name)?;
            let published = self.publish_ephemeral(&request, target, inline, wanted).await;
            let Err(refused) = published.and_then(|()| self.kept.publish_inline(name)) else {
                return Ok(NodePublishVolumeResponse {});
            };
            return Err(self.give_up_ephemeral(name, target, refused, in_use).await);
        }
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("staging_target_path is missing: stage the volume first"));
        }
        let staging = params::path("staging_target_path", &request.staging_target_path)?;
        let (facts, attached) = self.granted(name, &request.publish_context, &wanted, target).await?;
        self.mounts.find(name, staging).await.map_err(status)?;
        let is_single_place = attached.access.is_single_place();
        // Replaces a staged mount whose process was killed. Earlier binds keep pointing to the dead one.
        self.mount(&facts, &attached, staging, false, wanted.options).await?;
        let other = self.mounts.published_beside(name, staging, target).await.map_err(status)?;
        let shared = other.is_some() || !attached.access.is_single_node();
        if let Some(other) = other.filter(|_| is_single_place) {
            let by = format!("it is published on {}, and its access mode allows only one target", other.display());
            return Err(status(VolumeError::InUse { name: name.into(), by }));
        }
        self.mounts.bind(name, staging, target, request.readonly).await.map_err(status)?;
        let root = Root::parse(&self.volumes.managed(&facts).map_err(status)?.parameters).map_err(Status::internal)?;
        self.set_owners(name, target, root, wanted.group.map(|gid| PodGroup { gid, shared })).await?;
        Ok(NodePublishVolumeResponse {})
    }

    /// Creates, attaches and mounts an inline volume.
    async fn publish_ephemeral(
        &self,
        request: &NodePublishVolumeRequest,
        target: &Path,
        Inline { capacity, instance }: Inline,
        wanted: Wanted,
    ) -> Result<(), Status> {
        let id = &request.volume_id;
        let name = volume_name(id).map_err(status)?;
        // A volume that is older than the bound keeps its size.
        let is_bounded = self.inline_bytes_max.is_some() && !self.is_ephemeral_here(&name).await?;
        let capacity = params::bounded(capacity, self.inline_bytes_max.filter(|_| is_bounded))?;
        self.take_credentials(&name, target, &request.secrets).await?;
        let spec =
            VolumeSpec { name: id.clone(), capacity, ephemeral_on: Some(self.node.clone()), ..VolumeSpec::default() };
        let facts = self.volumes.create(&spec).await.map_err(status)?;
        let access = Access::SingleNodeWriter;
        let attached = self.volumes.attach_as(&name, &self.node, access, false, instance.as_deref()).await;
        self.mount(&facts, &attached.map_err(status)?, target, request.readonly, wanted.options).await?;
        let root = Root::parse(&request.volume_context).map_err(Status::invalid_argument)?;
        self.set_owners(&name, target, root, wanted.group.map(|gid| PodGroup { gid, shared: false })).await
    }

    async fn unpublish(self, request: NodeUnpublishVolumeRequest) -> Result<NodeUnpublishVolumeResponse, Status> {
        let id = params::required("volume_id", &request.volume_id)?;
        let target = params::path("target_path", &request.target_path)?;
        let _lock = self.mounts.lock_volume(id).await.map_err(status)?;
        // An inline volume is deleted now. Other volumes are unpublished without asking the cluster.
        if self.kept.is_inline(id) {
            self.take_back_ephemeral(id, target).await?;
        }
        self.mounts.unbind(id, target).await.map_err(status)?;
        // Also needed if an administrator has deleted the volume.
        self.kept.forget(target);
        Ok(NodeUnpublishVolumeResponse {})
    }

    /// Unmounts, detaches and deletes an inline volume, even one that was only partly published.
    async fn take_back_ephemeral(&self, id: &str, target: &Path) -> Result<(), Status> {
        let name = volume_name(id).map_err(status)?;
        if self.is_ephemeral_here(&name).await? {
            self.mounts.unmount(&name, target).await.map_err(status)?;
            self.volumes.detach(&name, None).await.map_err(status)?;
            self.volumes.delete(&name, &[]).await.map_err(status)?;
        }
        self.drop_credentials(&name, target).await;
        self.kept.end_inline(id);
        Ok(())
    }

    /// Handles the failed publication of an inline volume, and returns the error to report. After a final error the
    /// volume is deleted at once; after a retryable one the orchestrator's next call finds it.
    ///
    /// A volume that is `in_use` always stays, because Kubernetes also republishes the volumes of running pods.
    async fn give_up_ephemeral(&self, id: &str, target: &Path, refused: Status, in_use: bool) -> Status {
        if comes_back(&refused) {
            return refused;
        }
        if in_use {
            return Status::unavailable(format!("{}; the existing publication stays", refused.message()));
        }
        match self.take_back_ephemeral(id, target).await {
            Ok(()) => refused,
            Err(error) => {
                Status::unavailable(format!("{}; the cleanup failed too: {}", refused.message(), error.message()))
            }
        }
    }

    async fn is_ephemeral_here(&self, name: &str) -> Result<bool, Status> {
        match self.volumes.get(name).await {
            Ok(facts) => {
                let managed = self.volumes.managed(&facts).map_err(status)?;
                Ok(managed.ephemeral_on.as_ref() == Some(&self.node))
            }
            Err(VolumeError::NoVolume { .. } | VolumeError::Foreign { .. } | VolumeError::Unpublished { .. }) => {
                Ok(false)
            }
            Err(error) => Err(status(error)),
        }
    }

    async fn stats(self, request: NodeGetVolumeStatsRequest) -> Result<NodeGetVolumeStatsResponse, Status> {
        let name = params::required("volume_id", &request.volume_id)?;
        let at = Path::new(params::required("volume_path", &request.volume_path)?);
        // Does not ask the cluster, which may be the cause of the trouble.
        self.mounts.find(name, at).await.map_err(status_of_path)?;
        let (usage, trouble) = self.measure(at).await;
        let abnormal = trouble.is_some();
        let message = trouble.map_or_else(|| "mounted and responding".into(), |trouble| trouble.message);
        Ok(NodeGetVolumeStatsResponse { usage, volume_condition: Some(VolumeCondition { abnormal, message }) })
    }

    /// Unlike the statistics, this may be asked about a volume whose staging or publishing has failed.
    async fn health(self, request: NodeGetVolumeHealthRequest) -> Result<NodeGetVolumeHealthResponse, Status> {
        let name = params::required("volume_id", &request.volume_id)?;
        let answer = |trouble: Option<VolumeHealthEntry>| NodeGetVolumeHealthResponse {
            volume_health: Some(VolumeHealth { volume_id: name.into(), health_statuses: Vec::from_iter(trouble) }),
        };
        for at in [&request.volume_publish_path, &request.staging_target_path].map(Path::new) {
            if at.is_absolute() && self.mounts.find(name, at).await.is_ok() {
                return Ok(answer(self.measure(at).await.1));
            }
        }
        match self.volumes.get(name).await {
            Ok(_) => Ok(answer(None)),
            Err(error @ VolumeError::Unavailable { .. }) => {
                Ok(answer(Some(trouble(VolumeHealthErrorType::Inaccessible, "ClusterUnavailable", error))))
            }
            Err(error) => Err(status(error)),
        }
    }

    /// The usage of the mount at a path, and what keeps programs from using it.
    async fn measure(&self, at: &Path) -> (Vec<VolumeUsage>, Option<VolumeHealthEntry>) {
        match self.mounts.usage(at).await {
            Ok(found) => {
                let usage = vec![usage(found.bytes, Unit::Bytes), usage(found.inodes, Unit::Inodes)];
                let is_full = usage.iter().any(|usage| usage.available == 0);
                let full = || trouble(VolumeHealthErrorType::Degraded, "Full", "the volume or the pool is full");
                (usage, is_full.then(full))
            }
            Err(error) => (Vec::new(), Some(trouble(VolumeHealthErrorType::Inaccessible, "MountFailing", error))),
        }
    }

    async fn expand(self, request: NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse, Status> {
        let name = params::required("volume_id", &request.volume_id)?;
        let at = Path::new(params::required("volume_path", &request.volume_path)?);
        if let Some(capability) = &request.volume_capability {
            params::wanted(Some(capability))?;
        }
        let capacity = params::capacity(request.capacity_range.as_ref()).map_err(status)?;
        let facts = self.volumes.get(name).await.map_err(status)?;
        self.mounts.find(name, at).await.map_err(status_of_path)?;
        // The limit is stored in the cluster, and mounts pick it up by themselves.
        let has = facts.record.bytes_max;
        if !capacity.admits(has) {
            let has = has.map_or_else(|| "no limit".into(), |bytes| format!("{bytes} bytes"));
            let reason = format!("volume {name:?} has {has}; the controller expands it (ControllerExpandVolume)");
            return Err(Status::out_of_range(reason));
        }
        let bytes = has.unwrap_or(capacity.required);
        Ok(NodeExpandVolumeResponse { capacity_bytes: i64::try_from(bytes).unwrap_or(i64::MAX) })
    }
}

#[async_trait]
impl<C: Cluster> Node for NodeService<C> {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        finish(&self.metrics, "NodeStageVolume", self.clone().stage(request.into_inner())).await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        finish(&self.metrics, "NodeUnstageVolume", self.clone().unstage(request.into_inner())).await
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        finish(&self.metrics, "NodePublishVolume", self.clone().publish(request.into_inner())).await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        finish(&self.metrics, "NodeUnpublishVolume", self.clone().unpublish(request.into_inner())).await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        finish(&self.metrics, "NodeGetVolumeStats", self.clone().stats(request.into_inner())).await
    }

    async fn node_get_volume_health(
        &self,
        request: Request<NodeGetVolumeHealthRequest>,
    ) -> Result<Response<NodeGetVolumeHealthResponse>, Status> {
        finish(&self.metrics, "NodeGetVolumeHealth", self.clone().health(request.into_inner())).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        finish(&self.metrics, "NodeExpandVolume", self.clone().expand(request.into_inner())).await
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let kinds = [
            RpcType::StageUnstageVolume,
            RpcType::GetVolumeStats,
            RpcType::ExpandVolume,
            RpcType::VolumeCondition,
            RpcType::SingleNodeMultiWriter,
            RpcType::VolumeMountGroup,
            RpcType::GetVolumeHealth,
        ];
        let capability = |kind: RpcType| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })) };
        let capabilities = kinds.into_iter().map(capability).collect();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Result<Response<NodeGetInfoResponse>, Status> {
        // Never waits for the cluster: if this call failed, the kubelet would unregister the driver, and no pod on this
        // node could terminate. Until the node is registered in the cluster, `ControllerPublishVolume` answers
        // `NOT_FOUND` and the attacher retries.
        Ok(Response::new(NodeGetInfoResponse {
            node_id: self.node.clone(),
            max_volumes_per_node: 0,
            accessible_topology: Some(self.topology.clone()),
        }))
    }
}

#[cfg(test)]
mod tests;
