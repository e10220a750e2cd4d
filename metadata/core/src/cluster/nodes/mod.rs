//! Supervises the storage nodes: turns their heartbeats and reports into commands that update nodes and views.
//!
//! The submodules make the leader's decisions about groups, and report the nodes' state and space.

mod formation;
pub(super) mod growth;
mod leaving;
mod progress;
mod rebuild;
pub(crate) mod space;
pub(super) mod status;
pub(super) mod steps;
mod watch;

use super::Cluster;
use super::context::ClusterContext;
use super::groups::source;
use super::liveness::gone::DiskIncarnation;
use super::liveness::heard::{DiskHealth, Extras, Heard};
use super::liveness::slow::Slow;
use super::liveness::{Beat, Heartbeats, Liveness};
use crate::api::{Caller, ticks};
use crate::command::{ClusterCommand, NodeChange, SetCommand, ViewChange, ViewStep, home};
use crate::health::Observation;
use crate::tables::cluster::NodeRow;
use formation::form_cluster;
use holdfast_types::{GroupId, MemberId, NodeId};
use holdfast_wire::admin::{ClusterStatus, RebuildStatus, StoragePlace};
use holdfast_wire::evidence::{DiskFaults, NodeEvidence};
use holdfast_wire::metadata::{Heartbeat, MetadataError};
use holdfast_wire::reach::PathReport;
use leaving::{hand_over, views_without};
use rebuild::Rebuild;
use status::{observe, with_sessions};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use steps::{ViewPlanner, blocked_groups};
use watch::{LOOK_TICKS, Watch};

/// How often, and for how many groups at once, the preferred primary is restored. Each change briefly stalls the
/// group's writers, so a node's return is spread over about a minute.
const BALANCE_TICKS: u64 = ticks(Duration::from_millis(500));
const BALANCED_AT_ONCE: usize = 2;

/// The leader's in-memory state of the storage nodes.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    heartbeats: Heartbeats,
    /// Disks that are slower than their peers.
    slow: Slow,
    planner: ViewPlanner,
    /// Which groups need their views re-examined.
    watch: Watch,
    /// Absent disks and the progress of group moves.
    rebuild: Rebuild,
    /// When primaries were last moved for balance.
    balanced: u64,
    /// When the vacant sets were last examined.
    tended: u64,
    /// Whether an event or elapsed time may have changed any node's health.
    dirty: bool,
}

impl Nodes {
    /// Starts supervising when this server becomes leader.
    pub(super) fn begin(&mut self, tick: u64) {
        self.heartbeats.begin(tick);
        self.watch = Watch::default();
        self.dirty = true;
    }

    /// Whether this server has become leader.
    pub(super) fn is_leading(&self) -> bool {
        self.heard().is_some()
    }

    /// Each node's last heartbeat, or `None` if this server does not lead.
    pub(super) fn heard(&self) -> Option<&BTreeMap<NodeId, Heard>> {
        self.heartbeats.if_leading()
    }

