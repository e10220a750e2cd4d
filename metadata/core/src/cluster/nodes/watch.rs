//! Selects the groups whose views the leader must re-examine. There may be 65,536 groups, and nearly all are idle.
//!
//! What a view needs depends on its group's row, on the health of the row's nodes, and on timeouts:
//!
//! ```text
//! its row changed ──────────────────────────┐
//! the health of one of its nodes changed ───┤
//! it waits, and a node sends a heartbeat ───┼──▶ examined ──▶ idle, waiting, or changed and examined again
//! a wait has ended ─────────────────────────┤
//! the periodic full scan reaches it ────────┘
//! ```
//! The full scan should find nothing new (`Counters::views_overlooked` stays 0). It exists so that a bug in the other
//! triggers causes only a delay, not a group that is neglected forever.

use super::steps::ViewPlanner;
use crate::api::Counters;
use crate::cluster::groups::views::next_view;
use crate::cluster::groups::{self, Groups};
use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::heard::DISK_HANGS_MS;
use crate::cluster::liveness::slow::Slow;
use crate::command::ViewChange;
use holdfast_types::{DiskId, GroupId, Incarnation, MapVersion, NodeId};
use holdfast_wire::metadata::DiskState;
use std::collections::{BTreeMap, BTreeSet};

/// Ticks between periodic checks of all nodes.
pub(crate) const LOOK_TICKS: u64 = 10;
/// Groups per step of the full scan. One step covers a typical pool, and the largest takes under two minutes.
const SCAN_GROUPS: usize = 256;

/// The state of a node that views may depend on.
#[derive(Debug, PartialEq, Eq)]
struct NodeHealth {
    silent: bool,
    leaving: bool,
    impaired: bool,
    /// `None` before the node's first heartbeat.
    disks: Option<Vec<DiskSummary>>,
}

/// The state of a reported disk that views may depend on.
#[derive(Debug, PartialEq, Eq)]
struct DiskSummary {
    id: DiskId,
    incarnation: Incarnation,
    failed: bool,
    hangs: bool,
    is_slow: bool,
    is_out_for_slowness: bool,
    is_late: bool,
}

/// The leader's record of what it has examined.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// Each node's state when its groups were last examined.
    stood: BTreeMap<NodeId, NodeHealth>,
    /// The map version up to which changed rows were examined, or `None` at first.
    seen: Option<MapVersion>,
    /// Nodes with a relevant heartbeat since the last pass.
    news: BTreeSet<NodeId>,
    /// Groups to examine in the next pass regardless.
    due: BTreeSet<GroupId>,
    /// Groups that wait for a heartbeat, or for more members after a power loss.
    waiting: BTreeSet<GroupId>,
    /// The next group in the full scan.
    scan_next: GroupId,
}

impl Watch {
    /// A heartbeat has come that a view may depend on.
    pub(crate) fn heard(&mut self, node: NodeId) {
        self.news.insert(node);
    }

    /// Nodes with a relevant heartbeat since the last pass.
    pub(super) fn news(&self) -> &BTreeSet<NodeId> {
        &self.news
    }

    /// Whether a heartbeat or a map change calls for a pass. `version` is the map's.
    pub(super) fn has_news(&self, version: MapVersion) -> bool {
        !self.news.is_empty() || self.seen != Some(version)
    }

    /// Schedules a group whose wait has ended.
    pub(super) fn look_again(&mut self, group: GroupId) {
        self.due.insert(group);
    }

    /// Whether any group is waiting, in which case every heartbeat is relevant.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The next groups in the full scan.
    fn advance_scan(&mut self, groups: &Groups) -> Vec<GroupId> {
        let round = groups.starting_at(self.scan_next).chain(groups.iter()).map(|(group, _)| group);
        let scanned: Vec<GroupId> = round.take(SCAN_GROUPS.min(groups.len())).collect();
        self.scan_next = scanned.last().map_or(self.scan_next, |last| last.next());
        scanned
    }

