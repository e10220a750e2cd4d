//! Sums up the usage of volumes.

use crate::cluster::Cluster;
use crate::health::DeletedUse;
use crate::shard_facts::ShardFacts;
use holdfast_types::PoolId;
use holdfast_wire::health::VolumeUse;
use std::collections::BTreeMap;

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

/// The number of deleted volumes, and their bytes in each pool.
pub(crate) fn deleted(cluster: &Cluster, shards: ShardFacts<'_>) -> DeletedUse {
    let mut pools: BTreeMap<PoolId, u64> = BTreeMap::new();
    for row in cluster.deleted.rows().values() {
        let Some((bytes, _)) = shards.used(row.entry.record.id) else { continue };
        let sum = pools.entry(row.entry.record.pool()).or_default();
        *sum = sum.saturating_add(bytes);
    }
    DeletedUse { volumes: cluster.deleted.rows().len() as u64, bytes: pools }
}
