//! Requests to the metadata service and their answers. Every request names its shard.
//!
//! | shard | requests |
//! | --- | --- |
//! | 0, the cluster | session ids, fences, nodes, views, the map, volumes |
//! | 1, the volumes | attaching, renewals, events, names and attributes |
//!
//! A client sends a request to the presumed leader. Any other server answers [`MetadataError::NotLeader`] with a hint.
//! [`crate::route`] says where each request goes and who may send it.

use crate::admin::{ServerPlace, StoragePlace};
use crate::credential::{Credential, CredentialId, MapAccess, NewCredential, Publication};
use crate::end_reason::EndReason;
use crate::extensions::Extensions;
use crate::lease::{Leased, ReadRecall};
use crate::level::Level;
use crate::map::MapUpdate;
use crate::namespace::{Attributes, Mutation, NamespaceError, Outcome, Query};
use crate::open::{Access, OpenPolicy};
use crate::pools::Placement;
use crate::volume::{Labels, Limits, VolumeFacts, VolumeRecord};
use holdfast_types::{
    DiskId, Epoch, FileName, GroupId, Incarnation, InodeId, InstanceGeneration, LogIndex, MapVersion, MemberId, NodeId,
    Sequence, ServerId, SessionId, ShardId, Term, Timestamp, VolumeId,
};
use serde::{Deserialize, Serialize};

pub use crate::sessions::client::ClientRecord;

/// A request, with the fields needed to execute it exactly once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The shard that must answer.
    pub shard: ShardId,
    /// The requesting session; `NONE` outside a session.
    pub session: SessionId,
    /// A mutation's sequence number in its session, from 1; otherwise 0.
    pub sequence: Sequence,
    /// The floor: the session has all answers below it, so the reply cache may drop them and such requests are stale.
    pub answered_below: Sequence,
    /// The term that granted the session's leases, or 0. A mutation that names a term is applied only in that term.
    /// The leader of that term may answer a query that names it without ReadIndex ([`crate::leased_query`]).
    pub term: Term,
    /// Inodes that the session does not serve from its cache until this mutation is answered, so they need no recall.
    pub bypassed: Vec<InodeId>,
    pub request: Request,
}

impl Envelope {
    /// A request that belongs to no session.
    pub fn outside(shard: ShardId, request: Request) -> Self {
        Self {
            shard,
            session: SessionId::NONE,
            sequence: Sequence(0),
            answered_below: Sequence(0),
            term: Term(0),
            bypassed: Vec::new(),
            request,
        }
    }
}

