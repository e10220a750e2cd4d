//! The commands of the Raft log.
//!
//! A command carries everything that its effect depends on: the time, random choices, and decisions based on the
//! leader's local state. `apply` revalidates each command, because the state may have changed since it was proposed.

use crate::tables::blocks::RecountRow;
use crate::tables::loss::{TailId, TailRow};
use crate::tables::purge::Content;
use crate::tables::schedule::ProgressRow;
use holdfast_types::{
    DiskId, Epoch, Generation, GroupId, GroupRange, InodeId, InstanceGeneration, LogIndex, MemberId, NodeId, Sequence,
    ServerId, SessionId, SetId, ShardId, SnapshotNumber, Term, Timestamp, VolumeId,
};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::credential::{CredentialId, NewCredential, Publication};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::events::ClusterEvent;
use holdfast_wire::family::Family;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::hosts::{Amendment, Purpose};
use holdfast_wire::lease::Release;
use holdfast_wire::level::Level;
use holdfast_wire::map::{DiskRecord, View};
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::moves::MoveChange;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::open::{Access, OpenPolicy};
use holdfast_wire::repositories::{RepositoryUse, Terms};
use holdfast_wire::resume::{Resume, UseReport};
use holdfast_wire::scheduler::{Target, Task};
use holdfast_wire::shards::NewServer;
use holdfast_wire::snapshot::Seal;
use holdfast_wire::standby::StandbyChange;
use holdfast_wire::volume::{Labels, Limits, VolumeRecord};
use serde::{Deserialize, Serialize};

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    /// Chosen by the leader when it proposed. Replicas use it, and nothing else, as "now".
    pub(crate) stamp: Timestamp,
    pub(crate) command: Command,
}

/// A command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// A command for shard 1.
    Volumes(VolumesCommand),
    /// A command for shard 0.
    Cluster(ClusterCommand),
}

/// Commands of shard 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum VolumesCommand {
    /// Applies a mutation exactly once per session and sequence. The leader checked the leases that it relies on in
    /// `term` (0 for none), so it is not applied in any other term.
    Mutate { session: SessionId, sequence: Sequence, answered_below: Sequence, term: Term, mutation: Mutation },
    /// Attaches a session. Waits while another session holds the volume lease or is ending.
    Attach { session: SessionId, volume: VolumeRecord, client: ClientRecord, read_only: bool },
    /// Recalls a session's volume lease.
    RecallVolume { session: SessionId },
    /// Records that the session released the volume lease, and which inodes it has open.
    ReleaseVolume { session: SessionId, event: u64, open: Vec<(InodeId, Access)> },
    /// Grants the volume lease to a volume's only session.
    GrantVolume { session: SessionId },
    /// Ends sessions, including ones that never attached. Their resources are not yet released.
    End { sessions: Vec<(SessionId, EndReason)> },
    /// Releases up to `rows` rows of a session whose fence the storage nodes now enforce.
    EndStep { session: SessionId, rows: u32 },
    /// Parks sessions after a long silence (true), or unparks them (false).
    Park { sessions: Vec<(SessionId, bool)> },
    /// Records completed purges, trims and length recoveries.
    Cleaned { purged: Vec<Content>, trimmed: Vec<Trimmed>, measured: Vec<Measured> },
    /// Applies version `version` of a volume's limits and open policy.
    Limit { volume: VolumeId, version: u64, limits: Limits, open: OpenPolicy },
    /// Sets or clears the flag that too few servers have disk space for the tables to grow.
    Room { short: bool },
    /// Refuses new sessions of an instance with a lower generation, and ends the existing ones.
    RaiseGeneration { volume: VolumeId, instance: String, generation: InstanceGeneration },
    /// Marks a volume as deleted, so that no session can attach.
    DropVolume { volume: VolumeId },
    /// Removes up to `rows` rows of a deleted volume.
    DropStep { volume: VolumeId, rows: u32 },
    /// Records that a deleted volume's chunks are gone.
    Dropped { volume: VolumeId },
    /// Cancels a mutation unless it is already applied: `Outcome::Aborted` becomes the cached reply of its sequence.
    Abort { session: SessionId, sequence: Sequence, answered_below: Sequence },

    // ---- feature level 2 ----
    /// Shard 0 has reached this feature level: later commands of this shard are applied at it.
    RaiseLevel { to: Level },
    /// Attaches a session like `Attach` and restores its claim, or refuses both.
    Resume { session: SessionId, resume: Box<Resume> },
    /// Records the local opens and locks of the holder of a volume lease.
    ReportUses { session: SessionId, report: UseReport },
    /// Applies a session's `Attach` or `Resume`, and squashes its root.
    Squashed { session: SessionId, attach: Box<VolumesCommand> },
    /// Changes a family of volumes and snapshots.
    Family(Box<FamilyCommand>),
    /// Queues the files to recount among the next `rows` inodes of a volume.
    SearchHoles { volume: VolumeId, rows: u32 },
    /// Records which blocks the storage nodes hold of queued files.
    Recounted { files: Vec<Recounted> },

    // ---- feature level 4 ----
    /// `Resume`, judged with the mount's footprint.
    ResumeV2 { session: SessionId, resume: Box<Resume>, footprint: Box<Footprint> },
    /// Stops keeping the files that an ended session had open.
    ReleaseKept { session: SessionId },
    /// Records the tails of files that may have lost uncommitted bytes, and forgets those that are marked.
    WatchTails { watched: Vec<TailRow>, ended: Vec<TailId> },
    /// Keeps a volume's present files after their removal, because these sessions may have them open without a record.
    BeginGrace { volume: VolumeId, sessions: Vec<SessionId> },
    /// Stops keeping the next `rows` orphans of a volume's grace period. The last step ends the period.
    EndGrace { volume: VolumeId, rows: u32 },

    // ---- feature level 5 ----
    /// Ends sessions as `End` does, and then records takings. So a mount that is fenced for a taking cannot resume ahead
    /// of it. `last_heard` has the index at which the leader last heard them; below feature level 6, only those with
    /// `strict_fence`.
    Take { ended: Vec<(SessionId, EndReason)>, takings: Vec<Taking>, last_heard: Vec<(SessionId, LogIndex)> },
    /// Records completed time recoveries. Then applies `rest`.
    Timed { files: Vec<Timed>, rest: Box<VolumesCommand> },
    /// Raises the sizes of files that had grown before the metadata was `restored`.
    Adopt { files: Vec<Grown>, restored: holdfast_types::Timestamp },

    // ---- feature level 6 ----
    /// Records that the leader has heard makers, and forgets up to `rows` of the removals that no longer count.
    ForgetRemovals { makers: Vec<HeardMaker>, rows: u32 },
}

