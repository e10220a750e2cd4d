//! The core's interface: its configuration, inputs and effects.

use crate::lineage::Lineage;
use crate::local::{CommandTicket, LocalCommand, LocalError, LocalOutcome};
use crate::low_mark::Leeway;
use crate::write_queue::Priority;
use bytes::Bytes;
use holdfast_types::limits;
use holdfast_types::{DiskId, GroupId, Incarnation, InjectedBugs, Instant, MapVersion, NodeId, SessionId};
use holdfast_wire::audit::AuditOrders;
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::credential::{Caller, MapAccess};
use holdfast_wire::disk_use::DiskUse;
use holdfast_wire::group::{GroupMessage, ScrubResult};
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::rate_cap::VolumeRates;
use std::ops::AddAssign;
use std::time::Duration;

/// Configuration of a storage core.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    /// The node's disks and their current incarnations.
    pub disks: Vec<(DiskId, Incarnation)>,
    /// What its disks record of earlier processes.
    pub lineage: Lineage,
    /// Random seed for jitter.
    pub seed: u64,
    /// Empty outside tests.
    pub bugs: InjectedBugs,
    /// Resource limits and timeouts.
    pub limits: Limits,
    /// Scrub records that earlier processes stored on [`Effect::ScrubNoted`].
    pub scrubbed: Vec<Scrubbed>,
}

/// When a group was last scrubbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrubbed {
    /// The disk that holds the group.
    pub disk: DiskId,
    pub group: GroupId,
    /// Time since the scrub.
    pub age: Duration,
    /// The result. `None` if the group was never scrubbed; `age` then only schedules its first scrub.
    pub result: Option<ScrubResult>,
}

/// Event counts since the core started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Reconciliations that this node completed as primary.
    pub reconciliations: u64,
    /// Copies that those reconciliations sent to in-sync members whose chunks differed.
    pub reconciled_copies: u64,
    /// Resyncs cut short because the member left or was dropped.
    pub resyncs_interrupted: u64,
    /// Promotions requested.
    pub promotions: u64,
    /// Changes numbered while the outcome of a promotion was not known.
    pub changes_while_promoting: u64,
    /// Chunks deleted on a member that had missed the deletion.
    pub deletions_caught_up: u64,
    /// Group messages dropped because they were meant for another epoch or incarnation.
    pub strange_messages: u64,
    /// Reads served as a member other than the primary.
    pub member_reads: u64,
    /// Reads that such a member refused after its disk read, because they met an unsettled operation or a newer map.
    pub member_reads_overtaken: u64,
    /// Replicas that halted after a failed assertion.
    pub halts: u64,
}

impl AddAssign for Counters {
    fn add_assign(&mut self, other: Self) {
        self.reconciliations += other.reconciliations;
        self.reconciled_copies += other.reconciled_copies;
        self.resyncs_interrupted += other.resyncs_interrupted;
        self.promotions += other.promotions;
        self.changes_while_promoting += other.changes_while_promoting;
        self.deletions_caught_up += other.deletions_caught_up;
        self.strange_messages += other.strange_messages;
        self.member_reads += other.member_reads;
        self.member_reads_overtaken += other.member_reads_overtaken;
        self.halts += other.halts;
    }
}

