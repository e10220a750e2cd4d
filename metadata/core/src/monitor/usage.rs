//! Sums up the usage of volumes.

use crate::cluster::Cluster;
use crate::health::DeletedUse;
use crate::shard_facts::ShardFacts;
use holdfast_types::SetId;
use holdfast_wire::health::VolumeUse;

/// The usage of all volumes, or of the one with this name. Leaves out a volume whose usage is unknown.
pub(crate) fn usage(cluster: &Cluster, shards: ShardFacts<'_>, name: Option<&str>) -> Vec<VolumeUse> {
    let all = name.is_none().then(|| cluster.volumes.values().filter(|row| !row.deleting));
    let wanted = all.into_iter().flatten().chain(name.and_then(|name| cluster.named(name)));
    let described = wanted.filter_map(|entry| {
        let (bytes, inodes) = shards.used(entry.record.id)?;
        let sessions = cluster.live.of(entry.record.id).count() as u32;
        Some(VolumeUse { record: entry.record.clone(), bytes, inodes, sessions })
    });
    described.collect()
}

/// The number of deleted volumes, and the bytes in them.
pub(crate) fn deleted(cluster: &Cluster, shards: ShardFacts<'_>) -> DeletedUse {
    let rows = cluster.deleted.rows();
    let bytes = rows.keys().filter_map(|id| shards.used(*id)).fold(0, |sum: u64, (bytes, _)| sum.saturating_add(bytes));
    DeletedUse { volumes: rows.len() as u64, bytes }
}

/// The bytes in all replicas of the deleted volumes.
pub(crate) fn deleted_replicas(cluster: &Cluster, shards: ShardFacts<'_>) -> u64 {
    let stored = cluster.deleted.rows().iter().filter_map(|(id, row)| {
        let replicas = cluster.replicas(SetId::of(row.entry.record.family()));
        Some(shards.used(*id)?.0.saturating_mul(replicas.into()))
    });
    stored.fold(0, u64::saturating_add)
}