/// What the leader knows of a mount that holds names. Feature level 6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeardMaker {
    pub(crate) volume: VolumeId,
    pub(crate) maker: SessionId,
    /// The index at which the leader last heard it. `None` if the mount can never return.
    pub(crate) at: Option<LogIndex>,
}

/// A file of which a late comparison has found bytes above the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grown {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
    /// The file is left alone if it has another by now.
    pub(crate) ctime: holdfast_types::Timestamp,
    /// The offset just past its last written byte.
    pub(crate) length: u64,
}

/// What the storage nodes have said of a file in time recovery. Feature level 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timed {
    pub(crate) file: crate::tables::overwrites::Untimed,
    /// A chunk has a change that the file's times do not cover.
    pub(crate) is_changed: bool,
}

/// A session's change of a file, which the leader has allowed or is about to allow. Feature level 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Taking {
    pub(crate) session: SessionId,
    pub(crate) inode: InodeId,
    pub(crate) by: Act,
}

/// How a session changes a file, from the least to the most that this can take from a holder. Feature level 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum Act {
    /// It makes the file longer. That may be an append, so it neither begins nor ends the sharing of a log.
    Extend,
    /// It appends with `O_APPEND`.
    Append,
    /// Any other change.
    Change,
    // ---- feature level 6 ----
    /// It renames a directory above the inode. That takes nothing from a mount that only reads or runs the file.
    Move,
}

impl VolumesCommand {
    /// Records takings.
    pub(crate) fn of_takings(takings: Vec<Taking>) -> Self {
        Self::Take { ended: Vec::new(), takings, last_heard: Vec::new() }
    }

    /// The request in a `Resume` of either version.
    pub(crate) fn resume(&self) -> Option<(&Resume, Option<&Footprint>)> {
        match self {
            Self::Resume { resume, .. } => Some((resume, None)),
            Self::ResumeV2 { resume, footprint, .. } => Some((resume, Some(footprint))),
            _ => None,
        }
    }
}

