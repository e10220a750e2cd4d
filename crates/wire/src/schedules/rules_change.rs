//! A change of a schedule's rules, as a command takes it: `1min=5`, `monthly=0`, `none` or `none,daily=7`.
//!
//! Invariant: a rule that the change does not name stays, unless the change begins with `none`. Without its rule, a
//! history would be pruned at once.

use crate::schedules::schedule::{Rules, When, counts_in, split_rules};
use std::collections::BTreeMap;
use std::str::FromStr;

/// The rules that a user has named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RulesChange {
    /// The former rules go.
    clears: bool,
    /// A count of 0 removes its rule.
    counts: BTreeMap<When, u32>,
}

impl RulesChange {
    /// Removes all rules.
    pub const NONE: Self = Self { clears: true, counts: BTreeMap::new() };

    /// The rules after the change, if any are left.
    ///
    /// # Errors
    /// If they keep too much together.
    pub fn after(&self, before: Option<&Rules>) -> Result<Option<Rules>, String> {
        let mut counts = before.filter(|_| !self.clears).map(|rules| rules.counts().clone()).unwrap_or_default();
        counts.extend(self.counts.clone());
        counts.retain(|_, count| *count > 0);
        (!counts.is_empty()).then(|| Rules::new(counts)).transpose()
    }

    /// Whether it leaves a rule, whatever the former ones are.
    pub fn adds(&self) -> bool {
        self.counts.values().any(|count| *count > 0)
    }
}

impl FromStr for RulesChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::NONE);
        }
        let (clears, rules) = text.strip_prefix("none,").map_or((false, text), |rules| (true, rules));
        refuse_minutes_for_months(rules)?;
        let change = Self { clears, counts: counts_in(rules, 0)? };
        change.after(None).map(|_| change)
    }
}

/// Refuses the intervals `1m` to `12m` in new rules. In stored ones they stay minutes.
///
/// # Errors
/// A message with both spellings.
pub fn refuse_minutes_for_months(rules: &str) -> Result<(), String> {
    let doubted = |rule: &str| {
        let number: u8 = rule.split_once('=')?.0.trim().strip_suffix('m')?.trim_end().parse().ok()?;
        (1..=12).contains(&number).then_some(number)
    };
    match split_rules(rules).into_iter().find_map(doubted) {
        Some(number) => Err(format!("{number}m may mean minutes or months; write {number}min or {number}months")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(before: &str, change: &str) -> Result<String, String> {
        let rules = change.parse::<RulesChange>()?.after(before.parse().ok().as_ref())?;
        Ok(rules.map_or("none".into(), |rules| rules.to_string()))
    }

    #[test]
    fn a_rule_goes_only_if_the_change_says_so() {
        for (change, left) in [
            ("1min=5", "1min=5,daily=7,monthly=12"),
            ("24h=3", "daily=3,monthly=12"),
            ("monthly=0,0 2,14 * * *=4", "daily=7,0 2,14 * * * UTC=4"),
            ("weekly=0", "daily=7,monthly=12"),
            ("daily=0,monthly=0", "none"),
            ("none,hourly=2", "hourly=2"),
            ("none", "none"),
        ] {
            assert_eq!(after("daily=7,monthly=12", change).as_deref(), Ok(left), "{change}");
        }
        assert!(after("daily=600", "hourly=600").unwrap_err().contains("at most 1000"));
    }

    #[test]
    fn minutes_that_may_be_months_are_refused_only_in_new_rules() {
        for change in ["1m=12", "daily=7, 6 m = 4", "none,12m=1"] {
            assert!(after("", change).unwrap_err().contains("months"), "{change}");
        }
        assert_eq!(after("1m=12", "15m=8,1h5m=1").as_deref(), Ok("1min=12,15min=8,65min=1"));
    }
}
