//! Which groups the leader looks at: those that something has happened to. There may be 65,536 of them, and nearly all are at rest.
//!
//! What a view needs follows from its group's row, from how the nodes that the row names stand, and from waits that end:
//!
//! ```text
//! its row has changed ──────────────────────┐
//! one of its nodes stands differently ──────┤
//! it waits, and one of its nodes is heard ──┼──▶ looked at ──▶ rests, or waits, or a change is proposed and it is looked at again
//! a wait has ended ─────────────────────────┤
//! it is its turn in the round over all ─────┘
//! ```
//! * The round finds nothing that is not found without it (`Counters::views_overlooked` stays 0). It is there so that a mistake in what is above
//!   would be a delay, and not a group that is left alone for ever.

use super::groups;
use super::heard::DISK_HANGS_MS;
use super::nodes::LOOK_TICKS;
use super::views::next_view;
use crate::api::ticks;
use crate::command::ViewChange;
use crate::core::MetadataCore;
use holdfast_types::limits::REFORM_PATIENCE;
use holdfast_types::{DiskId, GroupId, Incarnation, MapVersion, NodeId};
use holdfast_wire::metadata::DiskState;
use std::collections::{BTreeMap, BTreeSet};

/// Groups that have their turn at a time: all that a usual pool has, and of the most that there may be each within two minutes.
const TURNS: usize = 256;

/// All that a view may depend on of a node.
#[derive(Debug, PartialEq, Eq)]
struct Bearing {
    silent: bool,
    leaving: bool,
    /// `None`: it was not heard yet.
    disks: Option<Vec<DiskBearing>>,
}

/// The same of a disk, as its node names it.
#[derive(Debug, PartialEq, Eq)]
struct DiskBearing {
    id: DiskId,
    incarnation: Incarnation,
    failed: bool,
    hangs: bool,
    /// Others should lead its groups; it is out of the views that can spare it; changes would wait for it.
    slow: (bool, bool, bool),
}

/// The leader's memory of what it has looked at.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// How nodes stood when their groups were last looked at.
    stood: BTreeMap<NodeId, Bearing>,
    /// Up to which version of the map changed rows were looked at; `None`: no row was.
    seen: Option<MapVersion>,
    /// Nodes of which something was heard since.
    news: BTreeSet<NodeId>,
    /// Groups to be looked at next time in any case.
    due: BTreeSet<GroupId>,
    /// Groups that wait for a sign of life, or for more members after a loss of power.
    waiting: BTreeSet<GroupId>,
    /// Whose turn it is in the round over all.
    turn: usize,
}

impl Watch {
    /// A heartbeat has come that a view may depend on.
    pub(super) fn heard(&mut self, node: NodeId) {
        self.news.insert(node);
    }

    /// Nodes of which something was heard since the last look.
    pub(super) fn news(&self) -> &BTreeSet<NodeId> {
        &self.news
    }

    /// Whether there is something to look at without time having passed; `version` is the map's.
    pub(super) fn has_news(&self, version: MapVersion) -> bool {
        !self.news.is_empty() || self.seen != Some(version)
    }

    /// Something that a group waited for is over.
    pub(super) fn look_again(&mut self, group: GroupId) {
        self.due.insert(group);
    }

    /// Whether some group waits for a sign of life: then every one counts.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The next groups in the round over all.
    fn take_turns(&mut self, groups: usize) -> impl Iterator<Item = GroupId> + use<> {
        let first = self.turn;
        let turns = TURNS.min(groups);
        self.turn = (first + turns) % groups.max(1);
        (first..first + turns).map(move |number| GroupId((number % groups) as u32))
    }
}