/// A request to the metadata service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Request {
    // ---- shard 0 ----
    /// Opens a session. A retry with the same `nonce` returns the same session. Answer: `SessionOpened`.
    OpenSession {
        /// Name of the volume.
        volume: String,
        /// The client's identity.
        client: ClientRecord,
        /// The session may only read.
        read_only: bool,
        /// A random number that the client chose for this session.
        nonce: u128,
    },
    /// Ends a session and waits until every storage node refuses it. Answer: `Fenced`. Sent by shard 1's leader and by
    /// administrators.
    FenceSession { session: SessionId },
    /// Fetches the map if it is newer than `have`. Answer: `Map`. A client that waits or has a map gets no sessions,
    /// and only a change of nodes, views or homes ends its wait.
    GetMap {
        /// The requester's map version.
        have: MapVersion,
        /// Hold the answer until there is a newer map, or answer `Unchanged` shortly before the deadline.
        wait: bool,
    },
    /// No longer sent. It keeps the numbers of the later variants, and counts as a `HeartbeatV2` without extensions.
    Heartbeat(Heartbeat),
    /// A primary asks to mark a syncing member in sync, as it has every settled operation durably. Answer: `View`.
    Promote {
        group: GroupId,
        /// Epoch of the primary's view.
        epoch: Epoch,
        member: MemberId,
    },
    /// A member asks to remove an unresponsive member from the view. Answer: `View`.
    Evict {
        group: GroupId,
        /// Epoch of the reporter's view.
        epoch: Epoch,
        /// The member to remove.
        member: MemberId,
        /// The member that sends the request.
        reporter: MemberId,
        /// Members, in sync or syncing, that are slow to answer the primary. If too few remain, the primary is the
        /// isolated one. `member` itself is listed only if it answers no probe either.
        silent: Vec<MemberId>,
    },
    /// A storage node found a peer's port closed, so that process has exited. The leader acts on two such reports, or
    /// on one if the node has also missed a heartbeat. Answer: `Done`.
    ReportGone {
        /// The node that has exited.
        node: NodeId,
        /// Its disks, with the incarnations that have ended.
        incarnations: Vec<(DiskId, Incarnation)>,
        /// The node that sends the report.
        reporter: NodeId,
    },
    /// Before a planned stop, removes a node from each view that has another in-sync member. Answer: `Done`.
    LeaveViews { node: NodeId },
    /// Announces that shard 1's leader is about to remove chunks. Once the map records its term, storage nodes refuse
    /// removals from leaders of earlier terms. Sent by metadata servers. Answer: `Done`.
    LeadVolumes {
        /// The leader's term.
        term: Term,
    },
    /// Shard 1's Raft membership now matches a server's recorded state. Sent by shard 1's leader, because only it knows
    /// that for certain. Answer: `Done`.
    ServerArrived {
        server: ServerId,
        /// The recorded state that the sender acted on.
        place: ServerPlace,
    },
    /// Adds a metadata server with an empty log, which votes once it has caught up. Only one membership change runs at
    /// a time. Answer: `Done` once it is recorded; `Status` shows the progress. Sent by administrators.
    AddServer {
        /// Its id, never used before.
        server: ServerId,
        /// `HOST:PORT` of its control transport.
        address: String,
        /// A server that leaves in the same step in which the new one becomes a voter.
        replaces: Option<ServerId>,
    },
    /// Removes a metadata server permanently. Answer and progress as for `AddServer`. Sent by administrators.
    RemoveServer { server: ServerId },
    /// Puts a storage node into use, drains it or removes it. `Gone` cannot be requested: it follows `Leaving`. Answer:
    /// `Done` once it is recorded; `Status` shows the progress. Sent by administrators.
    PlaceStorage {
        node: NodeId,
        /// Its new membership state.
        place: StoragePlace,
    },
    /// Creates a volume. Answer: `Volume`.
    CreateVolume {
        name: String,
        limits: Limits,
        /// Its default open policy.
        open: OpenPolicy,
        /// Its initial labels.
        labels: Labels,
    },
    /// Replaces all of a volume's labels if they are still at `version` (compare-and-swap). Answer: the resulting
    /// `VolumeFacts`, whose version shows whether they changed. Sent by administrators and orchestrators.
    LabelVolume {
        /// The volume's id, since its name may have been reused.
        volume: VolumeId,
        /// The version of the labels that the requester has seen.
        version: u64,
        /// The new labels.
        labels: Labels,
    },
    /// A volume and its labels. Answer: `VolumeFacts` of one, or `NoVolume`.
    DescribeVolume { name: String },
    /// Lists volumes and their labels by name. Answer: `VolumeFacts`, which is empty only if there are no more.
    DescribeVolumes {
        /// Start after this name; empty for the first page.
        after: String,
        /// Maximum number of volumes (1 to 1,000).
        limit: u32,
    },
    /// Sets a volume's limits, which take effect within a second. Existing data stays. Answer: `Volume`. Sent by
    /// administrators.
    LimitVolume {
        name: String,
        /// Replaces both limits: an omitted one is removed.
        limits: Limits,
    },
    /// Sets a volume's default open policy, which applies to later opens within a second. Answer: `Volume`. Sent by
    /// administrators and orchestrators.
    SetOpenPolicy { name: String, open: OpenPolicy },
    /// Deletes an unmounted volume; from feature level 2 on it can be undeleted. Answer: `Done`. If `seen` does not
    /// match, nothing changes and the answer is the current `VolumeFacts`.
    DeleteVolume {
        name: String,
        /// Delete only if the id and labels version match, so that a decision based on the labels still holds.
        seen: Option<(VolumeId, u64)>,
    },
    /// Lists volumes. Answer: `Volumes`.
    ListVolumes,
    /// The cluster's state in one answer. Answer: `Status`.
    Status,

    // ---- shard 1 ----
    /// Makes shard 1 refuse all changes from a session that shard 0 has fenced. Answer: `Done`, once committed.
    EndSession { session: SessionId },
    /// Ends an instance's sessions of lower generations, and refuses new ones. Idempotent. Answer: `Done`, once every
    /// storage node refuses them. Sent by administrators and orchestrators.
    RaiseGeneration {
        volume: VolumeId,
        /// The instance's name (1 to 255 bytes).
        instance: String,
        /// The lowest generation that may still attach.
        generation: InstanceGeneration,
    },
    /// Attaches a session to its volume, once any holder of the volume lease has released it or ended. Answer:
    /// `Attached`.
    Attach {
        /// The volume (as `OpenSession` answered it).
        volume: VolumeRecord,
        /// The client's identity.
        client: ClientRecord,
        /// The session may only read.
        read_only: bool,
    },
    /// Ends and fences a session that has flushed everything. Answer: `Done`.
    Detach,
    /// Renews the session. Answer: `Renewed`.
    Renew {
        /// Highest event already seen.
        seen: u64,
        /// Hold the answer until there is an event above `seen` or a recall, or the deadline is near.
        wait: bool,
        /// Acknowledges all recalls up to this number, in the envelope's term.
        recalled: u64,
        /// Up to [`crate::lease::UNUSED_MAX`] inodes that the session no longer caches, for the leader to recall.
        unused: Vec<InodeId>,
    },
    /// Releases the volume lease after `Event::RecallVolume`: all is flushed, and the caches are empty. Answer: `Done`.
    #[strum(serialize = "stopped_caching")]
    ReleaseVolume {
        /// The event that is answered.
        event: u64,
        /// The session's open inodes and their access modes. Recorded as by `Open`, regardless of other openers.
        open: Vec<(InodeId, Access)>,
    },
    /// Reads the namespace.
    Query(Query),
    /// Changes the namespace.
    Mutate(Mutation),
    /// Describes up to 1,000 inodes for the chunk check; needs no session. Answer: `Inodes`, in the same order.
    InspectInodes { inodes: Vec<(VolumeId, InodeId)> },
    /// Lists an inode's opens, leases and locks, and their waiters; needs no session. Answer: `Holders` of one inode.
    ListHolders {
        volume: VolumeId,
        /// The path's components, from the root.
        path: Vec<FileName>,
    },
    /// Lists locked inodes with their holders and waiters; needs no session. The holder of the volume lease is listed
    /// under the root. Answer: `Holders` in inode order, empty if there are no more.
    ListLocks {
        volume: VolumeId,
        /// Start after this inode; 0 for the first page.
        after: InodeId,
        /// Maximum number of inodes (1 to 100).
        limit: u32,
    },

    // ---- protocol level 2, shard 0 ----
    /// A storage node reports that it is alive, its disks' incarnations, and its map version. Answer: `HeardV2`.
    HeartbeatV2 {
        /// What level 1 carries.
        heartbeat: Heartbeat,
        /// Later additions.
        extensions: Extensions,
    },
    /// `Status` with the feature level, builds and extensions. Answer: `StatusV2`.
    StatusV2,
    /// Raises the feature level, unless a server is older or unreachable. Answer: `Done`. Sent by administrators.
    RaiseLevel {
        /// The new level.
        to: Level,
    },
    /// Restarts the blocked groups whose recovery risks no more than `risk`. Answer: `Done`. Sent by administrators.
    RecoverGroups {
        /// What the operator accepts.
        risk: crate::evidence::Risk,
    },

    // ---- protocol level 2, shard 1 ----
    /// `Attach` for a mount that resumes: also restores its open files and locks. Answer: `Resumed`.
    Resume(Box<crate::resume::Resume>),
    /// Reports the local opens and locks under a volume lease that is about to be released. Answer: `Done`.
    ReportUses(crate::resume::UseReport),
    /// Lists the ended sessions whose mounts may resume; needs no session. Answer: `Resumable`.
    ListResumable,

    // ---- protocol level 2, shard 0: deleted volumes ----
    /// Lists the volumes that can be undeleted. Answer: `Deleted`.
    ListDeleted {
        /// Start after this id; 0 for the first page.
        after: VolumeId,
    },
    /// Puts a deleted volume back into use. Idempotent. Answer: `Volume`.
    UndeleteVolume {
        volume: VolumeId,
        /// Its former name, or another.
        name: String,
    },
    /// Removes a deleted volume's contents in the background, irreversibly. Idempotent. Answer: `Done`.
    PurgeVolume { volume: VolumeId },
    /// Sets how long the volumes that are deleted from now on are kept. Answer: `Done`.
    SetRetention {
        /// The retention; 0 purges them at once.
        seconds: u64,
    },

    // ---- protocol level 2, credentials ----
    /// `GetMap` for a storage node. Answer: `MapV2`.
    GetMapV2 {
        /// The requester's map version.
        have: MapVersion,
        /// As in `GetMap`.
        wait: bool,
    },
    /// Creates a credential; a provisioner only one for a node plugin. Answer: `Credentials` of one.
    CreateCredential(NewCredential),
    /// Lists credentials by id; a provisioner gets those of node plugins. Answer: `Credentials`, empty at the end.
    ListCredentials {
        /// Start after this id; 0 for the first page.
        after: CredentialId,
    },
    /// Revokes a credential and fences its sessions; a provisioner only a node plugin's. Idempotent. Answer: `Fenced`.
    RevokeCredential { name: String },
    /// Shard 1. Answer: `Done` if a credential is no longer valid and its sessions are released, or else `Unavailable`.
    AwaitRevocation {
        /// The credential's name.
        name: String,
    },
    /// Lets a node plugin mount a volume, or no longer. Fences the node's sessions that lose their right. Answer:
    /// `Fenced` if the publication is removed or read-only, and otherwise `Done`.
    PublishVolume {
        volume: VolumeId,
        /// The node, as in [`crate::credential::Scope::Node`].
        node: String,
        /// Replaces the node's publication of the volume. `None` removes it.
        publication: Option<Publication>,
        /// Change nothing unless the volume has this label with this value.
        if_label: Option<(String, String)>,
    },
    /// Records which built-in credential renews a session of feature level 1. Sent by shard 1's leader. Answer: `Done`.
    BindSession { session: SessionId, credential: CredentialId },
    // ---- protocol level 2, either shard ----
    /// A request about snapshots, clones or rollbacks.
    Snapshot(Box<crate::snapshot::SnapshotRequest>),
    /// Like `InspectInodes`, with all versions of each inode. Goes to shard 1. Answer: `InodeVersions`.
    InspectVersions {
        /// The inodes, each with the volume that stands in the keys of its chunks.
        inodes: Vec<(VolumeId, InodeId)>,
    },

    // ---- protocol level 2, shard 0 ----
    /// A request about schedules.
    Schedule(Box<crate::scheduler::ScheduleRequest>),
    /// `CreateVolume` with a number of replicas. Answer: `Volume`.
    CreateReplicated {
        name: String,
        limits: Limits,
        /// Its default open policy.
        open: OpenPolicy,
        /// Its initial labels.
        labels: Labels,
        /// The replicas of each chunk.
        replicas: u32,
    },

    // ---- protocol level 3, shard 0 ----
    /// A storage node waits for a peer that answers no probe. The leader acts on it if that peer has also missed a
    /// heartbeat. Answer: `Done`.
    ReportUnresponsive {
        /// The peer.
        member: MemberId,
        /// The node that sends the report.
        reporter: NodeId,
    },
    /// `AddServer` for any shard, also a new one. Answer: `Done`.
    AddToShard(Box<crate::shards::NewServer>),
    /// `CreateVolume` in a pool. Answer: `Volume`.
    CreateInPool {
        name: String,
        limits: Limits,
        /// Its default open policy.
        open: OpenPolicy,
        /// Its initial labels.
        labels: Labels,
        /// The pool's name.
        pool: String,
        /// The replicas of each chunk. `None`: the cluster's number.
        replicas: Option<u32>,
    },

    // ---- protocol level 3, any shard ----
    /// A request about moving a volume.
    Move(Box<crate::moves::MoveRequest>),

    // ---- protocol level 4, any shard ----
    /// A request about data that an operator has given up.
    Loss(Box<crate::loss::LossRequest>),

    // ---- protocol level 4, shard 0 ----
    /// Starts removing all servers of a further shard without volumes, if `RemoveServer` cannot remove this one.
    /// Answer: `Done`.
    AbandonShard {
        /// The shard's last server, or a lost one without which it has no majority.
        server: ServerId,
    },

    // ---- protocol level 4, shard 1 ----
    /// `Resume`, with the mount's footprint. It does not restore the opens of files that another session has leased.
    ResumeV2(Box<crate::resume::Resume>, Box<crate::footprint::Footprint>),

    // ---- protocol level 4, shard 0 ----
    /// A request about the hosts of `holdfast host`.
    Hosts(crate::hosts::HostRequest),

    // ---- feature level 5, shard 1 ----
    /// Ends an earlier session of the sender's host as for silence, if the evidence suffices. The sender's session need
    /// not be attached yet. Answer: `Done`, also if the session stays.
    EndPredecessor(crate::predecessor::Predecessor),

    // ---- feature level 5, shard 0 ----
    /// A request about the snapshots that a mount shows.
    Browse(crate::browsing::BrowseRequest),
}

