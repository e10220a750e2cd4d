//! One-way messages between metadata servers. They may be lost, duplicated or reordered, so a sender that needs an
//! answer retries.

pub use crate::cluster::space::PoolSpace;
use crate::metadata::{Answer, Envelope};
use bytes::Bytes;
use holdfast_types::{LogIndex, ShardId, Term};
use serde::{Deserialize, Serialize};

/// Maximum bytes of rows in one [`SnapshotPart`], unless a single row is larger.
pub const SNAPSHOT_PART_BYTES_MAX: usize = 1 << 20;
/// Maximum size of an encoded Raft message. Checked before the protobuf decoder runs.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 8 << 20;

/// A message from one metadata server to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message of the raft crate, in its protobuf encoding, at most [`RAFT_MESSAGE_BYTES_MAX`] bytes.
    ///
    /// A log's *incarnation* is a random number chosen when the log is created. A server that has lost its log has also
    /// lost its votes and acknowledgements, and its peers detect that by the new incarnation. 0 means unknown in
    /// `to_incarnation` and unstated in `from_incarnation`.
    Raft {
        shard: ShardId,
        /// The incarnation of the sender's log.
        from_incarnation: u64,
        /// The incarnation of the receiver's log, as the sender knows it.
        to_incarnation: u64,
        /// The message.
        bytes: Bytes,
    },
    /// Tells a server that its peers ignore it: its log is not the one recorded for its id, or it has been removed.
    Stranger {
        /// The incarnation that the sender has on record for the receiver; 0 if the receiver has been removed.
        incarnation: u64,
    },
    /// An internal request to the leader of another shard. Retried until it is answered.
    Forward {
        /// Chosen by the requester, and echoed in the answer.
        id: u64,
        /// The request; its session is `NONE`.
        envelope: Envelope,
    },
    /// Answer to [`PeerMessage::Forward`].
    Forwarded {
        /// As in the request.
        id: u64,
        answer: Answer,
    },
    /// A part of a snapshot for a server whose log is too far behind.
    Snapshot(SnapshotPart),
    /// Answer to [`PeerMessage::Snapshot`].
    SnapshotSeen {
        shard: ShardId,
        /// The transfer's number.
        transfer: u64,
        /// Parts below this have arrived.
        next: u32,
        /// The receiver no longer has or needs this snapshot, so the transfer ends.
        done: bool,
    },
    /// The sender's disk is nearly full. Repeated every second while that lasts.
    LittleRoom,
    /// The pool's space, sent every second from shard 0's leader to shard 1's.
    Space(PoolSpace),

    // ---- protocol level 2 ----
    /// The state of the sender's data directory, and the newest state that it has seen of the receiver's.
    History(Box<crate::history::HistoryReport>),
    /// Events for shard 0's leader to record. Repeated until the sender's replica has them.
    Events(Vec<crate::events::ClusterEvent>),
    /// Like `Space`, for the volumes that do not use the groups that the pool was formed with.
    Spaces(Vec<(holdfast_types::GroupRange, PoolSpace)>),

    // ---- protocol level 3 ----
    /// From the leader of a shard to shard 0's leader, unless that holds the same shard.
    Report(crate::shards::ShardReport),
    /// A report was lost, so the next one must be whole.
    ReportMissed,
}

/// Some rows of a snapshot. The receiver accepts parts only in order, and the sender resends unacknowledged ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPart {
    pub shard: ShardId,
    /// Number of the transfer, unique for its sender's term.
    pub transfer: u64,
    /// The Raft term in which the sender is leader.
    pub term: Term,
    /// The rows are the state after this entry was applied.
    pub index: LogIndex,
    /// Term of that entry.
    pub index_term: Term,
    /// Position of this part, from 0.
    pub part: u32,
    /// Keys and values in order.
    pub rows: Vec<(Bytes, Bytes)>,
    /// This is the last part.
    pub last: bool,
}
