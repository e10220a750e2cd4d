//! A metadata server from its start to its stop.

use crate::authority::{Keeper, RENEWED};
use crate::check::Checks;
use crate::config::Config;
use crate::copy::{Copier, Disks, Running, Standing, Tap};
use crate::directories::Register;
use crate::disk::{self, DiskError, Shard};
use crate::encryption;
use crate::failure::ServerFault;
use crate::free_space;
use crate::history;
use crate::launches::Launches;
use crate::log_store::Birth;
use crate::log_writer;
use crate::mandate::{self, Mandate};
use crate::metrics::Metrics;
use crate::node::{Arrival, Expelled, Inlet, Node, Workers, now, wall};
use crate::peers::Peers;
use crate::service::{Parts, Service};
use crate::snapshots::Snapshots;
use holdfast_datadir::Keeper as DiskKeeper;
use holdfast_journal::shortage::{RestartBackoff, Shortage, has_descriptors};
use holdfast_metadata_core::{Config as CoreConfig, Input, MetadataCore, Recovered, RecoveredShard, StartError};
use holdfast_rpc::files::Files;
use holdfast_rpc::renewal::Renewal;
use holdfast_rpc::{Address, ConnectError, Identity, IdentityError, Server, ServerOptions, Timer, Transport};
use holdfast_store::Table;
use holdfast_telemetry::http::{self, ListenError};
use holdfast_telemetry::metrics::Registry;
use holdfast_types::fault::FaultKind;
use holdfast_types::{LogIndex, ServerId, ShardId, prng};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long a planned stop waits for other servers to take over leadership. The transfer of shard 0 may begin only
/// after 250 ms.
const LEAVE: Duration = Duration::from_millis(750);
/// How long a restarting server retries opening its directory, and the pause between attempts.
const OPEN_AGAIN: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_secs(1);
/// How long replies in flight may delay a shutdown.
const LAST_REPLIES_GRACE: Duration = Duration::from_millis(500);

