//! The mount's two parts in its volume's feed of changes (docs/design/notify.md): it may subscribe, and it reports its
//! own writes and closes while any mount does.
//!
//! Invariants:
//! * A write is reported only after it has returned, and after the asynchronous operations before it are committed.
//! * One report is in flight at a time, so the leader gets them in order.
//! * If writes are dropped, the next report skips a number.
//! * A subscriber has a position in the feed before it releases the volume lease, or else hears of a gap.

use crate::call::CallId;
use crate::echo::PUBLISHED_WITHIN;
use crate::effect::Heard;
use holdfast_types::{InodeId, Instant, Timestamp};
use holdfast_wire::changes::{CHANGES_MAX, Changes, Cursor, Interest, ReportedWrite, WriteReport};
use holdfast_wire::level::Feature;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most unreported writes and closes: four for each asynchronous operation that they can wait for.
const QUEUE_MAX: usize = 4 * holdfast_wire::async_ops::ASYNC_OPS_MAX;

/// The shell's wish for the next changes. See `Input::AwaitChanges`.
pub(crate) struct Wish {
    pub after: Option<Cursor>,
    pub interest: Option<Interest>,
    /// The feature that the cluster must have for it.
    pub needs: Option<Feature>,
}

/// What the volume lease says of other hosts' changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Company {
    /// There are none.
    Alone,
    /// There are none yet, but the lease is recalled.
    Expected,
    Shared,
}

/// A mount that is alone does not subscribe, so that its writes need no reports.
/// ```text
/// Following ──alone──▶ Finishing ──has all earlier changes──▶ Finished ──the next wish──▶ Resting
///     ▲                                                                                     │
///     └───────────── the lease is recalled, and the leader gives a new position ────────────┘
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Following,
    /// The mount has been alone since then.
    Finishing(Instant),
    Finished,
    Resting,
    /// The lease has ended during a rest, so changes were missed.
    Overtaken,
}

/// The mount's subscription.
#[derive(Default)]
pub(crate) struct Subscription {
    /// It stays until it has an answer.
    wish: Option<Wish>,
    state: State,
    /// When the request began that is in flight or waits to be repeated, by both clocks.
    asked: Option<(Instant, Option<Timestamp>)>,
    /// The leader's time at the last renewal.
    renewed: Option<Timestamp>,
    /// The shell has not heard of that renewal or of the rest.
    has_news: bool,
    has_refused: bool,
}

impl Subscription {
    pub fn want(&mut self, wish: Wish) {
        self.wish = Some(wish);
    }

    pub fn wish(&self) -> Option<&Wish> {
        self.wish.as_ref()
    }

    pub fn on_renewal(&mut self, time: Timestamp) {
        self.renewed = Some(time);
        self.has_news = true;
    }

    /// Follows the volume lease. Call this at the end of each step.
    pub fn follow(&mut self, company: Company, now: Instant) {
        self.state = match (self.state, company) {
            (State::Following, Company::Alone) => State::Finishing(now),
            (State::Finishing(_) | State::Finished, Company::Expected | Company::Shared) => State::Following,
            (State::Resting, Company::Shared) => State::Overtaken,
            (state, _) => state,
        };
    }

    /// Begins a rest if the shell lacks no change. Returns the notice that is due during one.
    pub fn rest(&mut self, company: Company) -> Option<Heard> {
        let wish = self.wish.as_mut().filter(|_| self.asked.is_none() && company == Company::Alone)?;
        if self.state == State::Finished || (matches!(self.state, State::Finishing(_)) && wish.after.is_none()) {
            wish.after = None;
            self.state = State::Resting;
            self.has_news = true;
        }
        (self.state == State::Resting && std::mem::take(&mut self.has_news)).then_some(Heard::Alone(self.renewed))
    }

    /// Whether the release of the volume lease has to wait for a position in the feed.
    pub fn is_resting(&self) -> bool {
        self.state == State::Resting
    }

