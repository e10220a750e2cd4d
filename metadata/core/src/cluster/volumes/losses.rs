//! Applies the commands about groups whose data an operator gives up ([`holdfast_wire::loss`]).
//!
//! Invariants:
//! * The map that restarts such a group also lists it as unmarked, so no mount reads a missing block as a hole.
//! * No standby goes on believing that its volume in such a group holds what was written to it.

use crate::cluster::map::deltas::Change;
use crate::cluster::snapshots::branches;
use crate::cluster::{Cluster, attempts};
use crate::command::{LossCommand, ViewChange};
use crate::error::Applied;
use crate::machine::Context;
use crate::tables::loss::UNCOMPARED;
use crate::txn::Txn;
use holdfast_types::{GroupId, SetId, ShardId, VolumeId};
use holdfast_wire::metadata::Response;
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::standby::{Point, Standby};
use std::collections::BTreeSet;

impl Cluster {
    /// Whether a metadata restore could not list a group, and some shard has yet to compare it.
    pub(crate) fn is_uncompared(&self, group: GroupId) -> bool {
        self.shards_in_use().any(|shard| self.unmarked.get(shard, group) == Some(UNCOMPARED))
    }

    /// Whether such a group of a volume is up, so that its comparison should end soon.
    pub(crate) fn is_being_compared(&self, volume: VolumeId) -> bool {
        let set = self.volumes.get(&volume).map(|row| SetId::of(row.record.family()));
        let own = self.unmarked.uncompared(volume.shard()).filter(|group| Some(group.set()) == set);
        let mut primaries = own.filter_map(|group| self.nodes.get(&self.groups.get(group)?.view.primary.node));
        primaries.any(|node| node.record.alive)
    }
}

/// Applies a command.
pub(crate) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    command: &LossCommand,
) -> Applied<Response> {
    match command {
        LossCommand::GiveUp { views, lost } => give_up(cluster, txn, context, views, lost)?,
        // A later leader is marking the groups again, and no mount may write meanwhile.
        LossCommand::Marked { shard, term, .. } if cluster.service_term(*shard) != Some(*term) => {
            return Ok(Response::Done);
        }
        LossCommand::Marked { shard, groups, .. } => {
            for (group, epoch) in groups {
                if cluster.unmarked.get(*shard, *group) == Some(*epoch) {
                    cluster.unmarked.remove(txn, *shard, *group);
                }
            }
            cluster.publish(txn, context, Change::default());
        }
    }
    // No delta carries the unmarked groups.
    cluster.deltas.forget();
    Ok(Response::Done)
}

fn give_up(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    views: &[ViewChange],
    lost: &[GroupId],
) -> Applied<()> {
    cluster.update(txn, context, &[], views)?;
    let shards: Vec<ShardId> = cluster.shards_in_use().collect();
    let mut sets = BTreeSet::new();
    for group in lost {
        // A member may have returned since the command was proposed.
        let Some(row) = cluster.groups.get(*group).filter(|row| row.changed.0 == context.index.0) else { continue };
        for shard in &shards {
            cluster.unmarked.put(txn, *shard, *group, row.view.epoch);
        }
        sets.insert(group.set());
    }
    branches::after_data_loss(cluster, txn, context, &sets);
    for (volume, standby) in cluster.schedules.standbys().clone() {
        // A clone's own id names no set.
        if cluster.volume_or_deleted(volume).is_none_or(|record| !sets.contains(&SetId::of(record.family()))) {
            continue;
        }
        attempts::fence(cluster, txn, context, volume, OutsideWriter::Follower);
        let point = standby.point.map(Point::after_data_loss);
        cluster.schedules.put_standby(txn, volume, Standby { is_applying: false, point, ..standby });
    }
    Ok(())
}
