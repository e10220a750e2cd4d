//! Admin requests, their answers, and the status records that `holdfast admin` shows.

use crate::group::{KeyRange, ScrubResult};
use crate::lock::{LockKind, LockSpace};
use crate::map::ClusterMap;
use crate::open::{Access, OpenPolicy};
use bytes::Bytes;
use holdfast_types::{
    ChunkKey, ClusterId, DiskId, FileName, Generation, GroupId, Incarnation, InodeId, InstanceGeneration, LogIndex,
    MapVersion, MemberId, NodeId, OpNumber, ServerId, SessionId, ShardId, Term, Timestamp, VolumeId,
};
use serde::{Deserialize, Serialize};

/// A request to one server about its own state. It needs no leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum AdminRequest {
    /// A metadata server's own state. Answer: `Server`.
    ServerStatus,
    /// Starts a background check of a snapshot of a metadata server's tables, one at a time. Answer: `Check`.
    CheckBegin,
    /// Polls the check, which is dropped if it is not polled for 30 s. Answer: `Check`.
    CheckPoll {
        /// The id that `CheckBegin` returned.
        check: u64,
    },
    /// Lists a group's chunks on one of the storage node's disks. Answer: `Chunks`.
    ListChunks {
        /// The member, including its incarnation.
        member: MemberId,
        group: GroupId,
        /// The keys to list.
        range: KeyRange,
        /// Maximum number of chunks (1 to 1,000).
        limit: u32,
        /// Read every block and verify its checksum.
        verify: bool,
    },
    /// The status of a storage node's scrubs. Answer: `Scrubs`.
    ScrubStatus,
    /// Makes a storage node scrub every group that it is primary of, one after another. Answer: `Scrubs`.
    ScrubNow,
    /// Makes a metadata server hold a snapshot of the volumes' table, if it has applied `at_least`. There is one backup
    /// at a time, which is dropped after 30 s without a request. Answer: `Held` or `Behind`.
    BackupBegin {
        /// The applied index of a confirmed leader.
        at_least: LogIndex,
    },
    /// Adds a snapshot of the cluster's table. The caller confirms shard 0's leader after `BackupBegin`, so that this
    /// snapshot contains everything that the volumes depend on. Answer: `Held` or `Behind`.
    BackupJoin {
        /// The id that `BackupBegin` returned.
        backup: u64,
        /// The applied index of a confirmed leader.
        at_least: LogIndex,
    },
    /// Fetches the next rows of a held table. Answer: `Rows`.
    BackupRows {
        backup: u64,
        /// The shard whose table is read.
        shard: ShardId,
        /// The last key of the previous page; empty for the first page.
        after: Bytes,
    },
    /// Releases the snapshots. Answer: `Held`, describing what was held.
    BackupEnd { backup: u64 },
    /// Lists the files without holes in a metadata server's local table. Answer: `Files`.
    ListFiles {
        /// Start after this volume and inode.
        after: (VolumeId, InodeId),
        /// Maximum number of inodes to scan (1 to 10,000).
        limit: u32,
    },
    /// A storage node's map, and the last operation of each group on its disks. Answer: `Node`.
    HeldMap,

    // ---- protocol level 2 ----
    /// A metadata server's feature level and the builds of the mounts that renew there. Answer: `Upgrade`.
    UpgradeStatus,
    /// A mount reports on the session that it renews over this connection. Answer: `Noted`.
    ReportMount(crate::extensions::Extensions),
    /// Whether a metadata server waits for its peers before it votes. Answer: `Admission`.
    Admission,
    /// Makes a waiting metadata server continue without some of its peers. Answer: `Noted`.
    Proceed {
        /// The servers that the operator declares lost.
        without: Vec<ServerId>,
    },
    /// A storage node or a mount tells a metadata server which storage nodes it can reach. Answer: `Noted`.
    ReportPaths(crate::reach::PathReport),
    /// What a metadata server finds wrong with itself, such as the lack of a quorum. Answer: `Findings`.
    Findings,
    /// The events that a metadata server knows. Answer: `Events`.
    Events {
        /// Leave out the recorded events up to this position.
        after: u64,
    },
    /// The usage of volumes, from a metadata server's own tables. Answer: `Usage`.
    Usage {
        /// Only the volume with this name.
        name: Option<String>,
    },
    /// A storage node that cannot start tells a metadata server why. Answer: `Noted`.
    ReportDisks(crate::health::DiskReports),
    /// What a metadata server or a storage node has served since it started. Answer: `Traffic`.
    Traffic,
    /// A request to a metadata server about certificates. Answer: `Authority`.
    Authority(crate::authority::AuthorityRequest),
    /// Asks a metadata server whether the caller has a role, before a command starts its work. Answer: `Noted`.
    Authorize {
        /// The command, for the refusal and its event.
        command: String,
        /// The roles that may run it.
        roles: crate::access::roles::Roles,
    },
    /// A storage node tells the metadata servers what to record as an event. Answer: `Noted`.
    ReportAudit(crate::credential::AuditReport),

    // ---- protocol level 3 ----
    /// The newest families that a storage node has seen, in this process or an earlier one. Answer: `Families`.
    HeldFamilies,
    /// Lists the versions of a group's first chunks on one of the storage node's disks. Answer: `Versions`.
    ListVersions {
        /// The member, including its incarnation.
        member: MemberId,
        group: GroupId,
        /// The keys to list.
        range: KeyRange,
    },
    /// The first chunks in which a storage node has found damaged blocks. Answer: `Damage`.
    ListDamage,
    /// Searches a page of a volume's or snapshot's entries, in a metadata server's local table. Answer: `Paths`.
    FindPaths {
        /// The volume or snapshot.
        volume: VolumeId,
        /// The inodes whose paths are wanted.
        inodes: Vec<InodeId>,
        /// The directory and name of the previous page's last entry.
        after: Option<(InodeId, FileName)>,
    },
    /// Like `ListChunks`, with the last operation that changed each chunk on that member. Answer: `NumberedChunks`.
    ListNumberedChunks {
        /// The member, including its incarnation.
        member: MemberId,
        group: GroupId,
        /// The keys to list.
        range: KeyRange,
        /// Maximum number of chunks (1 to 1,000).
        limit: u32,
    },
    /// A server tells a metadata server how it was started. Another metadata server also passes on what it has heard.
    /// Answer: `Noted`.
    ReportLaunches(Vec<crate::launch::Launched>),
    /// How these servers were last started, as far as a metadata server knows. Answer: `Launches`.
    Launches(Vec<crate::authority::Holder>),

    // ---- protocol level 4 ----
    /// A page of a storage node's chunks with [given-up](crate::loss) blocks. Answer: `Damage`, which is empty only if
    /// there are no more.
    ListGivenUp {
        /// The previous page's last chunk.
        after: Option<(DiskId, GroupId, ChunkKey)>,
    },

    // ---- protocol level 5 ----
    /// The kept replicas of the groups that a storage node is primary of. Answer: `Kept`.
    ListKept,
    /// Lets those replicas be discarded or resynced. Answer: `Kept`, as they were before.
    DropKept,
    /// What one of a storage node's disks can supply of each version of a chunk. Answer: `Intact`.
    ListIntact {
        /// The disk, including its incarnation.
        member: MemberId,
        group: GroupId,
        /// The chunk, in any layer.
        chunk: ChunkKey,
    },
    /// Reads blocks from one of a storage node's disks. Answer: `Blocks`.
    ReadBlocks {
        /// The disk, including its incarnation.
        member: MemberId,
        group: GroupId,
        /// The version.
        chunk: ChunkKey,
        /// The first [`crate::loss::TAKEN_BLOCKS_MAX`] of these are read.
        blocks: std::ops::Range<u32>,
    },
    /// A request about a server's encrypted directories.
    DiskKeys(crate::encryption::DiskKeyRequest),

    // ---- protocol level 6 ----
    /// A request about the copies of the metadata on a storage node's disks. Answer: `MetadataCopies`.
    MetadataCopies(crate::metadata_copy::CopyRequest),
    /// The newest revocations that a storage node has seen, in this process or an earlier one. Answer: `Revocations`.
    HeldRevocations,
}

