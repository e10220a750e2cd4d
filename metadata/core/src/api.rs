//! The core's interface: configuration, recovered state, inputs and effects.
//!
//! The shell must follow these rules:
//! * Start effects in order. Make one shard's `Persist` effects durable in that order, and confirm them in that order
//!   with [`Input::Persisted`]. Several may be in flight, and one sync may cover many.
//! * Send an [`Input::Tick`] every [`TICK`], after draining the inbox. Do *not* replay ticks missed while the process
//!   was stopped, so that peers never count as silent while the inbox is unread.
//!
//! Every request gets exactly one [`Effect::Answer`] unless it is cancelled first. Peer messages may be lost.

use crate::history::History;
use crate::report::Report;
use bytes::Bytes;
use holdfast_store::Table;
use holdfast_types::fault::{DiskFault, FaultKind};
use holdfast_types::limits::{GROUPS_MAX, REPLICAS_MAX};
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{
    ClusterId, GroupId, InjectedBugs, Instant, LogIndex, MemberId, NodeId, ServerId, ShardId, Term, Timestamp,
};
use holdfast_wire::authority::Holder;
use holdfast_wire::build::Build;
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
pub use holdfast_wire::credential::Caller;
use holdfast_wire::metadata::{Answer, Envelope};
use holdfast_wire::peer::PeerMessage;
use std::sync::Arc;
use std::time::Duration;

/// Time between two ticks.
pub const TICK: Duration = Duration::from_millis(50);

/// The default of [`Config::resume_after`]. Hosts that get power together normally boot within this time of each other.
pub const RESUME_AFTER: Duration = Duration::from_secs(30);

/// Ticks that cover a duration, rounded up.
pub const fn ticks(duration: Duration) -> u64 {
    duration.as_millis().div_ceil(TICK.as_millis()) as u64
}

/// A server's configuration. The cluster-wide settings are identical on all servers.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: ServerId,
    pub cluster: ClusterId,
    /// The shard of volumes that this server holds beside shard 0.
    pub shard: ShardId,
    /// The founding servers of that shard, including this one. They vote in it until its table records a membership, and
    /// those of shard 1 also in shard 0. Empty for a joining server, which learns the membership from the leader's
    /// snapshot.
    pub voters: Vec<ServerId>,
    /// The founding servers with their addresses (`HOST:PORT`), to record in shard 0. If empty, none are recorded.
    pub servers: Vec<(ServerId, String)>,
    /// The servers that the configuration file lists today, which may have joined after the data directory was copied.
    pub listed: Vec<ServerId>,
    /// The incarnation of this server's log, drawn at random when the log was created. 0 disables incarnation checks.
    pub incarnation: u64,
    /// Seed of election jitter. Different on each server.
    pub seed: u64,
    /// Target number of replicas per group (1 to 7).
    pub replicas: u32,
    /// Groups of the pool, a power of two.
    pub groups: u32,
    /// Storage nodes to wait for before the pool is formed.
    pub storage_expected: u32,
    /// How long a disk may be absent before its data is rebuilt on other disks.
    pub out_after: Duration,
    /// How long a restarted majority waits for silent servers before it resumes without them. `None` means for ever.
    pub resume_after: Option<Duration>,
    /// Name of the volume that is made when the pool forms.
    pub first_volume: String,
    /// This server's build. The pool forms at its highest level, unless an older server has connected.
    pub build: Build,
    /// Random key pairs. If this server leads when the cluster needs a new sealing key, it takes an unused one.
    pub sealing: Vec<holdfast_wire::encryption::SealingPair>,
    /// Limits that tests and the simulator reduce.
    pub limits: Limits,
    /// Empty outside tests.
    pub bugs: InjectedBugs,
}

impl Config {
    /// A configuration with the default limits and no injected bugs.
    pub fn new(id: ServerId, cluster: ClusterId, voters: Vec<ServerId>, seed: u64) -> Self {
        Self {
            id,
            cluster,
            shard: ShardId::VOLUMES,
            voters,
            servers: Vec::new(),
            listed: Vec::new(),
            incarnation: 0,
            seed,
            replicas: 3,
            groups: 256,
            storage_expected: 3,
            out_after: holdfast_types::limits::OUT_AFTER,
            resume_after: Some(RESUME_AFTER),
            first_volume: "main".into(),
            build: Build::THIS,
            sealing: Vec::new(),
            limits: Limits::default(),
            bugs: InjectedBugs::default(),
        }
    }
}