/// A step of a session's lease on its volume. The log has a command for each, and `lease_messages.rs` translates. The
/// grants and releases of leases on inodes are part of mutations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseStep {
    Grant,
    Recall,
    Release(Release),
}

/// Shard 1's commands about families. Feature level 2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FamilyCommand {
    /// Follows a change in shard 0.
    Follow(FamilyChange),
    /// Follows a seal, and commits its snapshot.
    Take(TakeSnapshot),
    /// Removes the garbage among the next `rows` stored rows.
    Sweep { family: VolumeId, rows: u32 },
    /// Records the completed purges above layer 0, and the releases whose chunks are gone. Then applies `rest`.
    Cleaned { purged: Vec<(Content, SnapshotNumber)>, swept: Vec<(VolumeId, u64)>, rest: VolumesCommand },
    /// Queues the purges of what a survey has found left over. Then applies `rest`. Feature level 3.
    Reclaim { leftovers: Vec<crate::leftovers::Leftover>, rest: VolumesCommand },

    // ---- feature level 5 ----
    /// Like `Take`, for the snapshots of one pause: all or none.
    TakeGroup(Vec<TakeSnapshot>),
}

/// A version of a family, with the records of the volumes that are new to shard 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FamilyChange {
    pub(crate) family: Family,
    pub(crate) records: Vec<VolumeRecord>,
}

/// A snapshot to commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TakeSnapshot {
    /// The term in which the writers were paused. A later leader releases them, so it is not applied in any other.
    pub(crate) term: Term,
    pub(crate) change: FamilyChange,
    pub(crate) volume: VolumeRecord,
    pub(crate) snapshot: VolumeRecord,
    /// The paused and the skipped sessions, ascending.
    pub(crate) writers: Vec<SessionId>,
}

/// Shard 0's commands about snapshots. Feature level 2. All but `Settle` and `SettleGroup` are those of the requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotCommand {
    /// Moves a volume to a new layer, and keeps the old one for a pending snapshot.
    Seal(Seal),
    /// Lists a pending snapshot with its bytes and inodes, or drops it if shard 1 will never commit it.
    Settle { snapshot: VolumeId, used: Option<(u64, u64)> },
    /// Deletes a snapshot.
    Delete { snapshot: VolumeId },
    /// Creates a volume from a snapshot.
    Clone { snapshot: VolumeId, name: String, limits: Limits, open: OpenPolicy, labels: Labels, nonce: u128 },
    /// Starts a snapshot's volume from it again.
    Rollback { snapshot: VolumeId, labels_version: u64, nonce: u128 },

    // ---- feature level 5 ----
    /// Like `Seal`, for the volumes of one pause: all or none.
    SealGroup(Vec<Seal>),
    /// Like `Settle`, for the snapshots of one pause. It lists all or none.
    SettleGroup(Vec<(VolumeId, Option<(u64, u64)>)>),
}

/// A byte range that was trimmed from a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trimmed {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
    pub(crate) generation: Generation,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// A file's length as recovered from the storage nodes, after its writer ended without committing the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
    pub(crate) generation: Generation,
    /// The end of the stored data.
    pub(crate) length: u64,
}

/// A file's blocks as the storage nodes list them, and the file's state before they were asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recounted {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
    pub(crate) generation: Generation,
    pub(crate) cuts: u64,
    pub(crate) size: u64,
    pub(crate) queued: RecountRow,
    /// Sorted, disjoint and in whole blocks.
    pub(crate) used: Vec<ByteRange>,
}