    /// The nodes' current health.
    pub(super) fn liveness<'a>(&'a self, cx: &'a ClusterContext<'_>) -> Liveness<'a> {
        self.heartbeats.at(&cx.replica.machine, cx.config, cx.clock)
    }

    /// Makes the next `drive` check every node.
    pub(super) fn check_all(&mut self) {
        self.dirty = true;
    }

    /// Accepts a node's heartbeat, unless another process runs as that node.
    pub(super) fn hear(
        &mut self,
        cx: &ClusterContext<'_>,
        heartbeat: Heartbeat,
        evidence: Option<NodeEvidence>,
        extras: Extras,
    ) -> Result<(), MetadataError> {
        let node = heartbeat.node;
        match self.heartbeats.hear(cx, heartbeat, evidence, extras)? {
            Beat::Changed => self.watch.heard(node),
            Beat::Same if self.watch.is_waiting() => self.watch.heard(node),
            Beat::Same => {}
        }
        Ok(())
    }

    /// Notes the arrival of a heartbeat, whether or not this server leads.
    pub(super) fn overhear(&mut self, node: NodeId, tick: u64) {
        self.heartbeats.overhear(node, tick);
    }

    /// Refuses a node that has seen a newer map than the leader.
    pub(super) fn refuse_ahead(&mut self, heartbeat: &Heartbeat, tick: u64) -> MetadataError {
        self.heartbeats.refuse_ahead(heartbeat, tick)
    }

    /// The error for requests that need the map, while a node shows that the metadata was rolled back.
    pub(super) fn rolled_back(&self, tick: u64) -> Option<MetadataError> {
        self.heartbeats.admission().rolled_back(tick)
    }

    /// The running nodes that have seen more than the leader.
    pub(super) fn ahead(&self, tick: u64) -> impl Iterator<Item = NodeId> + '_ {
        self.heartbeats.admission().ahead(tick)
    }

    /// Takes a report on the paths to storage nodes, if this server leads.
    pub(super) fn hear_paths(&mut self, tick: u64, from: Caller, report: PathReport) {
        if self.is_leading() {
            self.slow.hear_paths(tick, from, report);
        }
    }

    /// Handles a report that a node, known to the reporter with these disk incarnations, refuses connections.
    pub(super) fn report_gone(
        &mut self,
        cx: &ClusterContext<'_>,
        node: NodeId,
        incarnations: &[DiskIncarnation],
        reporter: NodeId,
    ) {
        self.dirty |= self.heartbeats.report_gone(cx, node, incarnations, reporter);
    }

    /// Handles a report that a member answers no probe.
    pub(super) fn report_unresponsive(&mut self, cx: &ClusterContext<'_>, member: MemberId, reporter: NodeId) {
        self.dirty |= self.heartbeats.report_unresponsive(cx, member, reporter);
    }

    /// Handles `reporter`'s request to evict a member, and returns the member to remove, if any.
    pub(super) fn evict(
        &mut self,
        cx: &ClusterContext<'_>,
        group: GroupId,
        member: MemberId,
        reporter: MemberId,
        silent: &[MemberId],
    ) -> Option<MemberId> {
        let live = self.heartbeats.at(&cx.replica.machine, cx.config, cx.clock);
        self.planner.evict(live, &self.slow, group, member, reporter, silent)
    }

    /// Records that a node is about to stop, and returns the changes that remove it from its views.
    pub(super) fn leave(&mut self, cx: &ClusterContext<'_>, node: NodeId) -> Vec<ViewChange> {
        self.heartbeats.leave(node, cx.clock.ticks());
        hand_over(self.heartbeats.at(&cx.replica.machine, cx.config, cx.clock), &self.slow, node)
    }

    /// Whether a node that is about to stop is still in a view.
    pub(super) fn is_any_leaving(&self, machine: &Cluster) -> bool {
        let mut heard = self.heard().into_iter().flatten();
        heard.any(|(node, heard)| heard.is_leaving() && !views_without(machine, *node).is_empty())
    }

    /// Counts silence, slowness and absence.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        if !self.is_leading() {
            return;
        }
        let live = self.heartbeats.at(&cx.replica.machine, cx.config, cx.clock);
        let silent = |(node, row): (&NodeId, &NodeRow)| row.record.alive && live.is_silent(*node);
        let look = live.ticks.is_multiple_of(LOOK_TICKS);
        self.dirty |= look || self.watch.is_waiting() || live.machine.present().any(silent);
        for group in self.planner.tick(live.ticks) {
            self.watch.look_again(group);
        }
        if look {
            self.dirty |= self.slow.judge_slowness(live, cx.counters);
            self.rebuild.count_away(live, &self.slow, LOOK_TICKS);
        }
    }

    /// Returns the next command that updates nodes or views. `busy` means that the last one is still in flight.
    ///
    /// After a tick or [`Self::check_all`], checks every node and does the periodic work. Otherwise checks only the
    /// nodes with a relevant new heartbeat.
    pub(super) fn drive(&mut self, cx: &mut ClusterContext<'_>, busy: bool) -> Option<ClusterCommand> {
        let live = self.heartbeats.at(&cx.replica.machine, cx.config, cx.clock);
        let all = std::mem::take(&mut self.dirty);
        if busy || !(all || self.watch.has_news(live.machine.version())) {
            return None;
        }
        let some: BTreeSet<NodeId> = if all {
            live.machine.nodes.keys().chain(live.heard().keys()).copied().collect()
        } else {
            self.watch.news().clone()
        };
        let mut nodes = Vec::new();
        for node in some.iter() {
            node_changes(live, *node, &mut nodes);
        }
        let views = self.watch.view_changes(live, &self.slow, &mut self.planner, &some, all, cx.counters);
        if !nodes.is_empty() || !views.is_empty() {
            return Some(ClusterCommand::Update { nodes, views });
        }
        if !all {
            return None;
        }
        let moves = self.rebuild.next_moves(live, &self.slow);
        if !moves.is_empty() {
            return Some(ClusterCommand::Rehome { moves });
        }
        if live.ticks >= self.balanced + BALANCE_TICKS {
            let views = balance_changes(live, &self.slow);
            if !views.is_empty() {
                self.balanced = live.ticks;
                return Some(ClusterCommand::Update { nodes: Vec::new(), views });
            }
        }
        // At most once for each look, because it reads every volume.
        if live.ticks >= self.tended + LOOK_TICKS {
            self.tended = live.ticks;
            if live.machine.due_renaming().is_some() {
                return Some(ClusterCommand::Sets(SetCommand::RenamePool));
            }
            if let Some(command) = growth::tend_vacant(live) {
                return Some(command);
            }
        }
        form_cluster(live, cx.builds)
    }

    /// The status of the nodes and of all sessions.
    pub(super) fn status(&self, cx: &ClusterContext<'_>) -> ClusterStatus {
        with_sessions(observe(self.liveness(cx), &self.slow, &self.rebuild).status, &cx.replica.machine, cx.shards)
    }

    /// What the health model needs to know from shard 0's leader.
    pub(super) fn observe(&self, cx: &ClusterContext<'_>) -> Observation {
        let builds = cx.replica.machine.present_members().filter_map(|member| cx.builds.of(member)).collect();
        Observation { faults: self.faults(cx), builds, ..observe(self.liveness(cx), &self.slow, &self.rebuild) }
    }

    /// The groups that wait for an operator, and the running nodes that the leader refuses or keeps out of their views.
    fn faults(&self, cx: &ClusterContext<'_>) -> DiskFaults {
        let live = self.liveness(cx);
        let impaired = self.slow.path_faults().filter(|(node, _)| !live.is_silent(*node));
        DiskFaults {
            blocked: source::summary(blocked_groups(live, live.machine.groups.iter()).map(|(_, why)| why)),
            refused: self.heartbeats.admission().refusals(live.ticks).into_iter().chain(impaired).collect(),
        }
    }

    /// The rebuild's progress, up to a second old. `None` if this server does not lead.
    pub(super) fn rebuild_status(&self) -> Option<RebuildStatus> {
        self.is_leading().then(|| self.rebuild.status().clone())
    }
}

