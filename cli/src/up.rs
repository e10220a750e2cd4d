//! `holdfast up`: runs a replicated cluster in one process and mounts its volume `main`.
//!
//! The servers run the same code as standalone ones, with their own directories, logs and sockets, and talk over
//! loopback. `up` therefore behaves like a real cluster, and its directory can also be started as separate processes.

use crate::{mount_log, role, runtime};
use anyhow::{Context, Result, anyhow, bail};
use holdfast_args::terminal::signals;
use holdfast_args::{ConsoleAddress, ConsoleChanges, Up};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_console::Console;
use holdfast_setup::{encryption, layout};
use holdfast_types::InstanceGeneration;
use std::fs::{File, TryLockError};
use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// How long a disk may be unreachable before it is rebuilt. All disks are local, so only the user can cause that.
const OUT_AFTER: holdfast_config::Span = holdfast_config::Span(holdfast_types::limits::OUT_AFTER);
/// Groups of a cluster made by `up`: about 100 for each of its few disks.
const GROUPS: u32 = 256;
/// The file in the cluster's directory that has the log of a run on a terminal.
const LOG_FILE: &str = "up.log";

/// Runs everything until Ctrl-C or SIGTERM. A terminal gets only the warnings of the log, unless the user has set a filter.
pub fn run(up: Up) -> Result<ExitCode> {
    let is_quiet = std::io::stderr().is_terminal() && std::env::var_os(holdfast_telemetry::FILTER_VARIABLE).is_none();
    let runtime = if is_quiet { runtime::start_quietly("up")? } else { runtime::start(Some("up"))? };
    runtime.block_on(run_cluster(up, is_quiet))
}

async fn run_cluster(up: Up, logs_to_file: bool) -> Result<ExitCode> {
    let settings = up.encryption.over(None)?;
    if !layout::exists(&up.data) {
        encryption::check_new(&up.data, settings.as_ref(), true)?;
    }
    std::fs::create_dir_all(&up.data).with_context(|| format!("cannot create {}", up.data.display()))?;
    let data = std::path::absolute(&up.data)?;
    let _lock = lock(&data)?;
    let plan = layout::Plan {
        sizes: &up.sizes,
        groups: GROUPS,
        out_after: OUT_AFTER,
        places: layout::Places::Hosts(&[]),
        encryption: settings.as_ref(),
    };
    let is_new = !layout::exists(&data);
    if is_new {
        layout::create(&data, &plan)?;
    }
    // Only now is the directory known to be a cluster's.
    if logs_to_file {
        keep_log(&data.join(LOG_FILE))?;
    }
    if is_new {
        tracing::info!(directory = %data.display(), "created a new cluster");
    }
    encryption::apply(layout::servers(&data, "metadata")?, layout::servers(&data, "storage")?, &up.encryption)?;
    let sizes = layout::sizes(&data)?;
    for (flag, asked, is) in up.sizes.differences(&sizes) {
        eprintln!(
            "holdfast: {flag} {asked} has no effect: the cluster in {} has {is}. Choose a new --data directory",
            data.display()
        );
    }
    if let Some(warning) = (layout::Plan { sizes: &sizes, ..plan }).warning() {
        eprintln!("holdfast: {warning}");
    }
    let mount = std::path::absolute(up.mount.clone().unwrap_or_else(|| data.join("mnt")))?;
    let console = match up.console {
        Some(ConsoleAddress::Off) => None,
        Some(ConsoleAddress::At(address)) => Some(holdfast_console::bind(Some(address), "--console").await?),
        // The cluster is useful without its console.
        None => {
            holdfast_console::bind(None, "--console").await.inspect_err(|error| eprintln!("holdfast: {error:#}")).ok()
        }
    };
    let (stop, stopped) = signals::shutdown()?;
    let servers = Servers::start(&data)?;
    let result = serve(&data, &mount, console, up.console_changes, stopped, servers).await;
    drop(stop);
    encryption::release_keys(&layout::servers(&data, "metadata")?, &layout::servers(&data, "storage")?);
    result
}