/// Commands of shard 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClusterCommand {
    /// Opens a session on a volume.
    OpenSession { volume: String, client: ClientRecord, read_only: bool, nonce: u128 },
    /// Fences sessions.
    Fence { sessions: Vec<SessionId> },
    /// Changes nodes and views.
    Update { nodes: Vec<NodeChange>, views: Vec<ViewChange> },
    /// Forms the pool and creates its first volume.
    Form { replicas: u32, feature_level: u32, views: Vec<View>, volume: String },
    /// A new volume.
    CreateVolume { name: String, limits: Limits, open: OpenPolicy, labels: Labels },
    /// Sets a volume's open policy.
    SetOpenPolicy { name: String, open: OpenPolicy },
    /// Replaces a volume's labels if they are still at `version`.
    LabelVolume { volume: VolumeId, version: u64, labels: Labels },
    /// Sets a volume's limits.
    LimitVolume { name: String, limits: Limits },
    /// Deletes a volume if it still matches `seen`. Its name is free immediately.
    DeleteVolume { name: String, seen: Option<(VolumeId, u64)> },
    /// Records that a deleted volume's contents are gone.
    VolumeGone { volume: VolumeId },
    /// Records the founding servers and their addresses.
    Found { servers: Vec<(ServerId, String)> },
    /// Records the log incarnations of servers on first contact.
    Incarnations { incarnations: Vec<(ServerId, u64)> },
    /// Starts adding a metadata server, optionally replacing another in the same step.
    AddServer { server: ServerId, address: String, replaces: Option<ServerId> },
    /// Starts removing a metadata server.
    RemoveServer { server: ServerId },
    /// Records that both shards have completed this server's membership change.
    ServerSettled { server: ServerId },
    /// Records the term of shard 1's leader. Storage nodes then refuse purges and trims from earlier terms.
    ServiceLeads { term: Term },
    /// Moves groups to other disks.
    Rehome { moves: Vec<Move> },
    /// Marks a storage node to be used, drained or abandoned.
    PlaceStorage { node: NodeId, place: StoragePlace },

    // ---- feature level 2 ----
    /// Raises the feature level if the number of servers and nodes ever recorded is still `checked`.
    RaiseLevel { to: Level, checked: u64 },
    /// Appends events to the list.
    Record { events: Vec<ClusterEvent> },
    /// Like `DeleteVolume`, but keeps the data for the retention, from the reading `clock_ms` of its clock on.
    RetainVolume { name: String, seen: Option<(VolumeId, u64)>, clock_ms: u64 },
    /// Puts a deleted volume back into use.
    UndeleteVolume { volume: VolumeId, name: String },
    /// Purges a deleted volume on request.
    PurgeVolume { volume: VolumeId },
    /// Purges the deleted volumes that the leader has chosen.
    PurgeVolumes { volumes: Vec<Purge> },
    /// Sets the retention of later deletions.
    SetRetention { seconds: u64 },
    /// Records the leader's reading of the retention clock.
    AdvanceRetention { clock_ms: u64 },
    /// Changes credentials, or what they hold.
    Access(AccessCommand),
    /// Changes snapshots, or makes a clone or a rollback.
    Snapshot(SnapshotCommand),
    /// Changes the state of schedules.
    Schedule(ScheduleCommand),
    /// Changes the sets of groups.
    Sets(SetCommand),
    /// Concerns a shard after the first. Feature level 3.
    Shards(ShardCommand),
    /// Records a limited volume's baseline, or whether it is overfull. Feature level 3.
    RecordAudit { volume: VolumeId, found: crate::tables::ceiling::CeilingRow },
    /// Concerns the move of a volume. Feature level 3.
    Move(MoveCommand),
    // ---- feature level 4 ----
    /// Concerns data that an operator gives up.
    Loss(LossCommand),
    /// Concerns the hosts of `holdfast host`.
    Hosts(HostCommand),
    // ---- feature level 6 ----
    /// Concerns the detection of rollbacks.
    Timeline(TimelineCommand),
    /// Records whether the cluster is encrypted. The row keeps a key pair that this replaces.
    RecordEncryption(crate::tables::sealing::Sealing),
}

/// Shard 0's commands about its timeline. Feature level 6.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TimelineCommand {
    /// Makes this entry the newest point, and records how far the journals of these disks are durable.
    Advance { journals: Vec<(MemberId, u64)> },
    /// Records that the metadata servers were rolled back, or that no witness says so any more.
    SetRollback(Option<crate::tables::timeline::Rollback>),
}

/// Shard 0's commands about hosts. Feature level 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HostCommand {
    /// Like `RaiseLevel`, but only before the pool has formed.
    Begin { to: Level, checked: u64 },
    /// Changes the roster.
    Amend(Box<Amendment>),
    /// Gives a host a credential.
    Issue { version: LogIndex, host: u64, purpose: Purpose },
    // ---- feature level 5 ----
    /// Records a metadata server's new address.
    MoveServer { server: ServerId, address: String },
    // ---- feature level 6 ----
    /// Records a public key, if it is still wanted.
    RecordKey(holdfast_wire::retirement::KeyRecord),
}