/// Limits of one node. The defaults are estimates, not measurements.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Unsettled operations of a group.
    pub window_ops: usize,
    /// Their bytes, per group.
    pub window_bytes: usize,
    /// The most counts that a new primary skips. Two histories of a group draw the same number once in this many, and
    /// the counts last for about 2^35 primaries.
    pub count_leap_max: u64,
    /// Requests of a group that wait to be admitted.
    pub waiting_requests: usize,
    /// Bytes of all waiting requests and unsettled operations of the node; beyond it changes are refused.
    pub node_bytes: usize,
    /// The unit of the windows on shared disks, and of the pieces of large writes. A multiple of the block size.
    pub piece_bytes: usize,
    /// The least size of a piece, a multiple of that unit. The default is more than a chunk store writes through its
    /// journal, so that the disk writes a piece only once.
    pub piece_bytes_min: usize,
    /// The most chunks of a deleted volume that one request removes. A disk's other writes wait meanwhile, and the leader
    /// asks 64 groups at a time.
    pub deleted_chunks: u32,
    /// Out-of-order stream items buffered per group.
    pub held_items: usize,
    /// The most groups that may resync at the same time. Groups with too few in-sync members to take writes are counted
    /// separately, with the same limit per target node.
    pub resyncs: usize,
    /// Chunks being copied to one member at the same time.
    pub copies: usize,
    /// Bytes of copies in flight to one node, across all groups, above which no new copy starts.
    pub copy_bytes: usize,
    /// Bytes of operations in flight to one syncing member, above which it is dropped and its resync restarts.
    pub syncing_bytes: usize,
    /// How long a request may wait before it is refused with a reason.
    pub request_wait: Duration,
    /// How long a member may owe a reply before the primary requests its eviction.
    pub member_timeout: Duration,
    /// Unanswered messages are sent again after this.
    pub resend: Duration,
    /// Requests to the metadata service are repeated after this.
    pub ask_again: Duration,
    /// Interval between scrubs of a group.
    pub scrub_every: Duration,
    /// Maximum scrub read rate per disk, in bytes per second.
    pub scrub_rate: u64,
    /// Maximum rate of copies to other members, in bytes per second.
    pub rebuild_rate: u64,
    /// Percentage of that rate, and of the time, that copies get under constant client load. Their share grows as the
    /// load falls.
    pub rebuild_share: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            window_ops: 512,
            window_bytes: 32 << 20,
            count_leap_max: 1 << 30,
            waiting_requests: 1024,
            node_bytes: 512 << 20,
            piece_bytes: 16 << 10,
            piece_bytes_min: 288 << 10,
            deleted_chunks: 16,
            held_items: 512,
            resyncs: 8,
            copies: 8,
            copy_bytes: 32 << 20,
            syncing_bytes: 64 << 20,
            request_wait: Duration::from_secs(3),
            member_timeout: limits::MEMBER_TIMEOUT,
            resend: Duration::from_millis(300),
            ask_again: Duration::from_secs(1),
            scrub_every: Duration::from_hours(7 * 24),
            scrub_rate: 16 << 20,
            rebuild_rate: 1 << 30,
            rebuild_share: 40,
        }
    }
}

/// An event for the core to handle.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed. Expected about every 50 ms unless [`crate::StorageCore::is_idle`].
    Tick,
    /// A full map or a delta from a *confirmed* leader. Older versions are ignored.
    Map(MapUpdate),
    /// Like `Map`, from a leader that knows of credentials.
    MapWithAccess(MapUpdate, Box<MapAccess>),
    /// A client request. Each id gets exactly one [`Effect::Answer`], unless it is cancelled first or its operation is
    /// never decided.
    Request {
        /// Identifies the request. Chosen by the shell and never reused.
        id: u64,
        /// Its sender.
        from: Caller,
        request: ChunkRequest,
        /// Bytes of a write.
        payload: Bytes,
        /// When the client gives up.
        deadline: Instant,
    },
    /// The client stopped waiting. An operation that already has a number continues.
    Cancelled {
        /// Which request.
        id: u64,
    },
    /// A message from another storage node (authenticated as `from`).
    Peer {
        /// Who sent it.
        from: NodeId,
        message: GroupMessage,
        payload: Bytes,
    },
    /// A stream to the node is open. Messages sent from now on arrive in order or are lost with the connection.
    PeerConnected { node: NodeId },
    /// The stream to the node broke, and messages in flight are lost.
    PeerLost { node: NodeId },
    /// The node refused a connection, so its process has exited. Reported after each refused attempt.
    PeerRefused { node: NodeId },
    /// A command given by [`Effect::Local`] is done.
    LocalDone {
        ticket: CommandTicket,
        /// The command's result.
        result: Result<LocalOutcome, LocalError>,
    },
    /// The reply to [`Effect::AskView`], or its error. The core retries, so the shell need not.
    ViewAnswer {
        /// The request's token.
        token: u64,
        /// `Response::View`, or a failure.
        result: Result<Response, MetadataError>,
    },
    /// The leader answered a heartbeat.
    LeaderHeard {
        /// When that heartbeat was *sent*.
        sent_at: Instant,
        /// The map version that the answer named.
        version: MapVersion,
    },
    /// Scrub every group that this node is primary of, one at a time, starting now.
    ScrubNow,
    /// Let the replicas that this node's primaries keep for their given-up blocks be discarded or resynced.
    DropKept,
    /// A disk's leeway has changed. It is [`Leeway::Ample`] until the first such input.
    Space {
        disk: DiskId,
        /// What it takes from now on.
        leeway: Leeway,
    },
    /// A disk's writer has measured how much it stores in one [quantum](crate::write_queue).
    Quantum {
        disk: DiskId,
        /// The size of a quantum.
        bytes: usize,
    },
    /// The rate limits in the answer to a heartbeat. A volume that it leaves out has none.
    Rates(VolumeRates),
    /// The orders in the answer to a heartbeat, even if it has none.
    Audits(AuditOrders),
    /// From [`Effect::Relay`]: a slice has found that the disk failed.
    DiskFailed { disk: DiskId },
    /// From [`Effect::Relay`]: it is this group's turn to copy a chunk.
    CopyDue { group: GroupId },
    /// From [`Effect::Relay`]: a slice has learned who uses a disk.
    DiskUse {
        /// The disk's node, which may be another.
        node: NodeId,
        disk: DiskId,
        report: DiskUse,
    },
}

