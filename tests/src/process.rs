//! A server or mount as a separate process that can be started, stopped, killed and restarted.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::janitor::{Duty, Janitor};

/// A command that may or may not be running. All its runs share one log.
#[derive(Debug)]
pub struct Process {
    name: String,
    command: Vec<String>,
    variables: Vec<(String, String)>,
    log: PathBuf,
    janitor: Janitor,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    child: Child,
    pid: Pid,
    duty: Duty,
    /// Lines of standard output.
    lines: Receiver<String>,
}

impl Process {
    /// Names a command and its log without starting it.
    pub fn new(name: &str, command: Vec<String>, log: &Path, janitor: &Janitor) -> Self {
        assert!(!command.is_empty(), "a command has at least its program");
        Self {
            name: name.to_string(),
            command,
            variables: Vec::new(),
            log: log.to_path_buf(),
            janitor: janitor.clone(),
            running: None,
        }
    }

    /// The name used in logs and errors.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The command and its arguments.
    pub fn command(&self) -> &[String] {
        &self.command
    }

    /// Appends arguments to the command, from the next start on.
    pub fn add_words(&mut self, words: &[&str]) {
        self.command.extend(words.iter().map(ToString::to_string));
    }

    /// Puts a program before the command, from the next start on. That program must `exec` its last arguments.
    pub fn run_through(&mut self, words: &[&str]) {
        self.command.splice(..0, words.iter().map(ToString::to_string));
    }

    /// Sets an environment variable, from the next start on.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.push((name.into(), value.into()));
    }

    /// Its process id while it runs.
    pub fn pid(&self) -> Option<i32> {
        self.running.as_ref().map(|running| running.pid.as_raw_nonzero().get())
    }

    /// The running process and its descendants, ordered by pid.
    ///
    /// # Errors
    /// When it does not run.
    pub fn family(&self) -> Result<Vec<i32>> {
        let pid = self.pid().with_context(|| format!("{} does not run", self.name))?;
        Ok(members(pid).into_iter().map(|(pid, _)| pid).collect())
    }

    /// The worker of a mount, which the supervisor replaces when it exits.
    ///
    /// # Errors
    /// When there is no worker at the moment.
    pub fn worker(&self) -> Result<i32> {
        let pid = self.pid();
        // A worker has helpers of its own.
        let parent = |other: &i32| {
            let status = std::fs::read_to_string(format!("/proc/{other}/status")).ok()?;
            status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse::<i32>().ok())
        };
        let others = self.family()?.into_iter().filter(|other| parent(other) == pid).max();
        others.with_context(|| format!("{} has no worker", self.name))
    }

    /// Starts the process without waiting until it is ready.
    ///
    /// # Errors
    /// When the program cannot be started. Starting it twice is a bug in the test.
    pub fn start(&mut self) -> Result<()> {
        assert!(self.running.is_none(), "{} runs already", self.name);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        writeln!(log, "--- {}", self.command.join(" "))?;
        let mut child = Command::new(&self.command[0])
            .args(&self.command[1..])
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log.try_clone()?)
            // Ctrl-C goes only to the test, which decides how to stop its children.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}: {}", self.name, self.command.join(" ")))?;
        let pid = Pid::from_child(&child);
        let duty = self.janitor.promise(&format!("kill -9 {}", pid.as_raw_nonzero()))?;
        let stdout = child.stdout.take().context("its standard output was piped")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || forward(BufReader::new(stdout), log, |line| sender.send(line).is_ok()));
        self.running = Some(Running { child, pid, duty, lines });
        Ok(())
    }

    /// Waits for the line that begins with `ready ` and returns it.
    ///
    /// # Errors
    /// With the end of the log, when the process exits first or `limit` passes.
    pub fn wait_ready(&mut self, limit: Duration) -> Result<String> {
        let deadline = Instant::now() + limit;
        let running = self.running.as_mut().with_context(|| format!("{} does not run", self.name))?;
        loop {
            match running.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) if line.starts_with("ready ") => return Ok(line),
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => {
                    bail!("{} was not ready after {} s\n{}", self.name, limit.as_secs(), self.log_tail());
                }
                Err(RecvTimeoutError::Disconnected) => {
                    let status = running.child.wait()?;
                    bail!("{} ended before it was ready ({status})\n{}", self.name, self.log_tail());
                }
            }
        }
    }

    /// Stops the process and its descendants with [`suspend_group`].
    ///
    /// # Errors
    /// When it does not run, or does not stop.
    pub fn suspend(&self) -> Result<()> {
        let running = self.running.as_ref().with_context(|| format!("{} does not run", self.name))?;
        suspend_group(running.pid).with_context(|| format!("cannot suspend {}", self.name))
    }

    /// Sends a signal to the process and its descendants. `CONT` resumes a suspended process.
    ///
    /// # Errors
    /// When it does not run.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let running = self.running.as_ref().with_context(|| format!("{} does not run", self.name))?;
        kill_process_group(running.pid, signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// `kill -9`, and waits until it is gone. Nothing happens when it does not run.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn kill(&mut self) -> Result<()> {
        if self.running.is_some() {
            // It is fine if the process has already exited.
            let _ = self.signal(Signal::KILL);
            let pid = self.pid().unwrap_or_default();
            self.reap()?;
            crate::until(&format!("all of {} to be gone", self.name), Duration::from_secs(30), || {
                let left = members(pid);
                ensure!(left.is_empty(), "{left:?}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// `SIGTERM`, and waits until it has ended by itself.
    ///
    /// # Errors
    /// When it has not ended after `limit`.
    pub fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_ended(limit)
    }

    /// Waits until it has ended by itself.
    ///
    /// # Errors
    /// When it has not ended after `limit`, or does not run.
    pub fn wait_ended(&mut self, limit: Duration) -> Result<ExitStatus> {
        let name = self.name.clone();
        let running = self.running.as_mut().with_context(|| format!("{name} does not run"))?;
        let ended = crate::until(&format!("{name} to end"), limit, || {
            running.child.try_wait()?.with_context(|| format!("{name} still runs"))
        });
        match ended {
            Ok(status) => {
                self.reap()?;
                Ok(status)
            }
            Err(error) => Err(error.context(self.log_tail())),
        }
    }

    /// Whether the process is running.
    pub fn is_running(&mut self) -> bool {
        self.running.as_mut().is_some_and(|running| matches!(running.child.try_wait(), Ok(None)))
    }

    fn reap(&mut self) -> Result<()> {
        if let Some(mut running) = self.running.take() {
            running.child.wait()?;
            self.janitor.forget(running.duty)?;
        }
        Ok(())
    }

    /// All of its log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// The last lines of its log.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(40)..].join("\n    ");
        format!("end of the log of {}:\n    {tail}", self.name)
    }
}

/// Sends `SIGSTOP` to a process group and waits until all threads have stopped. A thread on another CPU runs on for a
/// moment, and could still answer requests.
///
/// # Errors
/// When the group does not exist, or does not stop.
pub fn suspend_group(group: Pid) -> Result<()> {
    const LIMIT: Duration = Duration::from_secs(30);
    kill_process_group(group, Signal::STOP)?;
    crate::until("all threads to stop", LIMIT, || {
        for (member, _) in members(group.as_raw_nonzero().get()) {
            for task in std::fs::read_dir(format!("/proc/{member}/task"))? {
                let task = task?.path();
                let state = stat(&task).context("it has ended")?.0;
                // A mount's thread that raises an event waits for that same mount, and stops once it has its answer.
                let awaits_fuse =
                    || std::fs::read(task.join("wchan")).is_ok_and(|wchan| wchan == b"request_wait_answer");
                ensure!(state == 'T' || (state == 'D' && awaits_fuse()), "a thread is in state {state:?}");
            }
        }
        Ok(())
    })
}

/// State and group of a process or thread, from its folder in `/proc`.
fn stat(folder: &Path) -> Option<(char, i32)> {
    let text = std::fs::read_to_string(folder.join("stat")).ok()?;
    // The name may contain any character. State, parent and group follow it (proc(5)).
    let mut words = text.rsplit_once(") ")?.1.split(' ');
    Some((words.next()?.chars().next()?, words.nth(1)?.parse().ok()?))
}

/// The running processes of a group, with their states.
fn members(group: i32) -> Vec<(i32, char)> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let member = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        stat(&entry.path()).filter(|(state, of)| *of == group && *state != 'Z').map(|(state, _)| (pid, state))
    };
    let mut members: Vec<(i32, char)> = processes.filter_map(member).collect();
    members.sort_unstable();
    members
}

