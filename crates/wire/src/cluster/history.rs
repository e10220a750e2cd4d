//! What metadata servers tell each other about their data directories, so that a directory that was rolled back is
//! exposed before it votes.
//!
//! Protocol level 2. The rules are in `metadata/core/src/admission`.

use crate::extensions::{Extension, Extensions, tag};
use holdfast_types::{LogIndex, ServerId, ShardId, Term, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One start of a server after which it took part in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Rises with each run; 0 before the first.
    pub number: u64,
    /// Chosen at random by the process. An older copy of the directory can repeat a run's number, but not its nonce.
    pub nonce: u64,
}

/// A point in a server's history that is durable in its directory. Only a rollback puts the directory behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The newest run.
    pub run: Run,
    /// The applied index of each shard.
    pub applied: [LogIndex; 2],
}

/// How far a server's directory can be trusted to hold everything that the server has acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trust {
    /// The server did not stop cleanly, or cannot tell what it has missed.
    #[default]
    Unclean,
    /// The server stopped cleanly after it had caught up.
    Clean,
    /// The directory was prepared for a first start.
    New,
    /// The directory was empty, and the configuration allows a first start. The server is new or has lost its data.
    Empty,
    /// The directory is not the one that the server wrote, but a copy of unknown age.
    Copied,
    /// The directory lacks something that the server is known to have held.
    RolledBack,
    /// The server is running and has caught up with its peers.
    Current,
}

/// One shard's log on the sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHistory {
    /// The current Raft term.
    pub term: Term,
    /// Term and index of the last durable entry. Ordered as Raft compares logs in an election.
    pub last: (Term, LogIndex),
    pub applied: LogIndex,
    /// The voters as of `applied`: two sets during a joint change, none on a server that has not joined yet.
    pub voters: Vec<Vec<ServerId>>,
}

/// A server's report on its history. Sent to every other member several times a second, and at once on request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReport {
    /// As in [`crate::peer::PeerMessage::Raft`].
    pub from_incarnation: u64,
    /// As in [`crate::peer::PeerMessage::Raft`].
    pub to_incarnation: u64,
    /// The nonce of the sender's process.
    pub nonce: u64,
    /// The last nonce that the sender received from the receiver. It proves that the report was made after the receiver
    /// started.
    pub echo: u64,
    /// The sender requests a report, because the receiver has not yet sent one that echoes the sender's nonce.
    pub asks: bool,
    /// How far the sender's directory can be trusted.
    pub trust: Trust,
    /// The sender's run, once it is durable.
    pub run: Option<Run>,
    /// The newest point of the receiver's history that the sender has seen.
    pub seen: Mark,
    /// Shards 0 and 1.
    pub shards: [ShardHistory; 2],
    /// The servers that the sender has on record, with `HOST:PORT`. A receiver with an old directory may not know them.
    pub servers: Vec<(ServerId, String)>,
    /// None so far.
    pub extensions: Extensions,
}

/// The term and index of a committed entry in shard 0 and in shard 1. Feature level 3.
///
/// The leader adds it to its answer to a heartbeat. The storage node stores it, and adds it to its own heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark(pub [(Term, LogIndex); 2]);

impl Watermark {
    /// The part that a server of `shard` can state or check.
    #[must_use]
    pub fn within(self, shard: ShardId) -> Self {
        if shard == ShardId::VOLUMES { self } else { Self([self.0[0], Default::default()]) }
    }

    /// The higher term and the higher index of each shard. A log that holds both watermarks ends at or beyond them.
    #[must_use]
    pub fn furthest(self, other: Self) -> Self {
        Self([0, 1].map(|shard| {
            let ((term, index), (other_term, other_index)) = (self.0[shard], other.0[shard]);
            (term.max(other_term), index.max(other_index))
        }))
    }
}

impl Extension for Watermark {
    const TAG: u16 = tag::WATERMARK;
}

/// A point in the history of shard 0. Unlike a [`Watermark`], it is still exact after servers that were rolled back have
/// used its term and its index again. Feature level 6.
///
/// The leader adds it to its answer to a heartbeat. The storage node stores it, and adds it to its own heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimelinePoint {
    /// The index of a committed entry.
    pub index: LogIndex,
    /// That entry's term.
    pub term: Term,
    /// The leader's time at the first point of that term. It tells two terms with the same number apart.
    pub began: Timestamp,
}

impl Extension for TimelinePoint {
    const TAG: u16 = tag::TIMELINE_POINT;
}

/// How far servers of other shards had applied their shards of volumes, before they restarted with less. An extension of
/// the history that a metadata server stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierApplied(pub BTreeMap<ServerId, LogIndex>);

impl Extension for EarlierApplied {
    const TAG: u16 = tag::EARLIER_APPLIED;
}
