//! The groups in which this node has a member or a home, so that a heartbeat visits no others.

use holdfast_types::{GroupId, NodeId};
use holdfast_wire::map::ClusterMap;
use std::collections::BTreeSet;

/// The groups that the map places on a node, in all slices.
#[derive(Debug, Default)]
pub(crate) struct OwnGroups(BTreeSet<GroupId>);

impl OwnGroups {
    /// Follows the groups whose views or homes may have changed.
    pub(crate) fn follow(&mut self, node: NodeId, map: &ClusterMap, changed: &BTreeSet<GroupId>) {
        for &group in changed {
            let is_member = map.view(group).is_some_and(|view| view.members().any(|member| member.node == node));
            if is_member || map.homes_of(group).iter().any(|(home, _)| *home == node) {
                self.0.insert(group);
            } else {
                self.0.remove(&group);
            }
        }
    }

    pub(crate) fn all(&self) -> &BTreeSet<GroupId> {
        &self.0
    }
}
