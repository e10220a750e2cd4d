//! The roles that may send each type of request. Every match is exhaustive, so a new type needs its rule to compile.
//!
//! A role is necessary, not sufficient: the server then checks the volume, session or node that the request names.
//! Chunk requests have no entry, because they belong to a session and to the credential that opened it.

pub use crate::access::roles::{Roles, denial, is_denial};
use crate::admin::AdminRequest;
use crate::authority::AuthorityRequest;
use crate::credential::Role;
use crate::encryption::DiskKeyRequest;
use crate::hosts::HostRequest;
use crate::loss::LossRequest;
use crate::metadata::Request;
use crate::moves::MoveRequest;
use crate::scheduler::ScheduleRequest;
use crate::snapshot::SnapshotRequest;

/// The refusal of a caller that lacks a role. `action` is a command, or the type of a request.
pub fn lacks_role(action: &str, needed: Roles) -> String {
    denial(format_args!("{action} needs the role {needed}"))
}

impl Request {
    /// The roles that may send it.
    pub fn roles(&self) -> Roles {
        match self {
            Self::Hosts(HostRequest::RecordKey(_)) => Roles::METADATA,
            Self::GetMap { .. } => Roles::ALL,
            Self::Snapshot(request) => match **request {
                SnapshotRequest::List { .. } | SnapshotRequest::Measure { .. } => Roles::INSPECT,
                SnapshotRequest::Create(_) | SnapshotRequest::Delete { .. } | SnapshotRequest::Clone { .. } => {
                    Roles::PROVISION
                }
                SnapshotRequest::Rollback { .. } => Roles::ADMINISTER,
                SnapshotRequest::CheckGroup(_) | SnapshotRequest::CreateGroup(_) => Roles::PROVISION,
                SnapshotRequest::Seal(_) | SnapshotRequest::SealGroup(_) => Roles::METADATA,
            },
            Self::Schedule(request) => match **request {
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
            },
            Self::Loss(request) => match **request {
                LossRequest::Marked { .. } => Roles::METADATA,
                LossRequest::AcceptZeros { .. } => Roles::ADMINISTER,
            },
            Self::Move(request) => match **request {
                MoveRequest::List => Roles::INSPECT,
                MoveRequest::Begin { .. } | MoveRequest::Change { .. } | MoveRequest::Generations { .. } => {
                    Roles::ADMINISTER
                }
            },
            Self::Status | Self::StatusV2 | Self::ListVolumes => Roles::INSPECT.and(&[Role::Node]),
            Self::DescribeVolume { .. } | Self::DescribeVolumes { .. } => Roles::MANAGE.and(&[Role::Observer]),
            Self::ListHolders { .. } | Self::ListLocks { .. } | Self::ListResumable => Roles::OBSERVE,
            Self::ListDeleted { .. } => Roles::INSPECT,
            Self::ListCredentials { .. } => Roles::OBSERVE.and(&[Role::Provisioner]),
            Self::OpenSession { .. }
            | Self::Attach { .. }
            | Self::Resume(_)
            | Self::ResumeV2(..)
            | Self::EndPredecessor(_)
            | Self::Browse(_)
            | Self::ReportUses(_)
            | Self::Detach
            | Self::Renew { .. }
            | Self::ReleaseVolume { .. }
            | Self::Query(_)
            | Self::Mutate(_) => Roles::MOUNT,
            Self::CreateVolume { .. } => Roles::CREATE,
            Self::CreateReplicated { .. } | Self::CreateInPool { .. } => Roles::PROVISION,
            Self::LabelVolume { .. } | Self::DeleteVolume { .. } | Self::RaiseGeneration { .. } => Roles::MANAGE,
            Self::LimitVolume { .. }
            | Self::SetOpenPolicy { .. }
            | Self::CreateCredential(_)
            | Self::RevokeCredential { .. }
            | Self::AwaitRevocation { .. }
            | Self::PublishVolume { .. } => Roles::PROVISION,
            Self::AddServer { .. }
            | Self::AddToShard(_)
            | Self::RemoveServer { .. }
            | Self::PlaceStorage { .. }
            | Self::RecoverGroups { .. }
            | Self::AbandonShard { .. }
            | Self::Hosts(_)
            | Self::RaiseLevel { .. }
            | Self::UndeleteVolume { .. }
            | Self::PurgeVolume { .. }
            | Self::SetRetention { .. }
            | Self::EndSession { .. }
            | Self::InspectInodes { .. }
            | Self::InspectVersions { .. } => Roles::ADMINISTER,
            Self::FenceSession { .. } => Roles::ADMINISTER.and(&[Role::Metadata]),
            Self::LeaveViews { .. } => Roles::ADMINISTER.and(&[Role::Storage]),
            Self::LeadVolumes { .. } | Self::ServerArrived { .. } | Self::BindSession { .. } => Roles::METADATA,
            Self::Heartbeat(_)
            | Self::HeartbeatV2 { .. }
            | Self::GetMapV2 { .. }
            | Self::Promote { .. }
            | Self::Evict { .. }
            | Self::ReportGone { .. }
            | Self::ReportUnresponsive { .. } => Roles::STORAGE,
        }
    }
}