/// Answers to [`AdminRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminAnswer {
    /// A server's own state.
    Server(ServerStatus),
    /// The request is unknown or not allowed.
    Refused(String),
    /// The progress of a table check.
    Check(TableCheck),
    /// Chunks in key order. Fewer than the limit only if the range has no more.
    Chunks(Vec<ChunkFacts>),
    /// The groups that the storage node is primary of.
    Scrubs(Vec<GroupScrub>),
    /// A snapshot of a table is held for a backup.
    Held(HeldTable),
    /// The server has not yet applied the requested index.
    Behind { applied: LogIndex },
    /// Rows of a table, in key order.
    Rows {
        /// Keys and values.
        rows: Vec<(Bytes, Bytes)>,
        /// This is the last page.
        last: bool,
    },
    /// A page of files without holes.
    Files {
        files: Vec<WholeFile>,
        /// The `after` for the next page; `None` if this is the last.
        next: Option<(VolumeId, InodeId)>,
    },
    /// A storage node's map and replicas.
    Node(Box<HeldByNode>),

    // ---- protocol level 2 ----
    /// What a metadata server knows about an upgrade.
    Upgrade(crate::upgrade::ServerUpgrade),
    /// A report was received.
    Noted,
    /// Whether a metadata server is admitted to vote.
    Admission {
        /// If not: what it waits for, and what the operator can do.
        waiting: Option<String>,
    },
    /// A metadata server's own findings.
    Findings(Vec<crate::health::Finding>),
    /// A metadata server's events.
    Events(crate::events::EventPage),
    /// The usage of volumes.
    Usage {
        /// The volumes, by id.
        volumes: Vec<crate::health::VolumeUse>,
        /// The server leads shard 1, so no other has newer figures.
        current: bool,
    },
    /// What a server has served since it started.
    Traffic(Box<crate::traffic::Traffic>),
    /// An answer about certificates.
    Authority(crate::authority::AuthorityAnswer),

    // ---- protocol level 3 ----
    /// The families that a storage node knows.
    Families(crate::inventory::KnownFamilies),
    /// The versions of some chunks.
    Versions(crate::inventory::Listing),
    /// Chunks with damaged blocks.
    Damage(Vec<DamagedChunk>),
    /// The paths that a page of entries has led to.
    Paths(FoundPaths),
    /// Like `Chunks`, each with the number of its last change.
    NumberedChunks(Vec<(ChunkFacts, holdfast_types::OpNumber)>),
    /// The known launches of at most the first 256 servers that were named.
    Launches(Vec<crate::launch::Launched>),

    // ---- protocol level 5 ----
    /// Replicas that have given-up blocks.
    Kept(crate::loss::KeptReplicas),
    /// The versions of a chunk, ascending.
    Intact(Vec<crate::loss::IntactVersion>),
    /// The blocks that pass their checksums, each with its number. One in which the version ends is short.
    Blocks(Vec<(u32, Bytes)>),
    /// Reports on data directories.
    Directories(Vec<crate::encryption::Directories>),

    // ---- protocol level 6 ----
    /// An answer about the copies of the metadata.
    MetadataCopies(crate::metadata_copy::CopyAnswer),
    /// The revocations that a storage node knows.
    Revocations(Box<crate::revocations::Revocations>),
    /// The secret of one sealed archive.
    Unsealed(crate::encryption::SealingSecret),
}

