//! The scheduler: carries out the runs that shard 0's leader opens, from that server's process.
//!
//! It is an ordinary client with a credential of its own, and keeps no state.
//! `metadata/core/src/cluster/schedules/runs.rs` decides when to run, and [`holdfast_wire::schedule::Rules`] what to
//! keep.
//!
//! Invariants:
//! * It has its own threads, and each backup its own process, so that neither delays the server's heartbeats.
//! * It can be dropped at any moment. A run stays open, and the next scheduler finds its result or repeats it.

mod backups;
mod child;
mod follower;
mod memory;
mod metadata;
mod slots;
mod snapshots;
mod verification;

pub use child::{BACKUP_SUBCOMMAND, run as run_backup};

use anyhow::{Context, Result};
use backon::Retryable;
use child::{Supervision, TIMEOUT};
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, Schedules, Snapshots, TlsFiles};
use holdfast_metadata_server::config::Config;
use holdfast_metadata_server::{Listening, Mandate};
use holdfast_types::{ClusterId, VolumeId};
use holdfast_wire::scheduler::{Job, Outcome, Task};
use memory::Budget;
use slots::Occupant;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The time between two requests for open runs, and the pause after an error.
const POLL: Duration = Duration::from_millis(250);
const PAUSE: Duration = Duration::from_secs(5);

type Mandates = watch::Receiver<Option<Mandate>>;

/// A run that is being carried out.
struct Running {
    job: Job,
    cancel: watch::Sender<bool>,
    /// When it started, or last made progress.
    progressed: watch::Receiver<Instant>,
}

impl Running {
    fn new(job: Job, budget: Budget) -> (Self, Supervision) {
        let (cancel, cancelled) = watch::channel(false);
        let (progress, progressed) = watch::channel(Instant::now());
        (Self { job, cancel, progressed }, Supervision { budget, cancelled, progress })
    }

    fn occupant(&self) -> Occupant<'_> {
        Occupant {
            task: self.job.task,
            target: target_of(&self.job),
            since_progress: self.progressed.borrow().elapsed(),
        }
    }
}

fn target_of(job: &Job) -> Option<&str> {
    job.target.as_ref().map(|(name, _)| name.as_str())
}

/// Runs a metadata server, and the scheduler while that leads.
pub async fn with_server(
    config: Config,
    stopped: watch::Receiver<bool>,
    ready: Box<dyn FnOnce(Listening) + Send>,
) -> Result<()> {
    let (cluster, (granted, mandates)) = (config.cluster_id(), watch::channel(None));
    let budget_bytes = config.backup_memory.map(|size| size.0);
    let server = holdfast_metadata_server::run(config, stopped, granted, ready);
    // It ends when the server drops the sender.
    let (ended, ()) = tokio::join!(server, follow(cluster, budget_bytes, mandates));
    Ok(ended?)
}

/// The scheduler's threads. Dropping them ends all its tasks.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn follow(cluster: ClusterId, budget_bytes: Option<u64>, mut mandates: Mandates) {
    let mut threads = Threads(None);
    while mandates.changed().await.is_ok() {
        drop(std::mem::replace(&mut threads, Threads(None)));
        if mandates.borrow_and_update().is_none() {
            continue;
        }
        match tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("scheduler")
            .enable_all()
            .build()
        {
            Ok(runtime) => {
                drop(threads.0.insert(runtime).spawn(work(cluster, Budget::new(budget_bytes), mandates.clone())))
            }
            Err(error) => tracing::error!(%error, "cannot start the scheduler's threads, so no schedule runs"),
        }
    }
}

/// How the scheduler reaches the cluster now.
fn cluster_file(cluster: ClusterId, mandates: &Mandates) -> Result<ClusterFile> {
    let Mandate { files, servers } = mandates.borrow().clone().context("this server no longer leads")?;
    let tls = TlsFiles { authority: files.authority, certificate: files.certificate, key: files.key };
    let metadata = servers.into_iter().map(|(id, address)| MetadataAddress { id: id.0, address }).collect();
    Ok(ClusterFile { cluster, tls, metadata })
}