/// The request that creates a volume, in the oldest form that can express its placement.
pub fn create_volume(name: String, limits: Limits, open: OpenPolicy, labels: Labels, placement: &Placement) -> Request {
    match (placement.named_pool(), placement.replicas) {
        (Some(pool), replicas) => Request::CreateInPool { name, limits, open, labels, pool: pool.into(), replicas },
        (None, Some(replicas)) => Request::CreateReplicated { name, limits, open, labels, replicas },
        (None, None) => Request::CreateVolume { name, limits, open, labels },
    }
}

/// A storage node's heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub node: NodeId,
    /// `HOST:PORT` of its data transport.
    pub address: String,
    /// Failure domains.
    pub labels: Vec<(String, String)>,
    /// Its process id, for administrators.
    pub pid: u32,
    pub disks: Vec<DiskState>,
    /// The node has this map version. Every operation of the sessions that this map ends is settled or has been handed
    /// to a newer view.
    pub acknowledged: MapVersion,
    /// The node is making a planned stop.
    pub leaving: bool,
    /// The recent round-trip time of its heartbeats, in microseconds; `None` if not yet known.
    pub round_trip_us: Option<u32>,
}

/// A disk's state within a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskState {
    pub id: DiskId,
    /// Its current incarnation.
    pub incarnation: Incarnation,
    /// Total bytes.
    pub capacity: u64,
    /// Bytes free.
    pub free: u64,
    /// Bytes that must stay free. Below this, operations that use more space are refused.
    pub reserve: u64,
    /// Age of the oldest unfinished operation, in milliseconds.
    pub oldest_operation_ms: u64,
    /// The disk has failed and must leave its views.
    pub failed: bool,
    /// The recent latency of reads that reach the disk, in microseconds; `None` if not yet known.
    pub read_us: Option<u32>,
    /// The recent latency of making a write durable, excluding the part due to its size; `None` if not yet known.
    pub write_us: Option<u32>,
    /// Bytes used by replicas, excluding anything else on the disk's file system.
    pub stored: u64,
}

