//! Requests to the metadata service that wait, or have failed: how many are under way, which are sent again whatever the budget is, and which
//! are asked elsewhere.

use super::{ATTEMPT_FIRST, Control, Operation, Purpose};
use crate::core::{ClientCore, Timer};
use crate::effect::Effect;
use crate::retry::Service;
use holdfast_types::limits::ANSWERS_PER_SESSION_MAX;
use holdfast_types::{InodeId, ServerId, ShardId};

/// How far the newest mutation may be ahead of the oldest one without an answer. The service keeps the answers of all between them, and when
/// they are too many it takes nothing new: not even the oldest, without which they would never be fewer. So there is as much room again for
/// what others wait for, which does not wait for this.
const WINDOW: u64 = ANSWERS_PER_SESSION_MAX as u64 / 2;

impl Control {
    /// Whether another mutation may be sent beside those under way, of which there are `most` at the most.
    pub(super) fn has_room(&self, most: usize) -> bool {
        let ahead = self.unanswered.first().map_or(0, |oldest| self.sequence_next.0.saturating_sub(oldest.0));
        self.unanswered.len() < most && ahead < WINDOW
    }

    /// The requests that have no final answer.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.values()
    }

    /// Whether a request is under way, and not waiting to be sent. `None`: it is over.
    pub fn is_under_way(&self, number: u64) -> Option<bool> {
        self.operations.get(&number).map(|operation| operation.sent.is_some())
    }

    /// The file whose lane, or whose return, waits for a request.
    pub fn file_of(&self, number: u64) -> Option<InodeId> {
        self.operations.get(&number)?.purpose.of_file()
    }
}

impl ClientCore {
    /// Whether a request waits for no other. Renewals do not, for they keep the session and its leases. Nor does what a renewal waits for: others
    /// may wait for the renewal. Nor does what other sessions wait for. Nor does what waits at the service until others are done: it has its
    /// answer when they are, and nobody could follow it before. There are few of them at a time.
    pub(super) fn is_urgent(&self, purpose: &Purpose) -> bool {
        let urgent = matches!(
            purpose,
            Purpose::Renew
                | Purpose::Unlease
                | Purpose::Wanted
                | Purpose::StoppedCaching { .. }
                | Purpose::ReportUses
                | Purpose::RecordOpen(_)
                | Purpose::Early
                | Purpose::Release
                | Purpose::AwaitLock(_)
                | Purpose::AwaitOpen(..)
                | Purpose::Trim(_)
        );
        urgent || purpose.of_file().is_some_and(|inode| self.is_wanted(inode))
    }

    /// Sends as many of the mutations that wait for those under way as there is room for.
    pub(super) fn control_follow(&mut self) {
        while self.control.has_room(self.config.mutations_in_flight) {
            let Some(next) = self.control.queue.pop_front() else { return };
            self.control_send(next);
        }
    }

    /// A request has failed: it is sent again after a pause, or when it is its turn.
    pub(super) fn control_again(&mut self, number: u64, attempts: u32) {
        if self.control_may_retry(number) {
            let pause = self.backoff(attempts);
            self.timer(self.now + pause, Timer::Control(number));
        }
    }

    /// Whether a request that has failed, or that nothing is heard of, is sent again on its own account. Else it waits until it is its turn.
    fn control_may_retry(&mut self, number: u64) -> bool {
        let Some(operation) = self.control.operations.get(&number) else { return false };
        let service = Service::Shard(operation.shard);
        // The service may hold it for long, and has: that is no failure, or the first one.
        let was_held = operation.hold.is_some() && operation.sent_at + ATTEMPT_FIRST <= self.now;
        was_held || self.is_urgent(&operation.purpose) || self.may_retry(service, number)
    }

    /// A server has failed to answer: what has been there for a while is asked elsewhere, too.
    pub(super) fn control_elsewhere(&mut self, shard: ShardId, server: ServerId) {
        if self.leader(shard) == server {
            return;
        }
        let now = self.now;
        // It looks for whoever serves, for all who wait: at once, however long it has been there.
        let probe = self.retries.last_probe(Service::Shard(shard));
        let is_there = |number: u64, op: &Operation| {
            let is_late = op.sent_at + ATTEMPT_FIRST <= now || probe == Some(number);
            op.shard == shard && op.sent.is_some_and(|(_, to)| to == server) && is_late
        };
        let operations = self.control.operations.iter();
        let there: Vec<u64> =
            operations.filter(|(number, op)| is_there(**number, op)).map(|(number, _)| *number).collect();
        for number in there {
            if probe == Some(number) || self.control_may_retry(number) {
                self.control_send(number);
            } else if let Some((ticket, _)) = self.control.operations.get_mut(&number).and_then(|op| op.sent.take()) {
                self.control.by_ticket.remove(&ticket);
                self.out.push(Effect::Forget { ticket });
            }
        }
    }
}
