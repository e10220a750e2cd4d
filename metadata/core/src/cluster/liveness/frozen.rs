//! Fast detection of a frozen storage process or a lost host, while writers wait for it.
//!
//! * It takes two witnesses: a peer whose probes go unanswered, and the leader, which misses a heartbeat. A slow disk
//!   or one broken path silences at most one of them.
//! * A node that returns before the heartbeat timeout was only slow, and its removal was needless. The leader then
//!   relies on that timeout alone for a while, so that overload does not keep resyncs going.
//! * Decisions that rely on elapsed time (a primary without peers, see `first_unsettled`) never use these reports.

use crate::api::ticks;
use holdfast_types::NodeId;
use holdfast_types::limits::{NODE_SUSPECT_AFTER, NODE_TTL};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the leader ignores reports after a needless removal.
const CAUTION_TICKS: u64 = ticks(Duration::from_secs(600));

/// The leader's record of nodes believed frozen.
#[derive(Debug, Default)]
pub(crate) struct Frozen {
    /// The tick of each such node's last heartbeat.
    nodes: BTreeMap<NodeId, u64>,
    cautious_until: u64,
}

impl Frozen {
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Handles a report on a node whose last heartbeat is `silent_for` ticks old. Returns whether that is news.
    pub(crate) fn report(&mut self, node: NodeId, now: u64, silent_for: u64) -> bool {
        let is_believed = silent_for >= ticks(NODE_SUSPECT_AFTER) && now >= self.cautious_until;
        is_believed && self.nodes.insert(node, now - silent_for).is_none()
    }

    /// Handles a heartbeat. Returns whether its node was believed frozen.
    pub(crate) fn hear(&mut self, node: NodeId, now: u64, has_restarted: bool) -> bool {
        let Some(heard) = self.nodes.remove(&node) else { return false };
        if now - heard <= ticks(NODE_TTL) && !has_restarted {
            self.cautious_until = now + CAUTION_TICKS;
        }
        true
    }
}