/// The value of `key` in a line of `key=value` words.
pub fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

fn forward(mut from: impl BufRead, mut log: File, mut each: impl FnMut(String) -> bool) {
    let mut line = String::new();
    while from.read_line(&mut line).is_ok_and(|n| n > 0) {
        // Keep reading the server's output even if the log's disk is full, or the server would block.
        let _ = log.write_all(line.as_bytes());
        each(line.trim_end().to_string());
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(line: &str) -> (tempfile::TempDir, Process) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let command = ["bash", "-c", line].map(str::to_string).to_vec();
        let process = Process::new("it", command, &folder.path().join("log"), &Janitor::start().expect("bash"));
        (folder, process)
    }

    const LIMIT: Duration = Duration::from_secs(10);

    #[test]
    fn a_process_reports_ready_and_can_be_killed() {
        let (_folder, mut it) = process("echo hello; echo ready role=x id=7 address=a:1; exec sleep 60");
        it.start().expect("starts");
        let line = it.wait_ready(LIMIT).expect("ready");
        assert_eq!((field(&line, "role"), field(&line, "id"), field(&line, "none")), (Some("x"), Some("7"), None));
        let pid = it.pid().expect("runs");
        it.kill().expect("killed");
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
        it.start().expect("starts again");
        it.wait_ready(LIMIT).expect("ready again");
        it.terminate(LIMIT).expect("sleep ends on SIGTERM");
    }

    #[test]
    fn an_early_exit_reports_the_log() {
        let (_folder, mut it) = process("echo no disk >&2; exit 3");
        it.start().expect("starts");
        let error = it.wait_ready(LIMIT).expect_err("it ended").to_string();
        assert!(error.contains("no disk") && error.contains('3'), "{error}");
    }
}