async fn work(id: ClusterId, budget: Budget, mandates: Mandates) {
    let connect = || async { cluster_file(id, &mandates).and_then(|file| Ok(Cluster::connect(&file)?)) };
    let warn = |error: &anyhow::Error, _| tracing::warn!(%error, "the scheduler cannot connect; retrying");
    let cluster = connect.retry(std::iter::repeat(PAUSE)).notify(warn).await.expect("the retries never end");
    tokio::spawn(snapshots::keep_pruned(cluster.clone(), TIMEOUT));
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<(VolumeId, Task), Running>::new();
    while let Ok(file) = cluster_file(id, &mandates) {
        cluster.learn(&file.metadata.iter().map(|server| (server.server(), server.address.clone())).collect());
        let jobs = match Schedules::of(&cluster, TIMEOUT).jobs().await {
            Ok(jobs) => jobs,
            Err(error) => {
                tracing::warn!(%error, "cannot list the open runs; retrying");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        for (key, run) in &running {
            if !jobs.iter().any(|job| (job.volume, job.task) == *key && job.run.number == run.job.run.number) {
                run.cancel.send_replace(true);
            }
        }
        for job in jobs {
            let has_room = slots::has_room(running.values().map(Running::occupant), job.task, target_of(&job));
            if has_room && !running.contains_key(&(job.volume, job.task)) {
                let (run, supervision) = Running::new(job.clone(), budget.clone());
                running.insert((job.volume, job.task), run);
                tasks.spawn(carry_out(file.clone(), cluster.clone(), job, supervision));
            }
        }
        tokio::select! {
            Some(Ok(ended)) = tasks.join_next() => drop(running.remove(&ended)),
            () = tokio::time::sleep(POLL) => {}
        }
    }
}

/// Carries out a run and reports its outcome. Leaves it open if the outcome is unknown.
async fn carry_out(file: ClusterFile, cluster: Cluster, job: Job, supervision: Supervision) -> (VolumeId, Task) {
    let asked = cluster.clone();
    let wanted = job.clone();
    let attempt = tokio::spawn(async move {
        match wanted.task {
            Task::Snapshot => Ok(snapshots::take(Snapshots::of(&asked, TIMEOUT), &wanted).await?),
            Task::Backup | Task::Verification | Task::MetadataBackup | Task::Follow => {
                child::make(file, &wanted, &supervision).await
            }
        }
    });
    let outcome = attempt.await.unwrap_or_else(|panic| Ok(Outcome::Failed(format!("{panic}; please report this bug"))));
    let volume = job.name.as_str();
    let task = job.task;
    let run = job.run.number;
    match &outcome {
        // Most of its runs find nothing to do.
        Ok(Outcome::Done) if task == Task::Follow => {}
        Ok(Outcome::Done) => tracing::info!(volume, %task, run, "scheduled run succeeded"),
        Ok(Outcome::Unpruned(error) | Outcome::Failed(error)) => {
            // The error may name files, and the log is a plain file.
            let is_plain = holdfast_admin::common::ask_map(&cluster).await.is_ok_and(|map| !map.is_encrypted());
            let error = if is_plain { error } else { "see `holdfast status`" };
            tracing::warn!(volume, %task, run, error, "scheduled run failed")
        }
        Err(_) => {}
    }
    let finished = match outcome {
        Ok(outcome) => Schedules::of(&cluster, TIMEOUT).finish(&job, outcome).await.map_err(Into::into),
        Err(error) => Err(error),
    };
    if let Err(error) = finished {
        tracing::warn!(volume, %task, run, %error, "scheduled run is still open; retrying");
        tokio::time::sleep(PAUSE).await;
    }
    (job.volume, job.task)
}