/// A version of a chunk in which one disk has damaged blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedChunk {
    pub disk: DiskId,
    pub group: GroupId,
    /// The version.
    pub chunk: ChunkKey,
    /// The layers of all the chunk's versions, ascending. They tell who reads this one.
    pub layers: Vec<holdfast_types::SnapshotNumber>,
    /// The damaged blocks, ascending.
    pub blocks: Vec<u32>,
}

/// One page of a search for the paths of inodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundPaths {
    /// At most one path for each inode, as its components from the root.
    pub paths: Vec<(InodeId, Vec<FileName>)>,
    /// The `after` for the next page. `None` if this is the last, or has a path for every inode.
    pub next: Option<(InodeId, FileName)>,
}

impl FoundPaths {
    /// The paths for a report, each with its inode.
    pub fn texts(&self) -> impl Iterator<Item = (InodeId, String)> + '_ {
        let component = |name: &FileName| format!("/{}", String::from_utf8_lossy(name.as_bytes()));
        self.paths.iter().map(move |(inode, path)| (*inode, path.iter().map(component).collect()))
    }
}

/// The scrub status of a group, from its primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupScrub {
    pub group: GroupId,
    /// The last completed scrub: its age in seconds, and its result.
    pub last: Option<(u64, ScrubResult)>,
    /// The result so far of the running scrub.
    pub running: Option<ScrubResult>,
    /// Seconds until the next scrub is due; 0 if it is queued.
    pub due: u64,
}

