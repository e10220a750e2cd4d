//! Runs the tests with cargo-nextest and reads its JUnit report. `.config/nextest.toml` has the schedule.
//!
//! A test that cannot run prints `SKIP name: reason` and passes; it is counted as skipped. A line `NOTE text` is a
//! figure to show.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::report::{Counts, Skip};

/// The most lines of a panic that the summary repeats. They cover the error of a command that a test has waited for.
const PANIC_LINES: usize = 7;

/// The outcome of one test.
#[derive(Debug, PartialEq)]
pub struct Outcome {
    /// Its program, as nextest names it: `PACKAGE` or `PACKAGE::TEST`.
    pub program: String,
    /// Its path in that program.
    pub name: String,
    /// Its duration.
    pub seconds: f64,
    /// Whether it failed, crashed or ran out of time.
    pub failed: bool,
    /// Standard output, then standard error.
    pub output: String,
}

impl Outcome {
    /// The outcome as counts.
    pub fn counts(&self) -> Counts {
        if self.failed {
            // The closing lines may be all that is left of a run in CI, so they repeat the place and the message.
            let panic = self.output.lines().skip_while(|line| !line.contains("panicked at "));
            let is_backtrace = |line: &str| line.to_lowercase().contains("backtrace");
            let panic = panic.take_while(|line| !is_backtrace(line)).filter(|line| !line.is_empty()).take(PANIC_LINES);
            let cause: String = panic.flat_map(|line| "\n    ".chars().chain(line.chars().take(400))).collect();
            return Counts::failure(&format!("{} {}{cause}", self.program, self.name));
        }
        let skips = marked(&self.output, "SKIP ").filter_map(|line| line.split_once(": "));
        let mut skipped: Vec<Skip> =
            skips.map(|(name, reason)| Skip { name: name.into(), reason: reason.into() }).collect();
        // A test that runs in several configurations reports its skip for each.
        skipped.dedup();
        Counts { passed: u64::from(skipped.is_empty()), skipped, failures: Vec::new() }
    }
}

/// The rest of each line that begins with `mark`. The test harness may have put `test NAME ... ` before it.
pub fn marked<'a>(output: &'a str, mark: &'a str) -> impl Iterator<Item = &'a str> {
    output.lines().filter_map(move |line| {
        let (before, rest) = line.split_once(mark)?;
        (before.is_empty() || before.ends_with("... ")).then_some(rest)
    })
}

/// Which tests to run.
pub struct Selection<'a> {
    /// A profile of `.config/nextest.toml`.
    pub profile: &'a str,
    /// An expression in nextest's filter language.
    pub filterset: &'a str,
    /// Text that each test's name must contain.
    pub name: Option<&'a str>,
}

/// Built test programs. Running them needs no cargo build, so clippy may hold cargo's lock meanwhile.
pub struct Nextest {
    program: PathBuf,
    binaries: PathBuf,
}

impl Nextest {
    /// Lists the test programs that cargo's `targets` select, in a file in `folder`.
    ///
    /// # Errors
    /// When they do not build.
    pub fn list(program: &Path, targets: &[&str], folder: &Path) -> Result<Self> {
        let listed = Command::new(program)
            .args(["nextest", "list", "--release", "--workspace", "--list-type=binaries-only", "--message-format=json"])
            .args(targets)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot start {}", program.display()))?;
        ensure!(listed.status.success(), "cannot list the tests: {}", String::from_utf8_lossy(&listed.stderr));
        let binaries = folder.join("binaries.json");
        std::fs::write(&binaries, listed.stdout)?;
        Ok(Self { program: program.to_path_buf(), binaries })
    }

