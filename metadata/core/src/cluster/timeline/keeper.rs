//! The leader's work on the timeline: it adds a point when something has changed, and keeps the record of a rollback.
//!
//! Invariant: an idle cluster gets no point, because a point does not count as a change.

use crate::api::ticks;
use crate::cluster::Cluster;
use crate::cluster::liveness::Liveness;
use crate::command::TimelineCommand;
use crate::tables::timeline::Rollback;
use holdfast_types::{LogIndex, MemberId, NodeId, Timestamp};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::evidence::JournalPositions;
use holdfast_wire::history::TimelinePoint;
use holdfast_wire::metadata::Heartbeat;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The least time between two points. Heartbeats would not carry more. The first change after a pause gets one at once.
const POINT_TICKS: u64 = ticks(Duration::from_millis(500));

/// What the leader has yet to record.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    /// The journal positions that are above the recorded ones.
    journals: BTreeMap<MemberId, u64>,
    /// The progress of the shards of volumes at the last point.
    volumes: u64,
    /// The first tick for the next point.
    due: u64,
    /// The last point that a witness has shown, and that the timeline lacks.
    lost: Option<TimelinePoint>,
}

impl Keeper {
    /// Takes the journal positions in a heartbeat that the leader has accepted.
    pub(crate) fn hear(&mut self, machine: &Cluster, members: &[MemberId], positions: &JournalPositions) {
        for member in members {
            let position = positions.0.get(&(member.disk, member.incarnation)).copied().unwrap_or(0);
            if position > machine.timeline.position(*member).unwrap_or(0) {
                let waiting = self.journals.entry(*member).or_default();
                *waiting = position.max(*waiting);
            }
        }
    }

    /// Takes the point of a node that the leader refuses.
    pub(crate) fn hear_witness(&mut self, point: Option<TimelinePoint>) {
        self.lost = self.lost.max(point);
    }

    /// The next point, if one is due. `volumes` changes whenever a shard of volumes applies an entry.
    pub(crate) fn next_point(
        &mut self,
        machine: &Cluster,
        applied: LogIndex,
        volumes: u64,
        tick: u64,
    ) -> Option<TimelineCommand> {
        let is_current = machine.timeline.newest().is_some_and(|point| point.index == applied);
        if tick < self.due || is_current && volumes == self.volumes && self.journals.is_empty() {
            return None;
        }
        (self.volumes, self.due) = (volumes, tick + POINT_TICKS);
        Some(TimelineCommand::Advance { journals: std::mem::take(&mut self.journals).into_iter().collect() })
    }

    /// The change that the record of a rollback needs. The leader is refusing the nodes that are `ahead`.
    ///
    /// A witness that falls silent stays on record. It leaves once the leader accepts it again, as after its disks were
    /// rolled back too, or when the operator removes it.
    pub(in crate::cluster) fn rollback_change(
        &self,
        live: Liveness<'_>,
        ahead: impl Iterator<Item = NodeId>,
        now: Timestamp,
    ) -> Option<TimelineCommand> {
        let timeline = &live.machine.timeline;
        let recorded = timeline.rollback();
        let stands = |node: &NodeId| {
            let place = live.machine.nodes.get(node).map(|row| row.place);
            let is_accepted = live.heard().contains_key(node) && !live.is_silent(*node);
            matches!(place, Some(StoragePlace::In | StoragePlace::Draining)) && !is_accepted
        };
        let standing = recorded.iter().flat_map(|rollback| &rollback.witnesses).copied().filter(stands);
        let witnesses: BTreeSet<NodeId> = standing.chain(ahead).collect();
        let wanted = (!witnesses.is_empty()).then(|| {
            let (shared, forked) = match (recorded, self.lost) {
                (Some(recorded), _) => (recorded.shared, Some(recorded.forked)),
                (None, Some(lost)) => timeline.fork(lost),
                (None, None) => (LogIndex(live.machine.version().0), None),
            };
            Rollback { witnesses, shared, forked: forked.unwrap_or(now) }
        });
        (wanted.as_ref() != recorded).then_some(TimelineCommand::SetRollback(wanted))
    }
}

/// The disks of a heartbeat as members.
pub(crate) fn members_of(heartbeat: &Heartbeat) -> Vec<MemberId> {
    let node = heartbeat.node;
    heartbeat.disks.iter().map(|disk| MemberId { node, disk: disk.id, incarnation: disk.incarnation }).collect()
}
