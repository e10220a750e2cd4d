//! Schedules: how often the cluster snapshots and backs up a volume, and which of the results it keeps. Feature level 2.
//!
//! A schedule is stored in its volume's labels, so `CreateVolume` and `Clone` set it atomically:
//!
//! ```
//! # use holdfast_wire::{schedule::Schedule, volume::Labels};
//! let mut labels = Labels::new();
//! Schedule::parse(Some("hourly=24,daily=7"), Some("weekly=4"), Some("offsite"))?.write(&mut labels);
//! # Ok::<(), String>(())
//! ```
//! It names its backups' target, and only an administrator can define one ([`crate::scheduler::Target`]).
//!
//! Invariant: intervals depend on no wall clock. An *offset* is the cluster's running time since the first run. Only
//! times of day do.

use crate::schedules::cron::{Cron, expand_shorthand};
use crate::volume::Labels;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

pub use crate::schedules::cron::split_zone;

/// The label with the [`Rules`] of a volume's snapshots.
pub const SNAPSHOTS_LABEL: &str = "holdfast.io/snapshots";
/// The label with the [`Rules`] of a volume's backups.
pub const BACKUPS_LABEL: &str = "holdfast.io/backups";
/// The label with the name of the backups' target.
pub const TARGET_LABEL: &str = "holdfast.io/backup-target";
/// The target of a schedule that names none.
pub const TARGET_DEFAULT: &str = "default";
/// The longest name of a target, in bytes. A URL can serve as its own name.
pub const TARGET_NAME_BYTES_MAX: usize = 1024;
/// The most that all rules of one kind keep together: a quarter of a family, which leaves room for clones.
pub const KEPT_MAX: u32 = 1000;

const DAY: u64 = 86_400;
/// The longest interval, in seconds. It catches a wrong unit.
const INTERVAL_MAX: u64 = 366 * DAY;
const NAMED: [(&str, u64); 5] =
    [("hourly", 3600), ("daily", DAY), ("weekly", 7 * DAY), ("monthly", 30 * DAY), ("yearly", 365 * DAY)];
/// The units that are printed, largest first.
const UNITS: [(&str, u64); 5] = [("w", 7 * DAY), ("d", DAY), ("h", 3600), ("min", 60), ("s", 1)];
const GRAMMAR: &str = "write INTERVAL=COUNT, separated by commas, such as hourly=24,daily=7,weekly=4 or 15min=8. A time of day is 30 2 * * * Europe/Berlin=7";

/// When a rule calls for a run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum When {
    /// An interval in seconds.
    Every(u64),
    At(Cron),
}

/// When a run began: its offset in milliseconds, and the wall clock in seconds since 1970.
pub type Began = (u64, i64);

/// Intervals and times of day, each with the number of results to keep: `hourly=24,daily=7,weekly=4`. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules(BTreeMap<When, u32>);

impl Rules {
    pub(super) fn new(counts: BTreeMap<When, u32>) -> Result<Self, String> {
        assert!(!counts.is_empty() && counts.values().all(|count| *count > 0), "every rule keeps something");
        if counts.values().sum::<u32>() > KEPT_MAX {
            return Err(format!("the rules may keep at most {KEPT_MAX} together"));
        }
        Ok(Self(counts))
    }

    pub(super) fn counts(&self) -> &BTreeMap<When, u32> {
        &self.0
    }

    /// The intervals in milliseconds, ascending.
    pub fn intervals_ms(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.keys().filter_map(|when| if let When::Every(seconds) = when { Some(seconds * 1000) } else { None })
    }

    fn times(&self) -> impl Iterator<Item = &Cron> {
        self.0.keys().filter_map(|when| if let When::At(cron) = when { Some(cron) } else { None })
    }

    /// Whether a rule names times of day.
    pub fn has_times(&self) -> bool {
        self.times().next().is_some()
    }

    /// The shortest interval, or the least time between the runs of a rule with times of day, in milliseconds.
    pub fn shortest_ms(&self) -> u64 {
        self.intervals_ms().chain(self.times().map(|cron| cron.gap_seconds() * 1000)).min().unwrap_or(0)
    }

    /// The first offset after `offset_ms` at which one of the intervals starts again.
    pub fn next_ms(&self, offset_ms: u64) -> u64 {
        self.intervals_ms().map(|ms| (offset_ms / ms + 1).saturating_mul(ms)).min().unwrap_or(u64::MAX)
    }

    /// The first time of day that a rule names after this one, both in seconds since 1970.
    pub fn next_time(&self, after: i64) -> Option<i64> {
        self.times().filter_map(|cron| cron.next(after)).min()
    }

