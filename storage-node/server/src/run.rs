//! A storage node from start to stop.
//!
//! ```text
//! open disks ─▶ listen ─▶ heartbeats ──heard──▶ ready, serving ──stop──▶ leave views ─▶ last answers ─▶ checkpoints
//! ```

#[cfg(test)]
mod tests;

use crate::arrival::PathWatch;
use crate::audit::Audit;
use crate::blank;
use crate::clock::now;
use crate::closer::Closer;
use crate::config::Config;
use crate::control::Control;
use crate::disk::{self, Report, Store, Threads};
use crate::encryption;
use crate::error::Error;
use crate::heartbeat::{Beat, Contact};
use crate::inspect::Inspector;
use crate::kept::damage::DamageFile;
use crate::kept::families::FamiliesFile;
use crate::kept::map::MapFile;
use crate::kept::operators::OperatorsFile;
use crate::kept::records::{damage_files, keep_records};
use crate::kept::revocations::RevocationsFile;
use crate::kept::scrub::ScrubFile;
use crate::kept::servers::ServersFile;
use crate::kept::watermark::WatermarkFile;
use crate::medium::Medium;
use crate::metrics::{CoreTotals, Metrics};
use crate::open::open_disks;
use crate::owner::Owner;
use crate::peers::Peers;
use crate::requests::Requests;
use crate::service::Service;
use crate::shell::Shell;
use crate::status::{Missing, SharedStatus};
use crate::timings::RequestTimings;
use crate::verdict::{self, NodeFault};
use holdfast_datadir::Keeper;
use holdfast_journal::shortage::{RestartBackoff, Shortage, has_descriptors};
use holdfast_rpc::files::Files;
use holdfast_rpc::renewal::Renewal;
use holdfast_rpc::{Address, Identity, Role, Server, ServerOptions, Transport};
use holdfast_storage_core::combine::Acknowledgements;
use holdfast_storage_core::local::GroupState;
use holdfast_storage_core::{Config as CoreConfig, Input, Limits, Lineage, StorageCore};
use holdfast_telemetry::http;
use holdfast_telemetry::metrics::Registry;
use holdfast_types::{DiskId, InjectedBugs, prng};
use holdfast_wire::metadata::Request;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// How often a core with pending work is told that time passes.
const TICK: Duration = Duration::from_millis(50);
/// The time between scans for cancelled requests, and between the ticks of an idle core.
const SLOW_TICK: Duration = Duration::from_millis(500);
/// How long an in-process restart keeps trying to open its disks, and the pause between attempts.
const OPEN_AGAIN: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_secs(1);
/// How long replies in flight may take at a stop.
const LAST_REPLIES_GRACE: Duration = Duration::from_millis(500);
/// How long a planned stop waits for the leader's reply, and then for the node's removal from its views.
const LEAVE_HEARD: Duration = Duration::from_secs(1);
const LEAVE_DONE: Duration = Duration::from_secs(3);

/// The renewed certificate in each disk's directory. The dot keeps it out of the disk's own list of files.
const RENEWED: &str = ".renewed.pem";

/// Where a running node is reached.
#[derive(Clone, Debug)]
pub struct Listening {
    /// The address for clients and other nodes.
    pub address: String,
    /// The address for metrics and health checks. `None` if that endpoint is disabled.
    pub telemetry: Option<std::net::SocketAddr>,
}

/// Runs a storage node until `shutdown` becomes true.
///
/// `ready` is called once with the node's addresses, when it listens and the leader has answered a heartbeat. After a
/// shortage has failed a disk, the node restarts in-process; with no disk left, it exits. At a stop, the node first
/// spends a bounded time leaving its views, if the leader answers and other members can continue.
///
/// # Errors
/// [`Error`]
pub fn run<'a>(
    config: Config,
    shutdown: watch::Receiver<bool>,
    ready: Box<dyn FnOnce(Listening) + Send + 'a>,
) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>> {
    // Boxed, so that the future is compiled once here and not in each calling crate.
    Box::pin(run_lives(config, shutdown, ready))
}

