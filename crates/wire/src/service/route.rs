//! The table of requests: the shard that answers each, and the roles that may send it. Every match is exhaustive, so a
//! new request needs its row to compile. [`crate::reply`] has the types of the replies.

use crate::credential::Role;
use crate::hosts::HostRequest;
use crate::loss::LossRequest;
use crate::metadata::Request;
use crate::moves::MoveRequest;
use crate::permission::Roles;
use crate::scheduler::ScheduleRequest;
use crate::snapshot::SnapshotRequest;
use holdfast_types::{ShardId, VolumeId};

/// Where a request goes, and who may send it.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// `None` if each shard of volumes answers the request for its own sessions and inodes.
    pub shard: Option<ShardId>,
    /// A role is necessary, not sufficient: the server then checks the volume, session or node that the request names.
    pub roles: Roles,
}

fn to_cluster(roles: Roles) -> Route {
    Route { shard: Some(ShardId::CLUSTER), roles }
}

fn to_volume(volume: VolumeId, roles: Roles) -> Route {
    Route { shard: Some(volume.shard()), roles }
}

fn to_any_volumes(roles: Roles) -> Route {
    Route { shard: None, roles }
}

impl Request {
    pub fn route(&self) -> Route {
        match self {
            // Mounts.
            Self::GetMap { .. } => to_cluster(Roles::ALL),
            Self::OpenSession { .. } | Self::Browse(_) => to_cluster(Roles::MOUNT),
            Self::Attach { volume, .. } => to_volume(volume.id, Roles::MOUNT),
            Self::Resume(resume) | Self::ResumeV2(resume, _) => to_volume(resume.volume.id, Roles::MOUNT),
            Self::EndPredecessor(_)
            | Self::ReportUses(_)
            | Self::Detach
            | Self::Renew { .. }
            | Self::ReleaseVolume { .. }
            | Self::Query(_)
            | Self::Mutate(_) => to_any_volumes(Roles::MOUNT),

            // Storage nodes and metadata servers.
            Self::Heartbeat(_)
            | Self::HeartbeatV2 { .. }
            | Self::GetMapV2 { .. }
            | Self::Promote { .. }
            | Self::Evict { .. }
            | Self::ReportGone { .. }
            | Self::ReportUnresponsive { .. } => to_cluster(Roles::STORAGE),
            Self::LeaveViews { .. } => to_cluster(Roles::ADMINISTER.and(&[Role::Storage])),
            Self::LeadVolumes { .. }
            | Self::ServerArrived { .. }
            | Self::BindSession { .. }
            | Self::Hosts(HostRequest::RecordKey(_)) => to_cluster(Roles::METADATA),

            // Volumes.
            Self::ListVolumes => to_cluster(Roles::INSPECT.and(&[Role::Node])),
            Self::DescribeVolume { .. } | Self::DescribeVolumes { .. } => {
                to_cluster(Roles::MANAGE.and(&[Role::Observer]))
            }
            Self::CreateVolume { .. } => to_cluster(Roles::CREATE),
            Self::LabelVolume { .. } | Self::DeleteVolume { .. } => to_cluster(Roles::MANAGE),
            Self::CreateReplicated { .. }
            | Self::CreateInPool { .. }
            | Self::LimitVolume { .. }
            | Self::SetOpenPolicy { .. }
            | Self::PublishVolume { .. } => to_cluster(Roles::PROVISION),
            Self::ListDeleted { .. } => to_cluster(Roles::INSPECT),
            Self::UndeleteVolume { .. } | Self::PurgeVolume { .. } | Self::SetRetention { .. } => {
                to_cluster(Roles::ADMINISTER)
            }
            Self::InspectInodes { inodes } | Self::InspectVersions { inodes } => {
                Route { shard: inodes.first().map(|(volume, _)| volume.shard()), roles: Roles::ADMINISTER }
            }

            // Sessions and credentials.
            Self::ListHolders { volume, .. } | Self::ListLocks { volume, .. } => to_volume(*volume, Roles::OBSERVE),
            Self::ListResumable => to_any_volumes(Roles::OBSERVE),
            Self::FenceSession { .. } => to_cluster(Roles::ADMINISTER.and(&[Role::Metadata])),
            Self::EndSession { .. } => to_any_volumes(Roles::ADMINISTER),
            Self::RaiseGeneration { volume, .. } => to_volume(*volume, Roles::MANAGE),
            Self::ListCredentials { .. } => to_cluster(Roles::OBSERVE.and(&[Role::Provisioner])),
            Self::CreateCredential(_) | Self::RevokeCredential { .. } => to_cluster(Roles::PROVISION),
            Self::AwaitRevocation { .. } => to_any_volumes(Roles::PROVISION),

            // The cluster.
            Self::Status | Self::StatusV2 => to_cluster(Roles::INSPECT.and(&[Role::Node])),
            Self::AddServer { .. }
            | Self::AddToShard(_)
            | Self::RemoveServer { .. }
            | Self::AbandonShard { .. }
            | Self::PlaceStorage { .. }
            | Self::RecoverGroups { .. }
            | Self::Hosts(_)
            | Self::RaiseLevel { .. } => to_cluster(Roles::ADMINISTER),

            Self::Snapshot(request) => of_snapshots(request),
            Self::Schedule(request) => of_schedules(request),
            Self::Move(request) => match **request {
                MoveRequest::List => to_cluster(Roles::INSPECT),
                MoveRequest::Begin { .. } | MoveRequest::Change { .. } => to_cluster(Roles::ADMINISTER),
                MoveRequest::Generations { volume } => to_volume(volume, Roles::ADMINISTER),
            },
            Self::Loss(request) => match **request {
                LossRequest::Marked { .. } => to_cluster(Roles::METADATA),
                LossRequest::AcceptZeros { volume, .. } => to_volume(volume, Roles::ADMINISTER),
            },
        }
    }
}

