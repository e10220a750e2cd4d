//! Decides when a server that stops as planned hands over shard 0.
//!
//! Its host's storage node usually stops at the same moment, and asks to leave its views. A transfer of leadership would
//! refuse that command, and the node's peers would have to find its port closed. So the leader serves a little longer.

use crate::api::ticks;
use std::time::Duration;

/// How long the leader waits for a node's notice, and how long at most for that node's views to change.
const NOTICE_TICKS: u64 = ticks(Duration::from_millis(100));
const VIEWS_TICKS: u64 = ticks(Duration::from_millis(250));

/// A planned stop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Departure {
    since: u64,
}

impl Departure {
    pub(crate) fn begin(now: u64) -> Self {
        Self { since: now }
    }

    /// Whether shard 0 is to be handed over. `is_node_leaving`: a node that stops is still in a view.
    pub(crate) fn is_due(self, now: u64, is_node_leaving: bool) -> bool {
        now >= self.since + if is_node_leaving { VIEWS_TICKS } else { NOTICE_TICKS }
    }
}