/// Why a server does not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The certificate, the key or the authority's certificate cannot be used.
    #[error("certificate: {0}")]
    Identity(#[from] IdentityError),
    /// The certificate is another process's.
    #[error(
        "the certificate is {found}'s, but the configuration is metadata-{expected}'s; use this server's own \
         certificate"
    )]
    WrongCertificate {
        /// The owner that the certificate names.
        found: String,
        /// This server's id.
        expected: u64,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Log and table do not fit together, or the table cannot be read.
    #[error(
        "{reason}. Metadata server {id} cannot run safely; the other servers have all the data and keep serving. \
         Replace it (the new server may use the same address, and copies their data): holdfast admin metadata \
         replace {id}"
    )]
    Start {
        /// What does not fit, with its causes.
        reason: String,
        /// What failed on the disk, if anything did.
        kind: FaultKind,
        /// This server's id.
        id: u64,
    },
    /// The core refuses its configuration.
    #[error(transparent)]
    Core(StartError),
    /// The cluster has expelled this server: it was removed, or has lost its log.
    #[error(
        "{reason}. It must not start again under its id {id}; unless it was removed, replace it: holdfast admin \
         metadata replace {id}"
    )]
    Expelled {
        /// The reason for the expulsion.
        reason: String,
        /// This server's id.
        id: u64,
    },
    /// A clone runs in its place.
    #[error(
        "{0}: it was started twice, from a copy of its data directory. Keep one process, and delete the other's directory"
    )]
    Superseded(String),
    /// A shard has halted because of a fault that cannot pass.
    #[error(
        "a shard has halted: {reason}. Repair the disk and start the server again, or replace it: \
         holdfast admin metadata replace {id}"
    )]
    Halted {
        /// The fault.
        reason: String,
        /// This server's id.
        id: u64,
    },
    /// Part of the only server's directory is older than the rest.
    #[error(
        "{path}: {reason}, and no other metadata server has the changes. Put back the newer files, or use an empty directory and a backup: \
         holdfast admin metadata restore FILE --config …/config.toml"
    )]
    RolledBack {
        /// The data directory.
        path: std::path::PathBuf,
        /// What is older.
        reason: String,
    },
    /// The server cannot listen on its address.
    #[error("cannot listen: {0}. {remedy}", remedy = .0.listen_remedy())]
    Listen(#[from] ConnectError),
    /// The server cannot listen on its telemetry address.
    #[error(transparent)]
    Telemetry(#[from] ListenError),
    /// An address in the configuration is invalid.
    #[error("configuration: {0}")]
    Address(String),
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The event loop's timer cannot be created.
    #[error("cannot create a timer: {0}")]
    Timer(#[source] std::io::Error),
    /// The event loop ended unexpectedly. This is a bug, and the log shows where.
    #[error("the server's event loop ended unexpectedly")]
    Died,
}

/// Where a running server is reached.
#[derive(Clone, Debug)]
pub struct Listening {
    /// The address at which its peers reach it.
    pub address: String,
    /// The telemetry address; `None` if telemetry is off.
    pub telemetry: Option<std::net::SocketAddr>,
}

/// Runs a metadata server until `shutdown` becomes true. `ready` is called once, with its addresses, when it listens. A
/// server that a shortage has halted restarts in-process once the shortage has ended. `mandates` tells when the caller
/// must run the scheduler.
///
/// # Errors
/// [`Error`]
pub fn run<'a>(
    config: Config,
    shutdown: watch::Receiver<bool>,
    mandates: watch::Sender<Option<Mandate>>,
    ready: Box<dyn FnOnce(Listening) + Send + 'a>,
) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>> {
    // Boxed, so that the future is compiled once in this crate instead of in each program that calls it.
    Box::pin(run_lives(config, shutdown, mandates, ready))
}

async fn run_lives(
    config: Config,
    shutdown: watch::Receiver<bool>,
    mandates: watch::Sender<Option<Mandate>>,
    ready: impl FnOnce(Listening) + Send,
) -> Result<(), Error> {
    let mut ready = Some(ready);
    holdfast_journal::shortage::record_table_errors();
    let mut again = None;
    let mut backoff = RestartBackoff::default();
    let disk_keeper = encryption::keeper(&config);
    if !open_directory(&config, &disk_keeper, shutdown.clone()).await? {
        return Ok(());
    }
    let config = encryption::of_store(&config);
    loop {
        let say = |listening| {
            if let Some(ready) = ready.take() {
                ready(listening);
            }
        };
        match run_once(config.clone(), &disk_keeper, backoff, shutdown.clone(), mandates.clone(), say).await {
            Ok(Ended::Asked) => return Ok(()),
            Ok(Ended::ShortageOver) => {
                backoff.restarted(Instant::now());
                again = Some(Instant::now());
            }
            Err(error) if again.is_some_and(|since| may_pass(&error, since)) => {
                tracing::warn!(%error, "cannot restart yet; retrying");
                if tokio::time::timeout(PAUSE, shutdown.clone().wait_for(|stop| *stop)).await.is_ok() {
                    return Ok(());
                }
            }
            Err(Error::Expelled { reason, .. }) if disk::undo_first_start(&config) => {
                return Err(DiskError::NotNew { path: config.data, reason, id: config.id }.into());
            }
            Err(error) => return Err(error),
        }
    }
}

/// Waits for the directory's key, and encrypts the directory if that is due. Returns false on shutdown.
async fn open_directory(
    config: &Config,
    keeper: &Arc<DiskKeeper>,
    shutdown: watch::Receiver<bool>,
) -> Result<bool, Error> {
    let identity = certificate(&encryption::of_store(config))?.identity().clone();
    // Kubernetes would end a server that has no probes while it waits or converts.
    let address = if config.encryption.is_some() { config.telemetry_address.as_str() } else { http::OFF };
    let endpoint = http::serve(address, Registry::default(), Arc::new(Opening)).await?;
    if !keeper.await_key(|| encryption::others(config, &identity), shutdown.clone()).await {
        return Ok(false);
    }
    let config = config.clone();
    let opened = keeper.opening(shutdown, move |keeper| encryption::open(&config, keeper)).await;
    if let Some(endpoint) = endpoint {
        endpoint.close().await;
    }
    Ok(opened.map_err(|_| Error::Died)?.transpose()?.is_some())
}

/// The health of a server that has yet to open its directory.
struct Opening;

impl http::Health for Opening {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        Err("waiting for the disk key, or encrypting the data directory".into())
    }
}

/// Whether a restart should be retried. A backup or a check may still hold the previous run's tables open.
fn may_pass(error: &Error, since: Instant) -> bool {
    let fault = if let Error::Start { kind, .. } = error { *kind } else { FaultKind::of(error) };
    let lacks_resources = Shortage::of(fault) == Some(Shortage::Process) || !has_descriptors();
    match error {
        Error::Halted { .. } | Error::Expelled { .. } | Error::Superseded(_) | Error::Died => false,
        Error::Disk(_) => lacks_resources || since.elapsed() < OPEN_AGAIN,
        _ => lacks_resources,
    }
}

/// Why a run of the server ended, other than by an error.
enum Ended {
    /// It was asked to stop.
    Asked,
    /// The shortage that halted it has ended.
    ShortageOver,
}