    /// Runs the selected tests; nextest prints each with its seconds. Returns their outcomes, and whether nextest ran
    /// them all.
    ///
    /// # Errors
    /// When nextest leaves no report.
    pub fn run(&self, selection: &Selection<'_>, environment: &[(&str, String)]) -> Result<(Vec<Outcome>, bool)> {
        let Selection { profile, filterset, name } = *selection;
        // nextest keeps its reports below the workspace, wherever cargo builds.
        let report = Path::new("target/nextest").join(profile).join("junit.xml");
        if report.exists() {
            std::fs::remove_file(&report)?;
        }
        let status = Command::new(&self.program)
            .args(["nextest", "run", "--profile", profile, "--ignore-default-filter", "--filterset", filterset])
            // A test that cannot run prints SKIP; #[ignore] would hide it from the count.
            .args(["--run-ignored=all", if name.is_some() { "--no-tests=fail" } else { "--no-tests=warn" }])
            .arg("--binaries-metadata")
            .arg(&self.binaries)
            .args(name)
            // A failed test names its line, and a backtrace would only add forty harness frames.
            .env("RUST_BACKTRACE", "0")
            .envs(environment.iter().cloned())
            .stdin(Stdio::null())
            .status()
            .with_context(|| format!("cannot start {}", self.program.display()))?;
        let text = std::fs::read_to_string(&report).with_context(|| format!("nextest left no report ({status})"))?;
        Ok((outcomes(&text)?, status.success()))
    }
}

fn outcomes(report: &str) -> Result<Vec<Outcome>> {
    let document = roxmltree::Document::parse(report).context("cannot parse the report of nextest")?;
    let outcome = |case: roxmltree::Node<'_, '_>| {
        let attribute = |name: &str| case.attribute(name).with_context(|| format!("a test case has no {name}"));
        let child = |tag: &str| case.children().find(|child| child.has_tag_name(tag));
        let output =
            ["system-out", "system-err"].map(|tag| child(tag).and_then(|node| node.text()).unwrap_or_default());
        Ok(Outcome {
            program: attribute("classname")?.to_owned(),
            name: attribute("name")?.to_owned(),
            seconds: attribute("time")?.parse()?,
            failed: child("failure").or(child("error")).is_some(),
            output: output.join("\n"),
        })
    };
    document.descendants().filter(|node| node.has_tag_name("testcase")).map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(inside: &str) -> Outcome {
        let case = format!(r#"<testcase name="m::a" classname="p::t" time="1.500">{inside}</testcase>"#);
        outcomes(&format!("<testsuites><testsuite>{case}</testsuite></testsuites>")).expect("a report").remove(0)
    }

    #[test]
    fn a_test_has_its_seconds_and_its_notes() {
        let outcome = read("<system-out>test m::a ... NOTE 3 &lt; 4\nNOTE more\nno NOTE here\nok</system-out>");
        assert_eq!((outcome.seconds, outcome.counts().passed), (1.5, 1));
        assert_eq!(marked(&outcome.output, "NOTE ").collect::<Vec<_>>(), ["3 < 4", "more"]);
    }

    #[test]
    fn a_skip_line_counts_as_a_skip() {
        let counts = read(
            "<system-out>test m::a ... SKIP posix::a: no FUSE: none\nSKIP posix::a: no FUSE: none\nok</system-out>",
        )
        .counts();
        let skipped = vec![Skip { name: "posix::a".into(), reason: "no FUSE: none".into() }];
        assert_eq!(counts, Counts { skipped, ..Counts::default() });
        assert_eq!(read("<system-out>I SKIP this: yes</system-out>").counts().passed, 1);
    }

    #[test]
    fn a_failure_repeats_its_panic() {
        let output = "a\nthread 'a' panicked at a.rs:1:\nwhat\n\nwhy\nstack backtrace:\n0: main";
        let counts = read(&format!("<failure/><system-err>{output}</system-err>")).counts();
        assert_eq!(counts, Counts::failure("p::t m::a\n    thread 'a' panicked at a.rs:1:\n    what\n    why"));
    }

    #[test]
    fn a_failure_counts_whatever_the_test_printed() {
        for tag in ["failure", "error"] {
            let counts = read(&format!(r#"<{tag} type="x"/><system-out>SKIP a: b</system-out>"#)).counts();
            assert_eq!(counts, Counts::failure("p::t m::a"));
        }
    }
}