    /// Whether to keep each result, from the oldest to the newest.
    ///
    /// A rule keeps the first result of each of its last `COUNT` intervals that have one. So only a new result can
    /// displace an old one: time alone does not. The newest is always kept.
    pub fn keeps(&self, results: &[Began]) -> Vec<bool> {
        let mut kept = vec![false; results.len()];
        for (when, count) in &self.0 {
            // A wall clock may return to an interval again and again.
            let mut seen = BTreeSet::new();
            let is_first = |at: &usize| match when {
                When::Every(seconds) => {
                    let interval = |at: usize| results[at].0 / (seconds * 1000);
                    *at == 0 || interval(*at - 1) != interval(*at)
                }
                When::At(cron) => seen.insert(cron.next(results[*at].1)),
            };
            let firsts: Vec<usize> = (0..results.len()).filter(is_first).collect();
            for at in firsts.into_iter().rev().take(*count as usize) {
                kept[at] = true;
            }
        }
        if let Some(newest) = kept.last_mut() {
            *newest = true;
        }
        kept
    }
}

fn unit_seconds(unit: &str) -> Option<u64> {
    Some(match unit.to_ascii_lowercase().as_str() {
        // Some tools mean a month by it, and others a minute.
        _ if unit == "M" => return None,
        "s" | "sec" | "secs" | "second" | "seconds" => 1,
        "m" | "min" | "mins" | "minute" | "minutes" => 60,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3600,
        "d" | "day" | "days" => DAY,
        "w" | "wk" | "wks" | "week" | "weeks" => 7 * DAY,
        "mo" | "month" | "months" => 30 * DAY,
        "y" | "yr" | "year" | "years" => 365 * DAY,
        _ => return None,
    })
}

/// Reads a name such as `daily`, or whole numbers with units such as `1 hour` and `1h30m`.
fn interval_seconds(text: &str) -> Option<u64> {
    if let Some((_, seconds)) = NAMED.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)) {
        return Some(*seconds);
    }
    let mut rest = text;
    let mut seconds = 0_u64;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let (unit, next) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        seconds = seconds.checked_add(number.parse::<u64>().ok()?.checked_mul(unit_seconds(unit.trim())?)?)?;
        rest = next;
    }
    (1..=INTERVAL_MAX).contains(&seconds).then_some(seconds)
}

impl FromStr for When {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expanded = expand_shorthand(text);
        let text = expanded.as_deref().unwrap_or(text);
        match interval_seconds(text) {
            Some(seconds) => Ok(Self::Every(seconds)),
            None if text.contains('*') || text.split_whitespace().count() >= 5 => {
                Cron::parse(text).map(Self::At).map_err(|reason| format!("{text:?} is not a time of day: {reason}"))
            }
            None => Err(format!(
                "{text:?} is not an interval: use hourly, daily, weekly, monthly, yearly, a whole number with s, min, h, \
                 d, w or months from 1s to 366d, or a time of day such as 30 2 * * * Europe/Berlin"
            )),
        }
    }
}

impl fmt::Display for When {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = match self {
            Self::Every(seconds) => seconds,
            Self::At(cron) => return cron.fmt(f),
        };
        let (unit, factor) = UNITS.iter().find(|(_, factor)| seconds.is_multiple_of(*factor)).unwrap_or(&("s", 1));
        match NAMED.iter().find(|(_, named)| named == seconds) {
            Some((name, _)) => write!(f, "{name}"),
            None => write!(f, "{}{unit}", seconds / factor),
        }
    }
}

/// Splits at the first comma after each count. Those before it belong to a time of day.
pub(super) fn split_rules(text: &str) -> Vec<&str> {
    let mut rules = Vec::new();
    let mut start = 0;
    for (comma, _) in text.match_indices(',') {
        if split_zone(&text[start..comma]).1.contains('=') {
            rules.push(&text[start..comma]);
            start = comma + 1;
        }
    }
    rules.push(&text[start..]);
    rules
}

/// Reads rules whose counts are at least `least`.
pub(super) fn counts_in(text: &str, least: u32) -> Result<BTreeMap<When, u32>, String> {
    let mut counts = BTreeMap::new();
    for rule in split_rules(text) {
        let (zone, rest) = split_zone(rule);
        let (interval, count) = rest.split_once('=').ok_or_else(|| format!("{rule:?} is not a rule: {GRAMMAR}"))?;
        let interval = interval.trim();
        let count = count.trim();
        let when: When = format!("{interval} {zone}").trim_end().parse()?;
        let count = count.parse().ok().filter(|count| (least..=KEPT_MAX).contains(count)).ok_or_else(|| {
            format!("{rule:?} does not say how many to keep: use a count from {least} to {KEPT_MAX}, or omit the rule")
        })?;
        if counts.insert(when, count).is_some() {
            return Err(format!("the interval {interval:?} has two rules; keep one"));
        }
        if counts.len() > KEPT_MAX as usize {
            return Err(format!("there may be at most {KEPT_MAX} rules"));
        }
    }
    Ok(counts)
}