async fn run_lives(
    mut config: Config,
    shutdown: watch::Receiver<bool>,
    ready: impl FnOnce(Listening) + Send,
) -> Result<(), Error> {
    let mut registry = Registry::default();
    let metrics = Arc::new(Metrics::register(&mut registry, config.slow_operation.0));
    let endpoint = http::serve(&config.telemetry_address, registry, metrics.clone()).await?;
    let telemetry = endpoint.as_ref().map(http::Endpoint::address);
    let mut ready = Some(ready);
    let mut again = None;
    let mut disks =
        KnownDisks { keeper: encryption::keeper(&config), opened: BTreeSet::new(), broken: BTreeMap::new() };
    holdfast_journal::shortage::record_table_errors();
    let mut backoff = RestartBackoff::default();
    loop {
        if again.is_some() && *shutdown.borrow() {
            return Ok(());
        }
        // The node has just closed these disks, so a failure to open one is transient.
        let is_patient = again.is_some_and(|since: Instant| since.elapsed() < OPEN_AGAIN);
        let needed = if is_patient { disks.opened.clone() } else { BTreeSet::new() };
        let address = Arc::new(OnceLock::new());
        let say = {
            let address = Arc::clone(&address);
            let ready = &mut ready;
            move |listening: String| {
                let _ = address.set(listening.clone());
                if let Some(ready) = ready.take() {
                    ready(Listening { address: listening, telemetry });
                }
            }
        };
        match run_once(&config, &metrics, needed, &mut disks, backoff, shutdown.clone(), say).await {
            Ok(Ended::Asked) => return Ok(()),
            Ok(Ended::Restart { lasting }) => {
                disks.opened.retain(|disk| !lasting.contains_key(disk));
                disks.broken.extend(lasting);
                backoff.restarted(Instant::now());
                again = Some(Instant::now());
            }
            Err(error) if again.is_some() && may_pass(&error, is_patient) => {
                tracing::warn!(%error, "cannot restart yet; retrying");
                again = again.map(|since| if lacks_resources(&error) { Instant::now() } else { since });
                if tokio::time::timeout(PAUSE, shutdown.clone().wait_for(|stop| *stop)).await.is_ok() {
                    return Ok(());
                }
            }
            Err(error) => return Err(error),
        }
        metrics.disks_closed();
        // Keep the same port across in-process restarts.
        config.address = address.get().cloned().unwrap_or(config.address);
    }
}

/// Whether a restart should be retried. A task of the previous run may still hold an index open.
fn may_pass(error: &Error, is_patient: bool) -> bool {
    lacks_resources(error) || (is_patient && matches!(error, Error::Disk { .. }))
}

fn lacks_resources(error: &Error) -> bool {
    let is_named = || Shortage::of(error.fault_kind()) == Some(Shortage::Process);
    !matches!(error, Error::DisksFailed(_) | Error::Refused(_) | Error::Died) && (is_named() || !has_descriptors())
}

/// Why one run of the node ended without an error.
enum Ended {
    /// It was asked to stop.
    Asked,
    /// A shortage has ended, a disk has arrived, or a replica has halted. The `lasting` disks have failed for good, and
    /// must stay closed.
    Restart { lasting: BTreeMap<DiskId, String> },
}

/// What the runs of the node in this process have found.
struct KnownDisks {
    /// Holds the keys of the encrypted ones.
    keeper: Arc<Keeper>,
    /// The disks that the last run opened.
    opened: BTreeSet<DiskId>,
    /// The disks that have failed for good and stay closed, with the reasons.
    broken: BTreeMap<DiskId, String>,
}

