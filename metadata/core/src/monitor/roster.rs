//! Notices the servers and nodes that have joined, restarted or left, by comparing shard 0's state with an earlier one.

use super::draft::Draft;
use crate::cluster::Cluster;
use crate::health::{node_subject, server_subject};
use holdfast_types::{DiskId, Incarnation, NodeId, ServerId};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use std::collections::BTreeMap;

/// The members of a formed cluster at one moment.
#[derive(Debug)]
pub(super) struct Roster {
    /// The incarnations of each node's disks, which identify its process.
    nodes: BTreeMap<NodeId, Vec<(DiskId, Incarnation)>>,
    servers: BTreeMap<ServerId, ServerPlace>,
}

impl Roster {
    /// `None` until the pool is formed.
    pub(super) fn of(cluster: &Cluster) -> Option<Self> {
        let nodes = cluster.nodes.iter().filter(|(_, row)| row.place != StoragePlace::Gone);
        (!cluster.groups.is_empty()).then(|| Self {
            nodes: nodes.map(|(id, row)| (*id, row.record.incarnations().collect())).collect(),
            servers: cluster.servers.iter().map(|(id, row)| (*id, row.place)).collect(),
        })
    }

    /// The events that lead from `before` to this roster. The restart of a node that `was_down` has its own event.
    pub(super) fn since(&self, before: &Self, was_down: impl Fn(&str) -> bool) -> Vec<Draft> {
        let mut drafts = Vec::new();
        let mut note = |code, subject: String, what, cause| {
            drafts.push(Draft::new(code, &subject, format!("{subject} {what}"), cause));
        };
        for (id, disks) in &self.nodes {
            match before.nodes.get(id) {
                None => note("node_joined", node_subject(*id), "has joined", "its first heartbeat has arrived"),
                Some(old) if old != disks && !was_down(&node_subject(*id)) => {
                    note("node_restarted", node_subject(*id), "has restarted", "it has reopened its disks");
                }
                Some(_) => {}
            }
        }
        for id in before.nodes.keys().filter(|id| !self.nodes.contains_key(id)) {
            note("node_removed", node_subject(*id), "was removed", "no group is placed on it");
        }
        let changed =
            self.servers.iter().filter(|(id, now)| !before.servers.is_empty() && before.servers.get(id) != Some(now));
        for (id, place) in changed {
            match place {
                ServerPlace::Voter => note("server_joined", server_subject(*id), "now votes", "it has caught up"),
                ServerPlace::Gone => {
                    note("server_removed", server_subject(*id), "was removed", "it has left both shards")
                }
                ServerPlace::Joining { .. } | ServerPlace::Leaving => {}
            }
        }
        drafts
    }
}