    /// The view changes called for by `nodes`, changed rows and ended waits. `all` means that `nodes` lists every node.
    pub(crate) fn view_changes(
        &mut self,
        live: Liveness<'_>,
        slow: &Slow,
        planner: &mut ViewPlanner,
        nodes: &BTreeSet<NodeId>,
        all: bool,
        counters: &mut Counters,
    ) -> Vec<ViewChange> {
        let mut due = self.groups_due(live, slow, nodes);
        due.extend(planner.waits_ended(live.ticks));
        if !all {
            self.forget_passing(live, slow, &due, nodes);
        }
        let mut changes = Vec::new();
        changes.extend(due.iter().filter_map(|group| self.look_at(live, slow, planner, *group)));
        let found = changes.len();
        if all && live.ticks.is_multiple_of(LOOK_TICKS) {
            let scanned = self.advance_scan(&live.machine.groups).into_iter().filter(|group| !due.contains(group));
            changes.extend(scanned.filter_map(|group| self.look_at(live, slow, planner, group)));
        }
        counters.views_overlooked += (changes.len() - found) as u64;
        changes
    }

    /// Returns the groups to examine now, and updates the recorded node states and map version.
    fn groups_due(&mut self, live: Liveness<'_>, slow: &Slow, nodes: &BTreeSet<NodeId>) -> BTreeSet<GroupId> {
        let machine = live.machine;
        let news = std::mem::take(&mut self.news);
        let mut due = std::mem::take(&mut self.due);
        match self.seen.and_then(|seen| machine.groups_changed_since(seen)) {
            Some(changed) => due.extend(changed),
            None => due.extend(machine.groups.iter().map(|(group, _)| group)),
        }
        self.seen = Some(machine.version());
        for &node in nodes {
            let health = node_health(live, slow, node);
            let groups = machine.groups.of(node).map(|(group, _)| group);
            if self.stood.get(&node) != Some(&health) {
                due.extend(groups);
                self.stood.insert(node, health);
            } else if news.contains(&node) {
                due.extend(groups.filter(|group| self.waiting.contains(group)));
            }
        }
        due
    }

    /// Examining a group reads the current state of all its nodes. If that differs from a node's recorded state, drops
    /// the record, so that the node's groups are examined again even if the state reverts in the meantime.
    fn forget_passing(&mut self, live: Liveness<'_>, slow: &Slow, due: &BTreeSet<GroupId>, but: &BTreeSet<NodeId>) {
        let rows = due.iter().filter_map(|group| live.machine.groups.get(*group));
        let others: BTreeSet<NodeId> = rows.flat_map(groups::nodes).filter(|node| !but.contains(node)).collect();
        for node in others {
            if self.stood.get(&node).is_some_and(|stood| *stood != node_health(live, slow, node)) {
                self.stood.remove(&node);
            }
        }
    }

    /// The change that a group's view needs, if any.
    fn look_at(
        &mut self,
        live: Liveness<'_>,
        slow: &Slow,
        planner: &mut ViewPlanner,
        group: GroupId,
    ) -> Option<ViewChange> {
        let row = live.machine.groups.get(group)?;
        let mut waits = false;
        let steps = planner.steps(live, slow, group, row, &mut waits);
        if waits || planner.is_reforming(group) {
            self.waiting.insert(group);
        } else {
            self.waiting.remove(&group);
        }
        if steps.is_empty() {
            return None;
        }
        // Keep the group due until the change is seen to be applied.
        self.due.insert(group);
        next_view(&row.view, &steps, &row.homes)?;
        Some(ViewChange { group, epoch: row.view.epoch, steps })
    }
}

/// A node's state, as far as views depend on it.
fn node_health(live: Liveness<'_>, slow: &Slow, node: NodeId) -> NodeHealth {
    let disk = |disk: &DiskState| {
        let place = (node, disk.id);
        DiskSummary {
            id: disk.id,
            incarnation: disk.incarnation,
            failed: disk.failed,
            hangs: disk.oldest_operation_ms > DISK_HANGS_MS,
            is_slow: slow.is_slow(place),
            is_out_for_slowness: slow.is_out_for_slowness(place),
            is_late: slow.is_late(live, place),
        }
    };
    let heard = live.heard().get(&node);
    NodeHealth {
        silent: live.is_silent(node),
        impaired: slow.is_impaired(node),
        leaving: heard.is_some_and(|heard| heard.is_leaving()),
        disks: heard.map(|heard| heard.disks.iter().map(disk).collect()),
    }
}
