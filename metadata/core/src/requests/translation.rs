//! Translates the requests of all releases into those that the leaders see.
//!
//! Invariants:
//! * A translation depends on no state, and loses nothing that decides the command or the form of the reply.
//! * It is for the kind of shard that `Request::route` names.

use super::cluster::{
    AccessRequest, CatalogRequest, ClusterRequest, MovesRequest, ReplyForm, ServerRequest, ViewRequest,
};
use super::volumes::{InspectionRequest, SessionRequest, VolumesRequest};
use crate::command::SnapshotCommand;
use crate::lease_messages::volume_release;
use holdfast_wire::loss::LossRequest;
use holdfast_wire::metadata::Request;
use holdfast_wire::moves::MoveRequest;
use holdfast_wire::pools::Placement;
use holdfast_wire::snapshot::SnapshotRequest;

/// A request for one of the two kinds of leader.
#[derive(Debug)]
pub(crate) enum Translated {
    Cluster(ClusterRequest),
    Volumes(VolumesRequest),
}

/// Translates a request. This is a table, with one row for each request on the wire.
pub(crate) fn translate(request: Request) -> Translated {
    use Translated::{Cluster, Volumes};
    let access = |request| Cluster(ClusterRequest::Access(request));
    let catalog = |request| Cluster(ClusterRequest::Catalog(request));
    let views = |request| Cluster(ClusterRequest::Views(request));
    let servers = |request| Cluster(ClusterRequest::Servers(request));
    let in_session = |request| Volumes(VolumesRequest::Session(request));
    let inspect = |request| Volumes(VolumesRequest::Inspect(request));
    match request {
        // The operations that have several forms.
        Request::CreateVolume { name, limits, open, labels } => {
            catalog(CatalogRequest::Create { name, limits, open, labels, placement: Placement::default() })
        }
        Request::CreateReplicated { name, limits, open, labels, replicas } => {
            let placement = Placement::of_replicas(Some(replicas));
            catalog(CatalogRequest::Create { name, limits, open, labels, placement })
        }
        Request::CreateInPool { name, limits, open, labels, pool, replicas } => {
            let placement = Placement { pool: Some(pool), replicas };
            catalog(CatalogRequest::Create { name, limits, open, labels, placement })
        }
        Request::GetMap { have, wait } => Cluster(ClusterRequest::GetMap { have, wait, form: ReplyForm::Plain }),
        Request::GetMapV2 { have, wait } => Cluster(ClusterRequest::GetMap { have, wait, form: ReplyForm::Extended }),
        Request::Heartbeat(heartbeat) => {
            Cluster(ClusterRequest::Heartbeat { heartbeat, extensions: Default::default() })
        }
        Request::HeartbeatV2 { heartbeat, extensions } => Cluster(ClusterRequest::Heartbeat { heartbeat, extensions }),
        Request::Status => Cluster(ClusterRequest::Status(ReplyForm::Plain)),
        Request::StatusV2 => Cluster(ClusterRequest::Status(ReplyForm::Extended)),
        Request::Resume(resume) => in_session(SessionRequest::Resume { resume, footprint: None }),
        Request::ResumeV2(resume, footprint) => {
            in_session(SessionRequest::Resume { resume, footprint: Some(footprint) })
        }

        // The subjects that both kinds of shard serve.
        Request::Snapshot(request) => of_snapshots(*request),
        Request::Move(request) => of_moves(*request),
        Request::Loss(request) => of_losses(*request),

        // Shard 0.
        Request::OpenSession { volume, client, read_only, nonce } => {
            access(AccessRequest::OpenSession { volume, client, read_only, nonce })
        }
        Request::Browse(request) => access(AccessRequest::Browse(request)),
        Request::BindSession { session, credential } => access(AccessRequest::BindSession { session, credential }),
        Request::CreateCredential(new) => access(AccessRequest::CreateCredential(new)),
        Request::RevokeCredential { name } => access(AccessRequest::RevokeCredential { name }),
        Request::ListCredentials { after } => access(AccessRequest::ListCredentials { after }),
        Request::PublishVolume { volume, node, publication, if_label } => {
            access(AccessRequest::PublishVolume { volume, node, publication, if_label })
        }
        Request::SetOpenPolicy { name, open } => catalog(CatalogRequest::SetOpenPolicy { name, open }),
        Request::LabelVolume { volume, version, labels } => catalog(CatalogRequest::Label { volume, version, labels }),
        Request::LimitVolume { name, limits } => catalog(CatalogRequest::Limit { name, limits }),
        Request::DeleteVolume { name, seen } => catalog(CatalogRequest::Delete { name, seen }),
        Request::UndeleteVolume { volume, name } => catalog(CatalogRequest::Undelete { volume, name }),
        Request::PurgeVolume { volume } => catalog(CatalogRequest::Purge { volume }),
        Request::SetRetention { seconds } => catalog(CatalogRequest::SetRetention { seconds }),
        Request::DescribeVolume { name } => catalog(CatalogRequest::Describe { name }),
        Request::DescribeVolumes { after, limit } => catalog(CatalogRequest::DescribePage { after, limit }),
        Request::ListVolumes => catalog(CatalogRequest::List),
        Request::ListDeleted { after } => catalog(CatalogRequest::ListDeleted { after }),
        Request::Promote { group, epoch, member } => views(ViewRequest::Promote { group, epoch, member }),
        Request::Evict { group, epoch, member, reporter, silent } => {
            views(ViewRequest::Evict { group, epoch, member, reporter, silent })
        }
        Request::ReportGone { node, incarnations, reporter } => {
            views(ViewRequest::ReportGone { node, incarnations, reporter })
        }
        Request::ReportUnresponsive { member, reporter } => views(ViewRequest::ReportUnresponsive { member, reporter }),
        Request::LeaveViews { node } => views(ViewRequest::Leave { node }),
        Request::PlaceStorage { node, place } => views(ViewRequest::PlaceStorage { node, place }),
        Request::AddServer { server, address, replaces } => servers(ServerRequest::Add { server, address, replaces }),
        Request::AddToShard(new) => servers(ServerRequest::AddToShard(new)),
        Request::RemoveServer { server } => servers(ServerRequest::Remove { server }),
        Request::AbandonShard { server } => servers(ServerRequest::AbandonShard { server }),
        Request::ServerArrived { server, place } => servers(ServerRequest::Arrived { server, place }),
        Request::LeadVolumes { term } => servers(ServerRequest::Leads { term }),
        Request::Schedule(request) => Cluster(ClusterRequest::Schedules(request)),
        Request::Hosts(request) => Cluster(ClusterRequest::Hosts(request)),
        Request::FenceSession { session } => Cluster(ClusterRequest::FenceSession { session }),
        Request::RaiseLevel { to } => Cluster(ClusterRequest::RaiseLevel { to }),
        Request::RecoverGroups { risk } => Cluster(ClusterRequest::RecoverGroups { risk }),

        // A shard of volumes.
        Request::Attach { volume, client, read_only } => {
            in_session(SessionRequest::Attach { volume, client, read_only })
        }
        Request::EndPredecessor(predecessor) => in_session(SessionRequest::EndPredecessor(predecessor)),
        Request::Renew { seen, wait, recalled, unused } => {
            in_session(SessionRequest::Renew { seen, wait, recalled, unused })
        }
        Request::Query(query) => in_session(SessionRequest::Query(query)),
        Request::Mutate(mutation) => in_session(SessionRequest::Mutate(mutation)),
        Request::ReportUses(report) => in_session(SessionRequest::ReportUses(report)),
        Request::Detach => in_session(SessionRequest::Detach),
        Request::ReleaseVolume { event, open } => {
            in_session(SessionRequest::ReleaseVolume(volume_release(event, &open)))
        }
        Request::InspectInodes { inodes } => inspect(InspectionRequest::Inodes { inodes }),
        Request::InspectVersions { inodes } => inspect(InspectionRequest::Versions { inodes }),
        Request::ListHolders { volume, path } => inspect(InspectionRequest::Holders { volume, path }),
        Request::ListLocks { volume, after, limit } => inspect(InspectionRequest::Locks { volume, after, limit }),
        Request::ListResumable => inspect(InspectionRequest::Resumable),
        Request::AwaitRevocation { name } => inspect(InspectionRequest::AwaitRevocation { name }),
        Request::EndSession { session } => Volumes(VolumesRequest::EndSession { session }),
        Request::RaiseGeneration { volume, instance, generation } => {
            Volumes(VolumesRequest::RaiseGeneration { volume, instance, generation })
        }
    }
}

