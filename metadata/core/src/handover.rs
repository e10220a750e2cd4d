//! Hands over leadership when the other shard has halted on this server or has not admitted it, because a leader needs
//! that shard's current state. If that holds for every server, no successor is better, so the pauses grow to keep
//! leadership stable.

use crate::api::ticks;
use crate::cluster::Cluster;
use crate::replica::Replica;
use crate::volumes::Volumes;
use std::time::Duration;

/// Initial and maximum pause between attempts to hand over one shard after the other has halted on this server.
const HAND_OVER_TICKS: u64 = ticks(Duration::from_secs(2));
const HAND_OVER_TICKS_MAX: u64 = ticks(Duration::from_secs(600));

/// The schedule of the attempts.
#[derive(Debug)]
pub(crate) struct Handover {
    /// The tick of the next attempt.
    next: u64,
    /// The pause after that attempt.
    pause: u64,
}

impl Default for Handover {
    fn default() -> Self {
        Self { next: 0, pause: HAND_OVER_TICKS }
    }
}

impl Handover {
    /// Makes an attempt if one is needed and due.
    pub(crate) fn tick(&mut self, cluster: &mut Replica<Cluster>, volumes: &mut Replica<Volumes>, now: u64) {
        match (cluster.halted().is_some(), volumes.halted().is_some() || !volumes.is_admitted()) {
            (false, false) => return *self = Self::default(),
            _ if now < self.next => return,
            (true, false) if volumes.is_leader() => volumes.hand_over(),
            (false, true) if cluster.is_leader() => cluster.hand_over(),
            _ => return,
        }
        self.next = now + self.pause;
        self.pause = (2 * self.pause).min(HAND_OVER_TICKS_MAX);
    }
}
