//! Decides when to ask for a write lease: when calls on one inode have waited for the metadata service twice in a row.
//!
//! A lease costs two commits and makes other hosts wait for a recall, so a single change is not worth one.

use holdfast_types::{InodeId, Instant};
use holdfast_wire::lease::BATCH_MAX;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Waits that are further apart than this are not in a row.
const STREAK_GAP: Duration = Duration::from_secs(1);
/// The pause after a refusal. It bounds the extra commits that a contended inode causes.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);

/// The most leases that wait for a request. By eye: several processes may each want a full request.
const WANTED_MAX: usize = 16 * BATCH_MAX;

/// Why a call waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    /// The inode had no write lease.
    Unleased,
    /// The cache did not know a name in this directory.
    Unlisted,
    /// The same, in a small directory. Only its pause is used.
    FirstMiss,
    /// A change of this inode lacked a lease, as one of a series of changes to many inodes.
    Series,
    /// Such a change was in this directory. It is paused while other hosts use the inodes there.
    SeriesIn,
}

#[derive(Debug, Default)]
struct Streak {
    count: u32,
    last: Instant,
    paused_until: Instant,
}

/// Recent waits, and the leases to ask for.
#[derive(Debug, Default)]
pub(crate) struct LeaseDemand {
    streaks: BTreeMap<(InodeId, Wait), Streak>,
    wanted: BTreeSet<InodeId>,
    /// The order in which they were wanted. Some may have been refused since.
    order: VecDeque<InodeId>,
    in_flight: BTreeSet<InodeId>,
}

impl LeaseDemand {
    /// Counts a wait. Returns how many there were in a row, or 0 during a pause.
    pub fn waited(&mut self, inode: InodeId, wait: Wait, now: Instant) -> u32 {
        let streak = self.streaks.entry((inode, wait)).or_default();
        let before = if now.since(streak.last) <= STREAK_GAP && now >= streak.paused_until { streak.count } else { 0 };
        streak.count = before.saturating_add(1);
        streak.last = now;
        if now < streak.paused_until { 0 } else { streak.count }
    }

    /// How many waits there have been in a row, or 0 during a pause.
    pub fn streak(&self, inode: InodeId, wait: Wait, now: Instant) -> u32 {
        let lasts = |streak: &&Streak| now.since(streak.last) <= STREAK_GAP && now >= streak.paused_until;
        self.streaks.get(&(inode, wait)).filter(lasts).map_or(0, |streak| streak.count)
    }

    /// Acting on these waits was of no use, or needs no repeating.
    pub fn pause(&mut self, inode: InodeId, wait: Wait, now: Instant) {
        self.streaks.insert((inode, wait), Streak { paused_until: now + REFUSED_PAUSE, ..Streak::default() });
    }

    /// Queues leases for the next requests, as far as the queue has space.
    pub fn want(&mut self, inodes: impl IntoIterator<Item = InodeId>) {
        let space = WANTED_MAX - self.order.len();
        self.order.extend(inodes.into_iter().filter(|inode| self.wanted.insert(*inode)).take(space));
    }

    /// The next request, unless one is in flight or nothing that `is_needed` is wanted.
    pub fn next_request(&mut self, is_needed: impl Fn(&InodeId) -> bool) -> Option<Vec<InodeId>> {
        if !self.in_flight.is_empty() {
            return None;
        }
        let queued = std::iter::from_fn(|| self.order.pop_front()).filter(|inode| self.wanted.remove(inode));
        self.in_flight = queued.filter(is_needed).take(BATCH_MAX).collect();
        (!self.in_flight.is_empty()).then(|| self.in_flight.iter().copied().collect())
    }

    /// Whether a request is in flight.
    pub fn is_asking(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether a request for an inode's lease is in flight or about to be sent.
    pub fn is_pending(&self, inode: InodeId) -> bool {
        self.wanted.contains(&inode) || self.in_flight.contains(&inode)
    }

    /// The request is answered.
    pub fn answered(&mut self, refused: impl Iterator<Item = InodeId>, now: Instant) {
        self.in_flight.clear();
        for inode in refused {
            self.wanted.remove(&inode);
            self.pause(inode, Wait::Unleased, now);
        }
    }

    /// Whether acting on these waits is paused.
    pub fn is_paused(&self, inode: InodeId, wait: Wait, now: Instant) -> bool {
        self.streaks.get(&(inode, wait)).is_some_and(|streak| now < streak.paused_until)
    }

    /// Forgets the streaks that are over.
    pub fn age(&mut self, now: Instant) {
        self.streaks.retain(|_, streak| now.since(streak.last) <= STREAK_GAP || now < streak.paused_until);
    }

    /// Whether `age` has nothing to do.
    pub fn is_at_rest(&self) -> bool {
        self.streaks.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streak_ends_after_a_gap_and_pauses_after_a_refusal() {
        let inode = InodeId(5);
        let mut demand = LeaseDemand::default();
        let at = |ms| Instant(0) + Duration::from_millis(ms);
        let counts = [0, 900, 2000, 2100].map(|ms| demand.waited(inode, Wait::Unleased, at(ms)));
        assert_eq!(counts, [1, 2, 1, 2]);
        demand.want([inode]);
        assert_eq!(demand.next_request(|_| true), Some(vec![inode]));
        demand.want([inode]);
        assert_eq!(demand.next_request(|_| true), None, "one is in flight");
        demand.answered([inode].into_iter(), at(2200));
        assert_eq!(demand.next_request(|_| true), None);
        assert_eq!([2300, 4100].map(|ms| demand.waited(inode, Wait::Unleased, at(ms))), [0, 0]);
        assert!(demand.waited(inode, Wait::Unleased, at(4300)) > 0);
        demand.age(at(9000));
        assert!(demand.is_at_rest());
    }

    #[test]
    fn a_lease_that_does_not_fit_the_next_request_stays_wanted() {
        let late = InodeId(2);
        let mut demand = LeaseDemand::default();
        demand.want((10..).map(InodeId).take(BATCH_MAX));
        demand.want([late]);
        assert_eq!(demand.next_request(|_| true).map(|inodes| inodes.len()), Some(BATCH_MAX));
        assert!(demand.is_pending(late));
        demand.answered(std::iter::empty(), Instant(0));
        assert_eq!(demand.next_request(|_| true), Some(vec![late]));
    }
}