/// Shard 0's commands about given-up data. Feature level 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LossCommand {
    /// Restarts groups, of which those in `lost` may lack acknowledged writes.
    GiveUp { views: Vec<ViewChange>, lost: Vec<GroupId> },
    /// A shard's leader has marked what these groups lack.
    Marked { shard: ShardId, term: Term, groups: Vec<(GroupId, Epoch)> },
}

/// Shard 0's commands about moves. Their fields are those of the requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MoveCommand {
    /// Begins an attempt. `create` makes the copy, if the volume needs one.
    Begin { volume: VolumeId, labels_version: u64, nonce: u128, create: Option<Box<ClusterCommand>> },
    /// Changes a move. A switch keeps the old volume from the reading `clock_ms` of the retention clock on.
    Change { volume: VolumeId, change: MoveChange, clock_ms: u64 },
}

/// A change that concerns a shard after the first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShardCommand {
    /// Starts adding a server to a shard, or a shard with its first server.
    AddServer(NewServer),
    /// `ServiceLeads` for this shard.
    Leads { shard: ShardId, term: Term },
    /// Applies a command that creates a volume, and puts the volume into this shard.
    Place { shard: ShardId, create: Box<ClusterCommand> },
    // ---- feature level 4 ----
    /// Starts removing all servers of a shard that has no volumes.
    Abandon { shard: ShardId },
}

/// Shard 0's commands about sets of groups. Feature level 2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SetCommand {
    /// Creates a volume in `range`. `views` are those of the range's last groups, which the leader found missing.
    CreateVolume { name: String, limits: Limits, open: OpenPolicy, labels: Labels, range: GroupRange, views: Vec<View> },
    /// Changes views, but only in vacant sets.
    Restart { views: Vec<ViewChange> },
    /// Makes homes former homes without replacing them, but only in vacant sets.
    DropHomes { homes: Vec<(GroupId, (NodeId, DiskId))> },
    /// Gives a set's groups the homes that they lack, as far as there are nodes. Feature level 3.
    Refill { set: SetId },
    /// `CreateVolume` in the pool with this name. A pool without groups gets the number in `range`. Feature level 3.
    CreateInPool {
        pool: String,
        name: String,
        limits: Limits,
        open: OpenPolicy,
        labels: Labels,
        range: GroupRange,
        views: Vec<View>,
    },
    /// Gives a pool the name that its disks agree on, if there is such a pool. Feature level 3.
    RenamePool,
    /// Takes a vacant set outside the default pool off its disks. Feature level 3.
    Vacate { set: SetId },
}

impl ClusterCommand {
    /// Whether it creates a volume that begins a family.
    pub(crate) fn creates_family(&self) -> bool {
        matches!(
            self,
            Self::CreateVolume { .. }
                | Self::Sets(SetCommand::CreateVolume { .. } | SetCommand::CreateInPool { .. })
                | Self::Access(AccessCommand::CreateNodeVolume { .. })
        )
    }

    /// Whether it may begin to remove a volume's contents.
    pub(crate) fn may_purge(&self) -> bool {
        matches!(
            self,
            Self::DeleteVolume { .. }
                | Self::RetainVolume { .. }
                | Self::PurgeVolume { .. }
                | Self::PurgeVolumes { .. }
                | Self::Move(MoveCommand::Change { change: MoveChange::Switch { .. } | MoveChange::Cancel { .. }, .. })
        )
    }
}

/// Shard 0's commands about schedules. Feature level 2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ScheduleCommand {
    /// Replaces the scheduler's credential with one of this term, and fences the sessions of the previous one.
    Appoint,
    /// Records the uptime, and each progress that directly follows the current one.
    Advance { uptime_ms: u64, rows: Vec<((VolumeId, Task), ProgressRow)> },
    /// Drops the progress of a purged volume.
    Forget { volume: VolumeId },
    /// Defines, replaces or removes a backup target.
    SetTarget { name: String, target: Option<Target> },
    /// Makes a target remember or forget its repository. Feature level 3.
    SetRepository { name: String, target: Target, repository: Option<String> },
    /// Sets or clears a task of a target. Feature level 3.
    SetTargetTask { name: String, task: Task, rules: Option<String> },
    /// Changes a standby. Feature level 3.
    ChangeStandby { volume: VolumeId, change: StandbyChange },

    // ---- feature level 6 ----
    /// Defines or replaces a backup target with its terms.
    DefineTarget { name: String, target: Target, terms: Terms },
    /// Makes a place and its target remember a repository.
    UseRepository(RepositoryUse),
}

