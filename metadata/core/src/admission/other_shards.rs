//! History reports between servers that hold different shards of volumes.
//!
//! Such servers share only shard 0, so the second log of a report says nothing to its receiver. The sender still helps:
//! * It knows from shard 0 who votes in the receiver's shard. An old directory may name too few.
//! * It stores how far it has seen those servers apply, and so is a witness for that shard.

use crate::cluster::Cluster;
use crate::history::History;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::{EarlierApplied, HistoryReport, ShardHistory};
use holdfast_wire::shards::{HeldShard, ShardWitness};

/// The extensions of a report to `to`, from a server that holds `own`.
pub(super) fn extensions(machine: &Cluster, history: &History, own: ShardId, to: ServerId) -> Extensions {
    let mut extensions = Extensions::default();
    if own != ShardId::VOLUMES {
        extensions.set(&HeldShard(own));
    }
    let theirs = machine.shard_of(to);
    if machine.is_sharded() && machine.servers.contains_key(&to) && theirs != own {
        let voters = machine.voters_of(theirs);
        let earlier: EarlierApplied = history.extensions.get().ok().flatten().unwrap_or_default();
        let furthest =
            |id: &ServerId| history.peers.get(id).map(|mark| mark.applied[1]).max(earlier.0.get(id).copied());
        let applied = voters.iter().filter_map(furthest).max();
        extensions.set(&ShardWitness { voters, applied: applied.unwrap_or_default() });
    }
    extensions
}

/// The logs in a report that a server of `own` also has. Another shard's log counts as empty.
pub(super) fn shared_logs(report: &HistoryReport, own: ShardId) -> [ShardHistory; 2] {
    let HeldShard(held) = report.extensions.get().ok().flatten().unwrap_or_default();
    let [cluster, volumes] = report.shards.clone();
    [cluster, if held == own { volumes } else { ShardHistory::default() }]
}

/// What the sender knows about the receiver's shard, if it holds another.
pub(super) fn witness(report: &HistoryReport) -> Option<ShardWitness> {
    report.extensions.get().ok().flatten()
}