fn of_snapshots(request: SnapshotRequest) -> Translated {
    let change = |command| Translated::Cluster(ClusterRequest::ChangeSnapshots(command));
    match request {
        SnapshotRequest::Create(new) => Translated::Volumes(VolumesRequest::CreateSnapshots(new.into())),
        SnapshotRequest::CreateGroup(new) => Translated::Volumes(VolumesRequest::CreateSnapshots(new.labelled())),
        SnapshotRequest::CheckGroup(new) => Translated::Cluster(ClusterRequest::CheckSnapshotGroup(new)),
        SnapshotRequest::SealGroup(seals) => change(SnapshotCommand::SealGroup(seals)),
        SnapshotRequest::Measure { family, age_ms_max } => {
            Translated::Volumes(VolumesRequest::MeasureFamily { family, age_ms_max })
        }
        SnapshotRequest::List { volume, name, after } => {
            Translated::Cluster(ClusterRequest::ListSnapshots { volume, name, after })
        }
        SnapshotRequest::Seal(seal) => change(SnapshotCommand::Seal(seal)),
        SnapshotRequest::Delete { snapshot } => change(SnapshotCommand::Delete { snapshot }),
        SnapshotRequest::Clone { snapshot, name, limits, open, labels, nonce } => {
            change(SnapshotCommand::Clone { snapshot, name, limits, open, labels, nonce })
        }
        SnapshotRequest::Rollback { snapshot, labels_version, nonce } => {
            change(SnapshotCommand::Rollback { snapshot, labels_version, nonce })
        }
    }
}

fn of_moves(request: MoveRequest) -> Translated {
    let moves = |request| Translated::Cluster(ClusterRequest::Moves(request));
    match request {
        MoveRequest::List => moves(MovesRequest::List),
        MoveRequest::Begin { volume, labels_version, destination, nonce } => {
            moves(MovesRequest::Begin { volume, labels_version, destination, nonce })
        }
        MoveRequest::Change { volume, change } => moves(MovesRequest::Change { volume, change }),
        MoveRequest::Generations { volume } => {
            Translated::Volumes(VolumesRequest::Inspect(InspectionRequest::Generations { volume }))
        }
    }
}

fn of_losses(request: LossRequest) -> Translated {
    match request {
        LossRequest::Marked { term, groups } => Translated::Cluster(ClusterRequest::LossesMarked { term, groups }),
        LossRequest::AcceptZeros { volume, cleared, forked } => {
            Translated::Volumes(VolumesRequest::AcceptZeros { volume, cleared, forked })
        }
    }
}
