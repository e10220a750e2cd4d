//! The leader's decision about where the copy of a moving volume goes.

use super::move_guard;
use crate::cluster::Cluster;
use crate::cluster::groups::pools::Pool;
use crate::cluster::liveness::Liveness;
use crate::cluster::nodes::growth;
use crate::cluster::parameters::NewVolume;
use crate::cluster::servers::shard_choice;
use crate::command::ClusterCommand;
use crate::shard_facts::ShardFacts;
use holdfast_types::{SetId, ShardId, VolumeId};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::moves::{COPY_LABEL, Destination, copy_name};
use holdfast_wire::pools::Placement;
use holdfast_wire::volume::{Labels, VolumeRecord};

/// The command that creates a volume's copy. `None` if the volume has one, is at its destination, or does not exist.
pub(in crate::cluster) fn create_copy(
    live: Liveness<'_>,
    shards: ShardFacts<'_>,
    volume: VolumeId,
    destination: &Destination,
    nonce: u128,
) -> Result<Option<ClusterCommand>, MetadataError> {
    let machine = live.machine;
    let Some(record) = machine.volumes.get(&volume).map(|entry| &entry.record) else { return Ok(None) };
    if let Some(row) = machine.moves.get(volume) {
        let copy = &machine.volumes[&row.copy].record;
        if is_at(machine, copy, destination) {
            return Ok(None);
        }
        let reason = format!(
            "volume {:?} is being moved to {}. Continue that without options, or give it up with --cancel",
            record.name,
            describe(machine, copy)
        );
        return Err(MetadataError::Invalid { reason });
    }
    if is_at(machine, record, destination) {
        return Ok(None);
    }
    let shard = destination.shard.unwrap_or(record.id.shard());
    if shard != record.id.shard() {
        require_open(machine, shards, shard)?;
    }
    let Placement { pool, replicas } = destination.placement.clone();
    let pool = pool.unwrap_or_else(|| machine.pool_name(Pool::Numbered(record.pool())));
    if let Some(cause) = move_guard::shortage(live, shards, machine.pool_named(&pool).id(), shard) {
        let reason = format!("{cause}; add disks, purge deleted volumes, or remove files there first");
        return Err(MetadataError::Invalid { reason });
    }
    let placement = Placement { pool: Some(pool), replicas: replicas.or(Some(replicas_of(machine, record))) };
    let name = copy_name(&record.name, nonce);
    let labels = Labels::from([(COPY_LABEL.into(), volume.0.to_string())]);
    // It has no limits, because a volume may hold more than its limits allow.
    let new = NewVolume { name: &name, limits: Default::default(), open: Default::default(), labels: &labels };
    Ok(Some(shard_choice::place(growth::create_volume(live, new, &placement)?, shard)))
}

fn replicas_of(machine: &Cluster, record: &VolumeRecord) -> u32 {
    machine.replicas(SetId::of(record.family()))
}

fn is_at(machine: &Cluster, record: &VolumeRecord, destination: &Destination) -> bool {
    let Placement { pool, replicas } = &destination.placement;
    pool.as_ref().is_none_or(|pool| machine.pool_named(pool) == Pool::Numbered(record.pool()))
        && replicas.is_none_or(|replicas| replicas == replicas_of(machine, record))
        && destination.shard.is_none_or(|shard| shard == record.id.shard())
}

/// Where a volume is, in words.
pub(crate) fn describe(machine: &Cluster, record: &VolumeRecord) -> String {
    let pool = machine.pool_name(Pool::Numbered(record.pool()));
    format!("pool={pool} replicas={} shard={}", replicas_of(machine, record), record.id.shard().0)
}

fn require_open(machine: &Cluster, shards: ShardFacts<'_>, shard: ShardId) -> Result<(), MetadataError> {
    let number = shard.0;
    let all = shard_choice::summaries(machine, shards).0;
    let reason = match all.iter().find(|summary| summary.id == shard) {
        Some(summary) if summary.takes_volumes => return Ok(()),
        // A new leader has not heard from the other shards yet.
        Some(summary) if summary.exists && summary.leader.is_none() => {
            return Err(MetadataError::Unavailable { reason: format!("metadata shard {number} has no leader") });
        }
        Some(_) => format!("metadata shard {number} has too few servers to take volumes; see `holdfast status`"),
        None => format!("there is no metadata shard {number}; add it with `holdfast admin metadata add --shard`"),
    };
    Err(MetadataError::Invalid { reason })
}
