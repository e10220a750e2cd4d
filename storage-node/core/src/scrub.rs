//! Scrub schedule and rate limit. A node scrubs one group at a time as primary, the most overdue first.
//!
//! * Each slice has the schedule of its groups. The slices share the [`ScrubTicket`] and the [`Budgets`].
//! * Each disk has a read budget that refills over time. Every scrub read is charged to it, whether this node or
//!   another primary runs the scrub.
//! * A group's first scrub is due at a random point in the first period, to spread the load. The shell stores that
//!   point and the end of each scrub ([`crate::Effect::ScrubNoted`]), so a restart changes neither.

use crate::api::Scrubbed;
use holdfast_types::prng::mix;
use holdfast_types::{DiskId, GroupId, Instant};
use holdfast_wire::group::ScrubResult;
use std::collections::BTreeMap;
use std::time::Duration;

/// A disk's budget holds at most this much time at the scrub rate.
const BURST: Duration = Duration::from_secs(1);
/// Delay after a scrub that was not clean or did not finish, unless the regular interval is shorter. Repairs take
/// minutes, and unrepairable damage should be reported regularly but not constantly.
const AGAIN: Duration = Duration::from_hours(1);

/// How long after its scrub a group is due.
fn pause_after(result: Option<ScrubResult>, every: Duration) -> Duration {
    if result.is_none_or(|result| result.is_clean()) { every } else { every.min(AGAIN) }
}

#[derive(Clone, Copy, Debug)]
struct Schedule {
    /// The last scrub: an instant on this core's clock, how long before that instant it ended, and its result.
    last: Option<(Instant, Duration, ScrubResult)>,
    due: Instant,
}

/// A group whose scrub is due. The most overdue one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Due {
    since: Instant,
    group: GroupId,
}

/// A slice's scrub schedule.
#[derive(Debug, Default)]
pub(crate) struct Scrubs {
    groups: BTreeMap<GroupId, Schedule>,
    /// The group that this slice scrubs as its primary.
    running: Option<GroupId>,
    began: Instant,
    /// When a scrub of all groups was last requested.
    asked: Option<Instant>,
}

impl Scrubs {
    /// Builds the schedule from the stored records.
    pub(crate) fn new(kept: &[Scrubbed], every: Duration, now: Instant) -> Self {
        let mut scrubs = Self::default();
        for Scrubbed { group, age, result, .. } in kept {
            let due = now + pause_after(*result, every).saturating_sub(*age);
            let schedule = Schedule { last: result.map(|result| (now, *age, result)), due };
            let known = scrubs.groups.entry(*group).or_insert(schedule);
            // The group was on two disks of this node: the later due time wins.
            if known.due < schedule.due {
                *known = schedule;
            }
        }
        scrubs
    }

    /// Schedules a group's first scrub, or returns `None` if it is scheduled. Returns the age to store, as if an
    /// earlier scrub had ended that long ago.
    pub(crate) fn meet(&mut self, group: GroupId, every: Duration, seed: u64, now: Instant) -> Option<Duration> {
        if self.groups.contains_key(&group) {
            return None;
        }
        let part = mix(seed ^ mix(u64::from(group.0) + 1)) % 1024;
        let wait = every.mul_f64(part as f64 / 1024.0);
        self.groups.insert(group, Schedule { last: None, due: now + wait });
        Some(every.saturating_sub(wait))
    }

    /// Makes all groups due now.
    pub(crate) fn all_due(&mut self, now: Instant) {
        self.asked = Some(now);
        for schedule in self.groups.values_mut() {
            schedule.due = schedule.due.min(now);
        }
    }

    /// The most overdue group among those that `may` allows.
    pub(crate) fn next(&self, now: Instant, may: impl Fn(GroupId) -> bool) -> Option<Due> {
        let due = self.groups.iter().filter(|(group, schedule)| schedule.due <= now && may(**group));
        due.map(|(group, schedule)| Due { since: schedule.due, group: *group }).min()
    }