fn keep_log(path: &Path) -> Result<()> {
    let log = mount_log::open(path).with_context(|| format!("cannot write {}", path.display()))?;
    tokio::spawn(mount_log::keep_short(log.try_clone()?));
    holdfast_telemetry::keep_log_in(log, "up");
    Ok(())
}

/// Mounts and serves until told to stop. Unmounts before stopping the servers, which the final flush needs.
async fn serve(
    data: &Path,
    mount: &Path,
    console: Option<TcpListener>,
    changes: ConsoleChanges,
    mut stopped: watch::Receiver<bool>,
    mut servers: Servers,
) -> Result<ExitCode> {
    tokio::select! {
        ready = servers.ready() => ready?,
        _ = stopped.wait_for(|stop| *stop) => return servers.stop().await,
    }
    let cluster = data.join(layout::CLUSTER_FILE);
    // A higher generation fences the mount of an earlier, killed run without waiting for its TTL.
    let options = holdfast_fuse_client::Options {
        instance: Some("up".into()),
        generation: next_generation(data)?,
        quarantine: holdfast_fuse_client::Quarantine::At(std::path::absolute(data)?.join("quarantine")),
        ..holdfast_fuse_client::Options::default()
    };
    let mut config = holdfast_fuse_client::Config::new(&cluster, "main", mount, options)?;
    config.adopts_top_directory = true;
    config.session_records = None;
    let console = console.map(|listener| start_console(listener, &cluster, changes)).transpose()?;
    let console_line = console.as_ref().map_or(String::new(), |console| format!("console at {}\n", console.url()));
    let ready = move |at: &Path, telemetry: Option<SocketAddr>| {
        let telemetry = role::telemetry_field(telemetry);
        let lines = format!("ready mount={} cluster={}{telemetry}\n{console_line}", at.display(), cluster.display());
        // A closed stdout is no reason to stop.
        let _ = std::io::stdout().write_all(lines.as_bytes()).and_then(|()| std::io::stdout().flush());
    };
    let mounted = holdfast_fuse_client::run(config, stopped.clone(), Box::new(ready));
    let outcome = tokio::select! {
        mounted = mounted => mounted.map_err(anyhow::Error::from),
        died = servers.failed() => Err(died),
    };
    if let Some(console) = console {
        console.stop().await;
    }
    let code = servers.stop().await?;
    outcome?;
    if !*stopped.borrow() {
        tracing::info!("stopped because the volume was unmounted");
    }
    Ok(code)
}

fn start_console(listener: TcpListener, cluster_file: &Path, changes: ConsoleChanges) -> Result<Console> {
    let mut file = ClusterFile::load(cluster_file)?;
    layout::prefer_admin_certificate(&mut file);
    let cluster = Cluster::connect(&file)?;
    Console::start(listener, file, cluster, changes)
}

/// Durably increments and returns the directory's run counter.
fn next_generation(data: &Path) -> Result<InstanceGeneration> {
    let path = data.join(layout::UP_COUNTER);
    let last: u64 = match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().with_context(|| format!("{} does not contain a number", path.display()))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    holdfast_durable::replace(&path, format!("{}\n", last + 1).as_bytes())?;
    Ok(InstanceGeneration(last + 1))
}

