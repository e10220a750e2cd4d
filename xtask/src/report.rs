//! The report of a run: the table of suites, the duration of each test, and the closing line.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};

/// Slowest tests and steps that are shown at the end.
const SLOWEST_SHOWN: usize = 20;

/// The outcomes of a set of tests.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Counts {
    /// Tests that passed.
    pub passed: u64,
    /// Tests that did not run.
    pub skipped: Vec<Skip>,
    /// Names of the tests that failed.
    pub failures: Vec<String>,
}

/// One test that did not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skip {
    /// The name that `tests/skips.toml` must list.
    pub name: String,
    /// The reason that the test gave.
    pub reason: String,
}

impl Counts {
    /// One failure.
    pub fn failure(name: &str) -> Self {
        Self { failures: vec![name.to_owned()], ..Self::default() }
    }

    fn sum<'a>(rows: impl Iterator<Item = &'a Row>) -> Self {
        let mut sum = Self::default();
        for row in rows {
            sum.passed += row.counts.passed;
            sum.skipped.extend_from_slice(&row.counts.skipped);
            sum.failures.extend_from_slice(&row.counts.failures);
        }
        sum
    }
}

/// One test or step.
#[derive(Debug)]
pub struct Row {
    /// Its suite.
    pub suite: &'static str,
    pub name: String,
    /// Its duration.
    pub seconds: f64,
    /// Its outcome.
    pub counts: Counts,
}

/// Prints the report and saves every row's duration and the closing line in `logs`. Returns whether nothing failed and
/// every skip is allowed.
///
/// # Errors
/// When the durations cannot be written, or `tests/skips.toml` cannot be read.
pub fn print(mut rows: Vec<Row>, suites: &[&str], logs: &Path, seconds: u64) -> Result<bool> {
    let allowed = AllowedSkips::here()?;
    rows.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let mut table = String::new();
    for row in &rows {
        writeln!(table, "{:.1}\t{}\t{}", row.seconds, row.suite, row.name)?;
    }
    let kept = logs.join("seconds.tsv");
    std::fs::write(&kept, &table).with_context(|| format!("cannot write {}", kept.display()))?;
    println!("\nthe slowest, in seconds; {} has all:", kept.display());
    for line in table.lines().take(SLOWEST_SHOWN) {
        println!("{line}");
    }

    println!("\n{:<14} {:>8} {:>8} {:>8} {:>8}", "suite", "seconds", "passed", "failed", "skipped");
    for suite in suites {
        let own = || rows.iter().filter(|row| row.suite == *suite);
        let seconds = own().fold(0.0, |sum, row| sum + row.seconds);
        let sum = Counts::sum(own());
        println!("{suite:<14} {seconds:>8.0} {:>8} {:>8} {:>8}", sum.passed, sum.failures.len(), sum.skipped.len());
    }
    println!("{:<14} {seconds:>8} (a suite's seconds are the sum of its tests, which overlap)", "whole run");
    let total = Counts::sum(rows.iter());
    for skip in &total.skipped {
        let listed =
            if allowed.contains(&skip.name) { "" } else { " - NOT LISTED in tests/skips.toml, so the run fails" };
        println!("skipped {}: {}{listed}", skip.name, skip.reason);
    }
    for name in &total.failures {
        println!("FAILED {name}");
    }
    let (line, green) = closing(&total, &allowed);
    // `.ci/run` adds up these files.
    std::fs::write(logs.join("counts.txt"), format!("{line}\n")).context("cannot write the counts")?;
    println!("{line}");
    Ok(green)
}

/// The closing line, and whether the run may count as green. An unlisted skip is a failure in the line too, so that the
/// line and the exit status agree.
fn closing(total: &Counts, allowed: &AllowedSkips) -> (String, bool) {
    let unlisted = total.skipped.iter().filter(|skip| !allowed.contains(&skip.name)).count();
    let failed = total.failures.len() + unlisted;
    let skipped = total.skipped.len() - unlisted;
    (format!("{} passed, {failed} failed, {skipped} skipped", total.passed), failed == 0 && total.passed > 0)
}

/// The skips that leave a run green.
enum AllowedSkips {
    /// A contributor's machine may lack root or a program.
    Any,
    /// CI must run every test that `tests/skips.toml` does not list.
    Listed(BTreeSet<String>),
}

impl AllowedSkips {
    fn here() -> Result<Self> {
        let is_ci = std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
        Ok(if is_ci { Self::Listed(listed_skips()?) } else { Self::Any })
    }

    fn contains(&self, name: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Listed(names) => names.contains(name),
        }
    }
}

fn listed_skips() -> Result<BTreeSet<String>> {
    let path = "tests/skips.toml";
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let file: toml::Table = text.parse().with_context(|| format!("cannot parse {path}"))?;
    // The tidy test demands a reason in each row.
    let rows = file.get("skip").and_then(toml::Value::as_array).into_iter().flatten();
    Ok(rows.filter_map(|row| Some(row.get("name")?.as_str()?.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unlisted_skip_fails_the_run_only_in_ci() {
        let allowed = AllowedSkips::Listed(BTreeSet::from(["a".to_string()]));
        let skip = |name: &str| Skip { name: name.to_string(), reason: "no moon".to_string() };
        let total = |skipped| Counts { passed: 3, skipped, ..Counts::default() };
        assert_eq!(closing(&total(vec![skip("a")]), &allowed), ("3 passed, 0 failed, 1 skipped".to_string(), true));
        assert_eq!(
            closing(&total(vec![skip("a"), skip("b")]), &allowed),
            ("3 passed, 1 failed, 1 skipped".to_string(), false)
        );
        assert_eq!(
            closing(&total(vec![skip("b")]), &AllowedSkips::Any),
            ("3 passed, 0 failed, 1 skipped".to_string(), true)
        );
        assert!(!closing(&Counts::default(), &allowed).1, "an empty run is not green");
        assert!(!closing(&Counts { passed: 9, ..Counts::failure("c") }, &allowed).1);
    }
}