async fn run_once(
    config: Config,
    disk_keeper: &Arc<DiskKeeper>,
    backoff: RestartBackoff,
    mut shutdown: watch::Receiver<bool>,
    mandates: watch::Sender<Option<Mandate>>,
    ready: impl FnOnce(Listening) + Send,
) -> Result<Ended, Error> {
    let renewal = certificate(&config)?;
    let identity = renewal.identity().clone();
    // Opening replays the logs and may take a while, so it must not block the runtime's threads.
    let opening = config.clone();
    let looking = Arc::clone(disk_keeper);
    let open = move || disk::open(&opening).inspect(|_| looking.look());
    let (birth, shards) = tokio::task::spawn_blocking(open).await.map_err(|_| Error::Died)??;
    let mut registry = Registry::default();
    let metrics = Arc::new(Metrics::register(&mut registry, config.shards(), config.slow_operation.0));
    let endpoint = http::serve(&config.telemetry_address, registry, metrics.clone()).await?;
    let checks = Checks::new(shards.each_ref().map(|shard| Arc::clone(&shard.table)));
    let snapshots = Snapshots::new(config.shards()[1], shards.each_ref().map(|shard| Arc::clone(&shard.table)));
    let Assembled { node, inlet, threads, copy } = assemble(&config, &identity, &birth, shards, &metrics)?;
    let address: Address = config.listens_on().parse()?;
    tokio::spawn(crate::fixed_settings::compare(config.clone(), Arc::downgrade(&node), inlet.clone()));
    if let Some(volume) = holdfast_mounts::volume_beneath(&config.data) {
        inlet.send(crate::node::Arrival::Input(holdfast_metadata_core::Input::OnVolume { volume }));
    }
    let keeper = Keeper::new(&config, &renewal, &node);
    let launches = Launches::open(&config.data, config.launched.clone());
    let register = Register::open(&config.data);
    let handler = Arc::new(Service(Arc::new(Parts {
        keeper: Arc::clone(&keeper),
        inlet: inlet.clone(),
        checks,
        snapshots,
        mounts: node.mounts(),
        launches: Arc::clone(&launches),
        register: Arc::clone(&register),
        disk_keeper: Arc::clone(disk_keeper),
        level: node.level(),
        metrics: Arc::clone(&metrics),
        runtime: tokio::runtime::Handle::current(),
    })));
    let options = ServerOptions { local: true, ..ServerOptions::default() };
    let server = match Server::bind(Transport::Quic, &address, identity, handler, options).await {
        Ok(server) => server,
        Err(error) => {
            end(&node, threads).await;
            return Err(error.into());
        }
    };
    let telemetry = endpoint.as_ref().map(http::Endpoint::address);
    ready(Listening { address: server.local_address().to_string(), telemetry });
    let mut tasks = tokio::task::JoinSet::new();
    let health = inlet.clone();
    tasks.spawn(Arc::clone(&node).keep_time());
    tasks.spawn(launches.run(Arc::downgrade(&node)));
    report_directories(&mut tasks, disk_keeper, register, &node, inlet.clone());
    report_copy(&mut tasks, copy.as_ref(), inlet.clone());
    tasks.spawn(crate::format::follow(config.data.clone(), node.level()));
    tasks.spawn(mandate::follow(config.clone(), node.overview(), Arc::clone(&keeper), mandates));
    tasks.spawn(keeper.run(renewal, move |seen| health.send(Arrival::Input(Input::Certificates(Box::new(seen))))));
    let mut dead = node.dead();
    let mut died = false;
    let mut verdict = None;
    tokio::select! {
        _ = shutdown.wait_for(|stop| *stop) => {}
        _ = dead.wait_for(|dead| *dead) => died = true,
        found = free_space::watch(config.data.clone(), config.shards(), inlet, node.halts(), node.idle(), backoff) => verdict = Some(found),
    }
    if !died {
        // Hand over leadership, so that clients continue with the next leader at once instead of waiting for an
        // election.
        let _ = tokio::time::timeout(LEAVE, node.leave()).await;
    }
    tasks.abort_all();
    let ended = end(&node, threads).await;
    server.shutdown(LAST_REPLIES_GRACE).await;
    if let Some(copy) = copy {
        copy.finish().await;
    }
    match node.expelled() {
        Some(Expelled::ForGood(reason)) => Err(Error::Expelled { reason, id: config.id }),
        Some(Expelled::Superseded(reason)) => Err(Error::Superseded(reason)),
        None if died || !ended => Err(Error::Died),
        None => match verdict {
            Some(ServerFault::Exit(reason)) => Err(Error::Halted { reason, id: config.id }),
            Some(ServerFault::Restart) => {
                tracing::warn!("the shortage that halted this server has ended; restarting it");
                record_clean_stop(&config, &node).await;
                Ok(Ended::ShortageOver)
            }
            None => {
                record_clean_stop(&config, &node).await;
                Ok(Ended::Asked)
            }
        },
    }
}

