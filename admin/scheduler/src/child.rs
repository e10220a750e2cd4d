//! Runs each scheduled backup in a process of its own, so that it can neither exhaust nor block the metadata server.
//!
//! ```text
//! scheduler ── one Order on stdin, which is closed to cancel ──▶ child
//!           ◀── a Report on stdout four times a second ───────── which exits once the scheduler is gone
//! ```
//! Both ends are the same build, so these messages may change freely.

use crate::backups;
use crate::memory::{self, Budget};
use anyhow::{Context, Result, bail};
use holdfast_backup::Control;
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, TlsFiles};
use holdfast_types::{ClusterId, readable};
use holdfast_wire::scheduler::{Job, Outcome};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;

const REPORT_EVERY: Duration = Duration::from_millis(250);
/// How long a cancelled child may clean up.
const CLEANUP: Duration = Duration::from_secs(5);
/// How long a request of the scheduler or of a child waits for a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Serialize, Deserialize)]
struct Order {
    cluster: ClusterId,
    tls: TlsFiles,
    metadata: Vec<MetadataAddress>,
    job: Job,
}

#[derive(Serialize, Deserialize)]
enum Report {
    Running {
        memory_bytes: u64,
        has_progressed: bool,
    },
    Ended(Outcome),
    /// The outcome is unknown, for this reason.
    Undecided(String),
}

/// The hidden subcommand that makes a scheduled backup.
pub const BACKUP_SUBCOMMAND: &str = "scheduled-backup";
/// The scheduler's hold on one backup.
pub struct Supervision {
    pub budget: Budget,
    pub cancelled: watch::Receiver<bool>,
    /// When the backup last made progress.
    pub progress: watch::Sender<Instant>,
}

/// Makes a run's backup in a child process. Fails if the run should stay open. Dropping the future kills the child.
pub async fn make(file: ClusterFile, job: &Job, supervision: &Supervision) -> Result<Outcome> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("holdfast").arg(BACKUP_SUBCOMMAND).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return Ok(Outcome::Failed(format!("cannot start the backup's process: {error}"))),
    };
    let ClusterFile { cluster, tls, metadata } = file;
    let order = serde_json::to_string(&Order { cluster, tls, metadata, job: job.clone() })? + "\n";
    let mut input = child.stdin.take().expect("it is piped");
    let cancellation = async {
        // If this fails, the child has ended, and `follow` tells how.
        let _ = input.write_all(order.as_bytes()).await;
        let _ = supervision.cancelled.clone().wait_for(|is_cancelled| *is_cancelled).await;
        drop(input);
        tokio::time::sleep(CLEANUP).await;
    };
    let outcome = tokio::select! {
        outcome = follow(&mut child, job, supervision) => outcome,
        () = cancellation => Ok(Outcome::Failed("the run was cancelled".into())),
    };
    supervision.budget.release(job.volume);
    outcome
}

/// Reads the child's reports until the run has an outcome.
async fn follow(child: &mut Child, job: &Job, Supervision { budget, progress, .. }: &Supervision) -> Result<Outcome> {
    let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    while let Some(line) = lines.next_line().await? {
        match serde_json::from_str(&line)? {
            Report::Running { memory_bytes, .. } if !budget.admits(job.volume, memory_bytes) => {
                let used = readable::bytes(memory_bytes);
                let most = readable::bytes(budget.bytes);
                return Ok(Outcome::Failed(format!(
                    "the backup was stopped at {used} of memory, because all backups together may use {most}. Give the \
                     metadata servers more memory, or set `backup-memory` in their configuration"
                )));
            }
            Report::Running { has_progressed: true, .. } => _ = progress.send_replace(Instant::now()),
            Report::Running { has_progressed: false, .. } => {}
            Report::Ended(outcome) => return Ok(outcome),
            Report::Undecided(reason) => bail!(reason),
        }
    }
    let status = child.wait().await?;
    if [Signal::TERM, Signal::INT].iter().any(|signal| status.signal() == Some(signal.as_raw())) {
        // A service manager or a terminal stops the server together with its children.
        bail!("the backup's process was told to stop");
    }
    Ok(Outcome::Failed(format!("the backup's process ended with {status}; read the metadata server's log")))
}

/// The child's main function.
pub async fn run() -> Result<ExitCode> {
    memory::become_first_victim();
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let Order { cluster, tls, metadata, job } =
        serde_json::from_str(&line).context("only a metadata server can start a scheduled backup")?;
    let (cancel, cancelled) = watch::channel(false);
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_line(&mut line);
        cancel.send_replace(true);
    });
    let progressed = Arc::new(AtomicBool::new(false));
    let noted = Arc::clone(&progressed);
    std::thread::spawn(move || {
        loop {
            let has_progressed = progressed.swap(false, Ordering::Relaxed);
            report(&Report::Running { memory_bytes: memory::used_here(), has_progressed });
            std::thread::sleep(REPORT_EVERY);
        }
    });
    let progress = Arc::new(move |_| noted.store(true, Ordering::Relaxed));
    let control = Control { cancel: Some(cancelled), progress: Some(progress) };
    let file = ClusterFile { cluster, tls, metadata };
    let cluster = Cluster::connect(&file)?;
    let outcome = backups::make(&file, &cluster, TIMEOUT, &job, &control).await;
    report(&outcome.map_or_else(|error| Report::Undecided(error.to_string()), Report::Ended));
    Ok(ExitCode::SUCCESS)
}

/// Sends a report, or ends this process if the scheduler is gone.
#[allow(clippy::disallowed_methods, reason = "the main thread may hang in a call to the target")]
fn report(report: &Report) {
    let line = serde_json::to_string(report).expect("a report has only texts and numbers");
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(1);
    }
}