impl MetadataCore {
    /// Changes that views need now, as far as these nodes, changed rows and ended waits call for them. `all`: these are all nodes there are.
    pub(super) fn view_changes(&mut self, nodes: &BTreeSet<NodeId>, all: bool) -> Vec<ViewChange> {
        let due = self.groups_due(nodes);
        let mut watch = std::mem::take(&mut self.cluster_lead.watch);
        let mut reforming = std::mem::take(&mut self.cluster_lead.reforming);
        if !all {
            self.forget_passing(&due, nodes, &mut watch);
        }
        let mut changes = Vec::new();
        changes.extend(due.iter().filter_map(|group| self.look_at(*group, &mut watch, &mut reforming)));
        let found = changes.len();
        if all && self.ticks.is_multiple_of(LOOK_TICKS) {
            let turns = watch.take_turns(self.cluster.machine.groups.len()).filter(|group| !due.contains(group));
            changes.extend(turns.filter_map(|group| self.look_at(group, &mut watch, &mut reforming)));
        }
        self.counters.views_overlooked += (changes.len() - found) as u64;
        self.cluster_lead.watch = watch;
        self.cluster_lead.reforming = reforming;
        changes
    }

    /// Groups to be looked at now; what was known of their nodes and rows is brought up to date.
    fn groups_due(&mut self, nodes: &BTreeSet<NodeId>) -> BTreeSet<GroupId> {
        let bearings: Vec<(NodeId, Bearing)> = nodes.iter().map(|node| (*node, self.bearing(*node))).collect();
        let (machine, now) = (&self.cluster.machine, self.ticks);
        let watch = &mut self.cluster_lead.watch;
        let news = std::mem::take(&mut watch.news);
        let mut due = std::mem::take(&mut watch.due);
        match watch.seen.and_then(|seen| machine.groups_changed_since(seen)) {
            Some(changed) => due.extend(changed),
            None => due.extend((0..machine.groups.len() as u32).map(GroupId)),
        }
        watch.seen = Some(machine.version());
        for (node, bearing) in bearings {
            let groups = machine.groups.of(node).map(|(group, _)| group);
            if watch.stood.get(&node) != Some(&bearing) {
                due.extend(groups);
                watch.stood.insert(node, bearing);
            } else if news.contains(&node) {
                due.extend(groups.filter(|group| watch.waiting.contains(group)));
            }
        }
        let ended = self.cluster_lead.reforming.iter().filter(|(_, since)| now >= **since + ticks(REFORM_PATIENCE));
        due.extend(ended.map(|(group, _)| *group));
        due
    }

    /// A look sees all nodes of its group as they are now. Where one stands differently than is remembered, its groups are looked at once more,
    /// also when it stands by then as it did before: nobody would notice.
    fn forget_passing(&self, due: &BTreeSet<GroupId>, but: &BTreeSet<NodeId>, watch: &mut Watch) {
        let rows = due.iter().map(|group| &self.cluster.machine.groups[group.0 as usize]);
        let others: BTreeSet<NodeId> = rows.flat_map(groups::nodes).filter(|node| !but.contains(node)).collect();
        for node in others {
            if watch.stood.get(&node).is_some_and(|stood| *stood != self.bearing(node)) {
                watch.stood.remove(&node);
            }
        }
    }

    /// How a node stands, as far as views depend on it.
    fn bearing(&self, node: NodeId) -> Bearing {
        let disk = |disk: &DiskState| {
            let place = (node, disk.id);
            DiskBearing {
                id: disk.id,
                incarnation: disk.incarnation,
                failed: disk.failed,
                hangs: disk.oldest_operation_ms > DISK_HANGS_MS,
                slow: (self.is_slow(place), self.is_out_for_slowness(place), self.is_late(place)),
            }
        };
        let heard = self.cluster_lead.heard.get(&node);
        Bearing {
            silent: self.is_silent(node),
            leaving: heard.is_some_and(|heard| heard.leaving),
            disks: heard.map(|heard| heard.disks.iter().map(disk).collect()),
        }
    }

    /// The change that a group's view needs, if any.
    fn look_at(&self, group: GroupId, watch: &mut Watch, reforming: &mut BTreeMap<GroupId, u64>) -> Option<ViewChange> {
        let row = &self.cluster.machine.groups[group.0 as usize];
        let mut waits = false;
        let steps = self.steps(group, row, reforming, &mut waits);
        if waits || reforming.contains_key(&group) {
            watch.waiting.insert(group);
        } else {
            watch.waiting.remove(&group);
        }
        if steps.is_empty() {
            return None;
        }
        // Until it is seen that the change has come about.
        watch.due.insert(group);
        next_view(&row.view, &steps, &row.homes)?;
        Some(ViewChange { group, epoch: row.view.epoch, steps })
    }
}