/// A purge with its event: both take effect or neither.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Purge {
    pub(crate) volume: VolumeId,
    /// The deletion that the leader saw. A volume that was undeleted and deleted again since then stays.
    pub(crate) order: LogIndex,
    pub(crate) event: ClusterEvent,
}

/// Shard 0's commands about credentials. Each fails if the credential `by` is no longer valid. Feature level 2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AccessCommand {
    /// Opens a session that belongs to a credential.
    OpenSession { by: CredentialId, volume: String, client: ClientRecord, read_only: bool, nonce: u128 },
    /// Creates a volume that belongs to a node plugin's node.
    CreateNodeVolume { by: CredentialId, name: String, limits: Limits, open: OpenPolicy, labels: Labels },
    /// Creates a credential, whose lifetime starts at this uptime.
    Create { by: CredentialId, new: NewCredential, uptime_ms: u64 },
    /// Revokes a credential, and fences its sessions.
    Revoke { by: CredentialId, name: String },
    /// Records the uptime, and fences the sessions of the credentials that expire.
    Age { uptime_ms: u64 },
    /// Replaces or removes a publication, and fences the sessions that lose their right. An inline volume that is
    /// published to its own node becomes that node's.
    SetPublication {
        volume: VolumeId,
        node: String,
        publication: Option<Publication>,
        if_label: Option<(String, String)>,
    },
    /// Records the owner of a session that has none.
    Bind { session: SessionId, credential: CredentialId },

    // ---- feature level 5 ----
    /// Opens a browser, which belongs to the credential of its parent.
    OpenBrowser { by: CredentialId, browse: holdfast_wire::browsing::Browse, nonce: u128 },
}

/// Moves one home of a group to another disk. Refused if `from` is no longer a home or `to` may not be one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) group: GroupId,
    pub(crate) from: (NodeId, DiskId),
    pub(crate) to: (NodeId, DiskId),
}

/// A change of a storage node's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeChange {
    /// Registers a node, or updates its disks, incarnations or address. Marks it alive.
    Register { node: NodeId, address: String, labels: Vec<(String, String)>, disks: Vec<DiskRecord> },
    /// Marks a node alive again.
    Heard { node: NodeId },
    /// Marks a node silent.
    Silent { node: NodeId },
    /// Records that a leaving node is fully drained.
    Gone { node: NodeId },
}

/// A change of one view; refused if the view has another epoch by then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ViewChange {
    pub(crate) group: GroupId,
    pub(crate) epoch: Epoch,
    pub(crate) steps: Vec<ViewStep>,
}

/// One step of a view change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ViewStep {
    /// Removes a member, unless it is the last one in sync.
    Remove { member: MemberId },
    /// Adds a syncing member.
    Add { member: MemberId },
    /// Marks a syncing member as in sync, at its primary's request.
    Promote { member: MemberId },
    /// A member in sync becomes the primary.
    Lead { member: MemberId },
    /// Replaces the in-sync members with later incarnations of their disks, when none kept its incarnation.
    Reform { members: Vec<MemberId> },

    // ---- feature level 2 ----
    /// Makes this disk the only in-sync member, when no in-sync member has returned with its data.
    Replace { member: MemberId },
}

/// A member's node and disk, without the incarnation.
pub(crate) fn home(member: MemberId) -> (NodeId, DiskId) {
    (member.node, member.disk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_round_trips() {
        let mutation = Mutation::Open { inode: InodeId(7), access: Access::Write };
        let proposal = Proposal {
            stamp: Timestamp { seconds: 1, nanos: 2 },
            command: Command::Volumes(VolumesCommand::Mutate {
                session: SessionId(1),
                sequence: Sequence(2),
                answered_below: Sequence(1),
                term: Term(3),
                mutation,
            }),
        };
        let bytes = holdfast_wire::codec::encode(&proposal);
        assert_eq!(holdfast_wire::codec::decode::<Proposal>(&bytes).unwrap(), proposal);
    }
}