/// Checks a configuration before the core starts.
pub(crate) fn validate(config: &Config) -> Result<(), StartError> {
    let fault = |text: &str| Err(StartError::Config(text.into()));
    let mut voters = config.voters.clone();
    voters.sort_unstable();
    voters.dedup();
    if voters.len() != config.voters.len() || voters.len() > 7 {
        return fault("voters must be at most 7 different servers");
    }
    // A joining server has no voters.
    if !voters.is_empty() && voters.len().is_multiple_of(2) {
        return fault("voters must be 1, 3, 5 or 7 different servers");
    }
    if config.id.0 == 0 || (!voters.is_empty() && !voters.contains(&config.id)) {
        return fault("this server's id must be one of the voters, and must not be 0");
    }
    if !config.shard.holds_volumes() {
        return fault(&format!("the shard must be 1 to {SHARDS_MAX}"));
    }
    if !config.groups.is_power_of_two() || config.groups > GROUPS_MAX {
        return fault("the number of groups must be a power of two, at most 65,536");
    }
    if config.replicas == 0 || config.replicas as usize > REPLICAS_MAX || config.storage_expected == 0 {
        return fault("replicas must be 1 to 7, and there must be at least 1 storage node");
    }
    Ok(())
}

/// A server's internal limits.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Applied entries after which the tables are persisted, so that the log can be cut.
    pub persist_tables_after: u64,
    /// Bytes of log after which the tables are persisted.
    pub persist_tables_after_bytes: u64,
    /// Entries kept in the log below a persisted table, for followers that are a little behind.
    pub log_kept: u64,
    /// Bytes of log kept for the same purpose. The smaller limit applies.
    pub log_kept_bytes: u64,
    /// Bytes of rows in one part of a snapshot.
    pub snapshot_part_bytes: usize,
    /// Parts of a snapshot in flight to one server.
    pub snapshot_parts_in_flight: u32,
    /// Purge and trim requests in flight to each set of groups. A batch of purges counts as one. As many retries may be
    /// in flight besides.
    pub chunk_requests_in_flight: usize,
    /// Purge and trim requests after which a leader steps down, because its term has no more sequences.
    pub chunk_requests_per_term: u32,
    /// What a volume may store beyond twice its limit. The default is four of a mount's default write buffers.
    pub ceiling_slack_bytes: u64,
    /// Maximum requests waiting to be proposed. Further requests are told to retry.
    pub proposals_waiting: usize,
    /// Map deltas kept in memory for peers that are slightly behind.
    pub map_deltas: usize,
    /// Rows that one command of a background job touches.
    pub rows_per_command: usize,
    /// Maximum concurrent group moves into a storage node, and out of it.
    pub moves_per_node: u32,
    /// Maximum read leases per session, chosen to exceed a client's cache. Beyond it, the leader recalls all of them.
    pub leases_per_session: usize,
    /// Maximum read leases across all sessions.
    pub leases: usize,
    /// The longest that an inode gets no lease after a recall: frequently changed data is not worth caching.
    pub cooldown: Duration,
    /// How long an inode gets no write lease after one was recalled. Two hosts that take turns thus cause few recalls.
    pub contended: Duration,
    /// For tests: the percentage of read leases, write leases and turns that the leader refuses without a reason. No
    /// promise may depend on who caches what.
    pub leases_refused_percent: u64,
}

impl Default for Limits {
    fn default() -> Self {
        // Chosen by eye: under load the tables are persisted every few seconds, and a follower that is away for 30 s
        // needs no snapshot. The byte limits matter most, as entries stay in memory and hold up to 256 changes each.
        Self {
            persist_tables_after: 50_000,
            persist_tables_after_bytes: 8 << 20,
            log_kept: 50_000,
            log_kept_bytes: 8 << 20,
            snapshot_part_bytes: holdfast_wire::peer::SNAPSHOT_PART_BYTES_MAX,
            snapshot_parts_in_flight: 4,
            chunk_requests_in_flight: 64,
            chunk_requests_per_term: u32::MAX,
            ceiling_slack_bytes: 1 << 30,
            proposals_waiting: 10_000,
            map_deltas: 8192,
            rows_per_command: 512,
            moves_per_node: 8,
            // About 50 bytes each.
            leases_per_session: 500_000,
            leases: 1_000_000,
            cooldown: Duration::from_secs(1),
            contended: Duration::from_secs(10),
            leases_refused_percent: 0,
        }
    }
}