    /// A scrub of the group ended, here or under another primary.
    pub(crate) fn ended(&mut self, group: GroupId, result: ScrubResult, every: Duration, now: Instant) {
        // A run that began before the request to scrub everything does not satisfy it.
        let again = self.running == Some(group) && self.asked.is_some_and(|asked| asked >= self.began);
        let due = if again { now } else { now + pause_after(Some(result), every) };
        self.groups.insert(group, Schedule { last: Some((now, Duration::ZERO, result)), due });
    }

    /// Postpones a group whose scrub could not finish.
    pub(crate) fn put_off(&mut self, group: GroupId, every: Duration, now: Instant) {
        if let Some(schedule) = self.groups.get_mut(&group) {
            schedule.due = now + every.min(AGAIN);
        }
    }

    /// The group that this slice scrubs as its primary.
    pub(crate) fn running(&self) -> Option<GroupId> {
        self.running
    }

    /// Records which group is being scrubbed, if any.
    pub(crate) fn begins(&mut self, group: Option<GroupId>, now: Instant) {
        self.running = group;
        self.began = now;
    }

    /// The age and result of the group's last scrub, and the time until its next one.
    pub(crate) fn of(&self, group: GroupId, now: Instant) -> (Option<(Duration, ScrubResult)>, Duration) {
        let Some(schedule) = self.groups.get(&group) else { return (None, Duration::ZERO) };
        let last = schedule.last.map(|(at, before, result)| (now.since(at) + before, result));
        (last, schedule.due.since(now))
    }
}

/// Which slice runs the node's one scrub. More at once would divide the budgets until their checks timed out.
#[derive(Debug, Default)]
pub(crate) struct ScrubTicket {
    holder: Option<usize>,
    /// The most overdue group of each slice that waits, as of its last tick.
    waiting: BTreeMap<usize, Due>,
}

impl ScrubTicket {
    /// Takes back the slice's ticket, if it had it, and returns the group that it may scrub now. A slice calls this on
    /// every tick at which it runs no scrub, so a ticket or a claim that it no longer needs lasts one tick at most.
    pub(crate) fn take(&mut self, slice: usize, due: Option<Due>) -> Option<GroupId> {
        self.holder = self.holder.filter(|holder| *holder != slice);
        self.waiting.remove(&slice);
        let due = due?;
        if self.holder.is_some() || self.waiting.values().any(|other| *other < due) {
            self.waiting.insert(slice, due);
            return None;
        }
        self.holder = Some(slice);
        Some(due.group)
    }
}

/// The read budgets of a node's disks.
#[derive(Debug, Default)]
pub(crate) struct Budgets {
    disks: BTreeMap<DiskId, Budget>,
    refilled: Instant,
}

#[derive(Debug, Default)]
struct Budget {
    bytes: i64,
    /// How often a refill has ended a debt.
    round: u64,
}

/// The round in which a reader was refused, if it waits.
#[derive(Debug, Default)]
pub(crate) struct BudgetWait(Option<u64>);

impl Budgets {
    pub(crate) fn new(now: Instant) -> Self {
        Self { disks: BTreeMap::new(), refilled: now }
    }

    /// Adds the time since the last refill. A slice may bring an earlier `now` than the one before it.
    pub(crate) fn refill(&mut self, now: Instant, bytes_per_second: u64) {
        let share = |time: Duration| (bytes_per_second as f64 * time.as_secs_f64()) as i64;
        let more = share(now.since(self.refilled));
        let most = share(BURST);
        self.refilled = self.refilled.max(now);
        for budget in self.disks.values_mut() {
            let bytes = budget.bytes.saturating_add(more).min(most);
            budget.round += u64::from(budget.bytes <= 0 && bytes > 0);
            budget.bytes = bytes;
        }
    }

    /// Whether a disk may be read now. When a debt ends, each reader that waited gets one read, even if a slice that
    /// ticks earlier has already spent the budget again.
    pub(crate) fn may_read(&mut self, disk: DiskId, wait: &mut BudgetWait) -> bool {
        let budget = self.disks.entry(disk).or_insert(Budget { bytes: 1, round: 0 });
        let may = budget.bytes > 0 || wait.0.is_some_and(|round| round < budget.round);
        wait.0 = (!may).then_some(budget.round);
        may
    }

