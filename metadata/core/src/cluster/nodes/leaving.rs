//! The view changes for a storage node that is about to stop.

use crate::cluster::liveness::Liveness;
use crate::cluster::liveness::slow::Slow;
use crate::cluster::{Cluster, members};
use crate::command::{ViewChange, ViewStep};
use holdfast_types::{MemberId, NodeId};
use std::collections::BTreeMap;

/// The changes that remove a node from its views, except where it is the last in-sync member.
pub(super) fn views_without(machine: &Cluster, node: NodeId) -> Vec<ViewChange> {
    let Some(record) = machine.nodes.get(&node) else { return Vec::new() };
    let disks: Vec<MemberId> = members(&record.record).collect();
    let mut changes = Vec::new();
    for (group, row) in machine.groups.of(node) {
        let mine = disks.iter().filter(|member| row.view.has(**member));
        let steps: Vec<ViewStep> = mine.map(|member| ViewStep::Remove { member: *member }).collect();
        if !steps.is_empty() {
            changes.push(ViewChange { group, epoch: row.view.epoch, steps });
        }
    }
    changes
}

/// Removes a node from its views, and shares the groups that it leads evenly among their other members.
///
/// Primaries send the node what it has missed, each at its own rebuild rate. Left to the order of the homes, one of two
/// remaining nodes would inherit every group, and the catch-up would take a third longer.
pub(super) fn hand_over(live: Liveness<'_>, slow: &Slow, node: NodeId) -> Vec<ViewChange> {
    let mut inherited: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut changes = views_without(live.machine, node);
    for change in &mut changes {
        let Some(row) = live.machine.groups.get(change.group) else { continue };
        if row.view.primary.node != node {
            continue;
        }
        let heirs = row.view.in_sync.iter().filter(|member| member.node != node && slow.is_fit_to_lead(live, **member));
        if let Some(heir) = heirs.min_by_key(|member| inherited.get(&member.node).copied().unwrap_or(0)) {
            *inherited.entry(heir.node).or_default() += 1;
            change.steps.push(ViewStep::Lead { member: *heir });
        }
    }
    changes
}
