//! Decides when a scheduled task runs, and when it is overdue.
//!
//! ```text
//! waiting ──due, or its setting changes──▶ open ──success──▶ waiting for the next interval
//!                                            └────failure──▶ waiting for a retry
//! ```
//! Invariants:
//! * Intervals count the uptime, and so does what the rules keep. A task has at most one open run, and one successful
//!   run in each interval unless its setting changes.
//! * The uptime stands still in an outage, so the wall clock adds a run if the last result is older than an interval.
//!   That run is not the first of its interval, so a wrong clock displaces no result that a rule keeps.
//! * A time of day is due once the wall clock has passed it since the last successful run began.

use crate::tables::schedule::ProgressRow;
use holdfast_types::Timestamp;
use holdfast_wire::schedule::Rules;
use holdfast_wire::scheduler::{Outcome, Run, Task};

/// The pause after a first failure and the longest pause. It doubles, but never exceeds the shortest interval.
const RETRY_MS: (u64, u64) = (10_000, 600_000);
/// A result is overdue after half of the shortest interval, but an election or a slow flush must not cause that.
const RESULT_GRACE_MS_MIN: u64 = 30_000;
/// A snapshot's time does not depend on its volume, so a long interval gives it no longer grace than this.
const SNAPSHOT_GRACE_MS_MAX: u64 = 600_000;
/// How much the wall clock must be ahead to add a run. It covers what the uptime loses in an ordinary restart.
const WALL_SLACK_MS: u64 = 10_000;
/// A success may lie this far ahead, as the clocks of two leaders differ, without a repeated run.
const FUTURE_MS_MAX: u64 = 3_600_000;
/// The most characters of an error that are stored.
const ERROR_CHARS_MAX: usize = 600;

/// The time by both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) uptime_ms: u64,
    pub(crate) wall: Timestamp,
}

/// The milliseconds by the wall clock since `then`, or 0 if it has gone back.
pub(super) fn wall_ms_since(then: Timestamp, wall: Timestamp) -> u64 {
    u64::try_from((wall.as_nanos() - then.as_nanos()).max(0) / 1_000_000).unwrap_or(u64::MAX)
}

/// How long ago a run was due, if the wall clock calls for one: at a time of day, or because the last result is older
/// than an interval. Retries keep their pause.
fn missed_ms(row: &ProgressRow, rules: &Rules, wall: Timestamp) -> Option<u64> {
    let (_, began) = row.success.filter(|_| row.failures == 0)?;
    let late_ms =
        rules.intervals_ms().next().and_then(|shortest_ms| wall_ms_since(began, wall).checked_sub(shortest_ms));
    let passed = next_time(row, rules, wall).filter(|time| *time <= wall);
    late_ms.filter(|late_ms| *late_ms > WALL_SLACK_MS).max(passed.map(|time| wall_ms_since(time, wall)))
}

/// The first time of day after the last success. It is now if a wrong clock has dated that in the future.
fn next_time(row: &ProgressRow, rules: &Rules, wall: Timestamp) -> Option<Timestamp> {
    let (_, began) = row.success.filter(|_| row.failures == 0 && rules.has_times())?;
    if wall_ms_since(wall, began) > FUTURE_MS_MAX {
        return Some(wall);
    }
    rules.next_time(began.seconds).map(|seconds| Timestamp { seconds, nanos: 0 })
}

/// The time until the next run, unless one is open.
pub(super) fn next_ms(row: &ProgressRow, rules: &Rules, now: Now) -> Option<u64> {
    let by_time_ms = next_time(row, rules, now.wall).map_or(u64::MAX, |time| wall_ms_since(now.wall, time));
    row.open.is_none().then(|| row.begin_ms.saturating_sub(now.uptime_ms).min(by_time_ms))
}

/// The progress that follows, if something is due. `wanted` has the task's rules, and all its settings as text.
pub(crate) fn step(row: &ProgressRow, wanted: Option<(&Rules, &str)>, now: Now) -> Option<ProgressRow> {
    let is_changed = row.setting.as_deref() != wanted.map(|(_, setting)| setting);
    let missed_ms = wanted.and_then(|(rules, _)| missed_ms(row, rules, now.wall));
    let is_due = wanted.is_some() && row.open.is_none() && (now.uptime_ms >= row.begin_ms || missed_ms.is_some());
    if !is_changed && !is_due {
        return None;
    }
    let mut next = ProgressRow { revision: row.revision + 1, ..row.clone() };
    if is_changed {
        next.setting = wanted.map(|(_, setting)| setting.to_owned());
        next.open = None;
        next.due_ms = now.uptime_ms;
        next.failures = 0;
        next.error = None;
    } else if let Some(missed_ms) = missed_ms {
        next.due_ms = row.due_ms.min(now.uptime_ms.saturating_sub(missed_ms));
    }
    if let Some((rules, _)) = wanted {
        next.origin_ms = if row.runs == 0 { now.uptime_ms } else { row.origin_ms };
        next.runs += 1;
        let offset_ms = now.uptime_ms.saturating_sub(next.origin_ms);
        let then_ms = next.origin_ms.saturating_add(rules.next_ms(offset_ms));
        next.open = Some((Run { number: next.runs, offset_ms, began: now.wall }, then_ms));
    }
    Some(next)
}