/// A file without holes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WholeFile {
    /// The volume, or its family. A family's file is listed once for each generation and size that a member has.
    pub volume: VolumeId,
    pub inode: InodeId,
    /// The current generation.
    pub generation: Generation,
    /// The size in bytes; never 0.
    pub size: u64,
}

/// A snapshot of a table that a metadata server holds for a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldTable {
    pub backup: u64,
    /// The last log entry that the snapshot includes.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// Its approximate size in bytes.
    pub bytes: u64,
}

/// A storage node's map and replicas, which a restored metadata service must not contradict.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldByNode {
    /// The node's newest map. Version 0 if it has neither stored one nor received one since it started.
    pub map: ClusterMap,
    /// The groups that its disks have data of.
    pub groups: Vec<HeldGroup>,
}

/// A disk's progress in one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldGroup {
    pub group: GroupId,
    /// The disk, with its current incarnation.
    pub member: MemberId,
    /// The number of the last operation that the disk received.
    pub last: OpNumber,
}

/// The progress and findings of a metadata server's check of its own tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCheck {
    pub check: u64,
    /// Inodes checked so far, and the expected number according to the volumes' totals.
    pub inodes: (u64, u64),
    /// Directory entries checked so far.
    pub entries: u64,
    /// The first thousand findings.
    pub findings: Vec<String>,
    /// The total number of findings.
    pub findings_total: u64,
    /// Whether the check has ended.
    pub done: bool,
    /// Why the check is incomplete, if it is.
    pub failed: Option<String>,
}

/// One member's replica of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkFacts {
    pub chunk: ChunkKey,
    /// Its length in bytes.
    pub length: u32,
    /// CRC-32 of its block checksums. Equal contents have equal digests.
    pub digest: u32,
    /// Verification found a block that is unreadable or fails its checksum.
    pub damaged: bool,
}

/// What the chunk check needs to know about an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeFacts {
    /// The generation, and the highest offset that may have been written in it. `None` if the inode does not exist.
    pub content: Option<(Generation, u64)>,
    /// Generations whose chunks are being removed.
    pub purging: Vec<Generation>,
    /// The whole volume is being removed, or its family's chunks are being swept.
    pub volume_gone: bool,
    /// The length of the fully written prefix. 0 if the inode is empty, is not a file, or may have holes.
    pub whole: u64,
}

/// What the chunk check needs to know about inodes that snapshots and clones may share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeVersions {
    /// The families of those volumes that have one.
    pub families: Vec<crate::family::Family>,
    /// For each inode in the order asked, its versions by ascending layer. The first is in layer 0, and may be absent.
    pub inodes: Vec<Vec<(holdfast_types::SnapshotNumber, InodeFacts)>>,
}

/// What a session holds on an inode, or waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holding {
    /// The session has the inode open.
    Open(Access),
    /// A read lease: the session caches the inode's metadata until the lease is recalled or expires.
    Kept {
        /// The lease also covers the file's data.
        bytes: bool,
    },
    /// An advisory lock.
    Locked {
        /// `fcntl` or `flock`.
        space: LockSpace,
        /// Shared or exclusive.
        kind: LockKind,
        /// First and last byte.
        range: (u64, u64),
        /// The process, on the session's host.
        pid: u32,
    },
    /// The volume lease. The mount handles creates, opens and locks itself, and the service learns of them later or
    /// never.
    VolumeLease,
    /// A delegation on a shared volume. Other sessions wait until it is returned.
    Delegated,
    /// For waiters only: the session will change the inode or one of its names once leases and delegations are
    /// recalled.
    Change,
}

