//! Fast detection of dead storage processes: peers report refused connections long before the heartbeat timeout.
//!
//! * A hung process or a lost host refuses no connections. [`super::frozen`] and the heartbeat timeout detect those.
//! * Removing a node from its views is always safe, so a false report costs only a resync. Even so, it takes two
//!   reporters, or one reporter and a missed heartbeat, so that one mistaken node cannot remove another.
//! * Decisions that rely on elapsed time (a primary without peers, see `first_unsettled`) never use these reports.

use crate::api::ticks;
use crate::cluster::Cluster;
use holdfast_types::limits::NODE_HEARTBEAT;
use holdfast_types::{DiskId, Incarnation, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The heartbeat interval, with some slack.
pub(super) const HEARTBEAT_TICKS: u64 = ticks(NODE_HEARTBEAT) + 2;

/// A disk and its incarnation.
pub(crate) type DiskIncarnation = (DiskId, Incarnation);

/// The reports about one node.
#[derive(Debug, Default)]
struct Report {
    incarnations: Vec<DiskIncarnation>,
    reporters: BTreeSet<NodeId>,
    /// The tick at which the reports were accepted.
    since: Option<u64>,
}

/// How long the leader ignores reports about a node that was wrongly declared dead.
const MISTAKEN_TICKS: u64 = ticks(Duration::from_secs(60));

/// The leader's record of nodes reported dead.
#[derive(Debug, Default)]
pub(crate) struct Gone {
    reports: BTreeMap<NodeId, Report>,
    /// Live nodes that refuse their peers (a firewall, a wrong address), with their incarnations and the tick of
    /// discovery. Reports about them are ignored, or they would leave and rejoin their views forever.
    mistaken: BTreeMap<NodeId, (Vec<DiskIncarnation>, u64)>,
}

impl Gone {
    /// Whether a node's process is believed to have ended.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| report.since.is_some())
    }

    /// Handles a heartbeat. Returns true if the heartbeat may have been in flight when the process died. Otherwise the
    /// node is alive, and all reports about it are discarded.
    pub(super) fn is_late_word(
        &mut self,
        node: NodeId,
        incarnations: impl Iterator<Item = DiskIncarnation>,
        now: u64,
    ) -> bool {
        let Some(report) = self.reports.get(&node) else { return false };
        let same = incarnations.eq(report.incarnations.iter().copied());
        if same && report.since.is_some_and(|since| now < since + HEARTBEAT_TICKS) {
            return true;
        }
        if let Some(report) = self.reports.remove(&node)
            && same
            && report.since.is_some()
        {
            self.mistaken.insert(node, (report.incarnations, now));
        }
        false
    }

    /// Handles a report that `node`, known to the reporter with these disk incarnations, refuses connections.
    /// `silent_for` is the age of the node's last heartbeat. Returns whether the node is now believed dead.
    pub(crate) fn report(
        &mut self,
        machine: &Cluster,
        node: NodeId,
        incarnations: &[DiskIncarnation],
        reporter: NodeId,
        now: u64,
        silent_for: u64,
    ) -> bool {
        let known = machine.nodes.get(&node);
        let same = known.is_some_and(|row| row.record.incarnations().eq(incarnations.iter().copied()));
        let from = machine.nodes.get(&reporter).is_some_and(|row| row.record.alive);
        // Ignore reports about another incarnation, and reports from a node that is itself dead.
        if !same || !from || reporter == node || self.has(reporter) {
            return false;
        }
        if self.mistaken.get(&node).is_some_and(|(of, since)| of == incarnations && now < since + MISTAKEN_TICKS) {
            return false;
        }
        let report = self.reports.entry(node).or_default();
        if report.incarnations != incarnations {
            *report = Report { incarnations: incarnations.to_vec(), ..Report::default() };
        }
        report.reporters.insert(reporter);
        let believed = report.since.is_none() && (report.reporters.len() > 1 || silent_for > HEARTBEAT_TICKS);
        if believed {
            report.since = Some(now);
        }
        believed
    }
}