/// Runs the node once. The `needed` disks must open.
async fn run_once(
    config: &Config,
    metrics: &Arc<Metrics>,
    needed: BTreeSet<DiskId>,
    KnownDisks { keeper, opened, broken }: &mut KnownDisks,
    backoff: RestartBackoff,
    shutdown: watch::Receiver<bool>,
    ready: impl FnOnce(String) + Send,
) -> Result<Ended, Error> {
    if !await_key(config, keeper, shutdown.clone()).await? {
        return Ok(Ended::Asked);
    }
    // Only now can a renewed certificate on an encrypted disk be read.
    let mut renewal = certificate(config)?;
    let identity = renewal.identity().clone();
    let paths = config.disks.iter().filter(|disk| !broken.contains_key(&disk.disk_id())).map(PathWatch::new).collect();
    let Some(mut refused) = blank::refused(config, &identity, shutdown.clone()).await? else { return Ok(Ended::Asked) };
    let empty = refused.keys().map(|id| (*id, Missing::Empty));
    let missing = empty.chain(broken.keys().map(|id| (*id, Missing::Broken))).collect();
    refused.extend(broken.clone());
    let stores = {
        let config = config.clone();
        let metrics = Arc::clone(metrics);
        // Opening replays journals and may take a while: not on the runtime's threads.
        keeper.opening(shutdown.clone(), move |keeper| open_disks(&config, keeper, &metrics, &needed, &refused))
    };
    let Some(stores) = stores.await.map_err(|_| Error::Died)?.transpose()? else { return Ok(Ended::Asked) };
    *opened = stores.iter().map(|(disk, _)| *disk).collect();
    let open = config.disks.iter().filter(|disk| opened.contains(&disk.disk_id()));
    renewal.keep_in(open.map(|disk| disk.store().join(RENEWED)).collect());
    let node = Node::assemble(config, &identity, stores, missing, Arc::clone(metrics), Arc::clone(keeper))?;
    let address: Address = config.listens_on().parse()?;
    let service = Service {
        owner: Arc::clone(&node.owner),
        requests: node.requests.clone(),
        metrics: node.metrics.clone(),
        inspector: Arc::clone(&node.inspector),
        status: Arc::clone(&node.shared_status),
    };
    let options = ServerOptions { local: true, ..ServerOptions::default() };
    let server = match Server::bind(Transport::Tls, &address, identity, Arc::new(service), options).await {
        Ok(server) => server,
        Err(error) => {
            node.end().await;
            return Err(error.into());
        }
    };
    let said = said_address(&config.address, &server);
    let watches = watch_missing(paths, keeper, &node.shared_status);
    let result = node.serve(config, renewal, said, backoff, shutdown, ready).await;
    drop(watches);
    server.shutdown(LAST_REPLIES_GRACE).await;
    node.end().await;
    result
}

/// Waits until the disks' key is there, if they need one. Returns false on shutdown.
async fn await_key(config: &Config, keeper: &Arc<Keeper>, shutdown: watch::Receiver<bool>) -> Result<bool, Error> {
    let identity = certificate(config)?.identity().clone();
    let connect = || Control::new(&identity, &config.metadata, ServersFile::new(Vec::new()).with_spare(config));
    Ok(keeper.await_key(|| connect().map(|control| control.peers()).unwrap_or_default(), shutdown).await)
}

/// Watches the paths of the missing disks until the result is dropped.
fn watch_missing(paths: Vec<PathWatch>, keeper: &Keeper, status: &Arc<SharedStatus>) -> JoinSet<()> {
    let mut watches = JoinSet::new();
    for path in paths {
        let Some(&why) = status.missing.get(&path.disk_id()) else { continue };
        let status = Arc::clone(status);
        let disk = path.disk_id();
        let unlocked = encryption::unlocked(keeper, disk);
        watches.spawn(async move {
            tokio::select! {
                _ = path.arrival(why == Missing::New) => {}
                () = unlocked => {}
            }
            // The restart for the first disk tries all of them.
            let _ = status.arrived.set(disk);
        });
    }
    watches
}

fn certificate(config: &Config) -> Result<Renewal, Error> {
    let files = Files::new(&config.certificate, &config.key, &config.authority);
    let renewal = Renewal::of_server(files, config.disks.iter().map(|disk| disk.store().join(RENEWED)).collect())?;
    let identity = renewal.identity();
    let me = identity.me();
    if me.role != Role::Storage || me.id != config.id || identity.cluster() != config.cluster_id() {
        let found = format!("{me} of {}", identity.cluster());
        return Err(Error::WrongCertificate { found, expected: config.id });
    }
    Ok(renewal)
}

/// The advertised address: as configured, with the port that was bound.
fn said_address(configured: &str, server: &Server) -> String {
    match configured.rsplit_once(':') {
        Some((host, "0")) => format!("{host}:{}", server.local_address().port()),
        _ => configured.to_owned(),
    }
}

/// The running parts.
struct Node {
    owner: Arc<Owner>,
    audit: Arc<Audit>,
    requests: Arc<Requests>,
    metrics: Arc<Metrics>,
    control: Arc<Control>,
    shared_status: Arc<SharedStatus>,
    fetching: Arc<AtomicBool>,
    inspector: Arc<Inspector>,
    map_file: Arc<MapFile>,
    watermark_file: Arc<WatermarkFile>,
    scrubs: Arc<ScrubFile>,
    damage: Arc<BTreeMap<DiskId, DamageFile<Medium>>>,
    threads: Threads,
}

