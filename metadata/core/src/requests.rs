//! Request routing and authorization.

use crate::api::Caller;
use holdfast_types::ShardId;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::check_new_volume_name;

/// Checks a request before any shard sees it. These rules may tighten, unlike those of `apply`, which replays old logs.
pub(crate) fn check_request(shard: ShardId, request: &Request) -> Result<(), String> {
    match request {
        _ if shard != shard_of(request) => Err(format!("{shard} does not serve this kind of request")),
        Request::CreateVolume { name, .. } => check_new_volume_name(name),
        _ => Ok(()),
    }
}

/// The shard that answers a request.
pub(crate) fn shard_of(request: &Request) -> ShardId {
    match request {
        Request::OpenSession { .. }
        | Request::FenceSession { .. }
        | Request::GetMap { .. }
        | Request::Heartbeat(_)
        | Request::Promote { .. }
        | Request::Evict { .. }
        | Request::ReportGone { .. }
        | Request::LeaveViews { .. }
        | Request::LeadVolumes { .. }
        | Request::ServerArrived { .. }
        | Request::AddServer { .. }
        | Request::RemoveServer { .. }
        | Request::PlaceStorage { .. }
        | Request::CreateVolume { .. }
        | Request::LabelVolume { .. }
        | Request::SetOpenPolicy { .. }
        | Request::DescribeVolume { .. }
        | Request::DescribeVolumes { .. }
        | Request::LimitVolume { .. }
        | Request::DeleteVolume { .. }
        | Request::ListDeleted { .. }
        | Request::UndeleteVolume { .. }
        | Request::PurgeVolume { .. }
        | Request::SetRetention { .. }
        | Request::ListVolumes
        | Request::Status
        | Request::HeartbeatV2 { .. }
        | Request::StatusV2
        | Request::RecoverGroups { .. }
        | Request::RaiseLevel { .. } => ShardId::CLUSTER,
        Request::Attach { .. }
        | Request::Resume(_)
        | Request::ReportUses(_)
        | Request::ListResumable
        | Request::EndSession { .. }
        | Request::RaiseGeneration { .. }
        | Request::Detach
        | Request::Renew { .. }
        | Request::StoppedCaching { .. }
        | Request::Query(_)
        | Request::Mutate(_)
        | Request::InspectInodes { .. }
        | Request::ListHolders { .. }
        | Request::ListLocks { .. } => ShardId::VOLUMES,
    }
}

/// Whether a caller's certificate permits a request. Per-volume access and the right to create volumes are not checked:
/// they need credentials.
pub(crate) fn is_allowed(from: Caller, request: &Request) -> bool {
    match request {
        Request::GetMap { .. } | Request::Status | Request::StatusV2 | Request::ListVolumes => true,
        Request::Heartbeat(heartbeat) | Request::HeartbeatV2 { heartbeat, .. } => {
            from == Caller::Storage(heartbeat.node)
        }
        Request::Promote { .. } => matches!(from, Caller::Storage(_)),
        Request::Evict { reporter, .. } => from == Caller::Storage(reporter.node),
        Request::ReportGone { reporter, .. } => from == Caller::Storage(*reporter),
        Request::LeaveViews { node } => from == Caller::Storage(*node) || from == Caller::Admin,
        Request::FenceSession { .. } => matches!(from, Caller::Server(_) | Caller::Admin),
        Request::InspectInodes { .. }
        | Request::ListHolders { .. }
        | Request::ListLocks { .. }
        | Request::EndSession { .. }
        | Request::RaiseGeneration { .. }
        | Request::AddServer { .. }
        | Request::RemoveServer { .. }
        | Request::PlaceStorage { .. }
        | Request::RecoverGroups { .. }
        | Request::LabelVolume { .. }
        | Request::SetOpenPolicy { .. }
        | Request::DescribeVolume { .. }
        | Request::DescribeVolumes { .. }
        | Request::RaiseLevel { .. }
        | Request::ListResumable
        | Request::ListDeleted { .. }
        | Request::UndeleteVolume { .. }
        | Request::PurgeVolume { .. }
        | Request::SetRetention { .. }
        | Request::LimitVolume { .. } => from == Caller::Admin,
        Request::LeadVolumes { .. } | Request::ServerArrived { .. } => matches!(from, Caller::Server(_)),
        Request::CreateVolume { .. } | Request::DeleteVolume { .. } => matches!(from, Caller::Client | Caller::Admin),
        Request::OpenSession { .. }
        | Request::Attach { .. }
        | Request::Resume(_)
        | Request::ReportUses(_)
        | Request::Detach
        | Request::Renew { .. }
        | Request::StoppedCaching { .. }
        | Request::Query(_)
        | Request::Mutate(_) => matches!(from, Caller::Client | Caller::Admin),
    }
}
