//! The part of shard 0's leader in using several shards: it sums up their load, and chooses the shard of a new family.

use crate::cluster::Cluster;
use crate::command::{ClusterCommand, ShardCommand};
use crate::shard_facts::ShardFacts;
use holdfast_types::ShardId;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_wire::shards::{ShardList, ShardSummary};

/// A shard takes volumes once it has this many voters, or as many as any other. An operator adds servers one at a
/// time, and a volume must not begin on the first alone.
const VOTERS_WANTED: usize = 3;
/// A volume weighs as much as this many inodes, so that empty volumes spread out. Chosen by eye.
const VOLUME_INODES: u64 = 10_000;

/// Every shard that has a server. Empty in a cluster with one shard.
pub(crate) fn summaries(machine: &Cluster, facts: ShardFacts<'_>) -> ShardList {
    if !machine.is_sharded() {
        return ShardList::default();
    }
    let voters_needed = voters_needed(machine);
    let summary = |id| {
        let leader = facts.leader(id);
        let servers = machine.servers_of(id).map(|(server, _)| server).collect();
        let exists = machine.has_shard(id);
        let takes_volumes = leader.is_some() && machine.voters_of(id).len() >= voters_needed;
        ShardSummary { id, servers, leader, volumes: 0, inodes: 0, exists, takes_volumes }
    };
    let all = (1..=SHARDS_MAX).map(ShardId).map(summary);
    let mut shards: Vec<ShardSummary> = all.filter(|shard| !shard.servers.is_empty()).collect();
    let in_use = machine.volumes.values().filter(|row| !row.deleting).map(|row| row.record.id);
    for volume in in_use.chain(machine.deleted.rows().keys().copied()) {
        if let Some(shard) = shards.iter_mut().find(|shard| shard.id == volume.shard()) {
            shard.volumes += 1;
            shard.inodes += facts.used(volume).map_or(0, |(_, inodes)| inodes);
        }
    }
    ShardList(shards)
}

/// The voters that a shard needs to take volumes.
fn voters_needed(machine: &Cluster) -> usize {
    let most = machine.shard_ids().map(|shard| machine.voters_of(shard).len()).max().unwrap_or(0);
    most.clamp(1, VOTERS_WANTED)
}

/// The shard with the least load among those that take volumes, or else among those that lack only a leader. `queued`
/// are the shards of the volumes that are proposed and not applied yet.
pub(crate) fn least_loaded(machine: &Cluster, facts: ShardFacts<'_>, queued: &[ShardId]) -> ShardId {
    let load = |shard: &ShardSummary| {
        let volumes = shard.volumes + queued.iter().filter(|id| **id == shard.id).count() as u64;
        shard.inodes + volumes * VOLUME_INODES
    };
    let needed = voters_needed(machine);
    let open = summaries(machine, facts).0.into_iter().filter(|shard| machine.voters_of(shard.id).len() >= needed);
    open.min_by_key(|shard| (!shard.takes_volumes, load(shard))).map_or(ShardId::VOLUMES, |shard| shard.id)
}

/// The command that makes `create` take effect in a shard. For shard 1 that is the released command itself.
pub(crate) fn place(create: ClusterCommand, shard: ShardId) -> ClusterCommand {
    if shard == ShardId::VOLUMES {
        return create;
    }
    ClusterCommand::Shards(ShardCommand::Place { shard, create: Box::new(create) })
}