fn of_snapshots(request: &SnapshotRequest) -> Route {
    match request {
        SnapshotRequest::List { .. } => to_cluster(Roles::INSPECT),
        SnapshotRequest::Measure { family, .. } => to_volume(*family, Roles::INSPECT),
        SnapshotRequest::Create(new) => to_volume(new.volume, Roles::PROVISION),
        SnapshotRequest::CreateGroup(new) => Route { shard: Some(new.shard()), roles: Roles::PROVISION },
        SnapshotRequest::CheckGroup(_) | SnapshotRequest::Delete { .. } | SnapshotRequest::Clone { .. } => {
            to_cluster(Roles::PROVISION)
        }
        SnapshotRequest::Rollback { .. } => to_cluster(Roles::ADMINISTER),
        SnapshotRequest::Seal(_) | SnapshotRequest::SealGroup(_) => to_cluster(Roles::METADATA),
    }
}

fn of_schedules(request: &ScheduleRequest) -> Route {
    to_cluster(match request {
        ScheduleRequest::List { .. } | ScheduleRequest::TargetTasks | ScheduleRequest::Standbys { .. } => {
            Roles::INSPECT
        }
        ScheduleRequest::Targets
        | ScheduleRequest::Repositories
        | ScheduleRequest::TargetStates
        | ScheduleRequest::Place(_) => Roles::OBSERVE.and(&[Role::Provisioner]),
        ScheduleRequest::SetTarget { .. }
        | ScheduleRequest::DefineTarget { .. }
        | ScheduleRequest::UseRepository(_)
        | ScheduleRequest::SetRepository { .. }
        | ScheduleRequest::SetTargetTask { .. }
        | ScheduleRequest::ChangeStandby { .. }
        | ScheduleRequest::Jobs
        | ScheduleRequest::Finish { .. }
        | ScheduleRequest::Purged
        | ScheduleRequest::Forget { .. } => Roles::ADMINISTER,
    })
}
