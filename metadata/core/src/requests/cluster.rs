//! The requests that shard 0's leader sees, by subject. Each operation appears once, whichever form it has on the wire.
//!
//! [`holdfast_wire::metadata::Request`] documents the operations and their fields.

use crate::command::SnapshotCommand;
use holdfast_types::{
    DiskId, Epoch, GroupId, Incarnation, MapVersion, MemberId, NodeId, ServerId, SessionId, Term, VolumeId,
};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::browsing::BrowseRequest;
use holdfast_wire::credential::{CredentialId, NewCredential, Publication};
use holdfast_wire::evidence::Risk;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::hosts::HostRequest;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{ClientRecord, Heartbeat};
use holdfast_wire::moves::{Destination, MoveChange};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::pools::Placement;
use holdfast_wire::scheduler::ScheduleRequest;
use holdfast_wire::shards::NewServer;
use holdfast_wire::volume::{Labels, Limits};

/// A request to shard 0.
#[derive(Debug)]
pub(crate) enum ClusterRequest {
    Access(AccessRequest),
    Catalog(CatalogRequest),
    Views(ViewRequest),
    Servers(ServerRequest),
    Moves(MovesRequest),
    Schedules(Box<ScheduleRequest>),
    Hosts(HostRequest),
    ListSnapshots {
        volume: Option<String>,
        name: Option<String>,
        after: VolumeId,
    },
    CheckSnapshotGroup(holdfast_wire::snapshot::NewGroup),
    ChangeSnapshots(SnapshotCommand),
    FenceSession {
        session: SessionId,
    },
    GetMap {
        have: MapVersion,
        wait: bool,
        form: ReplyForm,
    },
    Heartbeat {
        heartbeat: Heartbeat,
        extensions: Extensions,
    },
    Status(ReplyForm),
    RaiseLevel {
        to: Level,
    },
    RecoverGroups {
        risk: Risk,
    },
    /// The leader of a shard of volumes has marked the given-up data of these groups.
    LossesMarked {
        term: Term,
        groups: Vec<(GroupId, Epoch)>,
    },
}

/// Which of an operation's two replies the caller has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyForm {
    /// That of protocol level 1.
    Plain,
    /// The one whose name ends in `V2`.
    Extended,
}

/// A request about sessions and credentials.
#[derive(Debug)]
pub(crate) enum AccessRequest {
    OpenSession {
        volume: String,
        client: ClientRecord,
        read_only: bool,
        nonce: u128,
    },
    Browse(BrowseRequest),
    BindSession {
        session: SessionId,
        credential: CredentialId,
    },
    CreateCredential(NewCredential),
    RevokeCredential {
        name: String,
    },
    ListCredentials {
        after: CredentialId,
    },
    PublishVolume {
        volume: VolumeId,
        node: String,
        publication: Option<Publication>,
        if_label: Option<(String, String)>,
    },
}

/// A request about the list of volumes, including the deleted ones.
#[derive(Debug)]
pub(crate) enum CatalogRequest {
    Create { name: String, limits: Limits, open: OpenPolicy, labels: Labels, placement: Placement },
    SetOpenPolicy { name: String, open: OpenPolicy },
    Label { volume: VolumeId, version: u64, labels: Labels },
    Limit { name: String, limits: Limits },
    Delete { name: String, seen: Option<(VolumeId, u64)> },
    Undelete { volume: VolumeId, name: String },
    Purge { volume: VolumeId },
    SetRetention { seconds: u64 },
    Describe { name: String },
    DescribePage { after: String, limit: u32 },
    List,
    ListDeleted { after: VolumeId },
}

/// A request about storage nodes and the views that they are in.
#[derive(Debug)]
pub(crate) enum ViewRequest {
    Promote { group: GroupId, epoch: Epoch, member: MemberId },
    Evict { group: GroupId, epoch: Epoch, member: MemberId, reporter: MemberId, silent: Vec<MemberId> },
    ReportGone { node: NodeId, incarnations: Vec<(DiskId, Incarnation)>, reporter: NodeId },
    ReportUnresponsive { member: MemberId, reporter: NodeId },
    Leave { node: NodeId },
    PlaceStorage { node: NodeId, place: StoragePlace },
}

/// A request about metadata servers and their shards.
#[derive(Debug)]
pub(crate) enum ServerRequest {
    Add { server: ServerId, address: String, replaces: Option<ServerId> },
    AddToShard(Box<NewServer>),
    Remove { server: ServerId },
    AbandonShard { server: ServerId },
    Arrived { server: ServerId, place: ServerPlace },
    Leads { term: Term },
}

/// A request about moving volumes.
#[derive(Debug)]
pub(crate) enum MovesRequest {
    List,
    Begin { volume: VolumeId, labels_version: u64, destination: Destination, nonce: u128 },
    Change { volume: VolumeId, change: MoveChange },
}
