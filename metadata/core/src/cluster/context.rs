//! Everything that shard 0's leader may use during one input, borrowed from the core.

use super::Cluster;
use crate::api::{Config, Counters, Effect};
use crate::builds::Builds;
use crate::clock::Clock;
use crate::health::Observation;
use crate::replica::filter::LogEnd;
use crate::replica::{Replica, Token};
use crate::replies::{self, Asker, Replies};
use crate::shard_facts::ShardFacts;
use holdfast_types::{LogIndex, VolumeId};
use holdfast_wire::encryption::Directories;
use holdfast_wire::health::Health;
use holdfast_wire::metadata::{MetadataError, Response};

/// The context of shard 0's leader.
pub(crate) struct ClusterContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) builds: &'a Builds,
    pub(crate) replica: &'a mut Replica<Cluster>,
    /// What this server knows about the shards of volumes, which may be stale.
    pub(crate) shards: ShardFacts<'a>,
    /// Each server's last report on its data directories.
    pub(crate) directories: &'a [Directories],
    /// Completes the leader's observation with what the rest of the server knows, and assesses it.
    pub(crate) assess: &'a dyn Fn(&Replica<Cluster>, Observation) -> Health,
    /// The last entry that this server has applied in its shard of volumes.
    pub(crate) volumes_applied: LogEnd,
    pub(crate) clock: Clock,
    pub(crate) tokens: &'a mut Token,
    pub(crate) replies: &'a mut Replies,
    pub(crate) counters: &'a mut Counters,
    pub(crate) out: &'a mut Vec<Effect>,
}

impl ClusterContext<'_> {
    /// A new token, which identifies a proposal or read until it completes.
    pub(super) fn token(&mut self) -> Token {
        *self.tokens += 1;
        *self.tokens
    }

    /// A volume's bytes and inodes, or 0 while they are unknown.
    pub(super) fn used(&self, volume: VolumeId) -> (u64, u64) {
        self.shards.used(volume).unwrap_or_default()
    }

    /// Answers with an error, at the current applied index.
    pub(super) fn refuse(&mut self, asker: Asker, error: MetadataError) {
        self.replies.refuse(self.replica, asker, error, self.out);
    }

    /// Answers a request. `at` is the index at which the answer holds, by default the applied index.
    pub(super) fn answer(&mut self, asker: Asker, at: Option<LogIndex>, result: Result<Response, MetadataError>) {
        self.replies.send(asker, replies::answer(self.replica, at, result), self.out);
    }
}
