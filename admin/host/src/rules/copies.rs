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

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{ClusterId, Term};
    use holdfast_wire::history::Watermark;

    const SECOND: ShardId = ShardId(2);

    fn time(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// Node N has the copy of server N, at these indexes and of this time. Servers 1 to 3 hold shard 1, and 4 to 6 shard 2.
    /// Node 9 has stored a watermark with the indexes 50 and 500 at the time 100.
    fn chosen(copies: &[(u64, [u64; 2], i64)], shards: &[ShardId]) -> Result<Choice, ShardId> {
        let shard_of = |server| if server <= 3 { ShardId::VOLUMES } else { SECOND };
        let mut held = BTreeMap::new();
        for &(server, at, seconds) in copies {
            let manifest = Manifest {
                cluster: ClusterId(1),
                server: ServerId(server),
                shard: shard_of(server),
                rows_format: 16,
                generation: server,
                base_bytes: 1,
                log_bytes: 0,
                at: at.map(|index| (LogIndex(index), Term(1))),
                current_at: time(seconds),
                extensions: Default::default(),
            };
            held.insert(NodeId(server), HeldCopies { copies: vec![(DiskId(1), manifest)], watermarks: Vec::new() });
        }
        let watermark = Watermark([50, 500].map(|index| (Term(1), LogIndex(index))));
        held.insert(NodeId(9), HeldCopies { copies: Vec::new(), watermarks: vec![(watermark, time(100))] });
        choose(&held, shards, &(1..=6).map(|id| (ServerId(id), shard_of(id))).collect())
    }

    #[test]
    fn the_furthest_copy_of_each_shard_is_taken_whatever_the_clocks_say() {
        let copies = [(1, [40, 400], 900), (2, [50, 500], 99), (4, [51, 7], 99), (5, [49, 6], 99)];
        let choice = chosen(&copies, &[ShardId::VOLUMES, SECOND]).unwrap();
        let nodes: Vec<u64> = choice.of_volumes.iter().map(|copy| copy.node.0).collect();
        assert_eq!((choice.of_cluster.node.0, nodes, choice.outdated), (4, vec![2, 4], None));
        assert_eq!(chosen(&copies[..2], &[ShardId::VOLUMES, SECOND]), Err(SECOND));
    }

    #[test]
    fn a_copy_is_outdated_if_a_watermark_is_both_further_and_later() {
        let outdated = |at, seconds| chosen(&[(1, at, seconds)], &[ShardId::VOLUMES]).unwrap().outdated;
        assert_eq!(outdated([49, 499], 90), None, "it lacks only the last seconds");
        assert_eq!(outdated([50, 500], 5), None, "nothing has changed since");
        assert_eq!(outdated([50, 499], 89), Some((ShardId::VOLUMES, 11)));
        assert_eq!(outdated([49, 500], 5), Some((ShardId::CLUSTER, 95)));
    }

    #[test]
    fn an_old_copy_of_a_further_shard_needs_those_of_most_of_its_servers() {
        let outdated = |copies: &[_]| chosen(copies, &[ShardId::VOLUMES, SECOND]).unwrap().outdated;
        let first = (1, [50, 500], 100);
        assert_eq!(outdated(&[first, (4, [50, 7], 95)]), None);
        assert_eq!(outdated(&[first, (4, [50, 7], 40)]), Some((SECOND, 60)));
        assert_eq!(outdated(&[first, (4, [50, 7], 40), (7, [50, 7], 40)]), Some((SECOND, 60)), "a former server");
        assert_eq!(outdated(&[first, (4, [50, 7], 40), (5, [50, 7], 40)]), None);
    }
}
