//! The two ends of a snapshot transfer. `snapshot.rs` has the protocol.

use crate::api::Limits;
use crate::api::LogPosition;
use bytes::Bytes;
use holdfast_store::{KeyRange, Replacement, StoreError, View};
use holdfast_types::ShardId;
use holdfast_types::{LogIndex, ServerId, Term};
use holdfast_wire::peer::SnapshotPart;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// Ticks without a reply after which the parts in flight are sent again.
const RESEND_TICKS: u64 = 6;

/// Ticks without a reply after which a transfer is abandoned.
const GIVE_UP_TICKS: u64 = 100;

/// A transfer to a follower.
pub(super) struct Sending {
    transfer: u64,
    at: LogPosition,
    view: Arc<dyn View>,
    /// Parts that are sent but not confirmed. The first has the number `confirmed`.
    in_flight: VecDeque<SnapshotPart>,
    confirmed: u32,
    next: u32,
    /// The last key sent.
    after: Option<Bytes>,
    finished: bool,
    heard: u64,
    sent: u64,
}

impl Sending {
    /// A transfer of `view`, which holds the log up to `at`.
    pub(super) fn new(transfer: u64, at: LogPosition, view: Arc<dyn View>, now: u64) -> Self {
        let in_flight = VecDeque::new();
        Self {
            transfer,
            at,
            view,
            in_flight,
            confirmed: 0,
            next: 0,
            after: None,
            finished: false,
            heard: now,
            sent: now,
        }
    }

    /// Whether this is the transfer with that id.
    pub(super) fn is(&self, transfer: u64) -> bool {
        self.transfer == transfer
    }

    /// Whether the last part has been sent.
    pub(super) fn is_finished(&self) -> bool {
        self.finished
    }

    /// The next part to send, if there is one and it may be in flight.
    pub(super) fn next_part(
        &mut self,
        shard: ShardId,
        term: Term,
        limits: &Limits,
        now: u64,
    ) -> Result<Option<SnapshotPart>, StoreError> {
        if self.finished || self.in_flight.len() as u32 >= limits.snapshot_parts_in_flight {
            return Ok(None);
        }
        let part = self.cut_part(shard, term, limits.snapshot_part_bytes)?;
        self.sent = now;
        self.in_flight.push_back(part.clone());
        Ok(Some(part))
    }

    /// Records that the follower expects part `next`. Returns false if it had confirmed more than that.
    pub(super) fn confirm(&mut self, next: u32, now: u64) -> bool {
        self.heard = now;
        while self.confirmed < next && self.in_flight.pop_front().is_some() {
            self.confirmed += 1;
        }
        next >= self.confirmed
    }

    /// Whether the follower has been silent for so long that the transfer is abandoned.
    pub(super) fn is_abandoned(&self, now: u64) -> bool {
        now >= self.heard + GIVE_UP_TICKS
    }

    /// The parts in flight, if they may be lost and must be sent again.
    pub(super) fn overdue(&mut self, now: u64) -> Vec<SnapshotPart> {
        if now < self.sent.max(self.heard) + RESEND_TICKS {
            return Vec::new();
        }
        self.sent = now;
        self.in_flight.iter().cloned().collect()
    }

    /// The next part.
    fn cut_part(&mut self, shard: ShardId, term: Term, bytes_max: usize) -> Result<SnapshotPart, StoreError> {
        let start = self.after.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut last = true;
        for pair in self.view.range(KeyRange { start, end: Bound::Unbounded }) {
            let (key, value) = pair?;
            bytes += key.len() + value.len();
            if bytes > bytes_max && !rows.is_empty() {
                last = false;
                break;
            }
            rows.push((key, value));
        }
        self.after = rows.last().map(|(key, _): &(Bytes, Bytes)| key.clone()).or(self.after.take());
        self.finished = last;
        let part = self.next;
        self.next += 1;
        let index = self.at.index;
        let index_term = self.at.term;
        Ok(SnapshotPart { shard, transfer: self.transfer, term, index, index_term, part, rows, last })
    }
}

/// The followers that were sent a snapshot and have not caught up since. The leader keeps the entries that they need
/// next. Under load, each snapshot would otherwise be outdated when it arrives.
#[derive(Default)]
pub(super) struct CatchingUp {
    snapshots: BTreeMap<ServerId, LogIndex>,
}

impl CatchingUp {
    /// The most bytes of log that are kept for them. The log is in memory, and this is minutes of a busy leader's.
    pub(super) const BYTES_MAX: u64 = 128 << 20;

    /// Records that a follower is sent the snapshot at `index`.
    pub(super) fn begin(&mut self, follower: ServerId, index: LogIndex) {
        self.snapshots.insert(follower, index);
    }

    /// Lowers a planned cut to what every such follower has. `state` returns a follower's matched index and for how
    /// many ticks it has been silent, or nothing if it is no member. Forgets those that have caught up or are gone.
    pub(super) fn limit(&mut self, cut: LogIndex, state: impl Fn(ServerId) -> Option<(LogIndex, u64)>) -> LogIndex {
        self.snapshots.retain(|follower, index| {
            let Some((matched, silence)) = state(*follower) else { return false };
            *index = matched.max(*index);
            matched < cut && silence < GIVE_UP_TICKS
        });
        self.snapshots.values().copied().fold(cut, LogIndex::min)
    }
}

/// A transfer from the leader.
pub(super) struct Receiving {
    pub(super) from: ServerId,
    pub(super) transfer: u64,
    pub(super) at: LogPosition,
    pub(super) next: u32,
    pub(super) replacement: Box<dyn Replacement>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_kept_only_for_a_live_follower_that_is_behind() {
        let (follower, cut) = (ServerId(2), LogIndex(90));
        for end in [Some((cut, 0)), Some((LogIndex(60), GIVE_UP_TICKS)), None] {
            let mut catching_up = CatchingUp::default();
            catching_up.begin(follower, LogIndex(50));
            assert_eq!(catching_up.limit(cut, |_| Some((LogIndex(3), 0))), LogIndex(50));
            assert_eq!(catching_up.limit(cut, |_| Some((LogIndex(60), 0))), LogIndex(60));
            assert_eq!(catching_up.limit(cut, |_| end), cut);
            assert_eq!(catching_up.limit(cut, |_| Some((LogIndex(60), 0))), cut);
        }
    }
}