/// The Raft state that must be durable in addition to the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The server voted for in that term, or 0 for none.
    pub vote: ServerId,
    /// The highest index known to be committed.
    pub commit: LogIndex,
}

/// An entry's position in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// Index; 0 is before the first entry.
    pub index: LogIndex,
    /// Term of the entry there.
    pub term: Term,
}

/// An entry as it is kept in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub at: LogPosition,
    /// Raft's entry type: 0 is a command or an empty entry, and other values are membership changes.
    pub kind: u8,
    /// An encoded `Proposal`; empty for the entry that begins a term.
    pub data: Bytes,
}

/// One thing to write to a shard's log, in the order given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRecord {
    /// Discards the whole log and restarts it after `base`, because a snapshot was installed.
    Restart {
        /// The last entry that the table includes.
        base: LogPosition,
    },
    /// Consecutive entries. The first either follows the log's last entry or replaces the suffix from its index.
    Entries(Vec<LogEntry>),
    /// The newest hard state.
    HardState(HardState),
}

/// What a shard's log and table held when the server started.
pub struct RecoveredShard {
    /// The newest hard state in the log. Default when there is none.
    pub hard_state: HardState,
    /// The base of the latest `CutLog` or `Restart`, or the default if the log was never cut.
    pub base: LogPosition,
    /// Every entry after `base`, consecutive.
    pub entries: Vec<LogEntry>,
    pub table: Arc<dyn Table>,
}

/// What a server held when it started.
pub struct Recovered {
    /// Shard 0.
    pub cluster: RecoveredShard,
    pub volumes: RecoveredShard,
    /// What the last [`Effect::PersistHistory`] or the last clean stop wrote.
    pub history: History,
}

/// Why a core cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// The log and the table do not match: one was lost or belongs to another server.
    #[error("metadata shard {}: {reason}", .shard.0)]
    Damaged {
        /// The damaged shard.
        shard: ShardId,
        /// The mismatch.
        reason: String,
        /// What failed on the disk, if anything did.
        kind: FaultKind,
    },
    /// A log was rolled back without the rest of the directory, and no peer has what it lacks.
    #[error("the log of shard {} is older than the rest of the directory: it ends at entry {}, but once reached {}", .shard.0, .last.0, .held.0)]
    RolledBack {
        /// The affected shard.
        shard: ShardId,
        last: LogIndex,
        /// What the server is known to have applied.
        held: LogIndex,
    },
    /// The table cannot be read.
    #[error("table")]
    Store(#[from] holdfast_store::StoreError),
    /// The raft crate returned an error.
    #[error("raft")]
    Raft(#[from] raft::Error),
}

/// Why a chunk request has no answer. It may or may not have been executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkFailure {
    /// The error text, for logging.
    pub reason: String,
}

