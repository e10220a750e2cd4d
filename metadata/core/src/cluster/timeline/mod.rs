//! Notices that the metadata servers or the storage disks went back in time. Each side is the other's witness.
//!
//! ```text
//!          heartbeat: the journal positions of its disks, and the last point that it was given
//!   node ──────────────────────────────────────────────────────────────────────────────────▶ leader
//!        ◀──────────────────────────────────────────────────────────────────────────────────
//!          answer: the newest point                     `Advance`: a new point, with the positions
//! ```
//! A *point* is an `Advance` in shard 0's log. The leader proposes one whenever a disk or a shard has changed (`keeper`).
//! The *timeline* has the last point of each term, so it tells exactly whether a point is part of this history.
//!
//! Invariants:
//! * Without a rollback, the leader's timeline contains the point of every node, and no disk ends an incarnation below
//!   its recorded position.
//! * A point that the timeline has lost never enters it again, however long the servers go on from their copies. So a
//!   witness may come at any time, and no start has to wait for one.
//! * While a rollback is on record, no mount is served, no node gets a map, and no chunk is changed (`doubts`).

pub(crate) mod doubts;
pub(super) mod keeper;
#[cfg(test)]
mod model;
pub(crate) mod timeline_table;

use super::Cluster;
use crate::command::{TimelineCommand, home};
use crate::machine::Context;
use crate::txn::Txn;
use holdfast_types::{Incarnation, MapVersion, MemberId};
use holdfast_wire::metadata::Response;
use std::collections::BTreeSet;

impl Cluster {
    /// The map version above which a storage node knows more than this state. The versions after a rollback do not count.
    pub(crate) fn shared_version(&self) -> MapVersion {
        self.timeline.rollback().map_or(self.version(), |rollback| self.version().min(MapVersion(rollback.shared.0)))
    }

    /// The incarnations in which a group may restart from a member's disk.
    fn named_incarnations(&self, member: MemberId) -> BTreeSet<Incarnation> {
        let named = self.groups.of(member.node).flat_map(|(group, row)| {
            let former = self.last_writable.get(&group).into_iter().flat_map(|row| &row.members);
            row.view.in_sync.iter().chain(former)
        });
        named.filter(|other| home(**other) == home(member)).map(|other| other.incarnation).collect()
    }
}

/// Applies a command.
pub(super) fn apply(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    command: &TimelineCommand,
) -> Response {
    match command {
        TimelineCommand::Advance { journals } => {
            cluster.timeline.advance(txn, context.term, context.index, context.stamp);
            for &(member, position) in journals {
                if cluster.timeline.position(member).is_none() {
                    let named = cluster.named_incarnations(member);
                    cluster.timeline.keep_positions(home(member), &named);
                }
                cluster.timeline.raise_position(txn, member, position);
            }
        }
        TimelineCommand::SetRollback(rollback) => cluster.timeline.set_rollback(txn, rollback.clone()),
    }
    Response::Done
}