/// What a numbered change waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The primary's disk.
    Disk,
    /// Other members, after the primary's disk had finished.
    Members {
        /// The node of a member that has still not acknowledged the change.
        lagging: Option<NodeId>,
    },
}

/// An action for the shell. Effects must start in the order given.
#[derive(Clone, Debug)]
pub enum Effect {
    /// A command for a disk's store. `Apply`s of one group stay in this order.
    Local {
        disk: DiskId,
        /// Comes back in [`Input::LocalDone`].
        ticket: CommandTicket,
        /// What to do.
        command: LocalCommand,
        /// When to store it, if it is an `Apply`.
        priority: Priority,
        /// The request that waits for it, if one does. A lookup for a change that is waiting for its turn names none.
        request: Option<u64>,
    },
    /// A message to another node, sent in order. Without a connection the shell drops it, connects, and reports
    /// [`Input::PeerConnected`].
    SendPeer {
        /// The destination.
        to: NodeId,
        message: GroupMessage,
        payload: Bytes,
        /// The request whose change it carries, if there is one.
        request: Option<u64>,
    },
    /// The answer to a request.
    Answer {
        /// The request's id.
        id: u64,
        answer: ChunkAnswer,
        /// Bytes of a read.
        payload: Bytes,
        /// What a numbered change waited for last. `None` for a read, and for a request that never had its turn.
        awaited: Option<Awaited>,
    },
    /// A `Promote`, `Evict` or `ReportGone` request for the metadata leader. The reply is an [`Input::ViewAnswer`].
    AskView {
        /// Identifies the request.
        token: u64,
        request: Request,
    },
    /// Get the map (`GetMap`, with the version of the newest slice) from a confirmed leader; it comes back as
    /// [`Input::Map`]. One fetch at a time serves all slices, because each asks again.
    FetchMap {
        /// A version that is known to exist.
        at_least: MapVersion,
    },
    /// This slice has settled, or handed to a newer view, every operation that it numbered for a session that had ended
    /// as of this map version. Heartbeats carry what [`crate::combine::Acknowledgements`] makes of it.
    Acknowledged(MapVersion),
    /// Store this record for the next start, as [`Config::scrubbed`]. Not urgent.
    ScrubNoted(Scrubbed),
    /// The session ended: drop its connections.
    SessionEnded(SessionId),
    /// An input for other slices of this node. Route it like any other.
    Relay(Box<Input>),
    /// An assertion has failed in a replica, which serves nothing until its group's next view. Tell the operator.
    Halted {
        group: GroupId,
        disk: DiskId,
        /// The assertion's message.
        reason: String,
    },
    /// A halted replica has got no new view, so the node must restart. Repeated until it does.
    Restart { group: GroupId },
    /// The disk failed and must leave its views. Heartbeats report it.
    DiskFailed { disk: DiskId },
}
