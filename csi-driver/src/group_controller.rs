//! The CSI group controller service: snapshots of several volumes at one instant.

use crate::metrics::Metrics;
use crate::params;
use crate::proto::group_controller_server::GroupController;
use crate::proto::group_controller_service_capability::{Rpc, Type, rpc};
use crate::proto::{
    CreateVolumeGroupSnapshotRequest, CreateVolumeGroupSnapshotResponse, DeleteVolumeGroupSnapshotRequest,
    DeleteVolumeGroupSnapshotResponse, GetVolumeGroupSnapshotRequest, GetVolumeGroupSnapshotResponse,
    GroupControllerGetCapabilitiesRequest, GroupControllerGetCapabilitiesResponse, GroupControllerServiceCapability,
    Snapshot, VolumeGroupSnapshot,
};
use crate::snapshots::snapshot;
use crate::status::{finish, status};
use holdfast_volume::{Cluster, SnapshotGroup, SnapshotGroups, VolumeError, Volumes};
use tonic::{Request, Response, Status, async_trait};

/// The service.
pub(crate) struct GroupControllerService<C> {
    pub(crate) volumes: Volumes<C>,
    pub(crate) metrics: Metrics,
}

/// A group that has lost a member is not ready to use.
fn group_snapshot(group: &SnapshotGroup) -> VolumeGroupSnapshot {
    let snapshots: Vec<Snapshot> = group.members.iter().map(snapshot).collect();
    VolumeGroupSnapshot {
        group_snapshot_id: group.id.clone(),
        creation_time: snapshots.first().and_then(|first| first.creation_time),
        ready_to_use: group.is_complete(),
        snapshots,
    }
}

#[async_trait]
impl<C: Cluster> GroupController for GroupControllerService<C> {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<GroupControllerGetCapabilitiesResponse>, Status> {
        let kind = Type::Rpc(Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() });
        let capabilities = vec![GroupControllerServiceCapability { r#type: Some(kind) }];
        Ok(Response::new(GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<CreateVolumeGroupSnapshotResponse>, Status> {
        let (volumes, request) = (self.volumes.clone(), request.into_inner());
        finish(&self.metrics, "CreateVolumeGroupSnapshot", async move {
            let name = params::name(&request.name)?;
            for volume in &request.source_volume_ids {
                params::required("each of source_volume_ids", volume)?;
            }
            params::snapshot_parameters(&request.parameters)?;
            let group = SnapshotGroups::of(&volumes).take(&request.source_volume_ids, name).await.map_err(status)?;
            Ok(CreateVolumeGroupSnapshotResponse { group_snapshot: Some(group_snapshot(&group)) })
        })
        .await
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<DeleteVolumeGroupSnapshotResponse>, Status> {
        let (volumes, request) = (self.volumes.clone(), request.into_inner());
        finish(&self.metrics, "DeleteVolumeGroupSnapshot", async move {
            let id = params::required("group_snapshot_id", &request.group_snapshot_id)?;
            SnapshotGroups::of(&volumes).delete(id, &request.snapshot_ids).await.map_err(status)?;
            Ok(DeleteVolumeGroupSnapshotResponse {})
        })
        .await
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<GetVolumeGroupSnapshotResponse>, Status> {
        let (volumes, request) = (self.volumes.clone(), request.into_inner());
        finish(&self.metrics, "GetVolumeGroupSnapshot", async move {
            let id = params::required("group_snapshot_id", &request.group_snapshot_id)?;
            let found = SnapshotGroups::of(&volumes).find(id, &request.snapshot_ids).await.map_err(status)?;
            let group = found.ok_or_else(|| status(VolumeError::NoSnapshot { name: id.into() }))?;
            Ok(GetVolumeGroupSnapshotResponse { group_snapshot: Some(group_snapshot(&group)) })
        })
        .await
    }
}
