//! The two ends of a snapshot transfer. `snapshot.rs` has the protocol.

use crate::api::Limits;
use crate::api::LogPosition;
use bytes::Bytes;
use holdfast_store::{KeyRange, Replacement, StoreError, View};
use holdfast_types::ShardId;
use holdfast_types::{LogIndex, ServerId, Term};
use holdfast_wire::peer::SnapshotPart;
use std::collections::VecDeque;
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
        (shard, term): (ShardId, Term),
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
        let (index, index_term): (LogIndex, Term) = (self.at.index, self.at.term);
        Ok(SnapshotPart { shard, transfer: self.transfer, term, index, index_term, part, rows, last })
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