/// Locks the directory against a second `up`. The lock is released however the process ends.
fn lock(data: &Path) -> Result<File> {
    let path = data.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!(
                "{} is in use: another `holdfast up` runs on it; stop that one or choose another --data",
                data.display()
            )
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

/// All servers of the cluster, as tasks.
struct Servers {
    metadata: JoinSet<Result<()>>,
    storage: JoinSet<Result<()>>,
    ready: mpsc::UnboundedReceiver<()>,
    stop_storage: watch::Sender<bool>,
    stop_metadata: watch::Sender<bool>,
    /// The number of replicas of each group.
    replicas: u32,
    /// The first exit that the cluster survived. It decides the exit status.
    exited: Option<anyhow::Error>,
}

impl Servers {
    fn start(data: &Path) -> Result<Self> {
        let (ready_sender, ready) = mpsc::unbounded_channel();
        let (stop_storage, storage_stopped) = watch::channel(false);
        let (stop_metadata, metadata_stopped) = watch::channel(false);
        let mut metadata = JoinSet::new();
        let mut storage = JoinSet::new();
        let mut replicas = 1;
        for path in layout::servers(data, "metadata")? {
            let mut config = holdfast_metadata_server::config::Config::read(&path)?;
            config.encryption.iter_mut().for_each(|settings| settings.allows_key_beside = true);
            replicas = config.replicas;
            // If the receiver is gone, `up` is stopping.
            let stopped = metadata_stopped.clone();
            let ready_sender = ready_sender.clone();
            let ready = Box::new(move |_| ready_sender.send(()).unwrap_or_default());
            metadata.spawn(holdfast_scheduler::with_server(config, stopped, ready));
        }
        for path in layout::servers(data, "storage")? {
            let mut config = holdfast_storage_server::config::Config::read(&path)?;
            config.encryption.iter_mut().for_each(|settings| settings.allows_key_beside = true);
            // All nodes stop together. A node that left its views would need a resync at the next start.
            config.leave_on_stop = false;
            let stopped = storage_stopped.clone();
            let ready_sender = ready_sender.clone();
            let ready = Box::new(move |_| ready_sender.send(()).unwrap_or_default());
            storage.spawn(async move { Ok(holdfast_storage_server::run(config, stopped, ready).await?) });
        }
        Ok(Self { metadata, storage, ready, stop_storage, stop_metadata, replicas, exited: None })
    }

    /// Waits until every server listens, or one has failed.
    async fn ready(&mut self) -> Result<()> {
        for _ in 0..self.metadata.len() + self.storage.len() {
            tokio::select! {
                Some(()) = self.ready.recv() => {}
                ended = self.metadata.join_next() => return Err(ended_early(ended)),
                ended = self.storage.join_next() => return Err(ended_early(ended)),
            }
        }
        Ok(())
    }

    /// Returns when so many servers have exited that a shard or a group may be unable to write.
    async fn failed(&mut self) -> anyhow::Error {
        let metadata_needed = self.metadata.len() - spare(self.metadata.len());
        let storage_needed = self.storage.len().saturating_sub(spare(self.replicas as usize));
        loop {
            let error = ended_early(tokio::select! {
                ended = self.metadata.join_next() => ended,
                ended = self.storage.join_next() => ended,
            });
            if self.metadata.len() < metadata_needed || self.storage.len() < storage_needed {
                if self.exited.is_some() {
                    tracing::error!(%error, "another server has exited; stopping");
                }
                return error;
            }
            tracing::error!(%error, "a server has exited; the others continue");
            self.exited.get_or_insert(error);
        }
    }

    /// Stops the storage nodes first, while they can still notify the metadata service.
    async fn stop(mut self) -> Result<ExitCode> {
        let mut first = self.exited.take().map_or(Ok(()), Err);
        for (stop, tasks) in [(&self.stop_storage, &mut self.storage), (&self.stop_metadata, &mut self.metadata)] {
            stop.send_replace(true);
            while let Some(ended) = tasks.join_next().await {
                first = first.and(ended.map_err(anyhow::Error::from).and_then(|result| result));
            }
        }
        first.map(|()| ExitCode::SUCCESS)
    }
}

/// How many of these members may be lost while a majority remains.
fn spare(members: usize) -> usize {
    members.saturating_sub(1) / 2
}

fn ended_early(ended: Option<Result<Result<()>, tokio::task::JoinError>>) -> anyhow::Error {
    match ended {
        Some(Ok(Err(error))) => error,
        Some(Err(error)) => error.into(),
        Some(Ok(Ok(()))) | None => anyhow!("a server exited unexpectedly"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exits_that_leave_a_majority_are_tolerated() {
        assert_eq!([1, 2, 3, 4, 5].map(spare), [0, 0, 1, 1, 2]);
    }
}
