//! Decides when a file's writes have waited often enough to ask for a turn beside its readers.
//!
//! A writer earns each turn by writes that have waited. A refusal, or a turn that has saved fewer waits than it has cost,
//! doubles the price of the next. So hosts that pass each write to a reader soon stop asking.
//!
//! A program that opens its file for each write, as `echo >> log` does, counts as one writer while it reopens the file
//! within [`REOPEN_GAP`].

use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::guard::GUARD_WAIT_MIN;
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest time between a close and the next open of one writer. Other hosts see the file as open for that long.
const REOPEN_GAP: Duration = Duration::from_millis(250);
const _: () = assert!(REOPEN_GAP.as_millis() < GUARD_WAIT_MIN.as_millis(), "another host's `exec` waits it out");
/// No recall announces a change of the volume's open policy, which must take effect within a second.
const POLICY_INTERVAL: Duration = Duration::from_millis(500);
/// The most closed files whose streaks are kept. By eye: a host has few busy logs.
const CLOSED_MAX: usize = 256;

/// The most doublings. By eye: a few hundred waits hide the cost of one request, and take about a second.
const DOUBLINGS_MAX: u32 = 6;

#[derive(Default)]
pub(crate) struct WriteStreak {
    /// The writes that have waited since the last answer.
    waited: u32,
    doublings: u32,
    /// The writes that were buffered since the last answer, until a write waits again.
    buffered: Option<u32>,
    is_asking: bool,
    answered_at: Instant,
    /// When the last writer closed the file, unless it has a writer again.
    closed_at: Option<Instant>,
    /// The present or last writer opened the file soon after the one before it had closed it.
    reopens: bool,
    /// The newest word on the file's open policy: its index, and whether the policy may exclude other hosts.
    policy: Option<(LogIndex, bool)>,
    policy_due_at: Instant,
}

impl WriteStreak {
    /// Counts a write that waits for the cluster. Returns whether to ask for a turn now.
    pub fn on_write(&mut self, writes_min: u32) -> bool {
        if let Some(buffered) = self.buffered.take() {
            self.doublings = if buffered >= writes_min { 0 } else { DOUBLINGS_MAX.min(self.doublings + 1) };
        }
        self.waited = self.waited.saturating_add(1);
        let asks = self.waited >= writes_min.saturating_mul(1 << self.doublings) && !self.is_asking;
        self.is_asking |= asks;
        asks
    }

    /// Counts a write that a lease has spared the wait.
    pub fn on_buffered(&mut self) {
        self.buffered = self.buffered.map(|count| count.saturating_add(1));
    }

    /// The request was granted or refused.
    pub fn on_answer(&mut self, now: Instant) {
        self.waited = 0;
        self.buffered = Some(0);
        self.is_asking = false;
        self.answered_at = now;
        self.policy_due_at = now;
    }

    pub fn is_asking(&self) -> bool {
        self.is_asking
    }

    pub fn answered_at(&self) -> Instant {
        self.answered_at
    }

    pub(super) fn on_first_writer(&mut self, now: Instant) {
        self.reopens = self.closed_at.take().is_some_and(|at| now.since(at) < REOPEN_GAP);
    }

    pub(super) fn on_last_writer_closed(&mut self, now: Instant) {
        self.closed_at = Some(now);
    }

    /// Returns whether the holder of a turn is to ask for the file's open policy now.
    pub fn take_policy_due(&mut self, now: Instant) -> bool {
        let is_due = self.reopens && self.closed_at.is_none() && now >= self.policy_due_at;
        if is_due {
            self.policy_due_at = now + POLICY_INTERVAL;
        }
        is_due
    }

    pub fn on_policy(&mut self, at: LogIndex, may_exclude: bool) {
        self.policy = self.policy.max(Some((at, may_exclude)));
    }

    /// Until when a closed file keeps its turn, and its record as a writer. Under an open policy it does not, because
    /// that record would make another host's open fail. A close that comes before the first answer waits for it.
    pub fn keeps_turn_until(&self) -> Option<Instant> {
        let is_shared = self.policy.is_none_or(|(_, may_exclude)| !may_exclude);
        self.closed_at.filter(|_| self.reopens && is_shared).map(|at| at + REOPEN_GAP)
    }
}

/// The streaks of files that are no longer in use, for the case that their writers reopen them.
#[derive(Default)]
pub(super) struct ClosedStreaks(BTreeMap<InodeId, WriteStreak>);

impl ClosedStreaks {
    pub fn put(&mut self, inode: InodeId, streak: WriteStreak) {
        let Some(closed_at) = streak.closed_at.filter(|_| streak.waited > 0 || streak.buffered.is_some()) else {
            return;
        };
        self.0.retain(|_, other| other.closed_at.is_some_and(|at| closed_at.since(at) < REOPEN_GAP));
        if self.0.len() < CLOSED_MAX {
            // The answer to a request in flight will not find the file.
            self.0.insert(inode, WriteStreak { is_asking: false, ..streak });
        }
    }

    pub fn take(&mut self, inode: InodeId, now: Instant) -> WriteStreak {
        let is_recent = |streak: &WriteStreak| streak.closed_at.is_some_and(|at| now.since(at) < REOPEN_GAP);
        self.0.remove(&inode).filter(is_recent).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wasted_turns_raise_the_price_and_a_useful_one_resets_it() {
        let mut streak = WriteStreak::default();
        let prices = [0, 3, 0, 0, 0, 0, 0, 4, 50, 0].map(|buffered| {
            let price = (1..).find(|_| streak.on_write(4)).unwrap();
            assert!(!streak.on_write(4), "one request is in flight");
            streak.on_answer(Instant(0));
            (0..buffered).for_each(|_| streak.on_buffered());
            price
        });
        assert_eq!(prices, [4, 8, 16, 32, 64, 128, 256, 256, 4, 4]);
    }
}