impl FromStr for Rules {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::new(counts_in(text, 1)?)
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (when, count)) in self.0.iter().enumerate() {
            write!(f, "{}{when}={count}", if at == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

/// A volume's schedule. The default does nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    pub snapshots: Option<Rules>,
    /// The rules of its backups, and the name of their target.
    pub backups: Option<(Rules, String)>,
}

impl Schedule {
    /// Parses the three settings as users write them. Rules that are empty or `none` count as absent.
    ///
    /// # Errors
    /// A message that names the setting and states its grammar.
    pub fn parse(snapshots: Option<&str>, backups: Option<&str>, target: Option<&str>) -> Result<Self, String> {
        let rules = |text: Option<&str>, what: &str| {
            let text = text.filter(|text| !matches!(text.trim(), "" | "none"));
            text.map(str::parse::<Rules>).transpose().map_err(|reason| format!("the schedule of {what}: {reason}"))
        };
        let target = target.filter(|name| !name.is_empty());
        let backups = match (rules(backups, "backups")?, target) {
            (None, Some(_)) => return Err("a backup target needs a schedule of backups, such as daily=7".into()),
            (rules, name) => rules.map(|rules| (rules, name.unwrap_or(TARGET_DEFAULT).to_owned())),
        };
        target.map(check_target_name).transpose()?;
        Ok(Self { snapshots: rules(snapshots, "snapshots")?, backups })
    }

    /// The schedule in a volume's labels.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn of(labels: &Labels) -> Result<Self, String> {
        let label = |name: &str| labels.get(name).map(String::as_str);
        Self::parse(label(SNAPSHOTS_LABEL), label(BACKUPS_LABEL), label(TARGET_LABEL))
    }

    /// Replaces the schedule in a volume's labels.
    pub fn write(&self, labels: &mut Labels) {
        let values = [
            (SNAPSHOTS_LABEL, self.snapshots.as_ref().map(Rules::to_string)),
            (BACKUPS_LABEL, self.backups.as_ref().map(|(rules, _)| rules.to_string())),
            (TARGET_LABEL, self.backups.as_ref().map(|(_, target)| target.clone())),
        ];
        for (name, value) in values {
            match value {
                Some(value) => labels.insert(name.into(), value),
                None => labels.remove(name),
            };
        }
    }

    /// Whether it names times of day.
    pub fn has_times(&self) -> bool {
        self.snapshots.iter().chain(self.backups.iter().map(|(rules, _)| rules)).any(Rules::has_times)
    }

    /// Whether it does nothing.
    pub fn is_empty(&self) -> bool {
        self.snapshots.is_none() && self.backups.is_none()
    }
}

