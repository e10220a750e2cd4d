//! Sums up the usage of volumes.

use crate::cluster::Cluster;
use crate::cluster::deleted::retired;
use crate::health::DeletedUse;
use crate::shard_facts::ShardFacts;
use holdfast_types::{PoolId, SetId};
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

/// The number of deleted volumes, and the bytes in those that a full pool would purge.
pub(crate) fn deleted(cluster: &Cluster, shards: ShardFacts<'_>) -> DeletedUse {
    DeletedUse { volumes: cluster.deleted.rows().len() as u64, bytes: deleted_bytes(cluster, shards, |_| 1) }
}

/// The bytes in all replicas of each pool's deleted volumes.
pub(crate) fn deleted_replicas(cluster: &Cluster, shards: ShardFacts<'_>) -> BTreeMap<PoolId, u64> {
    deleted_bytes(cluster, shards, |set| cluster.replicas(set))
}

fn deleted_bytes(cluster: &Cluster, shards: ShardFacts<'_>, copies: impl Fn(SetId) -> u32) -> BTreeMap<PoolId, u64> {
    let mut pools: BTreeMap<PoolId, u64> = BTreeMap::new();
    for row in retired::purgeable(cluster) {
        let Some((bytes, _)) = shards.used(row.entry.record.id) else { continue };
        let set = SetId::of(row.entry.record.family());
        let sum = pools.entry(set.pool()).or_default();
        *sum = sum.saturating_add(bytes.saturating_mul(copies(set).into()));
    }
    pools
}