/// An event delivered to the core.
#[derive(Clone, Debug)]
pub enum Input {
    /// [`TICK`] has passed since the last one.
    Tick {
        /// The wall-clock time. Times between ticks are interpolated from `now`.
        wall: Timestamp,
    },
    /// A request arrived.
    Request {
        /// An id unique among this server's unanswered requests.
        request: u64,
        /// The sender.
        from: Caller,
        /// The request.
        envelope: Envelope,
        /// When the caller stops waiting. Long polls are answered shortly before.
        deadline: Instant,
    },
    /// The caller cancelled a request and wants no answer. The request may still take effect.
    Cancelled {
        /// As in `Request`.
        request: u64,
    },
    /// A message arrived from another metadata server.
    Peer {
        /// The sender, as identified by its certificate.
        from: ServerId,
        message: PeerMessage,
    },
    /// A peer has connected. Comes before its requests and messages.
    Connected {
        /// The peer, as identified by its certificate.
        from: Caller,
        /// The build that its hello announced.
        build: Build,
    },
    /// Another metadata server's port is closed, so its process has probably exited.
    ServerExited { server: ServerId },
    /// This server is about to stop and should transfer leadership as soon as possible.
    Leave,
    /// Free space on this server's disk crossed the threshold.
    Room {
        /// Whether space is now low.
        low: bool,
    },
    /// Settings in this server's configuration have no effect.
    SettingsIgnored {
        /// One sentence for each.
        notices: Vec<String>,
    },
    /// This server's data directory is on a Holdfast volume.
    OnVolume {
        /// That volume's name.
        volume: String,
    },
    /// This server's copy on a data disk has fallen behind, or has caught up.
    CopyBehind {
        /// Why it is behind. `None` once it has caught up.
        reason: Option<String>,
    },
    /// The records of a `Persist` effect, and of all before it, are durable.
    Persisted {
        shard: ShardId,
        /// The effect's ticket.
        ticket: u64,
    },
    /// A log or table can no longer be written. The shard halts.
    PersistFailed {
        shard: ShardId,
        /// Why.
        fault: DiskFault,
    },
    /// A `PersistTables` effect is done.
    TablesPersisted {
        shard: ShardId,
        /// As in the effect.
        applied: LogIndex,
    },
    /// A `PersistHistory` effect is done.
    HistoryPersisted,
    /// The operator declares servers lost. If this server is waiting for them, it proceeds without them.
    Proceed {
        /// The lost servers.
        without: Vec<ServerId>,
    },
    /// A storage node or a mount has probed its paths to storage nodes.
    Paths {
        /// The prober.
        from: Caller,
        /// The outcome.
        report: holdfast_wire::reach::PathReport,
    },
    /// A storage node that cannot start has reported on its disks.
    Disks { from: NodeId, reports: holdfast_wire::health::DiskReports },
    /// The shell has made an administrative change, which is to become an event.
    Audited {
        /// Who asked for it.
        from: Caller,
        /// What happened.
        change: Audit,
    },
    /// The shell has refused a request that [`crate::MetadataCore::permit`] allowed.
    Refused {
        /// The sender.
        from: Caller,
        /// What it was told.
        reason: String,
    },
    /// What the shell knows about the servers' certificates, for the health model.
    Certificates(Box<crate::health::Certificates>),
    /// Has shard 0 record a public key. `MetadataCore::recording` tells when it has.
    RecordKey(holdfast_wire::retirement::KeyRecord),
    /// Each server's last report on its data directories, for the health model.
    Directories(Vec<holdfast_wire::encryption::Directories>),
    /// A `Chunk` effect is done.
    ChunkDone {
        /// The effect's job id.
        job: u64,
        result: Result<ChunkAnswer, ChunkFailure>,
    },
}

/// A change that the shell has made to certificates or their authority.
#[derive(Clone, Debug)]
pub enum Audit {
    /// It has signed a certificate for an administrator or a provisioner.
    CertificateIssued {
        /// Whom the certificate names.
        holder: Holder,
    },
    /// It has made a join token.
    TokenCreated {
        /// Whom the token's bearer becomes.
        holder: Holder,
        /// The token's lifetime.
        seconds: u64,
    },
    /// It has redeemed a join token.
    TokenUsed {
        /// Whom the token's bearer has become.
        holder: Holder,
        /// Where the bearer called from.
        address: String,
    },
    /// The authority has changed.
    AuthorityChanged {
        /// How.
        message: String,
    },
}