impl AdminRequest {
    /// The roles that may send it, to a metadata server or a storage node.
    pub fn roles(&self) -> Roles {
        match self {
            Self::ServerStatus
            | Self::UpgradeStatus
            | Self::Admission
            | Self::Findings
            | Self::Usage { .. }
            | Self::Launches(_) => Roles::INSPECT,
            Self::Events { .. }
            | Self::Traffic
            | Self::ScrubStatus
            | Self::ListDamage
            | Self::ListGivenUp { .. }
            | Self::ListKept => Roles::OBSERVE,
            Self::CheckBegin
            | Self::CheckPoll { .. }
            | Self::ListChunks { .. }
            | Self::ListFiles { .. }
            | Self::FindPaths { .. }
            | Self::ScrubNow
            | Self::BackupBegin { .. }
            | Self::BackupJoin { .. }
            | Self::BackupRows { .. }
            | Self::BackupEnd { .. }
            | Self::HeldMap
            | Self::HeldFamilies
            | Self::MetadataCopies(_)
            | Self::HeldRevocations
            | Self::ListVersions { .. }
            | Self::ListNumberedChunks { .. }
            | Self::DropKept
            | Self::ListIntact { .. }
            | Self::ReadBlocks { .. }
            | Self::Proceed { .. } => Roles::ADMINISTER,
            Self::ReportMount(_) => Roles::MOUNT,
            Self::ReportPaths(_) => Roles::MOUNT.and(&[Role::Storage]),
            Self::ReportDisks(_) | Self::ReportAudit(_) => Roles::STORAGE,
            Self::ReportLaunches(_) => Roles::STORAGE.and(&[Role::Metadata]),
            Self::DiskKeys(DiskKeyRequest::Report(_)) => Roles::STORAGE.and(&[Role::Metadata]),
            Self::DiskKeys(DiskKeyRequest::List) => Roles::INSPECT,
            Self::DiskKeys(DiskKeyRequest::Keys(_) | DiskKeyRequest::Unseal(_)) => Roles::ADMINISTER,
            Self::Authorize { roles, .. } => *roles,
            Self::Authority(request) => match request {
                AuthorityRequest::Poll(_) | AuthorityRequest::Renew(_) => Roles::ALL,
                AuthorityRequest::Exchange(..) => Roles::METADATA,
                AuthorityRequest::Survey | AuthorityRequest::Departure { .. } => Roles::OBSERVE,
                AuthorityRequest::Issue { .. } => Roles::PROVISION,
                AuthorityRequest::Import(_) | AuthorityRequest::Change { .. } | AuthorityRequest::Invite { .. } => {
                    Roles::ADMINISTER
                }
                // The bearer of a token has no role, and may send only this.
                AuthorityRequest::Join(_) => Roles::of(&[]),
            },
        }
    }

    /// What a refusal calls it.
    pub fn action(&self) -> &str {
        match self {
            Self::Authorize { command, .. } => command,
            Self::Authority(request) => <&'static str>::from(request),
            _ => <&'static str>::from(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_is_recognized() {
        assert!(is_denial(&denial("why")));
        assert!(!is_denial("no such volume"));
    }

    #[test]
    fn a_refusal_names_the_roles_that_can_be_issued() {
        assert_eq!(lacks_role("fsck", Roles::ADMINISTER), "permission denied: fsck needs the role administrator");
        assert_eq!(Roles::INSPECT.to_string(), "administrator, observer or provisioner");
        assert!(Roles::INSPECT.has(Role::Client) && !Roles::INSPECT.has(Role::Mount));
    }
}
