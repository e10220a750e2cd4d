//! A PostgreSQL server with its data on a mount, and PostgreSQL's own integrity checks.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::command::{find, must, quote, shell};

/// The PostgreSQL programs that the tests use.
pub const PROGRAMS: [&str; 4] = ["initdb", "pgbench", "pg_amcheck", "runuser"];
/// The timeout for each of those programs.
const LIMIT: Duration = Duration::from_secs(180);
/// How many lines of the server's log a failed test prints.
const LOG_TAIL_LINES: usize = 40;
/// A query that checks whether pgbench's totals agree.
const TOTALS: &str = "SELECT sum(abalance) = (SELECT sum(bbalance) FROM pgbench_branches) AND sum(abalance) = (SELECT sum(delta) FROM pgbench_history) FROM pgbench_accounts";

/// A server, run by user `postgres`; stopped when dropped. A failed test prints the end of its log.
#[derive(Debug)]
pub struct Postgres {
    data: PathBuf,
    socket: PathBuf,
}

impl Postgres {
    /// The server for the folder `data` in `at`. Its socket and log are in another folder, on the local disk.
    pub fn of(at: &Path, local: &Path) -> Self {
        shell(&format!("chown postgres: {}", quote(local)), LIMIT).expect("user postgres owns it");
        Self { data: at.join("data"), socket: local.to_path_buf() }
    }

    /// Creates a new database.
    ///
    /// # Panics
    /// When it cannot be made.
    pub fn create(at: &Path, local: &Path) -> Self {
        shell(&format!("chown postgres: {}", quote(at)), LIMIT).expect("user postgres owns it");
        let server = Self::of(at, local);
        let data = server.data.to_string_lossy();
        server.run(&["initdb", "-D", &data, "-A", "trust", "--data-checksums"]).expect("initdb");
        server
    }

    fn program(name: &str) -> String {
        find(name).unwrap_or_else(|| panic!("{name} is installed")).to_string_lossy().into_owned()
    }

    /// Runs a client program as user `postgres`.
    ///
    /// # Errors
    /// When it fails, with its output.
    pub fn run(&self, words: &[&str]) -> anyhow::Result<String> {
        self.run_for(words, LIMIT)
    }

    /// The same with another timeout.
    ///
    /// # Errors
    /// When it fails, with its output.
    pub fn run_for(&self, words: &[&str], limit: Duration) -> anyhow::Result<String> {
        must(&mut self.command(words), limit)
    }

    /// The command that runs a client program as user `postgres`.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("runuser");
        command.args(["-u", "postgres", "--"]).arg(Self::program(words[0])).args(&words[1..]);
        command.env("PGHOST", &self.socket).env("PGDATABASE", "postgres").current_dir("/");
        // By default pgbench takes its seed from the clock.
        command.env("PGBENCH_RANDOM_SEED", crate::report::seed().to_string());
        command
    }

    /// Starts the server and waits until it has recovered.
    ///
    /// # Panics
    /// When it does not start, with its log.
    pub fn start(&self) {
        self.try_start().unwrap_or_else(|error| panic!("{error:#}"));
    }

    /// Starts the server, returning an error instead of panicking.
    ///
    /// # Errors
    /// When it does not start, with its log.
    pub fn try_start(&self) -> anyhow::Result<()> {
        let options = format!("-c listen_addresses= -c unix_socket_directories={}", self.socket.display());
        let (data, log) = (self.data.to_string_lossy(), self.log_file());
        let words = ["pg_ctl", "-D", &data, "-l", &log.to_string_lossy(), "-w", "-t", "120", "-o", &options, "start"];
        match self.run(&words) {
            Ok(_) => Ok(()),
            Err(error) => Err(error.context(std::fs::read_to_string(&log).unwrap_or_default())),
        }
    }

    /// Stops the server: `fast`, or `immediate` as in a crash.
    ///
    /// # Errors
    /// When it does not run, or does not end.
    pub fn stop(&self, mode: &str) -> anyhow::Result<String> {
        self.run(&["pg_ctl", "-D", &self.data.to_string_lossy(), "-w", "-t", "120", "-m", mode, "stop"])
    }

    /// The file that names the server's process.
    pub fn pid_file(&self) -> PathBuf {
        self.data.join("postmaster.pid")
    }

    fn log_file(&self) -> PathBuf {
        self.socket.join("log")
    }

    /// Suspends the postmaster until the result is dropped. Open connections keep working, and new ones wait.
    ///
    /// A running postmaster reads [`Self::pid_file`] once a minute, and shuts down if it is missing or names another
    /// process.
    ///
    /// # Panics
    /// When the server does not run, or does not stop.
    pub fn suspend_postmaster(&self) -> Suspended {
        let text = std::fs::read_to_string(self.pid_file()).expect("the server runs");
        let number: i32 = text.lines().next().and_then(|line| line.parse().ok()).expect("a process id");
        let suspended = Suspended(Pid::from_raw(number).expect("a process id"));
        kill_process(suspended.0, Signal::STOP).expect("signalled");
        crate::until("the postmaster to stop", LIMIT, || {
            let status = std::fs::read_to_string(format!("/proc/{number}/status"))?;
            anyhow::ensure!(status.contains("State:\tT"), "{status}");
            Ok(())
        })
        .expect("in time");
        suspended
    }

    /// Checks the tables against each other and their indexes after pgbench runs. The server must be running.
    ///
    /// # Panics
    /// When anything is wrong.
    pub fn check(&self) {
        let sums = self.run(&["psql", "-At", "-c", TOTALS]).expect("sums");
        assert_eq!(sums.trim(), "t", "accounts, branches and history disagree");
        self.run(&["pg_amcheck", "--all", "--install-missing", "--heapallindexed"]).expect("pg_amcheck finds nothing");
    }

    /// Verifies every page. The server must be stopped.
    ///
    /// # Panics
    /// When a page's checksum is wrong.
    pub fn check_pages(&self) {
        self.run(&["pg_checksums", "--check", "-D", &self.data.to_string_lossy()])
            .expect("every page has its checksum");
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.log_file()).unwrap_or_default();
            let tail: Vec<&str> = log.lines().skip(log.lines().count().saturating_sub(LOG_TAIL_LINES)).collect();
            println!("end of the log of PostgreSQL in {}:\n    {}", self.data.display(), tail.join("\n    "));
        }
        if self.pid_file().exists() {
            let _ = self.stop("immediate");
        }
    }
}

/// A suspended postmaster; resumed when dropped, also in a panic.
#[derive(Debug)]
#[must_use]
pub struct Suspended(Pid);

impl Suspended {
    /// Kills the server's processes, as the loss of their host does, and waits until they are gone.
    ///
    /// # Errors
    /// When one stays.
    pub fn kill(self) -> anyhow::Result<()> {
        let postmaster = self.0.as_raw_nonzero().get();
        let children = std::fs::read_to_string(format!("/proc/{postmaster}/task/{postmaster}/children"))?;
        let children = children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
        let all: Vec<Pid> = children.chain([self.0]).collect();
        all.iter().try_for_each(|pid| kill_process(*pid, Signal::KILL))?;
        drop(self);
        crate::until("PostgreSQL to end", LIMIT, || {
            anyhow::ensure!(all.iter().all(|pid| test_kill_process(*pid).is_err()), "one of {all:?} is left");
            Ok(())
        })
    }
}

impl Drop for Suspended {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}