/// An action for the shell to perform.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Append to the shard's log, then send [`Input::Persisted`].
    Persist {
        shard: ShardId,
        /// A per-shard counter of `Persist` effects.
        ticket: u64,
        /// The records to write. If empty, the shell still confirms the effect in order.
        records: Vec<LogRecord>,
        /// Whether to sync before confirming. False when only the commit index changed.
        must_sync: bool,
    },
    /// Send to another metadata server; may be lost.
    Send {
        /// The recipient.
        to: ServerId,
        message: PeerMessage,
    },
    /// Answer a request.
    Answer {
        /// The id from [`Input::Request`].
        request: u64,
        answer: Answer,
        /// What the request has waited for.
        waits: Waits,
    },
    /// Call `persist` on the shard's table in a worker, then send [`Input::TablesPersisted`].
    PersistTables {
        shard: ShardId,
        /// Applied index that is covered.
        applied: LogIndex,
    },
    /// Durably replace the history on disk, then send [`Input::HistoryPersisted`]. One is in flight at a time.
    PersistHistory(Box<History>),
    /// Discard the entries up to `base`. At the next start, the shell must report the position just before the
    /// remaining entries as `base`. The cut may become durable later, but only together with `base`.
    CutLog {
        shard: ShardId,
        /// The last entry to discard.
        base: LogPosition,
    },
    /// Send a request without payload to a storage node in this shard's session, then send [`Input::ChunkDone`].
    /// Changes with the same floor are a batch, and may share an envelope.
    Chunk {
        /// The job id, returned in `ChunkDone`.
        job: u64,
        /// The target group.
        group: GroupId,
        /// Its primary.
        member: MemberId,
        /// `HOST:PORT` of that node.
        address: String,
        request: ChunkRequest,
    },
    /// Log the event and count it in the metrics.
    Report(Report),
    /// The new list of metadata servers. Connections to other servers are no longer needed.
    Servers {
        /// All of them, this one included, with `HOST:PORT`.
        servers: Vec<(ServerId, String)>,
        /// Removed servers, listed only so that they can be told of their removal if they connect.
        gone: Vec<(ServerId, String)>,
    },
    /// This server was removed from the cluster. The process must report the reason and exit.
    Stop {
        /// The message for the operator.
        reason: String,
    },
    /// A clone of this server has replaced it. The process must report the reason and exit.
    Superseded {
        /// The message for the operator.
        reason: String,
    },
    /// A shard has permanently stopped applying, because of a bug or a failed disk. It no longer votes or serves.
    Halt {
        shard: ShardId,
        /// The entry that could not be applied.
        index: LogIndex,
        /// The error text.
        reason: String,
        /// What the operator has to do depends on it.
        cause: HaltCause,
    },
}

/// What a request has waited for, for metrics and traces. No behaviour depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// How long after its input the leader stopped holding it for other sessions' leases and reservations.
    pub held: Duration,
    /// The log entry that applied its mutation.
    pub entry: Option<LogIndex>,
}

/// Why a shard has halted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HaltCause {
    /// A bug, or a failure of the disk.
    Fault(FaultKind),
    /// The leader contradicts entries that are committed here. The operator may want to back them up.
    Diverged,
}

/// This server's event counts, for metrics and for the simulator's coverage checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Times this server became leader of a shard.
    pub elections_won: u64,
    /// Times it stopped leading.
    pub leaderships_lost: u64,
    /// Of those, with a proposal not yet applied.
    pub leaderships_lost_in_flight: u64,
    /// Commands proposed here.
    pub proposals: u64,
    /// Entries applied.
    pub applied: u64,
    /// Mutations answered from the reply cache (counted on every server).
    pub answers_repeated: u64,
    /// Requests that joined one already in flight.
    pub requests_joined: u64,
    /// Reads answered after a round of ReadIndex.
    pub reads: u64,
    /// Rounds of ReadIndex.
    pub read_rounds: u64,
    /// Snapshots sent completely.
    pub snapshots_sent: u64,
    pub snapshots_installed: u64,
    /// Times a suffix of this server's log was replaced by a leader's entries.
    pub suffixes_cut: u64,
    /// Log compactions.
    pub logs_cut: u64,
    /// Views changed (counted on every server).
    pub view_changes: u64,
    /// Needed view changes that only the full scan of all groups found. Each indicates a bug.
    pub views_overlooked: u64,
    /// Homes of groups moved (counted on every server).
    pub rehomed: u64,
    /// Sessions fenced (counted on every server).
    pub fences: u64,
    /// Purge and trim requests sent.
    pub chunk_requests: u64,
    /// Files that a chunk scan found longer than the size their ended session had committed.
    pub lengths_found: u64,
    /// Disks found slower than their peers by this server while it led.
    pub disks_slow: u64,
    /// Of those, times one was taken out of its views.
    pub disks_slow_out: u64,
    /// Answers that granted a read lease.
    pub leased: u64,
    /// Of those, the leases that also cover file data.
    pub leased_bytes: u64,
    /// Changes that waited for a lease recall.
    pub recalls: u64,
    /// Sessions whose leases ran out.
    pub leases_lapsed: u64,
    /// Opens for writing that resulted in a delegation.
    pub delegations: u64,
    pub delegations_recalled: u64,
    /// Mutations aborted after the maximum wait for other sessions. The client must send them again.
    pub aborts: u64,
}
