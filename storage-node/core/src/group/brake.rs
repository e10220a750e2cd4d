//! Slows commits down while a syncing member lags, so that it catches up however fast clients write.
//!
//! While the brake is on, the primary commits one operation for every two that the member makes durable. The member's
//! backlog therefore shrinks at half its speed, and clients keep the other half.
//!
//! * The brake never holds back an operation that the member has, so it cannot stop a group whose member works.
//! * It delays commits and does not affect safety.

use crate::group::stream::StreamOut;
use holdfast_types::{Instant, OpCount};
use std::time::Duration;

/// How long commits wait for a member that has made nothing durable yet. Its disk may hang.
const UNPROVEN: Duration = Duration::from_millis(250);

/// The brake for one member. It is on while it has a start.
#[derive(Debug, Default)]
pub(crate) struct Brake(Option<Start>);

/// The counts that were committed, and durable on the member, when a brake went on.
#[derive(Clone, Copy, Debug)]
struct Start {
    committed: OpCount,
    durable: OpCount,
}

impl Brake {
    /// The greatest count that may be committed, if there is a limit. The brake goes on if `is_needed`, and off once it
    /// is not needed and the member holds all committed operations.
    pub(crate) fn limit(
        &mut self,
        stream: &StreamOut,
        committed: OpCount,
        is_needed: bool,
        now: Instant,
    ) -> Option<OpCount> {
        let durable = stream.acked_count;
        let may_hang = !stream.has_progressed && !stream.is_empty() && now.since(stream.silent_since) >= UNPROVEN;
        if may_hang || stream.stuck.is_some() || (!is_needed && durable >= committed) {
            self.0 = None;
        } else if is_needed {
            self.0.get_or_insert(Start { committed, durable });
        }
        self.0.map(|start| durable.max(OpCount(start.committed.0 + (durable.0 - start.durable.0) / 2)))
    }
}