impl Node {
    /// Assembles the cores, disks and connections. `missing` lists the disks that the node did not try to open.
    /// Must be called within a tokio runtime.
    ///
    /// The directory of a disk that did not open is never touched: it may be another disk's, or a bare mount point. The
    /// disks start before their owner exists, which is safe because they report nothing before the first command.
    fn assemble(
        config: &Config,
        identity: &Identity,
        stores: Vec<(DiskId, Store)>,
        mut missing: BTreeMap<DiskId, Missing>,
        metrics: Arc<Metrics>,
        keeper: Arc<Keeper>,
    ) -> Result<Self, Error> {
        let incarnations = stores.iter().map(|(id, store)| (*id, store.incarnation())).collect();
        let groups: Vec<(DiskId, GroupState)> =
            stores.iter().flat_map(|(id, store)| store.groups().into_iter().map(|group| (*id, group))).collect();
        let late: Arc<OnceLock<std::sync::Weak<Owner>>> = Arc::new(OnceLock::new());
        let report: Report = {
            let late = Arc::clone(&late);
            Arc::new(move |inputs: Vec<Input>| {
                if let Some(owner) = late.get().and_then(std::sync::Weak::upgrade) {
                    owner.submit(inputs);
                }
            })
        };
        let open = config.disks.iter().filter(|disk| stores.iter().any(|(id, _)| *id == disk.disk_id()));
        let scrubs = Arc::new(ScrubFile::open(open.clone().map(|disk| (disk.disk_id(), disk.store())).collect()));
        let damage = damage_files(config, &stores);
        let directories: Vec<PathBuf> = open.map(|disk| disk.store()).collect();
        let map_file = Arc::new(MapFile::new(directories.clone()));
        let watermark_file = Arc::new(WatermarkFile::open(directories.clone()));
        let map = map_file.read();
        let closed =
            config.disks.iter().map(|disk| disk.disk_id()).filter(|id| stores.iter().all(|(open, _)| open != id));
        for id in closed {
            let why = if blank::was_used(config.node_id(), id, &map) { Missing::Broken } else { Missing::New };
            missing.entry(id).or_insert(why);
        }
        let lineage = Lineage::new(map.version, stores.iter().map(|(id, store)| (*id, store.earlier_incarnations())));
        let misplaced = crate::open::misplaced(config, &stores);
        let opened_blank_and_plain = encryption::blank_and_plain(config, &stores);
        let (disks, threads) = disk::start(stores, &report, &metrics, disk::SLOW)?;
        let operators_file = Arc::new(OperatorsFile::open(directories.clone()));
        let families = Arc::new(FamiliesFile::open(directories.clone()));
        let revocations = Arc::new(RevocationsFile::open(directories.clone()));
        let servers_file = ServersFile::new(directories).with_spare(config);
        let control = Arc::new(Control::new(identity, &config.metadata, servers_file)?);
        let audit = Arc::new(Audit::new(Arc::clone(&control)));

        let shared_status = Arc::new(SharedStatus {
            families,
            revocations,
            map_version: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            disks: disks.iter().map(|disk| (disk.id, disk.incarnation, Arc::clone(&disk.vitals))).collect(),
            missing,
            misplaced,
            opened_blank_and_plain,
            keeper,
            arrived: OnceLock::new(),
            leaving: AtomicBool::new(false),
            halted: OnceLock::new(),
            news: Notify::new(),
            shared_views: watch::channel(0).0,
            readiness: Mutex::default(),
        });
        let inspector = Arc::new(Inspector::new(
            config,
            &disks,
            late.clone(),
            map_file.clone(),
            shared_status.clone(),
            metrics.clone(),
            audit.clone(),
        ));
        metrics.stands(Arc::clone(&shared_status));
        let requests = Arc::new(Requests::default());
        let fetching = Arc::new(AtomicBool::new(false));
        let core_config = CoreConfig {
            node: config.node_id(),
            disks: incarnations,
            lineage,
            seed: prng::mix(config.id ^ now().0 ^ u64::from(std::process::id()) << 32),
            bugs: InjectedBugs::default(),
            limits: limits(config),
            scrubbed: scrubs.kept(),
        };
        let slices = config.slices();
        let mut cores = StorageCore::sliced(&core_config, &groups, slices, now());
        for core in &mut cores {
            core.recall_operators(operators_file.newest());
        }
        let disks: BTreeMap<_, _> = disks.into_iter().map(|disk| (disk.id, Arc::new(disk))).collect();
        let acknowledgements = Arc::new(Mutex::new(Acknowledgements::new(slices)));
        let publishing = Arc::default();
        let owner = Arc::new_cyclic(|owner: &std::sync::Weak<Owner>| {
            let peers = Arc::new(Peers::new(identity.clone(), Transport::Tls, owner.clone()));
            let shell = |slice| Shell {
                node: config.node_id(),
                slice,
                acknowledgements: Arc::clone(&acknowledgements),
                publishing: Arc::clone(&publishing),
                disks: disks.clone(),
                peers: Arc::clone(&peers),
                requests: Arc::clone(&requests),
                control: Arc::clone(&control),
                shared_status: Arc::clone(&shared_status),
                owner: owner.clone(),
                runtime: tokio::runtime::Handle::current(),
                fetching: Arc::clone(&fetching),
                map_file: Arc::clone(&map_file),
                operators_file: Arc::clone(&operators_file),
                audit: Arc::clone(&audit),
                timings: RequestTimings::new(config.node_id()),
                totals: CoreTotals::new(Arc::clone(&metrics)),
                metrics: Arc::clone(&metrics),
                scrubs: Arc::clone(&scrubs),
            };
            Owner::new(slices, cores.into_iter().zip((0..).map(shell)), owner)
        });
        late.set(Arc::downgrade(&owner)).expect("set once");
        Ok(Self {
            owner,
            audit,
            requests,
            metrics,
            control,
            shared_status,
            fetching,
            inspector,
            map_file,
            watermark_file,
            scrubs,
            damage,
            threads,
        })
    }