    /// Charges a read to the disk's budget.
    pub(crate) fn spend(&mut self, disk: DiskId, bytes: u64) {
        let budget = self.disks.entry(disk).or_default();
        budget.bytes = budget.bytes.saturating_sub_unsigned(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 86_400);

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000_000)
    }

    #[test]
    fn a_restart_neither_forgets_nor_postpones_a_scrub() {
        let mut scrubs = Scrubs::new(&[], WEEK, at(0));
        let age = scrubs.meet(GroupId(3), WEEK, 7, at(0)).expect("not known before");
        let due = scrubs.of(GroupId(3), at(0)).1;
        assert!(due < WEEK && age + due == WEEK, "within the first period");
        let kept = |age, result| Scrubbed { disk: DiskId(0), group: GroupId(3), age, result };
        // Restart an hour later, with a new clock.
        let hour = Duration::from_secs(3600);
        let mut again = Scrubs::new(&[kept(age + hour, None)], WEEK, at(5));
        assert_eq!(again.meet(GroupId(3), WEEK, 9, at(5)), None);
        assert_eq!(again.of(GroupId(3), at(5)), (None, due - hour));
        let result = ScrubResult { chunks: 4, ..ScrubResult::default() };
        again.ended(GroupId(3), result, WEEK, at(6));
        assert_eq!(
            again.of(GroupId(3), at(8)),
            (Some((Duration::from_secs(2), result)), WEEK - Duration::from_secs(2))
        );
        let third = Scrubs::new(&[kept(hour, Some(result)), kept(2 * hour, None)], WEEK, at(0));
        assert_eq!(third.of(GroupId(3), at(10)).0, Some((hour + Duration::from_secs(10), result)));
        let missed = Scrubs::new(&[kept(2 * WEEK, None)], WEEK, at(0));
        assert_eq!(
            missed.next(at(0), |_| true).map(|due| due.group),
            Some(GroupId(3)),
            "what was missed while it was away is due at once"
        );
    }

    #[test]
    fn scrubs_run_oldest_first() {
        let mut scrubs = Scrubs::new(&[], WEEK, at(0));
        for group in 0..9 {
            scrubs.meet(GroupId(group), WEEK, 1, at(0));
        }
        assert_eq!(scrubs.next(at(0), |group| scrubs.of(group, at(0)).1 > Duration::ZERO), None);
        let first = (0..9).map(GroupId).min_by_key(|group| scrubs.of(*group, at(0)).1);
        assert_eq!(scrubs.next(at(604_800), |_| true).map(|due| due.group), first);
        scrubs.all_due(at(1));
        assert_eq!(
            scrubs.next(at(2), |group| group.0 > 4 && scrubs.of(group, at(0)).1 > Duration::ZERO).map(|due| due.group),
            Some(GroupId(5))
        );
        scrubs.begins(Some(GroupId(5)), at(3));
        scrubs.all_due(at(4));
        scrubs.ended(GroupId(5), ScrubResult::default(), WEEK, at(5));
        assert_eq!(scrubs.of(GroupId(5), at(5)).1, Duration::ZERO, "begun before everybody was to be scrubbed");
        scrubs.begins(Some(GroupId(5)), at(6));
        scrubs.ended(GroupId(5), ScrubResult::default(), WEEK, at(7));
        assert_eq!(scrubs.of(GroupId(5), at(7)).1, WEEK);
    }

    #[test]
    fn readers_share_a_disks_rate_evenly_although_one_always_asks_first() {
        let disk = DiskId(1);
        let mut budgets = Budgets::new(at(0));
        let mut readers = [(BudgetWait::default(), 0), (BudgetWait::default(), 0)];
        for tick in 1..=2_000 {
            // The second reader's slice has read the clock earlier.
            for ((wait, read), lag_ms) in readers.iter_mut().zip([0, 40]) {
                budgets.refill(Instant((tick * 50 - lag_ms) * 1_000_000), 1 << 20);
                if budgets.may_read(disk, wait) {
                    budgets.spend(disk, 4 << 20);
                    *read += 4;
                }
            }
        }
        let read = readers.map(|(_, read)| read);
        assert!(read.iter().all(|read| (44..=56).contains(read)), "{read:?} MiB in 100 s at 1 MiB/s");
    }
}