    /// Returns what to ask for, if a request is due.
    pub fn begin_request(&mut self, company: Company, now: Instant) -> Option<&Wish> {
        if self.asked.is_some() || (self.is_resting() && company == Company::Alone) {
            return None;
        }
        self.wish.as_ref().inspect(|_| self.asked = Some((now, self.renewed)))
    }

    pub fn on_answered(&mut self, mut batch: Changes) -> Heard {
        self.wish = None;
        let complete_to = self.asked.take().filter(|_| batch.changes.len() < CHANGES_MAX);
        batch.has_gap |= self.state == State::Overtaken;
        self.state = match self.state {
            State::Finishing(since) if complete_to.is_some_and(|(at, _)| at >= since + PUBLISHED_WITHIN) => {
                State::Finished
            }
            State::Resting | State::Overtaken => State::Following,
            state => state,
        };
        Heard::Changes { batch, complete_to: complete_to.and_then(|(_, time)| time) }
    }

    /// The request has failed, or has ended with its session.
    pub fn ask_again(&mut self) {
        self.asked = None;
    }

    /// Returns true the first time.
    pub fn refuse(&mut self) -> bool {
        !std::mem::replace(&mut self.has_refused, true)
    }
}

/// The writes and closes that the leader has not heard of. It exists while the volume has a subscriber.
#[derive(Default)]
pub(crate) struct WriteReports {
    /// The calls that write, until they have returned.
    writing: Vec<(CallId, InodeId)>,
    /// The last `close` of each file since its last write. The release after it may be overtaken by the program's next call.
    closes: BTreeMap<InodeId, ReportedWrite>,
    queue: VecDeque<ReportedWrite>,
    /// The files whose last entry in the queue is a write. Further writes merge with it.
    written: BTreeSet<InodeId>,
    /// The number of the next report. The first is empty, and tells the leader that this mount reports.
    number: u64,
    has_dropped: bool,
    /// The queue's oldest entry has waited long enough.
    is_due: bool,
}

impl WriteReports {
    pub fn begin_write(&mut self, id: CallId, inode: InodeId) {
        self.writing.push((id, inode));
        self.closes.remove(&inode);
    }

    /// Notes the place of a `close`, which may be a descriptor's last.
    pub fn on_close(&mut self, close: ReportedWrite) {
        self.closes.insert(close.inode, close);
    }

    pub fn take_close(&mut self, inode: InodeId) -> Option<ReportedWrite> {
        self.closes.remove(&inode)
    }

    /// Takes the files of the writes that have returned.
    pub fn take_returned(&mut self, is_pending: impl Fn(CallId) -> bool) -> Vec<InodeId> {
        self.writing.extract_if(.., |(id, _)| !is_pending(*id)).map(|(_, inode)| inode).collect()
    }

    /// Queues a write or a close. Returns whether the caller must start the timer for [`Self::on_timer`].
    pub fn push(&mut self, write: ReportedWrite) -> bool {
        if self.queue.len() >= QUEUE_MAX {
            self.has_dropped = true;
            return false;
        }
        if write.is_close {
            self.written.remove(&write.inode);
        } else if !self.written.insert(write.inode) {
            return false;
        }
        self.queue.push_back(write);
        !self.is_due && self.queue.len() == 1
    }

    pub fn on_timer(&mut self) {
        self.is_due = !self.queue.is_empty();
    }

    /// The next report, if one is due. `uncommitted` is the number of the oldest uncommitted asynchronous operation.
    pub fn next_report(&mut self, uncommitted: u64) -> Option<WriteReport> {
        let mut writes = Vec::new();
        if self.number > 0 {
            let ready = self.queue.iter().take(CHANGES_MAX).take_while(|write| write.after_operation < uncommitted);
            let count = ready.count();
            if count == 0 || !self.is_due {
                return None;
            }
            writes.extend(self.queue.drain(..count));
            for write in &writes {
                self.written.remove(&write.inode);
            }
            self.is_due = !self.queue.is_empty();
            self.number += u64::from(std::mem::take(&mut self.has_dropped));
        }
        self.number += 1;
        Some(WriteReport { number: self.number - 1, writes })
    }
}