    /// Runs heartbeats, ticks and map polling until told to stop, then leaves the views.
    async fn serve(
        &self,
        config: &Config,
        renewal: Renewal,
        address: String,
        backoff: RestartBackoff,
        mut shutdown: watch::Receiver<bool>,
        ready: impl FnOnce(String) + Send,
    ) -> Result<Ended, Error> {
        let (contact, mut contacts) = watch::channel(Contact::Waiting);
        let (probed, path_times) = watch::channel(Default::default());
        let beat = Arc::new(Beat {
            node: config.node_id(),
            address: address.clone(),
            labels: config.announced_labels(),
            control: Arc::clone(&self.control),
            shared_status: Arc::clone(&self.shared_status),
            owner: Arc::downgrade(&self.owner),
            fetching: Arc::clone(&self.fetching),
            metrics: Arc::clone(&self.metrics),
            watermark_file: Arc::clone(&self.watermark_file),
            round_trip: Mutex::default(),
            path_times,
            failing: Mutex::default(),
            contact,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&beat).run());
        tasks.spawn(beat.follow_map());
        tasks.spawn(Arc::clone(&self.map_file).run());
        tasks.spawn(Arc::clone(&self.watermark_file).run());
        tasks.spawn(tick(Arc::clone(&self.owner), Arc::clone(&self.requests), Arc::clone(&self.audit)));
        let identity = renewal.identity().clone();
        tasks.spawn(crate::paths::run(identity, Arc::clone(&self.owner), Arc::clone(&self.control), probed));
        let control = Arc::clone(&self.control);
        tasks.spawn(renewal.run(move || Some(control.peers())));
        if let Some(launched) = config.launched.clone() {
            tasks.spawn(crate::launch::announce(Arc::clone(&self.control), launched, contacts.clone()));
        }
        let (keeper, control, mut heard) = (self.shared_status.keeper.clone(), self.control.clone(), contacts.clone());
        tasks.spawn(async move {
            // A copy that the leader refuses must not speak for this node.
            let _ = heard.wait_for(|contact| *contact == Contact::Heard).await.is_ok();
            keeper.run(move || control.peers()).await;
        });
        tasks.spawn(keep_records(Arc::clone(&self.scrubs), Arc::clone(&self.damage)));
        tasks.spawn(self.closer().run());
        let mut dead = self.owner.dead();
        let mut ready = Some(ready);
        let mut verdict = std::pin::pin!(verdict::verdict(&self.shared_status, config, backoff));
        let ended = loop {
            tokio::select! {
                contact = async { contacts.wait_for(|contact| *contact != Contact::Waiting).await.map(|contact| contact.clone()) }, if ready.is_some() => {
                    if let Ok(Contact::Refused(reason)) = contact {
                        return Err(Error::Refused(reason));
                    }
                    if let Some(ready) = ready.take() {
                        ready(address.clone());
                    }
                }
                _ = shutdown.wait_for(|stop| *stop) => break Ended::Asked,
                verdict = &mut verdict => match verdict {
                    NodeFault::Restart(disk) => {
                        tracing::warn!(%disk, "the shortage that failed this disk has ended; restarting the node");
                        break Ended::Restart { lasting: verdict::lasting(&self.shared_status) };
                    }
                    NodeFault::Arrived(disk) => {
                        tracing::info!(%disk, "this disk has become available; restarting the node to open it");
                        break Ended::Restart { lasting: verdict::lasting(&self.shared_status) };
                    }
                    NodeFault::Halted(group) => {
                        tracing::warn!(%group, "this group cannot go on without its halted replica; restarting the node");
                        break Ended::Restart { lasting: verdict::lasting(&self.shared_status) };
                    }
                    NodeFault::Stuck(group) => {
                        tracing::error!(%group, "this group cannot go on without its halted replica, and a disk hangs");
                        return Err(Error::Died);
                    }
                    NodeFault::Exit(reasons) => return Err(Error::DisksFailed(reasons)),
                },
                _ = dead.wait_for(|dead| *dead) => return Err(Error::Died),
                // None of the tasks ends unless it panics.
                _ = tasks.join_next() => return Err(Error::Died),
            }
        };
        let serves = self.shared_status.disks.iter().any(|(.., vitals)| !vitals.failed.load(Ordering::Relaxed));
        // Only an admitted process may leave: the request names just the node, so a duplicate would evict the real one.
        if config.leave_on_stop && serves && *contacts.borrow() == Contact::Heard {
            self.leave(config).await;
        }
        Ok(ended)
    }