/// Starts the tasks that report this server's directory to the others, and give all reports to the health model.
fn report_directories(
    tasks: &mut tokio::task::JoinSet<()>,
    keeper: &Arc<DiskKeeper>,
    register: Arc<Register>,
    node: &Arc<Node>,
    inlet: Inlet,
) {
    tasks.spawn(register.run(keeper.reports(), move |all| inlet.send(Arrival::Input(Input::Directories(all)))));
    let node = Arc::downgrade(node);
    // A process that the cluster refuses never has a leader, and must not speak for its server.
    let admitted = move || node.upgrade().filter(|node| node.leader().is_some());
    let members = move || admitted().iter().flat_map(|node| node.members()).map(|(_, peer)| peer).collect();
    tasks.spawn(Arc::clone(keeper).run(members));
}

/// Starts the task that tells the health model when the copy on a data disk is behind.
fn report_copy(tasks: &mut tokio::task::JoinSet<()>, copy: Option<&Running>, inlet: Inlet) {
    if let Some(copy) = copy {
        tasks.spawn(copy.watch(move |reason| inlet.send(Arrival::Input(Input::CopyBehind { reason }))));
    }
}

/// On a host of `holdfast host`, makes all changes of the tables also reach a copy on a data disk.
fn tap_tables(config: &Config, shards: &mut [Shard; 2]) -> Option<Copier> {
    let disks = Disks::of(config)?;
    let tap = Tap::new(shards.each_ref().map(|shard| Arc::clone(&shard.table)));
    for (slot, shard) in shards.iter_mut().enumerate() {
        shard.table = tap.table(slot);
    }
    Some(Copier::new(config, disks, &tap))
}

fn start_copier(copier: Copier, node: &Arc<Node>) -> std::io::Result<Running> {
    let (level, node) = (node.level(), Arc::downgrade(node));
    copier.start(move || {
        let is_current = node.upgrade()?.is_current();
        Some(Standing { is_current, level: *level.borrow(), now: wall() })
    })
}

/// Records a clean stop, so that the next start needs only a quorum of servers that also stopped cleanly.
async fn record_clean_stop(config: &Config, node: &Node) {
    let (data, Some(history)) = (config.data.clone(), node.history_at_stop()) else { return };
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || history::write(&data, &history)).await {
        tracing::warn!(%error, "cannot record the clean stop; the next start will count it as a crash");
    }
}

/// Closes the node and joins its threads. The log writers sync once more first. Returns false if a thread panicked.
async fn end(node: &Node, threads: Vec<JoinHandle<()>>) -> bool {
    node.close();
    let join = move || threads.into_iter().filter_map(|thread| thread.join().err()).count() == 0;
    tokio::task::spawn_blocking(join).await.unwrap_or(false)
}

fn certificate(config: &Config) -> Result<Renewal, Error> {
    let files = Files::new(&config.certificate, &config.key, &config.authority);
    let renewal = Renewal::of_server(files, vec![config.data.join(RENEWED)])?;
    let identity = renewal.identity();
    let me = identity.me();
    if me.role != holdfast_rpc::Role::Metadata || me.id != config.id || identity.cluster() != config.cluster_id() {
        let found = format!("{me} of {}", identity.cluster());
        return Err(Error::WrongCertificate { found, expected: config.id });
    }
    Ok(renewal)
}

/// A node whose worker threads are running.
struct Assembled {
    node: Arc<Node>,
    inlet: Inlet,
    threads: Vec<JoinHandle<()>>,
    copy: Option<Running>,
}