/// The progress after a run has ended. `None` if that run is not open.
pub(crate) fn finish(
    row: &ProgressRow,
    rules: &Rules,
    number: u64,
    outcome: &Outcome,
    now_ms: u64,
) -> Option<ProgressRow> {
    let (run, then_ms) = row.open.filter(|(run, _)| run.number == number)?;
    let mut next = ProgressRow { revision: row.revision + 1, open: None, error: None, ..row.clone() };
    if let Outcome::Unpruned(error) | Outcome::Failed(error) = outcome {
        next.error = Some(error.chars().take(ERROR_CHARS_MAX).collect());
    }
    if let Outcome::Failed(_) = outcome {
        let pause_ms = (RETRY_MS.0 << row.failures.min(16)).min(RETRY_MS.1).min(rules.shortest_ms());
        next.begin_ms = now_ms + pause_ms;
        next.failures = row.failures.saturating_add(1);
    } else {
        next.due_ms = then_ms;
        next.begin_ms = then_ms;
        next.failures = 0;
        next.success = Some((row.origin_ms + run.offset_ms, run.began));
    }
    Some(next)
}

/// The time since the last successful run began, or else the first run.
pub(super) fn age_ms(row: &ProgressRow, now: Now) -> u64 {
    match row.success {
        Some((at_ms, began)) => now.uptime_ms.saturating_sub(at_ms).max(wall_ms_since(began, now.wall)),
        None => now.uptime_ms.saturating_sub(row.origin_ms),
    }
}

