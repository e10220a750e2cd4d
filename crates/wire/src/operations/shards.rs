//! What a cluster with several metadata shards adds to the protocol. Feature level 3.

use crate::admin::SessionState;
use crate::extensions::{Extension, tag};
use holdfast_types::{LogIndex, MapVersion, ServerId, SessionId, ShardId, Term, VolumeId};
use serde::{Deserialize, Serialize};

/// A metadata server that is to hold a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewServer {
    /// An id that the cluster has never used.
    pub server: ServerId,
    /// `HOST:PORT`.
    pub address: String,
    pub shard: ShardId,
    /// The shard is new, and the server's directory is prepared to begin its log.
    pub founds: bool,
}

/// Something that shard 0's leader needs to know about another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// Answered by [`Fact::Used`].
    Volume(VolumeId),
    /// Answered by [`Fact::Yes`] once a purged volume's rows and chunks are gone.
    Dropped(VolumeId),
    /// Answered by [`Fact::Followed`].
    Family(VolumeId),
    /// Answered by [`Fact::Session`].
    Session(SessionId),
    /// Answered by [`Fact::Yes`] while too few of the shard's servers have disk space.
    ShortOfRoom,
    // ---- feature level 5 ----
    /// Answered by [`Fact::Count`] while a volume has files with a [lost tail](crate::lost_tail).
    LostFiles(VolumeId),
}

/// What a shard's table says about a [`Subject`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// The subject is true.
    Yes,
    /// The bytes and inodes of a volume or snapshot.
    Used(u64, u64),
    /// The version of a family that the shard has followed.
    Followed(MapVersion),
    /// A session's volume and state.
    Session(VolumeId, SessionState),
    // ---- feature level 5 ----
    /// A number of files.
    Count(u64),
}

/// The facts of a shard that have changed, sent by its leader to shard 0's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    /// The term in which the sender leads.
    pub term: Term,
    /// Counts the sender's reports, so that the receiver notices a lost one.
    pub number: u64,
    /// It replaces all earlier reports.
    pub is_whole: bool,
    /// `None` withdraws a fact.
    pub facts: Vec<(Subject, Option<Fact>)>,
}

/// The shard of volumes that a server holds. A server that does not say holds shard 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldShard(pub ShardId);

impl Default for HeldShard {
    fn default() -> Self {
        Self(ShardId::VOLUMES)
    }
}

impl Extension for HeldShard {
    const TAG: u16 = tag::HELD_SHARD;
}

/// In a history report: what the sender knows about the shard that the receiver holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardWitness {
    /// Its voters, as the sender's replica of shard 0 records them.
    pub voters: Vec<ServerId>,
    /// The highest index that the sender has seen one of them apply.
    pub applied: LogIndex,
}

impl Extension for ShardWitness {
    const TAG: u16 = tag::SHARD_WITNESS;
}

/// One shard of volumes, as shard 0's leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSummary {
    pub id: ShardId,
    /// Its servers that have not left, including joining ones.
    pub servers: Vec<ServerId>,
    /// `None` if no leader has been heard of lately.
    pub leader: Option<ServerId>,
    /// Its volumes, including deleted ones.
    pub volumes: u64,
    /// Their inodes, as far as they are known.
    pub inodes: u64,
    /// Whether its first server has arrived. Until then it has no volumes, and answers nothing.
    pub exists: bool,
    /// Whether it has the servers and the leader that new volumes need.
    pub takes_volumes: bool,
}

/// In the cluster's status: all shards of volumes, ascending. Absent while there is only one.
///
/// A server's upgrade status has it too, for callers that find no leader. Only its servers are reliable there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardList(pub Vec<ShardSummary>);

impl ShardList {
    /// The shard that a server holds.
    pub fn shard_of(&self, server: ServerId) -> ShardId {
        self.0.iter().find(|shard| shard.servers.contains(&server)).map_or(ShardId::VOLUMES, |shard| shard.id)
    }

    /// The shards that exist.
    pub fn ids(&self) -> Vec<ShardId> {
        let further = self.0.iter().filter(|shard| shard.exists && shard.id != ShardId::VOLUMES).map(|shard| shard.id);
        std::iter::once(ShardId::VOLUMES).chain(further).collect()
    }
}

impl Extension for ShardList {
    const TAG: u16 = tag::SHARD_LIST;
}