fn assemble(
    config: &Config,
    identity: &Identity,
    birth: &Birth,
    mut opened: [Shard; 2],
    metrics: &Arc<Metrics>,
) -> Result<Assembled, Error> {
    let inlet = Inlet::default();
    let timer = Timer::new().map_err(Error::Timer)?;
    let copier = tap_tables(config, &mut opened);
    let [cluster, volumes] = opened;
    let tables = [cluster.table.clone(), volumes.table.clone()];
    let recovered = |shard: &Shard| RecoveredShard {
        hard_state: shard.recovered.hard_state,
        base: shard.recovered.base,
        entries: shard.recovered.entries.clone(),
        table: shard.table.clone(),
    };
    let history = history::read(&config.data).map_err(|source| DiskError::Io { path: config.data.clone(), source })?;
    let recovered = Recovered { cluster: recovered(&cluster), volumes: recovered(&volumes), history };
    let core = MetadataCore::new(core_config(config, birth), recovered, now()).map_err(|error| match &error {
        StartError::Damaged { kind, .. } => Error::Start { reason: error.to_string(), kind: *kind, id: config.id },
        StartError::Store(source) => {
            Error::Start { reason: disk::with_causes(&error), kind: FaultKind::of(source), id: config.id }
        }
        StartError::RolledBack { .. } => Error::RolledBack { path: config.data.clone(), reason: error.to_string() },
        StartError::Config(_) | StartError::Raft(_) => Error::Core(error),
    })?;
    let servers = config.servers.iter().map(|server| (ServerId(server.id), server.address.clone()));
    let done = inlet.clone();
    let deliver = Arc::new(move |input| done.send(Arrival::Input(input)));
    let peers = Peers::new(identity.clone(), servers, deliver).map_err(Error::Address)?;
    let confirm = || {
        let inlet = inlet.clone();
        move |input: Input| inlet.send(Arrival::Input(input))
    };
    let logged = || {
        let inlet = inlet.clone();
        move |input, sync| inlet.send(Arrival::Logged(input, sync))
    };
    let [_, shard] = config.shards();
    let (log_0, thread_0) = log_writer::start(ShardId::CLUSTER, cluster.log, metrics.clone(), logged())?;
    let (log_1, thread_1) = log_writer::start(shard, volumes.log, metrics.clone(), logged())?;
    let [table_0, table_1] = tables;
    let (persist_0, thread_2) = table_persister(ShardId::CLUSTER, table_0, metrics.clone(), confirm())?;
    let (persist_1, thread_3) = table_persister(shard, table_1, metrics.clone(), confirm())?;
    let (history, thread_4) = history::start_writer(config.data.clone(), confirm())?;
    let workers = Workers { logs: [log_0, log_1], tables: [persist_0, persist_1], history, peers };
    let node = Node::new(core, workers, timer, Arc::clone(metrics), &inlet);
    let copy = copier.map(|copier| start_copier(copier, &node)).transpose()?;
    Ok(Assembled { node, inlet, copy, threads: vec![thread_0, thread_1, thread_2, thread_3, thread_4] })
}

fn core_config(config: &Config, birth: &Birth) -> CoreConfig {
    // Use the founding servers, not the current configuration file: later membership changes come from the log.
    let voters = birth.founders.clone();
    let servers = config.servers.iter().map(|server| (ServerId(server.id), server.address.clone()));
    let servers = servers.filter(|(id, _)| voters.contains(id)).collect();
    // The seed differs per server and per start, so that two servers do not keep starting elections simultaneously.
    let seed = prng::mix(config.id ^ now().0 ^ u64::from(std::process::id()) << 32);
    CoreConfig {
        shard: config.shards()[1],
        replicas: config.replicas,
        groups: config.groups,
        storage_expected: config.storage_expected,
        out_after: config.out_after.0,
        resume_after: config.resume_delay(),
        servers,
        listed: config.servers.iter().map(|server| ServerId(server.id)).collect(),
        incarnation: birth.incarnation,
        build: holdfast_rpc::this_build(),
        // Each departure of a voter uses one up, and a server restarts long before it has led through so many.
        sealing: (0..64).map(|_| holdfast_sealed::archive::new_pair()).collect(),
        ..CoreConfig::new(config.server_id(), config.cluster_id(), voters, seed)
    }
}

/// The thread that persists a table when asked; requests that wait together are served by one persist.
fn table_persister(
    shard: ShardId,
    table: Arc<dyn Table>,
    metrics: Arc<Metrics>,
    confirm: impl Fn(Input) + Send + 'static,
) -> Result<(Sender<LogIndex>, JoinHandle<()>), std::io::Error> {
    let (sender, queue) = channel::<LogIndex>();
    let thread = std::thread::Builder::new().name(format!("table-{}", shard.0)).spawn(move || {
        while let Ok(first) = queue.recv() {
            let waiting: Vec<LogIndex> = std::iter::once(first).chain(queue.try_iter()).collect();
            let begun = std::time::Instant::now();
            let result = table.persist();
            metrics.stage("table_persist", begun.elapsed());
            if let Err(error) = result {
                tracing::error!(%shard, %error, "cannot persist the table; this shard stops on this server");
                return confirm(Input::PersistFailed { shard, fault: disk::fault_of(&error) });
            }
            for applied in waiting {
                confirm(Input::TablesPersisted { shard, applied });
            }
        }
    })?;
    Ok((sender, thread))
}