/// How long ago a result was due, if that is more than a run should take.
pub(super) fn overdue_ms(row: &ProgressRow, task: Task, rules: &Rules, now: Now) -> Option<u64> {
    let longest_ms = if task == Task::Snapshot { SNAPSHOT_GRACE_MS_MAX } else { u64::MAX };
    let grace_ms = (rules.shortest_ms() / 2).clamp(RESULT_GRACE_MS_MIN, longest_ms);
    let open_ms = row.open.map_or(0, |(run, _)| wall_ms_since(run.began, now.wall));
    // The run for a new setting was due when it began, however old the last result is.
    let began_late = row.open.is_some_and(|(run, _)| row.due_ms < row.origin_ms + run.offset_ms);
    let missed_ms = missed_ms(row, rules, now.wall).filter(|_| began_late).unwrap_or(0);
    let late_ms = now.uptime_ms.saturating_sub(row.due_ms).max(open_ms).max(missed_ms);
    (row.setting.is_some() && late_ms > grace_ms).then_some(late_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const WALL: Timestamp = Timestamp { seconds: 5, nanos: 0 };

    fn at(uptime_ms: u64, wall: Timestamp) -> Now {
        Now { uptime_ms, wall }
    }

    fn hourly() -> Rules {
        "hourly=2".parse().unwrap()
    }

    fn stepped(row: &ProgressRow, now_ms: u64) -> Option<ProgressRow> {
        step(row, Some((&hourly(), "a")), at(now_ms, WALL))
    }

    fn ended(row: &ProgressRow, outcome: &Outcome, now_ms: u64) -> ProgressRow {
        finish(row, &hourly(), row.runs, outcome, now_ms).unwrap()
    }

    #[test]
    fn each_interval_has_one_run_although_the_wall_clock_and_the_uptime_go_back() {
        let (mut row, mut now_ms, mut intervals) = (ProgressRow::default(), 777, Vec::new());
        for look in 0..10_000i64 {
            // An election loses the uptime since the last record.
            now_ms = if look % 97 == 96 { now_ms - 30_000 } else { now_ms + 7_001 };
            let wall = Timestamp { seconds: -look * 1_000_000, nanos: 0 };
            row = step(&row, Some((&hourly(), "a")), at(now_ms, wall)).unwrap_or(row);
            if let Some((run, _)) = row.open.filter(|_| look % 5 == 0) {
                intervals.push(run.offset_ms / HOUR);
                row = ended(&row, &Outcome::Done, now_ms);
            }
            assert_eq!(overdue_ms(&row, Task::Snapshot, &hourly(), at(now_ms, wall)), None);
        }
        assert_eq!(intervals, (0..=now_ms / HOUR).collect::<Vec<_>>());
    }

    #[test]
    fn a_jumping_wall_clock_adds_runs_but_displaces_no_result() {
        let (mut row, mut offsets_ms) = (ProgressRow::default(), Vec::new());
        for minute in 0..90 {
            let (now_ms, wall) = (minute * 60_000, Timestamp { seconds: minute as i64 % 2 * 1_000_000_000, nanos: 0 });
            if let Some(open) = step(&row, Some((&hourly(), "a")), at(now_ms, wall)) {
                offsets_ms.push(open.open.unwrap().0.offset_ms);
                row = ended(&open, &Outcome::Done, now_ms);
            }
        }
        assert_eq!(offsets_ms, [0, 60_000, HOUR, HOUR + 60_000]);
        assert_eq!(
            hourly().keeps(&Vec::from_iter(offsets_ms.into_iter().map(|offset_ms| (offset_ms, 0)))),
            [true, false, true, true]
        );
    }

    #[test]
    fn a_time_of_day_has_one_run_also_after_an_outage_and_a_wrong_clock() {
        let (rules, mut row) = ("0 2 * * *=7".parse::<Rules>().unwrap(), ProgressRow::default());
        // The wall clock in minutes, and whether a run begins.
        let looks = [(0, true), (119, false), (120, true), (119, false), (121, false), (5000, true), (5001, false)];
        let wrong = [(9_000_000, true), (5002, true), (5879, false), (5880, true)];
        for (now_ms, (minutes, is_due)) in (0..).zip(looks.into_iter().chain(wrong)) {
            let now = at(now_ms, Timestamp { seconds: minutes * 60, nanos: 0 });
            let open = step(&row, Some((&rules, "a")), now);
            assert_eq!((open.is_some(), next_ms(&row, &rules, now) == Some(0)), (is_due, is_due), "{minutes}");
            row = open.and_then(|open| finish(&open, &rules, open.runs, &Outcome::Done, now_ms)).unwrap_or(row);
            assert_eq!(overdue_ms(&row, Task::Backup, &rules, now), None);
        }
    }

    #[test]
    fn an_outage_during_a_run_makes_it_overdue() {
        let (row, later) = (stepped(&ProgressRow::default(), 0).unwrap(), Timestamp { seconds: 3605, nanos: 0 });
        assert_eq!(overdue_ms(&row, Task::Backup, &hourly(), at(1000, later)), Some(HOUR));
    }

    #[test]
    fn failures_are_retried_ever_later_and_the_result_becomes_overdue() {
        let (mut row, mut now_ms, mut pauses) = (ProgressRow::default(), 0, Vec::new());
        for _ in 0..9 {
            row = ended(&stepped(&row, now_ms).unwrap(), &Outcome::Failed("no".repeat(999)), now_ms);
            assert_eq!(stepped(&row, row.begin_ms - 1), None);
            pauses.push((row.begin_ms - now_ms) / 1000);
            now_ms = row.begin_ms;
        }
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 600, 600, 600]);
        assert_eq!((row.failures, row.success, row.error.as_ref().unwrap().len()), (9, None, ERROR_CHARS_MAX));
        assert_eq!(overdue_ms(&row, Task::Backup, &hourly(), at(now_ms, WALL)), Some(now_ms));
        assert_eq!(overdue_ms(&row, Task::Backup, &hourly(), at(HOUR / 2, WALL)), None);
        row = ended(&stepped(&row, now_ms).unwrap(), &Outcome::Unpruned("why".into()), now_ms);
        assert_eq!((row.failures, row.error.as_deref(), row.begin_ms), (0, Some("why"), HOUR));
    }

    #[test]
    fn a_new_setting_runs_at_once_and_outdates_the_open_run() {
        let first = stepped(&ProgressRow::default(), 10).unwrap();
        let second = step(&first, Some((&hourly(), "b")), at(20, WALL)).unwrap();
        assert_eq!(second.open, Some((Run { number: 2, offset_ms: 10, began: WALL }, HOUR + 10)));
        assert_eq!(finish(&second, &hourly(), 1, &Outcome::Done, 30), None);
        let cleared = step(&second, None, at(30, WALL)).unwrap();
        assert_eq!((cleared.open, step(&cleared, None, at(9 * HOUR, WALL))), (None, None));
        assert_eq!(overdue_ms(&cleared, Task::Backup, &hourly(), at(9 * HOUR, WALL)), None);
        assert_eq!(
            overdue_ms(&stepped(&cleared, 9 * HOUR).unwrap(), Task::Backup, &hourly(), at(9 * HOUR, WALL)),
            None
        );
    }
}