/// An event that a session must act on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// Recalls the volume lease for another session: flush, drop the caches, then send `ReleaseVolume`.
    RecallVolume,
    /// Grants the volume lease to the volume's only session.
    GrantVolume,
    /// The session has ended.
    Ended {
        /// Why.
        reason: EndReason,
    },
    // ---- protocol level 2 ----
    /// An administrator is listing locks: record those that were granted under write leases, then send
    /// [`Query::LocksRecorded`]. Its number is not part of the sequence of the other events, and only grows.
    RecordLocks,
    /// A snapshot is being prepared: flush what was written so far, also from the kernel's cache, then send
    /// [`Query::Flushed`]. Numbered like `RecordLocks`.
    Flush,
    /// Start no further change, commit everything, release the size reservations, then send [`Query::Paused`].
    /// Numbered like `RecordLocks`.
    Pause,
    // ---- protocol level 3 ----
    /// The volume has rate limits. Every answer to a renewal repeats it while it has. Its number is 0.
    Limited(crate::rates::Allowance),
    // ---- feature level 5 ----
    /// A mount has subscribed to the volume's changes: send [`Query::ReportWrites`] after writes and closes. Every answer
    /// to a renewal repeats it while one has. Its number is 0.
    Watched,
    // ---- feature level 6 ----
    /// Another mount has tested for the token of this directory: release it, unless a program has the directory locked.
    /// It is sent once, because that mount goes on testing. Its number is 0.
    TokenWanted(InodeId),
    /// Another mount waits for a turn at this file: finish the overwrites, and clear their guard. It is repeated while that
    /// mount waits. Its number is 0.
    TurnWanted(InodeId),
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Done,
    /// The session is open.
    SessionOpened {
        session: SessionId,
        volume: VolumeRecord,
        /// `map_min` of its data requests.
        map_min: MapVersion,
    },
    /// The session is fenced: every storage node refuses it.
    Fenced {
        /// The map version that contains the fence.
        version: MapVersion,
    },
    Map(MapUpdate),
    /// No longer sent. It keeps the numbers of the later variants.
    Heard {
        /// The newest map version.
        version: MapVersion,
        /// The leader's clock, for information.
        now: Timestamp,
    },
    /// The view as it is now, whether or not it was changed.
    View {
        group: GroupId,
        view: crate::map::View,
        /// The map version that holds it.
        version: MapVersion,
    },
    Volume(VolumeRecord),
    Volumes(Vec<VolumeRecord>),
    /// Volumes with their labels.
    VolumeFacts(Vec<VolumeFacts>),
    /// The cluster's state.
    Status(Box<crate::admin::ClusterStatus>),
    /// The session is attached.
    Attached {
        /// The root directory's attributes.
        root: Attributes,
        /// The session has the volume lease.
        holds_volume: bool,
        /// The leader's clock.
        now: Timestamp,
        /// Events up to this number predate the attachment.
        event: u64,
    },
    /// The session is valid for another TTL, counted from when it sent the renewal. So are the leases that it was
    /// granted in this answer's term. Leases from other terms are void. [`crate::lease`] explains the fields.
    Renewed {
        /// Events above `seen`, in order, with their numbers.
        events: Vec<(u64, Event)>,
        /// The recalls above `recalled`.
        recalls: Vec<ReadRecall>,
        /// Recalled write leases and delegations, each with the index of its grant. Every answer lists all that are outstanding.
        wanted: Vec<(InodeId, LogIndex)>,
        /// The session has the volume lease.
        holds_volume: bool,
        /// The leader's clock.
        now: Timestamp,
    },
    /// Answer of a namespace operation.
    Outcome(Outcome),
    /// Inodes, in the order they were asked for.
    Inodes(Vec<crate::admin::InodeFacts>),
    /// The holders and waiters of inodes.
    Holders(Vec<crate::admin::Holders>),

    // ---- protocol level 2 ----
    /// Acknowledges a `HeartbeatV2`.
    HeardV2 {
        /// The newest map version.
        version: MapVersion,
        /// The leader's clock.
        now: Timestamp,
        /// The feature level.
        level: Level,
        /// Later additions.
        extensions: Extensions,
    },
    /// The cluster's state.
    StatusV2(Box<crate::upgrade::ClusterStatusV2>),
    /// The mount has resumed.
    Resumed(Box<crate::resume::Resumed>),
    /// The ended sessions whose mounts may resume.
    Resumable(Vec<crate::resume::Resumable>),
    /// Deleted volumes.
    Deleted(crate::deletion::DeletedPage),
    /// The map, and the credentials as of its version.
    MapV2(MapUpdate, Box<MapAccess>),
    Credentials(Vec<Credential>),
    Snapshots(Vec<crate::snapshot::Snapshot>),
    /// The result of a survey. `None` while it runs.
    Held(Option<crate::family::Held>),
    InodeVersions(crate::admin::InodeVersions),

    /// The answer to a request about schedules.
    Schedules(crate::scheduler::ScheduleAnswer),

    // ---- protocol level 3 ----
    /// Moves of volumes.
    Moves(Vec<crate::moves::Move>),
    /// The generations of a volume's instances.
    Generations(crate::moves::Generations),

    // ---- protocol level 4 ----
    /// An answer about hosts.
    Hosts(crate::hosts::HostAnswer),
    /// Replaces `Outcome` for a query that the leader has answered without ReadIndex.
    LeasedOutcome(Box<crate::leased_query::LeasedOutcome>),

    // ---- feature level 5 ----
    /// The snapshots that a mount shows. `None` if its volume has that switched off.
    Shown(Option<Vec<crate::browsing::ShownSnapshot>>),

    // ---- feature level 6 ----
    /// Replaces `MapV2` for a storage node that may lack a revocation.
    MapWithRevocations(MapUpdate, Box<MapAccess>, Box<crate::revocations::Revocations>),
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MetadataError {
    /// Try another server. This one has not executed the message and never will.
    #[error("not the leader of the shard")]
    NotLeader {
        /// The probable leader.
        hint: Option<ServerId>,
    },
    /// The request may or may not take effect. Retry with the same sequence number.
    #[error("not available: {reason}")]
    Unavailable {
        /// Why, for the log.
        reason: String,
    },
    /// The sequence is below the session's floor: it was answered long ago.
    #[error("stale sequence")]
    StaleSequence,
    /// The session has too many unacknowledged answers, and must raise its floor first.
    #[error("too many unanswered requests")]
    Backpressure,
    /// The session has ended.
    #[error("session is over: {reason}")]
    SessionEnded {
        /// Why.
        reason: EndReason,
    },
    /// A greater generation of the same instance is attached.
    #[error("superseded by generation {}", .by.0)]
    Superseded { by: InstanceGeneration },
    /// No such volume.
    #[error("no volume {name:?}")]
    NoVolume {
        /// The name asked for.
        name: String,
    },
    /// A volume of that name exists.
    #[error("a volume {name:?} exists")]
    VolumeExists { name: String },
    /// Bad volume name or other argument.
    #[error("{reason}")]
    Invalid {
        /// What is wrong.
        reason: String,
    },
    /// The volume is in use.
    #[error("volume {name:?} is mounted in {}; `holdfast sessions` shows where", holdfast_types::readable::count((*.sessions).into(), "place"))]
    Busy {
        /// The volume.
        name: String,
        /// The number of sessions that have it mounted.
        sessions: u32,
    },
    /// The namespace operation failed.
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    /// What release 0.1.0 answers in place of `Denied`.
    #[error("permission denied: this needs the role administrator")]
    Forbidden,
    /// The volume has another live session, and either that one or the requester is exclusive.
    #[error(
        "it is mounted at {at} (session {}), and {} mount is exclusive; unmount it there, or end it with `holdfast admin fence {}`",
        .session.0,
        if *.exclusive { "that" } else { "this" },
        .session.0
    )]
    MountedElsewhere {
        /// The other session.
        session: SessionId,
        /// `HOST:DIRECTORY` of its mount.
        at: String,
        /// Whether the other session is exclusive.
        exclusive: bool,
    },

    // ---- protocol level 2 ----
    /// The credential does not allow this.
    #[error("{reason}")]
    Denied {
        /// A [`crate::permission::denial`] that says what is needed.
        reason: String,
    },
    /// No such snapshot.
    #[error("no snapshot {name:?}")]
    NoSnapshot {
        /// `VOLUME@NAME`
        name: String,
    },
    /// A snapshot of that name exists.
    #[error("a snapshot {name:?} exists")]
    SnapshotExists {
        /// `VOLUME@NAME`
        name: String,
    },
    /// The snapshot was not taken, and the writers go on. Another attempt may succeed.
    #[error("cannot take the snapshot: {reason}")]
    SnapshotFailed {
        /// Names the mount that held it up, if one did.
        reason: String,
    },
}

