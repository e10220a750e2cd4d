//! Keeps a server from acting on metadata that may have been rolled back.
//!
//! Only shard 0's confirmed leader can prove a rollback, and it needs a moment to record it. Until then, another
//! server's shard of volumes could hand out inode numbers again, or trim a file that has grown. But heartbeats go to
//! every server, so each compares the points in them with its own replica. A follower that merely lags soon has them.
//!
//! Invariant: a node is compared only until it has agreed once, because its later points come from this history.

use super::timeline_table::Timeline;
use crate::api::ticks;
use holdfast_types::NodeId;
use holdfast_types::limits::NODE_TTL;
use holdfast_wire::history::TimelinePoint;
use holdfast_wire::metadata::MetadataError;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after its start a server waits for a first witness. A running node connects within a second. Most of that
/// time passes during the election.
const LISTEN_TICKS: u64 = ticks(Duration::from_millis(1_500));

/// What this process has heard from the storage nodes.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    agreed: BTreeSet<NodeId>,
    /// The other nodes, each with its point and the tick of its last heartbeat.
    ahead: BTreeMap<NodeId, (TimelinePoint, u64)>,
    /// Whether any node has shown a point, or was heard before the cluster had one.
    has_witness: bool,
}

impl Doubts {
    /// Takes the point in a heartbeat.
    pub(crate) fn hear(&mut self, timeline: &Timeline, node: NodeId, point: Option<TimelinePoint>, tick: u64) {
        self.has_witness |= point.is_some() || timeline.newest().is_none();
        if let Some(point) = point.filter(|point| !self.agreed.contains(&node) && !timeline.contains(*point)) {
            self.ahead.insert(node, (point, tick));
        } else {
            self.ahead.remove(&node);
            self.agreed.insert(node);
        }
    }

    /// Whether this server must serve no mount and change no chunk.
    pub(crate) fn hold_volumes(&self, timeline: &Timeline, tick: u64) -> bool {
        let is_listening = tick < LISTEN_TICKS && !self.has_witness && timeline.newest().is_some();
        let contradicts =
            |&(point, heard): &(TimelinePoint, u64)| tick <= heard + ticks(NODE_TTL) && !timeline.contains(point);
        timeline.rollback().is_some() || is_listening || self.ahead.values().any(contradicts)
    }

    /// Whether a node must not follow this server's maps yet.
    pub(crate) fn hold_maps(&self, timeline: &Timeline, node: NodeId) -> bool {
        match self.ahead.get(&node) {
            Some((point, _)) => !timeline.contains(*point),
            None => timeline.newest().is_some() && !self.agreed.contains(&node),
        }
    }
}

/// The answer to a request that is held.
pub(crate) fn refusal(timeline: &Timeline) -> MetadataError {
    let reason = match timeline.rollback() {
        Some(_) => "the metadata servers run from older copies of their directories; see `holdfast status`",
        None => "the metadata server is comparing its history with the storage nodes; try again",
    };
    MetadataError::Unavailable { reason: reason.into() }
}
