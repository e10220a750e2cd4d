//! Which of the copies on the data disks a restore takes, and whether they are new enough.
//!
//! The log positions decide which copy is the newest. Under load even that one lacks the last second, so a position alone
//! cannot tell a sound copy from an outdated one. That takes the times at which the copy and the evidence were written.
//!
//! Invariant: a copy counts as outdated only by evidence that the cluster went on without it.

use holdfast_types::{DiskId, LogIndex, NodeId, ServerId, ShardId, Timestamp};
use holdfast_wire::metadata_copy::{HeldCopies, Manifest};
use std::collections::{BTreeMap, BTreeSet};

/// A restore may lack the changes of this many seconds. A sound copy is at most 4 s old, and the rest allows for clocks.
const LAG_SECONDS_MAX: i64 = 10;

/// A copy, and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    pub node: NodeId,
    pub disk: DiskId,
    pub manifest: Manifest,
}

/// The copies that a restore takes.
#[derive(Debug, PartialEq, Eq)]
pub struct Choice {
    /// For shard 0. It is one of the others.
    pub of_cluster: Located,
    /// For each shard of volumes, ascending.
    pub of_volumes: Vec<Located>,
    /// The shard whose copy is the most outdated, and for how many seconds the cluster went on without it.
    pub outdated: Option<(ShardId, i64)>,
}

/// Chooses a copy for each of the `shards`, of which there is at least one. `servers` has the shard of each metadata server.
///
/// # Errors
/// A shard of which no node has a copy.
pub fn choose(
    held: &BTreeMap<NodeId, HeldCopies>,
    shards: &[ShardId],
    servers: &BTreeMap<ServerId, ShardId>,
) -> Result<Choice, ShardId> {
    let all = || {
        held.iter().flat_map(|(node, held)| {
            held.copies.iter().map(|(disk, manifest)| Located { node: *node, disk: *disk, manifest: manifest.clone() })
        })
    };
    let newest = |shard: &ShardId| {
        let of_shard = all().filter(|copy| copy.manifest.shard == *shard);
        of_shard.max_by_key(|copy| age_order(&copy.manifest)).ok_or(*shard)
    };
    let of_volumes: Vec<Located> = shards.iter().map(newest).collect::<Result<_, _>>()?;
    let of_cluster = of_volumes.iter().max_by_key(|copy| copy.manifest.at[0].0).expect("a cluster has a shard").clone();

    let lag = |shard: ShardId, copy: &Manifest| {
        let went_on = match shard {
            ShardId::CLUSTER | ShardId::VOLUMES => witnessed_beyond(held, shard, copy.at[shard.slot()].0),
            _ if has_majority(all(), shard, servers) => None,
            _ => {
                witnessed_beyond(held, ShardId::CLUSTER, LogIndex(0)).max(all().map(|it| it.manifest.current_at).max())
            }
        };
        Some((shard, went_on?.seconds.saturating_sub(copy.current_at.seconds)))
    };
    let lags = of_volumes.iter().map(|copy| lag(copy.manifest.shard, &copy.manifest));
    let worst = lags.chain([lag(ShardId::CLUSTER, &of_cluster.manifest)]).flatten().max_by_key(|(_, seconds)| *seconds);
    Ok(Choice { outdated: worst.filter(|(_, seconds)| *seconds > LAG_SECONDS_MAX), of_cluster, of_volumes })
}

/// Orders the copies of one shard, the newest last. A restore raises the indexes, so this also holds across restores.
fn age_order(copy: &Manifest) -> (LogIndex, LogIndex, Timestamp) {
    (copy.at[1].0, copy.at[0].0, copy.current_at)
}

/// When a storage node last learned of a committed entry beyond this index.
fn witnessed_beyond(held: &BTreeMap<NodeId, HeldCopies>, shard: ShardId, index: LogIndex) -> Option<Timestamp> {
    let watermarks = held.values().flat_map(|held| &held.watermarks);
    watermarks.filter(|(watermark, _)| watermark.0[shard.slot()].1 > index).map(|(_, stored)| *stored).max()
}

/// Whether most servers of a shard have a copy here. Watermarks cover only shards 0 and 1, but no further shard can have
/// gone on without one of these servers.
fn has_majority(copies: impl Iterator<Item = Located>, shard: ShardId, servers: &BTreeMap<ServerId, ShardId>) -> bool {
    let is_member = |id: &ServerId| servers.get(id) == Some(&shard);
    let writers: BTreeSet<ServerId> = copies.map(|copy| copy.manifest.server).filter(is_member).collect();
    writers.len() * 2 > servers.keys().filter(|id| is_member(id)).count()
}
