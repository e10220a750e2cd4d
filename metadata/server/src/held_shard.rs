//! Finds a data directory's shard without a configuration.

use holdfast_types::ShardId;
use holdfast_types::shards::SHARDS_MAX;
use std::path::Path;

/// The shard of volumes that a data directory holds.
pub(crate) fn held_shard(data: &Path) -> ShardId {
    let is_there = |shard: &ShardId| data.join(format!("shard-{}", shard.0)).exists();
    (1..=SHARDS_MAX).map(ShardId).find(is_there).unwrap_or(ShardId::VOLUMES)
}