    fn closer(&self) -> Closer {
        let Self { shared_status, owner, inspector, damage, .. } = self;
        Closer {
            status: shared_status.clone(),
            owner: owner.clone(),
            inspector: inspector.clone(),
            damage: damage.clone(),
        }
    }

    /// Leaves the views before a planned stop, where possible, so that no group has to wait for a timeout.
    async fn leave(&self, config: &Config) {
        self.shared_status.leaving.store(true, Ordering::Relaxed);
        self.shared_status.news.notify_one();
        let ask = || self.control.ask(Request::LeaveViews { node: config.node_id() }, LEAVE_HEARD, LEAVE_HEARD);
        let begun = tokio::time::Instant::now();
        let mut result = ask().await;
        // A leader refuses commands while it hands over.
        while result.is_err() && begun.elapsed() < LEAVE_HEARD / 2 {
            tokio::time::sleep(TICK).await;
            result = ask().await;
        }
        if let Err(error) = result {
            return tracing::info!(%error, "stopping without leaving the views");
        }
        let mut shared = self.shared_status.shared_views.subscribe();
        if tokio::time::timeout(LEAVE_DONE, shared.wait_for(|count| *count == 0)).await.is_err() {
            tracing::info!(views = *shared.borrow(), "stopping while still in views");
        }
    }

    /// Ends threads and connections, with a last checkpoint of each disk.
    async fn end(self) {
        let Self { owner, control, map_file, scrubs, damage, threads, .. } = self;
        owner.close();
        control.close().await;
        let joined = tokio::task::spawn_blocking(move || {
            map_file.write_pending();
            scrubs.flush();
            for file in damage.values() {
                file.flush();
            }
            drop(damage);
            threads.join();
        });
        let joined = joined.await;
        if joined.is_err() {
            tracing::error!("a disk's thread panicked");
        }
    }
}

/// The core's limits, as far as they are configured.
fn limits(config: &Config) -> Limits {
    Limits {
        scrub_every: config.scrub.every.0,
        scrub_rate: config.scrub.rate.0,
        rebuild_rate: config.rebuild.rate.0,
        rebuild_share: config.rebuild.share,
        ..Limits::default()
    }
}

async fn tick(owner: Arc<Owner>, requests: Arc<Requests>, audit: Arc<Audit>) {
    let mut active = owner.active();
    let mut slow = tokio::time::Instant::now();
    loop {
        owner.submit([Input::Tick]);
        if tokio::time::Instant::now() >= slow {
            slow = holdfast_rpc::next_beat(SLOW_TICK);
            owner.submit(requests.take_cancelled().into_iter().map(|id| Input::Cancelled { id }));
            audit.tick();
        }
        if tokio::time::timeout_at(slow, active.wait_for(|cores| *cores > 0)).await.is_ok() {
            tokio::time::sleep_until(holdfast_rpc::next_beat(TICK)).await;
        }
    }
}