/// Both parts.
#[derive(Default)]
pub(crate) struct Feed {
    pub subscription: Subscription,
    pub reports: Option<WriteReports>,
    pub is_reporting: bool,
}

impl Feed {
    /// Whether the leader has heard of all writes and closes that it wants.
    pub fn is_reported(&self) -> bool {
        !self.is_reporting && self.reports.as_ref().is_none_or(|reports| reports.queue.is_empty())
    }

    /// What a new session keeps: the shell still waits for its answer.
    pub fn after_session(&mut self) -> Self {
        self.subscription.ask_again();
        self.subscription.follow(Company::Shared, Instant(0));
        Self { subscription: std::mem::take(&mut self.subscription), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{LogIndex, Sequence, Term, VolumeId};
    use holdfast_wire::changes::FeedId;
    use std::time::Duration;

    const CURSOR: Cursor =
        Cursor { feed: FeedId { volume: VolumeId(1), term: Term(1), began: LogIndex(1) }, position: 3 };

    /// Ends a step. Returns the position that it asks for.
    fn step(subscription: &mut Subscription, company: Company, seconds: u64) -> Option<Option<Cursor>> {
        let now = Instant(0) + Duration::from_secs(seconds);
        subscription.follow(company, now);
        subscription.rest(company);
        subscription.begin_request(company, now).map(|wish| wish.after)
    }

    /// Answers the request, and has the shell ask again. Returns whether it has heard of a gap.
    fn answer(subscription: &mut Subscription) -> bool {
        let batch = Changes { next: CURSOR, has_gap: false, changes: Vec::new(), closed: Vec::new() };
        let heard = subscription.on_answered(batch);
        subscription.want(Wish { after: Some(CURSOR), interest: None, needs: None });
        matches!(heard, Heard::Changes { batch, .. } if batch.has_gap)
    }

    #[test]
    fn a_mount_that_is_alone_hears_the_last_changes_and_rests_until_its_lease_ends() {
        for (end, has_gap) in [(Company::Expected, false), (Company::Shared, true)] {
            let mut subscription = Subscription::default();
            answer(&mut subscription);
            for seconds in [5, 6] {
                assert_eq!(step(&mut subscription, Company::Alone, seconds), Some(Some(CURSOR)));
                answer(&mut subscription);
            }
            assert_eq!(step(&mut subscription, Company::Alone, 7), None);
            assert_eq!(step(&mut subscription, end, 8), Some(None));
            assert_eq!(subscription.is_resting(), !has_gap, "the release waits for the answer");
            assert_eq!((answer(&mut subscription), subscription.is_resting()), (has_gap, false));
        }
    }

    fn write(inode: u64, is_close: bool, after_operation: u64) -> ReportedWrite {
        ReportedWrite { inode: InodeId(inode), is_close, after_operation, before_mutation: Sequence(1) }
    }

    fn greeted() -> WriteReports {
        let mut reports = WriteReports::default();
        assert_eq!(reports.next_report(0), Some(WriteReport { number: 0, writes: Vec::new() }));
        reports
    }

    #[test]
    fn writes_merge_until_a_close_and_wait_for_earlier_operations() {
        let mut reports = greeted();
        assert!(reports.push(write(7, false, 3)) && !reports.push(write(7, false, 3)));
        assert_eq!(reports.next_report(u64::MAX), None, "a write waits for its timer");
        reports.push(write(7, true, 3));
        reports.push(write(7, false, 4));
        reports.on_timer();
        assert_eq!(reports.next_report(3), None);
        assert_eq!(reports.next_report(4).unwrap().writes, [write(7, false, 3), write(7, true, 3)]);
        assert_eq!(reports.next_report(5), Some(WriteReport { number: 2, writes: vec![write(7, false, 4)] }));
    }

    #[test]
    fn a_full_queue_skips_a_number() {
        let mut reports = greeted();
        for inode in 0..=QUEUE_MAX as u64 {
            reports.push(write(inode, true, 0));
        }
        reports.on_timer();
        assert_eq!(reports.next_report(1).unwrap().number, 2);
    }
}
