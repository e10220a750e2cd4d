//! Decides on the requests that change snapshots, and on the end of a pending snapshot.

use super::plan::{Plan, Planned, require_feature};
use crate::cluster::context::ClusterContext;
use crate::command::{ClusterCommand, SnapshotCommand};
use holdfast_wire::level::Feature;

/// A seal is answered only once the storage nodes enforce it.
pub(super) fn plan(cx: &ClusterContext<'_>, command: SnapshotCommand) -> Planned {
    require_feature(cx, Feature::Snapshots)?;
    let sealed = if let SnapshotCommand::Seal(seal) = &command { Some(seal.new.volume) } else { None };
    let command = ClusterCommand::Snapshot(command);
    Ok(if sealed.is_some() { Plan::Enforce(command, sealed) } else { Plan::Propose(command) })
}

/// The end of a pending snapshot whose seal its shard has followed, with the snapshot or without.
pub(super) fn settled(cx: &ClusterContext<'_>) -> Option<SnapshotCommand> {
    cx.replica.machine.families.pending().find_map(|row| {
        let (_, sealed) = row.pending?;
        cx.shards.followed(row.snapshot.family).filter(|version| *version >= sealed)?;
        let used = cx.shards.used(row.snapshot.id)?;
        // A committed snapshot has a root.
        Some(SnapshotCommand::Settle { snapshot: row.snapshot.id, used: (used.1 > 0).then_some(used) })
    })
}
