//! Whether a follower keeps up with its leader, for the server's readiness. No decision of Raft depends on it.
//!
//! Under load a follower always lacks the newest entries. So it aims at one commit index of the leader at a time, and
//! is current if it reaches that soon.

use crate::api::ticks;
use raft::eraftpb::{Message, MessageType};
use std::time::Duration;

/// By eye: far above a round of replication, and about what writes may wait if another server stops.
const LAG_TICKS_MAX: u64 = ticks(Duration::from_secs(3));

/// A follower's distance from its leader.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The index that it aims at, and the tick at which it learned of that.
    goal: Option<(u64, u64)>,
    /// Whether it reached the last goal in time.
    was_in_time: bool,
}

impl Lag {
    /// Raft limits a heartbeat's `commit` to what the follower has, so the leader's own goes into `index`. Raft ignores
    /// that field of a heartbeat, and releases up to 0.4.0 leave it 0.
    pub(super) fn stamp(message: &mut Message, committed: u64) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.index = committed;
        }
    }

    /// Takes a message of the current leader.
    pub(super) fn hear(&mut self, message: &Message, applied: u64, tick: u64) {
        let committed = match message.get_msg_type() {
            MessageType::MsgHeartbeat => message.index.max(message.commit),
            MessageType::MsgAppend => message.commit,
            _ => return,
        };
        self.look(applied, tick);
        if self.goal.is_none() {
            self.goal = Some((committed, tick));
            self.look(applied, tick);
        }
    }

    /// Takes the applied index.
    pub(super) fn look(&mut self, applied: u64, tick: u64) {
        let Some((index, since)) = self.goal else { return };
        let is_late = tick - since > LAG_TICKS_MAX;
        if applied >= index {
            self.goal = None;
            self.was_in_time = !is_late;
        } else if is_late {
            self.was_in_time = false;
        }
    }

    pub(super) fn is_current(&self) -> bool {
        self.was_in_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeat(committed: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgHeartbeat);
        Lag::stamp(&mut message, committed);
        message
    }

    #[test]
    fn a_follower_is_current_while_it_reaches_the_leaders_commits_soon() {
        const LATE: u64 = LAG_TICKS_MAX + 1;
        let mut lag = Lag::default();
        let steps = [
            (1000, 10, 0, false, "it has just started"),
            (2000, 1000, LATE, false, "the leader has gone on meanwhile"),
            (2010, 2000, LATE + 1, true, "it has caught up"),
            (2020, 2005, LATE + 2, true, "it lacks only the newest entries"),
            (3000, 2005, 2 * LATE + 2, false, "it has fallen behind"),
            (3000, 3000, 3 * LATE, true, "the leader is idle"),
        ];
        for (committed, applied, tick, is_current, why) in steps {
            lag.hear(&heartbeat(committed), applied, tick);
            assert_eq!(lag.is_current(), is_current, "{why}");
        }
    }
}
