//! One command of the test run whose exit status counts as one test: a build, a linter, the simulator.
//!
//! * Its output goes to a log file. Only its notes are shown, and the end of the log if it fails.
//! * It runs in its own process group, so that killing it also kills its children.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group, setpriority_pgrp};

use crate::nextest::marked;
use crate::report::{Counts, Skip};

/// Lines of a failing step that are shown, from its end.
const SHOWN_LINES_MAX: usize = 200;
/// How often a running step prints progress.
const PROGRESS: Duration = Duration::from_secs(120);

/// One command to run.
#[derive(Debug)]
pub struct Step {
    /// Its name in the report.
    pub name: String,
    /// Program and arguments; or why it cannot run, which makes it a skip.
    command: Result<Vec<String>, String>,
}

impl Step {
    /// A step whose exit status is one test.
    pub fn exits(name: &str, command: &[&str]) -> Self {
        Self { name: name.to_owned(), command: Ok(command.iter().map(ToString::to_string).collect()) }
    }

    /// A placeholder step that is counted as skipped.
    pub fn unavailable(name: &str, reason: &str) -> Self {
        Self { name: name.to_owned(), command: Err(reason.to_owned()) }
    }

    /// Runs the step until it finishes or reaches the `deadline`. For as long as it `yields`, it gets only the CPU time
    /// that other processes leave.
    pub fn run(&self, log: &Path, deadline: Instant, yields: &dyn Fn() -> bool) -> Counts {
        let words = match &self.command {
            Ok(words) => words,
            Err(reason) => {
                let skip = Skip { name: self.name.clone(), reason: reason.clone() };
                return Counts { skipped: vec![skip], ..Counts::default() };
            }
        };
        let result = self.execute(words, log, deadline, yields);
        let output = String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).into_owned();
        for note in marked(&output, "NOTE ") {
            println!("    {note}");
        }
        let Err(error) = result else { return Counts { passed: 1, ..Counts::default() } };
        let lines: Vec<&str> = output.lines().collect();
        let end = lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n    | ");
        println!("    | {end}\n    {}: {error:#}; whole output: {}", self.name, log.display());
        Counts::failure(&self.name)
    }

    fn execute(&self, words: &[String], log: &Path, deadline: Instant, yields: &dyn Fn() -> bool) -> Result<()> {
        let file = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
        let began_low = yields();
        let mut child = command(&words[0], began_low)
            .args(&words[1..])
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {}", words.join(" ")))?;
        let started = Instant::now();
        let mut reports = 1;
        loop {
            if let Some(status) = child.try_wait()? {
                ensure!(status.success(), "{status}");
                return Ok(());
            }
            if began_low && !yields() {
                restore_priority(Pid::from_child(&child));
            }
            if Instant::now() > deadline {
                // It is fine if the group has already exited.
                let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
                child.wait()?;
                bail!("the run is out of time");
            }
            if started.elapsed() > PROGRESS * reports {
                reports += 1;
                println!("    ... {}: {} s so far", self.name, started.elapsed().as_secs());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// A command in its own process group. One that `yields` runs at the lowest priority in its own session, because the
/// kernel shares the processors between sessions first (sched(7), autogroup).
fn command(program: &str, yields: bool) -> Command {
    if !yields {
        let mut command = Command::new(program);
        command.process_group(0);
        return command;
    }
    let mut command = Command::new("setsid");
    let idle = "echo 19 2>/dev/null >/proc/self/autogroup; exec nice -n 19 \"$@\"";
    command.args(["sh", "-c", idle, "sh", program]);
    command
}

/// Gives a step that has yielded its normal share again. Otherwise any busy process on the machine would starve it.
fn restore_priority(group: Pid) {
    // The kernel may lack autogroups, and only root may lower a nice value.
    let _ = std::fs::write(format!("/proc/{}/autogroup", group.as_raw_nonzero()), "0");
    let _ = setpriority_pgrp(Some(group), 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_passes_only_on_timely_success() {
        let log = std::env::temp_dir().join(format!("xtask-step-{}.log", std::process::id()));
        let run = |words: &[&str], seconds| {
            Step::exits("it", words).run(&log, Instant::now() + Duration::from_secs(seconds), &|| false)
        };
        assert_eq!(run(&["true"], 60), Counts { passed: 1, ..Counts::default() });
        assert_eq!(run(&["false"], 60), Counts::failure("it"));
        assert_eq!(run(&["no-such-program"], 60), Counts::failure("it"));
        assert_eq!(run(&["sleep", "600"], 0), Counts::failure("it"));
        std::fs::remove_file(&log).expect("it was written");
    }
}