/// One holder of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub session: SessionId,
    /// What it holds.
    pub what: Holding,
    /// When the service learned of it; `None` if that is not recorded.
    pub since: Option<Timestamp>,
    /// Milliseconds until it expires if the session stops renewing. A session renews every few seconds.
    pub left_ms: u32,
}

/// The holders and waiters of an inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holders {
    /// The inode. 0 if the service does not know the name and a session has the volume lease.
    pub inode: InodeId,
    /// The inode's open policy.
    pub open: OpenPolicy,
    /// The holders: the first [`HOLDERS_MAX`] of each kind.
    pub held: Vec<Held>,
    /// The waiters.
    pub wanted: Vec<(SessionId, Holding)>,
}

/// Maximum number of holders reported per inode and kind (open, lease, fcntl, flock).
pub const HOLDERS_MAX: usize = 1000;

/// A metadata server's own status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    pub id: ServerId,
    /// Its process id.
    pub pid: u32,
    /// The Raft state of each shard.
    pub shards: Vec<ShardStatus>,
    /// Why the server has stopped applying entries, if it has.
    pub halted: Option<String>,
}

impl ServerStatus {
    /// The value of [`Self::halted`]. The released message has no field for the shard, so this form never changes.
    pub fn encode_halt(shard: ShardId, index: LogIndex, reason: &str) -> String {
        format!("shard{} at @{}: {reason}", shard.0, index.0)
    }

    /// The shard that has halted, or shard 0 if both have.
    pub fn halted_shard(&self) -> Option<ShardId> {
        let (shard, _) = self.halted.as_deref()?.strip_prefix("shard")?.split_once(' ')?;
        shard.parse().ok().map(ShardId)
    }
}

/// One shard on one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The leader, as far as this server knows.
    pub leader: Option<ServerId>,
    /// The current term.
    pub term: Term,
    pub applied: LogIndex,
    /// The index of the last log entry.
    pub last: LogIndex,
}

/// The cluster as shard 0's leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub cluster: ClusterId,
    pub version: MapVersion,
    /// The number of replicas of a volume that has none of its own.
    pub replicas: u32,
    /// The number of groups in all sets; 0 until the cluster is formed.
    pub groups_total: u32,
    /// Groups that lack a replica in sync.
    pub groups_degraded: u32,
    /// Groups with fewer than `min_in_sync`: their writes wait.
    pub groups_waiting: u32,
    /// A sample of the degraded groups.
    pub degraded: Vec<GroupId>,
    /// All metadata servers, including removed ones.
    pub metadata: Vec<ServerRecord>,
    /// Storage nodes.
    pub storage: Vec<StorageStatus>,
    /// The ids of removed storage nodes, which are never reused.
    pub storage_gone: Vec<NodeId>,
    /// The data that is moving between storage nodes.
    pub rebuild: RebuildStatus,
    /// Live sessions.
    pub sessions: Vec<SessionStatus>,
}

/// A metadata server's membership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerPlace {
    /// A voter in both shards, or a founding server that is about to become one.
    Voter,
    /// Catching up. It then becomes a voter, and the server that it replaces leaves.
    Joining {
        /// The server that leaves in the same membership change.
        replaces: Option<ServerId>,
    },
    /// Being removed.
    Leaving,
    /// Removed. Its id is never reused.
    Gone,
}

/// Shard 0's record of a metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    pub id: ServerId,
    /// `HOST:PORT`.
    pub address: String,
    /// Its membership state.
    pub place: ServerPlace,
}

