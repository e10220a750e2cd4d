//! When this server last got a heartbeat from each storage node, also as a follower. Nodes send them to all voters.
//!
//! A leader's host may take a storage node with it. With this record, the successor has already missed that node's
//! heartbeats when it is elected. Only reports of unresponsive nodes use it. Timeouts and fences count from the election.

use crate::api::ticks;
use holdfast_types::NodeId;
use holdfast_types::limits::NODE_TTL;
use std::collections::BTreeMap;

/// The tick of each node's last heartbeat.
#[derive(Debug, Default)]
pub(super) struct Overheard(BTreeMap<NodeId, u64>);

impl Overheard {
    pub(super) fn hear(&mut self, node: NodeId, tick: u64) {
        self.0.insert(node, tick);
    }

    /// At an election, forgets the nodes that have timed out. The last leader may have heard them all along, on a better
    /// path than this server's.
    pub(super) fn begin(&mut self, tick: u64) {
        self.0.retain(|_, heard| tick - *heard <= ticks(NODE_TTL));
    }

    /// The ticks since a node's last heartbeat, if it is known.
    pub(super) fn silent_for(&self, node: NodeId, tick: u64) -> Option<u64> {
        self.0.get(&node).map(|heard| tick - heard)
    }
}
