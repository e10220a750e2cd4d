//! Decides on the requests that change snapshots, and on the end of a pending snapshot.

use super::plan::Plan;
use crate::cluster::context::ClusterContext;
use crate::command::{ClusterCommand, SnapshotCommand};
use crate::tables::snapshot::SnapshotRow;
use holdfast_types::VolumeId;

/// A seal is answered only once the storage nodes enforce it.
pub(super) fn plan(command: SnapshotCommand) -> Plan {
    let sealed = match &command {
        SnapshotCommand::Seal(seal) => vec![seal.new.volume],
        SnapshotCommand::SealGroup(seals) => seals.iter().map(|seal| seal.new.volume).collect(),
        _ => return Plan::Propose(ClusterCommand::Snapshot(command)),
    };
    Plan::Enforce(ClusterCommand::Snapshot(command), sealed)
}

/// The end of the pending snapshots of a pause, once their shard has followed all their seals, with them or without.
pub(super) fn settled(cx: &ClusterContext<'_>) -> Option<SnapshotCommand> {
    let families = &cx.replica.machine.families;
    families.pending().find_map(|row| {
        let together = families.sealed_in(row.snapshot.id.shard(), row.pending?.0);
        let members = together.map(|member| outcome(cx, member)).collect::<Option<Vec<_>>>()?;
        Some(match members[..] {
            [(snapshot, used)] => SnapshotCommand::Settle { snapshot, used },
            _ => SnapshotCommand::SettleGroup(members),
        })
    })
}

/// A pending snapshot whose seal its shard has followed, with its bytes and inodes if the shard has committed it.
fn outcome(cx: &ClusterContext<'_>, row: &SnapshotRow) -> Option<(VolumeId, Option<(u64, u64)>)> {
    let (_, sealed) = row.pending?;
    cx.shards.followed(row.snapshot.family).filter(|version| *version >= sealed)?;
    let used = cx.shards.used(row.snapshot.id)?;
    // A committed snapshot has a root.
    Some((row.snapshot.id, (used.1 > 0).then_some(used)))
}