/// A storage node's membership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoragePlace {
    /// In use, with its share of the groups.
    In,
    /// Its groups are moving to other nodes. It serves each until the copy is complete, and stays in the cluster.
    Draining,
    /// Like `Draining`, but the node is removed once it is empty.
    Leaving {
        /// Draining starts only after this replacement has joined.
        successor: Option<NodeId>,
    },
    /// Removed. Its id is never reused.
    Gone,
}

/// The progress of rebuilding and rebalancing. Each pending replica is counted in exactly one field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildStatus {
    /// Replicas on disks that were given up. Their groups are degraded until these are rebuilt elsewhere.
    pub lost: u32,
    /// Replicas on disks that are being drained.
    pub draining: u32,
    /// Replicas that move for failure domains or for balance.
    pub moving: u32,
    /// Replicas being copied now, plus groups that have yet to leave a former home.
    pub under_way: u32,
    /// Estimated bytes left to copy.
    pub bytes_left: u64,
    /// Estimated seconds left; `None` until the speed is known.
    pub seconds_left: Option<u64>,
}

impl RebuildStatus {
    /// The replicas still to be made, including those in progress. 0: placement is as good as it can be.
    pub fn copies_left(&self) -> u64 {
        [self.lost, self.draining, self.moving, self.under_way].into_iter().map(u64::from).sum()
    }
}

/// A storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageStatus {
    pub id: NodeId,
    /// `HOST:PORT`.
    pub address: String,
    /// Its process id.
    pub pid: u32,
    /// Whether its heartbeats arrive.
    pub alive: bool,
    /// The number of groups that it is primary of.
    pub primary_of: u32,
    /// The number of groups in which it is in sync.
    pub in_sync_of: u32,
    /// The number of groups that it is resyncing.
    pub syncing_of: u32,
    /// Its membership state.
    pub place: StoragePlace,
    /// The number of groups placed on it, including those that are moving off it.
    pub home_of: u32,
    /// How many of those are still to move off it.
    pub leaving_of: u32,
    /// It has been unreachable for so long that its groups are placed on other nodes.
    pub given_up: bool,
    /// Its failure domains.
    pub labels: Vec<(String, String)>,
    pub disks: Vec<DiskStatus>,
}

/// A disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    pub id: DiskId,
    /// Its current incarnation.
    pub incarnation: Incarnation,
    /// Total bytes.
    pub capacity: u64,
    /// Bytes free.
    pub free: u64,
    /// Whether it has failed.
    pub failed: bool,
    /// Set if it is slower than its peers. Other members are then primary of its groups.
    pub slow: Option<Slowness>,
}

/// The respect in which a disk is slower than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlowIn {
    Reads,
    /// Making writes durable.
    Writes,
    /// Its node's round trips.
    Answers,
}

/// A disk that is slower than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slowness {
    /// What is slow.
    pub what: SlowIn,
    /// Its recent latency, in microseconds.
    pub takes_us: u32,
    /// Its peers' latency, in microseconds.
    pub peers_us: u32,
    /// It is left out of the views of groups that can spare it, until it is fast again.
    pub out: bool,
    /// It is fast again, and returns to normal use if it stays fast for a while.
    pub on_probation: bool,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    pub id: SessionId,
    pub volume: VolumeId,
    /// The mount's host.
    pub host: String,
    /// Process id of the mount.
    pub pid: u32,
    pub mount_point: String,
    /// The orchestrator's name for the mount's user, such as a container. Empty if there is none.
    pub instance: String,
    pub instance_generation: InstanceGeneration,
    /// Its state in shard 1, as far as the answering server knows.
    pub state: SessionState,
    /// When it was opened.
    pub since: Timestamp,
}

/// A session's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    /// Opened, and waiting to be attached.
    Attaching,
    /// Attached to its volume.
    Attached {
        /// It has the volume lease. Otherwise it shares the volume and works through the servers.
        holds_volume: bool,
    },
    /// Parked: it has not renewed within its TTL, and loses what it holds as soon as another session needs it.
    Silent {
        /// When the leader noticed.
        since: Timestamp,
    },
    /// Ended, and its fence is being sent to the storage nodes.
    Ending {
        /// Why it ended.
        reason: String,
    },
}
