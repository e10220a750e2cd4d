//! Brings shard 0's leadership to where releases up to 0.2.0 find it.
//!
//! They know only the servers of shard 1, and follow no referral to another. So a server of that shard which one of
//! them asks takes over from a leader that holds another shard.

use crate::api::ticks;
use crate::cluster::Cluster;
use crate::replica::Replica;
use crate::volumes::Volumes;
use holdfast_types::ShardId;
use std::time::Duration;

/// The pause after a claim. A transfer that fails holds up shard 0 for an election timeout, which is a tenth of this.
const PAUSE_TICKS: u64 = ticks(Duration::from_secs(5));

/// Paces this server's claims to the leadership.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// The tick from which it may make the next.
    next: u64,
}

impl Claims {
    /// Asks for shard 0's leadership if an old caller cannot find the leader.
    pub(crate) fn claim(&mut self, cluster: &mut Replica<Cluster>, volumes: &Replica<Volumes>, tick: u64) {
        let is_hidden = cluster.leader().is_some_and(|leader| cluster.machine.shard_of(leader) != volumes.shard);
        // The caller asks each server in turn. Only the shard's leader claims, so that no claim cancels another.
        let is_claimant = volumes.shard == ShardId::VOLUMES && volumes.is_leader();
        if is_hidden && is_claimant && tick >= self.next {
            self.next = tick + PAUSE_TICKS;
            cluster.ask_to_lead();
        }
    }
}