/// Checks the name of a backup target.
///
/// # Errors
/// A message that states the rule.
pub fn check_target_name(name: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > TARGET_NAME_BYTES_MAX || name.contains(char::is_control) || name.trim() != name {
        return Err(format!(
            "a backup target's name has 1 to {TARGET_NAME_BYTES_MAX} bytes, without control characters and outer spaces"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn rules(text: &str) -> Rules {
        text.parse().unwrap()
    }

    /// The offsets that remain if each result is followed by a prune.
    fn survivors(rules: &Rules, offsets_ms: impl IntoIterator<Item = u64>) -> Vec<u64> {
        offsets_ms.into_iter().fold(Vec::new(), |mut kept, offset_ms| {
            kept.push(offset_ms);
            let mut keeps = rules.keeps(&Vec::from_iter(kept.iter().map(|offset_ms| (*offset_ms, 0)))).into_iter();
            kept.retain(|_| keeps.next().unwrap());
            kept
        })
    }

    #[test]
    fn rules_are_printed_in_one_form() {
        assert_eq!(rules("weekly=4, 60 m = 24,24h=7").to_string(), "hourly=24,daily=7,weekly=4");
        assert_eq!(rules("90s=1,900s=2,14d=3").to_string(), "90s=1,15min=2,2w=3");
    }

    #[test]
    fn intervals_are_read_as_people_type_them() {
        for text in ["1H", "1 hour", "1hr", "Hourly", "60 Minutes", "3600 secs", "30m 30 min"] {
            assert_eq!(rules(&format!("{text}=2")).to_string(), "hourly=2", "{text}");
        }
        assert_eq!(rules("1h30m=1, 2 days=2, 1 month=3").to_string(), "90min=1,2d=2,monthly=3");
    }

    #[test]
    fn times_of_day_stand_beside_intervals() {
        let text = rules("0  2,14 * * Mon,Fri europe/berlin = 7, hourly=2,0 0 1 * *=3").to_string();
        assert_eq!(text, "hourly=2,0 0 1 * * UTC=3,0 2,14 * * mon,fri Europe/Berlin=7");
        assert_eq!(rules(&text).to_string(), text);
        assert_eq!(
            rules("CRON_TZ=Europe/Berlin 0 2,14 * * *=7, TZ=Asia/Tokyo @weekly=4"),
            rules("0 2,14 * * * Europe/Berlin=7, 0 0 * * sun Asia/Tokyo=4")
        );
        assert_eq!(rules("@daily=7, @Weekly Asia/Tokyo=4"), rules("0 0 * * *=7, 0 0 * * sun Asia/Tokyo=4"));
    }

    #[test]
    fn a_range_from_sunday_to_sunday_is_one_day_in_any_spelling() {
        // 1970 began on a Thursday.
        let first_day = |range: &str| rules(&format!("0 0 * * {range}=1")).next_time(0).unwrap() / DAY as i64;
        assert_eq!(["sun-sun", "sun-0", "0-sun", "sunday-sun", "0-00", "7-0"].map(first_day), [3; 6]);
        assert_eq!(["sat-0", "fri-sun", "0-7"].map(first_day), [2, 1, 1]);
    }

    #[test]
    fn a_time_of_day_keeps_the_first_result_after_it_even_if_the_clock_swings() {
        let keeps =
            |hours: &[i64]| rules("0 2 * * *=3").keeps(&Vec::from_iter(hours.iter().map(|hour| (0, hour * 3600))));
        assert_eq!(keeps(&[1, 2, 9, 26, 27, 50, 51]), [false, true, false, true, false, true, true]);
        assert_eq!(keeps(&[2, 26, 9000, 27, 9001, 28]), [true, true, true, false, false, true]);
    }

    #[test]
    fn bad_rules_are_refused_with_their_cause() {
        let cases = [
            ("daily", "not a rule"),
            ("daily=7,", "not a rule"),
            ("5=1", "not an interval"),
            ("1M=1", "not an interval"),
            ("1.5h=1", "not an interval"),
            ("1h30=1", "not an interval"),
            ("0s=1", "not an interval"),
            ("367d=1", "not an interval"),
            ("99999999999999999999w=1", "not an interval"),
            ("daily=0", "how many"),
            ("daily=-1", "how many"),
            ("daily=1,1d=2", "two rules"),
            ("hourly=600,daily=600", "at most 1000"),
        ];
        for (text, cause) in cases {
            assert!(text.parse::<Rules>().unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn each_rule_keeps_the_first_result_of_its_last_intervals() {
        let kept = survivors(&rules("hourly=3,daily=2,weekly=2"), (0..=400).map(|hour| hour * HOUR_MS + 70));
        assert_eq!(kept.iter().map(|ms| ms / HOUR_MS).collect::<Vec<_>>(), [168, 336, 360, 384, 398, 399, 400]);
    }

    #[test]
    fn a_long_gap_displaces_one_result_only() {
        let offsets = [0, 1, 2, 100_000].map(|hour| hour * HOUR_MS);
        assert_eq!(survivors(&rules("hourly=3"), offsets), offsets[1..]);
    }

    #[test]
    fn the_newest_results_stay_if_a_restore_has_set_the_offsets_back() {
        let offsets = [50, 51, 52, 7, 8].map(|hour| hour * HOUR_MS);
        assert_eq!(survivors(&rules("hourly=3"), offsets), offsets[2..]);
        assert_eq!(rules("daily=1").keeps(&[(0, 0), (1, 0), (2, 0)]), [true, false, true]);
    }

    #[test]
    fn a_late_run_does_not_delay_the_next() {
        assert_eq!([0, 5_900, 6_000, 9_999].map(|at| rules("3s=1,5s=1").next_ms(at)), [3_000, 6_000, 9_000, 10_000]);
    }

    #[test]
    fn a_schedule_survives_in_labels_beside_others() {
        let mut labels = Labels::from([("other".into(), "x".into())]);
        let schedule = Schedule::parse(Some("hourly=2"), Some("daily=1"), None).unwrap();
        schedule.write(&mut labels);
        assert_eq!((Schedule::of(&labels), labels[TARGET_LABEL].as_str()), (Ok(schedule), TARGET_DEFAULT));
        Schedule::parse(Some("none"), Some(""), Some("")).unwrap().write(&mut labels);
        assert_eq!(labels.len(), 1);
        assert!(Schedule::parse(None, None, Some("offsite")).unwrap_err().contains("needs a schedule"));
    }
}