/// A server's answer to an [`Envelope`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// Term of the server that answers.
    pub term: Term,
    /// The log index at which the answer holds: the index of a mutation, or the last index that a read reflects.
    pub applied: LogIndex,
    /// The response or error.
    pub result: Result<Response, MetadataError>,
    /// Which parts of the answer may be cached. `None`: nothing.
    pub leased: Option<Leased>,
    /// For a mutation: its file has been delegated to the session since this index. No other session has it open, and
    /// none can inspect or change it until it is returned. For a query: the file is delegated to another session that
    /// is silent or has not finished flushing, so the answer shows the state that this holder last committed.
    pub delegated: Option<LogIndex>,
}

impl crate::shards::NewServer {
    /// The request that adds it. A replacement, and a server of shard 1, need only the released one.
    pub fn request(self, replaces: Option<ServerId>) -> Request {
        if self.shard == ShardId::VOLUMES || replaces.is_some() {
            return Request::AddServer { server: self.server, address: self.address, replaces };
        }
        Request::AddToShard(Box::new(self))
    }
}

impl From<crate::level::LevelTooLow> for MetadataError {
    fn from(error: crate::level::LevelTooLow) -> Self {
        Self::Invalid { reason: error.to_string() }
    }
}

impl From<&MetadataError> for EndReason {
    /// The end of a session that the service has refused to open or attach.
    fn from(error: &MetadataError) -> Self {
        match error {
            MetadataError::Superseded { by } => Self::Superseded(*by),
            MetadataError::Denied { .. } | MetadataError::Forbidden => Self::Denied(error.to_string()),
            _ => Self::Other(error.to_string()),
        }
    }
}