/// Restores the preferred primary where it is in sync, because the initial placement spread primaries evenly. Skips
/// groups with a missing or syncing member, so that a group sees one change at a time.
fn balance_changes(live: Liveness<'_>, slow: &Slow) -> Vec<ViewChange> {
    let steady = |member: &MemberId| {
        live.health(*member) == DiskHealth::Serves && !slow.is_slow(home(*member)) && live.is_steady(member.node)
    };
    let moves = live.machine.groups.astray().filter_map(|(group, row)| {
        let view = &row.view;
        let first = row.homes.first()?;
        let whole = view.syncing.is_empty() && row.leaving.is_empty() && view.in_sync.len() == row.homes.len();
        let member = *view.in_sync.iter().find(|member| home(**member) == *first)?;
        let better = whole && member != view.primary && view.in_sync.iter().all(steady);
        let steps = vec![ViewStep::Lead { member }];
        better.then_some(ViewChange { group, epoch: view.epoch, steps })
    });
    moves.take(BALANCED_AT_ONCE).collect()
}

/// Appends the changes that a node's record needs.
fn node_changes(live: Liveness<'_>, node: NodeId, changes: &mut Vec<NodeChange>) {
    let row = live.machine.nodes.get(&node);
    if row.is_some_and(|row| row.place == StoragePlace::Gone) {
        return;
    }
    let alive = row.is_some_and(|row| row.record.alive);
    let silent = live.is_silent(node);
    let heard = live.heard().get(&node);
    if let Some(change) = heard.and_then(|heard| heard.registration(node, row.map(|row| &row.record))) {
        changes.push(change);
    } else if heard.is_some() && !alive && !silent {
        changes.push(NodeChange::Heard { node });
    }
    if alive && silent {
        changes.push(NodeChange::Silent { node });
    }
    let leaves = row.is_some_and(|row| matches!(row.place, StoragePlace::Leaving { .. }));
    if leaves && !live.machine.is_used(node) {
        changes.push(NodeChange::Gone { node });
    }
}
