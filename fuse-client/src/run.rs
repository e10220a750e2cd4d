//! Runs a mount from attach to final flush.
//!
//! Invariants:
//! * The mount appears only once the volume is attached, so a visible mount is usable.
//! * However the mount ends (umount(8), SIGTERM), buffered writes are flushed before the session closes, within
//!   [`FLUSH_DEADLINE`]. On a `fuseblk` mount, `umount(8)` returns when the data is durable or quarantined. On a plain
//!   mount it returns earlier, and the data is durable when this process exits or [`run`] returns. Another host's mount
//!   waits for that.
//! * The end of caching is confirmed only after the kernel's caches are invalidated.

use crate::activity;
use crate::aftermath::Aftermath;
use crate::barrier::Barriers;
use crate::blocking::apart;
use crate::browse::{Settings, SnapshotVolume};
use crate::cache::{Invalidator, block_inherited_names};
use crate::callers::Callers;
use crate::config::Config;
use crate::device::{Notifier, is_cut_off};
use crate::disk_cache::prepare_disk_cache;
use crate::echo::{self, Subscription};
use crate::error::{Error, FLUSH_DEADLINE};
use crate::fs::{FileSystem, KernelInvalidator, Shared, Volume};
use crate::generations::Generations;
use crate::health::MountHealth;
use crate::journal::{LogError, Store};
use crate::lost::OnLost;
use crate::mount::{self, Mount, MountError};
use crate::mounted::{Mounted, write_buffer};
use crate::session_record::SessionRecord;
use crate::snapshot;
use crate::supervisor::Keeper;
use crate::survival::{Earlier, Surviving, decline_io_uring, reporting};
use crate::syncfs::DeviceSyncs;
use crate::upkeep::{Reserves, sweep};
use backon::BlockingRetryable;
use holdfast_cache::DiskCache;
use holdfast_client::{
    Client, ClientError, Expired, Metrics, MountError as AttachError, MountOptions, Notice, Notices,
};
use holdfast_telemetry::http;
use holdfast_telemetry::metrics::Registry;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::namespace::SetAttributes;
use rustix::fd::AsRawFd;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

/// How long `umount` waits for the session to close once the data is durable. A closed session spares the next host a
/// wait.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a requested unmount waits for open files to be closed before it uses force.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the release of the volume lease waits for the write calls in progress. The lease of a file waits as long.
const WRITE_CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the serving threads may take to end once the mount is gone.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Called with the absolute mount point and the telemetry address once the mount is usable.
pub type Ready<'a> = Box<dyn FnOnce(&Path, Option<SocketAddr>) + Send + 'a>;

/// A mount that is being served.
pub type Running<'a> = Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>>;

/// Mounts a volume and serves it until it is unmounted, `stopped` becomes true or its sender is dropped. Then flushes
/// and closes the session.
///
/// `ready` is called once, with the absolute mount point and the telemetry address, when the mount is usable. Must be
/// called within a multi-threaded tokio runtime.
///
/// # Errors
/// [`Error`]. After [`Error::Flush`] or [`Error::FlushDeadline`], writes and namespace changes since the last `fsync`
/// may be lost.
pub fn run(config: Config, stopped: watch::Receiver<bool>, ready: Ready<'_>) -> Running<'_> {
    // Boxed, so that it is compiled once here and not in each calling program.
    Box::pin(mount_or_go_on(config, stopped, None, ready))
}

/// Like [`run`], for a worker. It resumes the previous worker's mount, if there is one. If this process exits
/// unexpectedly, the supervisor starts another worker. If this returns an error and the mount still exists, the next
/// worker can try again.
///
/// # Errors
/// As [`run`].
pub fn run_supervised(
    mut config: Config,
    stopped: watch::Receiver<bool>,
    keeper: Arc<Keeper>,
    ready: Ready<'_>,
) -> Running<'_> {
    config.pid = keeper.pid();
    Box::pin(mount_or_go_on(config, stopped, Some(keeper), ready))
}

async fn mount_or_go_on(
    mut config: Config,
    mut stopped: watch::Receiver<bool>,
    keeper: Option<Arc<Keeper>>,
    ready: impl FnOnce(&Path, Option<SocketAddr>) + Send,
) -> Result<(), Error> {
    let probe = tokio::spawn(apart(|| Callers::host().probe()));
    if let Some(keeper) = &keeper {
        decline_io_uring(keeper)?;
        match Earlier::find(keeper) {
            Ok(Some(earlier)) => return go_on(config, stopped, earlier, keeper, ready).await,
            Ok(None) => {}
            Err(error) => {
                if matches!(error, LogError::Abandoned) {
                    keeper.over();
                }
                return Err(error.into());
            }
        }
    }
    let point = config.mount_point.clone();
    apart(move || mount::prepare(&point)).await??;
    if let Some(directory) = config.options.disk_cache.clone() {
        let point = config.mount_point.clone();
        apart(move || prepare_disk_cache(&directory, &point)).await??;
    }
    let record = open_record(&config, keeper.clone()).await;
    let (mut options, mut registry, invalidator) = mount_options(&config);
    options.config.predecessors = record.as_deref().map(SessionRecord::predecessors).unwrap_or_default();
    let health = Arc::new(MountHealth::new(&options, &mut registry));
    let address = config.options.telemetry.as_deref().unwrap_or(http::ADDRESS_DEFAULT);
    let endpoint = http::serve(address, registry, health.clone()).await?;
    let telemetry = endpoint.as_ref().map(http::Endpoint::address);
    let (client, notices, store) = tokio::select! {
        connected = connect(&mut config, options, keeper.is_some()) => connected?,
        _ = stopped.wait_for(|stop| *stop) => return Ok(()),
    };
    health.serves(client.clone());
    let fs = FileSystem::new(client.clone());
    let root = tokio::select! {
        biased;
        root = choose_tree(&config, &fs, store.as_ref()) => root,
        _ = stopped.wait_for(|stop| *stop) => return Ok(()),
    };
    let surviving = keeper.clone().zip(store).map(|(keeper, store)| {
        let telemetry = telemetry.map(|address| address.to_string());
        Surviving { keeper, store, telemetry }
    });
    invalidator.set(&fs);
    let begun = {
        let config = config.clone();
        let fs = fs.clone();
        let recorder = health.activity.recorder.clone();
        apart(move || {
            let Config { mount_point, volume, options, .. } = &config;
            Mounted::start_surviving(mount_point, volume, root?, options, &fs, recorder, surviving.as_ref())
        })
    };
    let served = match begun.await.flatten() {
        Ok(mounted) => {
            if let (Some(keeper), Some(device)) = (&keeper, mounted.mount.device()) {
                start_watchdog(keeper.pid(), device.to_owned()).await;
            }
            // The kernel takes tens of milliseconds to list its functions, and the first lookups would wait for that.
            drop(probe.await);
            begin_record(record.clone(), &client, keeper.clone()).await;
            let _echoes = begin_echoes(&config, &mounted, &client, &health, false).await;
            ready(mounted.mount.point(), telemetry);
            let serving = serve(&config, fs, notices, &health, stopped, mounted, record.clone());
            reporting(&client, keeper.as_deref(), serving).await
        }
        Err(error) => Err(error),
    };
    end(client, &health, served, keeper.as_deref(), record).await
}

/// This mount's record on its host, if it can have one.
type Record = Option<Arc<SessionRecord>>;

async fn open_record(config: &Config, keeper: Option<Arc<Keeper>>) -> Record {
    let config = config.clone();
    apart(move || SessionRecord::open(&config, keeper.as_deref())).await.ok().flatten().map(Arc::new)
}

async fn begin_record(record: Record, client: &Client, keeper: Option<Arc<Keeper>>) {
    if let Some((record, session)) = record.zip(client.session()) {
        drop(apart(move || record.begin(session, keeper.as_deref())).await);
    }
}

/// Finds the directory to mount, and ties the file handles to it.
async fn choose_tree(config: &Config, fs: &Shared<Client>, journal: Option<&Arc<Store>>) -> Result<InodeId, Error> {
    let store = journal.map(Arc::as_ref);
    let root = crate::subdir::resolve(fs.volume(), &config.options.subdir, store).await?;
    let failed = |error| Error::Attach { volume: config.volume.clone(), source: AttachError::Client(error) };
    fs.set_generations(Generations::begin(fs.volume(), config.cluster.cluster, root, store).await.map_err(failed)?);
    if config.adopts_top_directory {
        adopt(fs.volume(), root).await.map_err(failed)?;
    }
    show_snapshots(config, fs, root, journal.cloned());
    Ok(root)
}

/// Lets the mount answer for `.snapshots`. Whether it has one is asked only when a program looks for it.
fn show_snapshots(config: &Config, fs: &Shared<Client>, root: InodeId, store: Option<Arc<Store>>) {
    let client = ClientRecord { exclusive: false, instance_generation: Default::default(), ..config.client_record() };
    let mut options = MountOptions::new(config.volume.clone(), client);
    options.config.soft = config.options.soft;
    options.config.read_cache_bytes = config.options.cache_bytes.unwrap_or(options.config.read_cache_bytes);
    options.config.zone.clone_from(&config.options.zone);
    let weak = Arc::downgrade(fs);
    let on_doubt = move |name: &FileName| {
        let name = name.clone();
        if let Some(fs) = weak.upgrade() {
            crate::pool::run(move || fs.expire_snapshot(&name));
        }
    };
    fs.set_snapshots(SnapshotVolume::new(fs.volume().clone(), Settings { root, options, store }, on_doubt));
}

/// Gives a directory that root owns to this process's user and group.
async fn adopt(client: &Client, directory: InodeId) -> Result<(), ClientError> {
    let user = rustix::process::geteuid();
    if !user.is_root() && client.attributes(directory).await?.uid == 0 {
        let group = rustix::process::getegid();
        let owner = SetAttributes { uid: Some(user.as_raw()), gid: Some(group.as_raw()), ..SetAttributes::default() };
        client.set_attributes(directory, owner).await?;
    }
    Ok(())
}

/// Subscribes to other hosts' changes, if the mount repeats them.
async fn begin_echoes(
    config: &Config,
    mounted: &Mounted,
    client: &Client,
    health: &MountHealth,
    is_inherited: bool,
) -> Option<Subscription> {
    let parts = echo::Parts {
        stage: mounted.stage.clone()?,
        mount: mounted.mount.clone(),
        channel: mounted.session.channel().descriptor().as_raw_fd(),
        store: mounted.store.clone(),
        client: client.clone(),
        metrics: health.echoes.clone(),
        is_inherited,
        is_requested: config.options.notify == Some(true),
    };
    let subscribed = tokio::select! {
        subscribed = apart(move || echo::subscribe(parts)) => subscribed.ok()?,
        // The first echo cannot mount the file system again until an `umount` that has begun is answered.
        () = mounted.barriers.destroyed() => return None,
    };
    subscribed
        .inspect_err(|error| tracing::error!(%error, "the option notify raises no events: cannot start a thread"))
        .ok()
}

/// A mount also works without its watchdog.
async fn start_watchdog(supervisor: u32, device: String) {
    if let Ok(Err(error)) = apart(move || crate::watchdog::start(supervisor, &device)).await {
        tracing::info!(%error, "cannot start the watchdog; if this mount is killed, it may need `umount -f`");
    }
}

/// Opens the session, with a recovery journal if the mount is supervised. Makes the mount of a snapshot read-only.
async fn connect(
    config: &mut Config,
    mut options: MountOptions,
    is_supervised: bool,
) -> Result<(Client, Notices, Option<Arc<Store>>), Error> {
    let mut is_snapshot = false;
    loop {
        // A refusal ends its journal.
        let store =
            is_supervised.then(|| Store::new(write_buffer(&config.options))).transpose().map_err(LogError::Io)?;
        if is_snapshot && let Some(store) = &store {
            snapshot::record(store);
        }
        options.journal = store.clone().map(|store| store as _);
        match Client::connect(&config.cluster, options.clone()).await {
            Ok((client, notices)) => {
                warn_if_not_writable(config, is_snapshot);
                return Ok((client, notices, store));
            }
            Err(error) if !options.config.read_only && snapshot::is_read_only_refusal(&error) => {
                is_snapshot = true;
                options.config.read_only = true;
                config.options.read_only = true;
            }
            Err(source) => return Err(Error::Attach { volume: config.volume.clone(), source }),
        }
    }
}

/// `rw` is no reason to refuse the mount, because mount(8) adds it unless it is given `ro`.
fn warn_if_not_writable(config: &Config, is_snapshot: bool) {
    if config.options.asks_to_write && config.options.read_only {
        let reason = match is_snapshot {
            true => "it shows a snapshot. To write, mount a clone of it",
            false => "its credential allows only reading. To write, use one that was created with `--access write`",
        };
        tracing::warn!(
            notice = tracing::field::Empty,
            "the mount is read-only despite the option rw: {reason}. Otherwise give the option ro"
        );
    }
}

/// Resumes a mount from the previous worker's recovery journal.
async fn go_on(
    mut config: Config,
    stopped: watch::Receiver<bool>,
    earlier: Earlier,
    keeper: &Arc<Keeper>,
    ready: impl FnOnce(&Path, Option<SocketAddr>) + Send,
) -> Result<(), Error> {
    let begun = std::time::Instant::now();
    config.options.read_only |= snapshot::is_recorded(&earlier.store);
    let (mut options, mut registry, invalidator) = mount_options(&config);
    options.journal = Some(earlier.store.clone());
    options.config.follows_crash = keeper.failed();
    let health = Arc::new(MountHealth::new(&options, &mut registry));
    // Reuse the previous address if it is still free, so that scrapers notice nothing.
    let address = earlier.telemetry.clone().unwrap_or_else(|| http::OFF.into());
    let requests = earlier.left.len();
    let files = earlier.handles.len();
    let root = crate::subdir::recorded(&earlier.store)?;
    let generations = Generations::recorded(&earlier.store)?;
    let kernel = Notifier::new(&earlier.session, root);
    block_inherited_names(&earlier.store, &kernel);
    let resumed = Client::resume(&config.cluster, options, earlier.store.memory(), earlier.handles.clone());
    let (client, notices) = resumed.map_err(|source| Error::Attach { volume: config.volume.clone(), source })?;
    health.serves(client.clone());
    let fs = FileSystem::new(client.clone());
    fs.set_generations(generations);
    show_snapshots(&config, &fs, root, Some(earlier.store.clone()));
    invalidator.set(&fs);
    let mounted = {
        let options = config.options.clone();
        let fs = fs.clone();
        let recorder = health.activity.recorder.clone();
        let keeper = keeper.clone();
        apart(move || Mounted::resume(earlier, keeper, &options, &fs, recorder, || fs.volume().all_called()))
    };
    // If this fails, the session stays open and the next worker can try again.
    let mounted = mounted.await??;
    if client.is_attached() && client.cache_ttl().is_zero() {
        // The client also requests this invalidation, but may have done so before the kernel was connected.
        fs.expire(&Expired::All);
    }
    tracing::info!(requests, files, took = ?begun.elapsed(), "resumed the mount from the previous worker");
    let endpoint = http::serve(&address, registry, health.clone()).await;
    if let Err(error) = &endpoint {
        tracing::warn!(%error, "cannot reopen the telemetry endpoint; the mount continues without it");
    }
    let _echoes = begin_echoes(&config, &mounted, &client, &health, true).await;
    // The previous worker may have exited before it reported readiness.
    let telemetry = endpoint.as_ref().ok().and_then(Option::as_ref).map(http::Endpoint::address);
    ready(mounted.mount.point(), telemetry);
    // A mount that has no record gets none: the folder may be below the mount point by now.
    let record = if SessionRecord::is_held(keeper) { open_record(&config, Some(keeper.clone())).await } else { None };
    let serving = serve(&config, fs, notices, &health, stopped, mounted, record.clone());
    let served = reporting(&client, Some(keeper), serving).await;
    end(client, &health, served, Some(keeper), record).await
}

/// After the unmount: flushes, quarantines what cannot be flushed, and closes the session. If this process exits
/// midway, the next worker finishes the job.
async fn end(
    client: Client,
    health: &MountHealth,
    mut served: Result<Served, Error>,
    keeper: Option<&Keeper>,
    record: Record,
) -> Result<(), Error> {
    health.ends();
    let barriers = served.as_ref().map_or_else(|_| Arc::default(), |served| served.barriers.clone());
    let deadline = barriers.flush_deadline();
    // The next mount should find all that this one has read.
    let drained = async {
        if let Some(cache) = client.disk_cache() {
            cache.drain().await;
        }
    };
    let (mut flushed, ()) = tokio::join!(flush(&client, &barriers, deadline), drained);
    if let Ok(Served { heed, aftermath, .. }) = served.as_mut() {
        if !client.is_over() {
            // If anything is still unsent, the cluster is not accepting it. This is the last chance to quarantine it.
            let lost = client.unflushed();
            let changes = client.changes_left();
            let aftermath = aftermath.clone();
            if !lost.is_empty() || changes > 0 {
                let reason = "the mount ended before the cluster accepted the writes";
                let kept = apart(move || aftermath.keep_all(reason, &lost, changes)).await?;
                flushed = Err(Error::Unflushed { kept });
            }
            heed.abort();
        } else if timeout_at(deadline, &mut *heed).await.is_err() {
            // The task is still quarantining the lost writes. Let `umount` return meanwhile.
            barriers.release();
            let _ = heed.await;
        }
    }
    barriers.release();
    // A session that could not be closed is left to the next mount.
    if let Some(record) = record.filter(|_| client.is_over()) {
        drop(apart(move || record.remove()).await);
    }
    match keeper {
        Some(keeper) if served.is_ok() && flushed.is_ok() => keeper.done(),
        Some(keeper) => keeper.over(),
        None => {}
    }
    served?;
    flushed
}

/// The state that outlives the unmount.
struct Served {
    /// The task that handles the client's notices. It ends with the session.
    heed: JoinHandle<()>,
    aftermath: Arc<Aftermath>,
    barriers: Arc<Barriers>,
}

/// The default threshold above which a call is logged as slow.
const SLOW_OPERATION: Duration = Duration::from_secs(1);

/// Builds the client's options, its metrics registry and its kernel cache invalidator.
fn mount_options(config: &Config) -> (MountOptions, Registry, Arc<KernelInvalidator>) {
    let mut registry = Registry::default();
    let slow = config.options.slow_operation.unwrap_or(SLOW_OPERATION);
    let mut options = MountOptions::new(config.volume.clone(), config.client_record());
    options.metrics = Arc::new(Metrics::register(&mut registry, slow));
    options.disk_cache = config.options.disk_cache_settings().and_then(|settings| {
        let started = DiskCache::start(settings, config.cluster.cluster, &mut registry);
        started.inspect_err(|error| tracing::error!(%error, "no disk cache: cannot start a thread")).ok().map(Arc::new)
    });
    let (given, core) = (&config.options, &mut options.config);
    core.read_only = given.read_only;
    core.soft = given.soft;
    core.write_buffer_bytes = given.write_buffer_bytes.unwrap_or(core.write_buffer_bytes);
    core.read_cache_bytes = given.cache_bytes.unwrap_or(core.read_cache_bytes);
    core.writeback_delay = given.delay_of_each_cache();
    core.kernel_write_back = given.writeback_cache;
    core.relatime = given.relatime;
    core.zone.clone_from(&given.zone);
    if given.dirsync {
        core.async_ops_max = 0;
    }
    core.flush_on_close = given.flush_on_close == Some(true);
    core.strict_fence = given.strict_fence;
    core.block_when_over = given.on_lost == OnLost::Block;
    let invalidator = Arc::new(KernelInvalidator::default());
    options.invalidator = Some(invalidator.clone());
    (options, registry, invalidator)
}

/// Serves until the unmount. Returns the task that still handles the client's notices.
async fn serve(
    config: &Config,
    fs: Shared<Client>,
    notices: Notices,
    health: &Arc<MountHealth>,
    stopped: watch::Receiver<bool>,
    mounted: Mounted,
    record: Record,
) -> Result<Served, Error> {
    let aftermath = Arc::new(Aftermath {
        volume: config.volume.clone(),
        session: fs.volume().session().map_or(0, |session| session.0).into(),
        point: mounted.mount.point().to_path_buf(),
        device: mounted.mount.device().map(str::to_owned),
        on_lost: config.options.on_lost,
        quarantine: config.options.quarantine.folder(),
        store: mounted.store.clone(),
        client: fs.volume().clone(),
        channel: mounted.session.channel(),
        health: health.clone(),
    });
    let (write_back, events) = mpsc::unbounded_channel();
    let heed = tokio::spawn(heed(fs.clone(), notices, mounted.notifier(), write_back, aftermath.clone(), record));
    let barriers = mounted.barriers.clone();
    let period = config.options.delay_of_each_cache();
    let sync = tokio::spawn(crate::syncfs::every(period, events, fs.clone(), mounted.mount.clone(), barriers.clone()));
    let client = fs.volume().clone();
    let mount = mounted.mount.clone();
    let watch = tokio::spawn(barriers.clone().watch(move || client.is_over(), move || mount.is_detached()));
    let _syncs = mounted.mount.tripwire().map(|tripwire| DeviceSyncs::serve(tripwire.clone(), fs.clone()));
    let sweep = tokio::spawn(sweep(fs.clone()));
    let read_cache = config.options.cache_bytes.is_none().then(|| fs.volume().clone());
    let reserves = Reserves { read_cache, write_buffer: mounted.arena.clone(), journal: mounted.store.clone() };
    let trim = tokio::spawn(reserves.trim());
    let top =
        mounted.mount.device().map(|device| tokio::spawn(activity::serve(device.into(), health.activity.clone())));
    let warm = mounted.mount.device().filter(|_| config.options.disk_cache.is_some());
    let warm = warm.map(|device| tokio::spawn(activity::serve_warmers(device.into(), fs.volume().clone())));
    tokio::select! {
        // The kernel keeps the connection open, and `umount` waiting, until the flush is over.
        () = barriers.destroyed() => tracing::info!("unmounting"),
        () = disconnected(mounted, &fs, stopped) => {}
    }
    for task in [sweep, trim, sync, watch].into_iter().chain(top).chain(warm) {
        task.abort();
    }
    Ok(Served { heed, aftermath, barriers })
}

/// Waits until the kernel has closed the connection. Unmounts when `stopped` becomes true.
async fn disconnected(mounted: Mounted, fs: &Shared<Client>, mut stopped: watch::Receiver<bool>) {
    let ended = mounted.ended.clone();
    tokio::select! {
        () = ended.notified() => tracing::info!("unmounted"),
        // Another volume may be mounted in its place by now.
        _ = stopped.wait_for(|stop| *stop), if !is_cut_off(mounted.session.channel().descriptor()) => {
            let mount = mounted.mount.clone();
            let fs = fs.clone();
            let client = fs.volume().clone();
            tokio::spawn(async move {
                // Until then, programs may still write. They would make more dirty pages than the servers take in time.
                tokio::time::sleep(BUSY_TIMEOUT).await;
                client.stopping();
            });
            // Unmounting writes back dirty mapped pages, so it may wait for the cluster.
            match timeout(FLUSH_DEADLINE, apart(move || take_down(&mount, &fs))).await {
                Ok(result) => {
                    if let Err(error) = result.and_then(|done| Ok(done?)) {
                        tracing::error!(%error, "cannot unmount; remove the mount with `umount -l`");
                    }
                }
                Err(_) => tracing::error!("the unmount timed out: the cluster is not accepting the remaining writes"),
            }
        }
    }
    // The threads exit when the mount is gone. A lazily detached mount (an ordinary user's) is gone when its last file
    // is closed.
    if timeout(END_TIMEOUT, apart(move || mounted.session.join())).await.is_err() {
        tracing::warn!("files are still open in the mount; calls on them will fail once this process exits");
    }
}

/// Unmounts, with force if it stays in use.
fn take_down(mount: &Mount, fs: &Shared<Client>) -> Result<(), MountError> {
    let begun = std::time::Instant::now();
    let may_pass = |error: &MountError| matches!(error, MountError::InUse { .. }) && begun.elapsed() < BUSY_TIMEOUT;
    let unmounted = (|| mount.unmount()).retry(std::iter::repeat(Duration::from_millis(50))).when(may_pass).call();
    let Err(MountError::InUse { point }) = unmounted else { return unmounted };
    tracing::warn!(point = %point.display(), "the mount is still in use; unmounting by force, so calls on open files will fail");
    fs.write_back().stop_writers();
    mount.unmount_by_force()
}

/// Flushes and closes the session. `umount` returns once the data is durable, even if the cluster then becomes
/// unreachable before the session is closed.
async fn flush(client: &Client, barriers: &Barriers, deadline: Instant) -> Result<(), Error> {
    let release = async {
        // Refused writes leave nothing to wait for. The unmount reports them if no writer was told.
        if client.sync_all().await.err().is_none_or(|error| error.is_out_of_space()) {
            tokio::time::sleep(CLOSE_TIMEOUT).await;
            barriers.release();
        }
        std::future::pending().await
    };
    let closed = tokio::select! {
        biased;
        never = release => never,
        closed = timeout_at(deadline, client.unmount()) => closed,
    };
    closed.map_err(|_| Error::FlushDeadline)?.map_err(Error::Flush)
}

/// Handles the client's notices that concern the whole mount.
async fn heed(
    fs: Shared<Client>,
    mut notices: Notices,
    notifier: Notifier,
    write_back: mpsc::UnboundedSender<u64>,
    aftermath: Arc<Aftermath>,
    record: Record,
) {
    let invalidator = match Invalidator::new(notifier) {
        Ok(invalidator) => Arc::new(invalidator),
        Err(error) => {
            return tracing::error!(%error, "cannot start the invalidation threads: caching cannot be stopped");
        }
    };
    while let Some(notice) = notices.recv().await {
        match notice {
            Notice::VolumeRecalled { event } => stop_caching(&fs, invalidator.clone(), event).await,
            // The receiver is gone only when the session is about to end.
            Notice::WriteBack { event } if fs.write_back().is_enabled() => _ = write_back.send(event),
            Notice::WriteBack { event } => fs.volume().written_back(event),
            Notice::WriteBackMappings { inode } => {
                let fs = fs.clone();
                crate::pool::run(move || fs.write_back_mappings(inode));
            }
            Notice::HandOver { inode, number } => fs.hand_over(inode, number),
            Notice::Refused { inode, error, waited } => {
                aftermath.health.refusals.record(fs.volume(), inode, error, waited);
            }
            Notice::Grown { event, files } => fs.raise_sizes(event, files),
            Notice::TokenWanted { directory } => fs.yield_token(directory),
            // The client gives these to `echo` itself.
            Notice::Changes(_) => {}
            Notice::VolumeGranted => {
                tracing::info!("volume lease granted: caching starts");
                fs.start_caching();
            }
            Notice::Dropped { session, reason, lost, changes } => {
                if changes > 0 {
                    fs.forget_deletions();
                }
                let aftermath = aftermath.clone();
                if let Err(error) = apart(move || aftermath.dropped(session.0, &reason, &lost, changes)).await {
                    tracing::error!(%error, "cannot quarantine the writes that were dropped with the session");
                }
            }
            Notice::Resumed { session, previous, reason } => {
                aftermath.session.store(session.0, Ordering::SeqCst);
                // The old session's timeouts have passed, and its pages are marked stale. This drops what is left.
                let (inodes, names) = fs.stop_caching();
                let invalidator = invalidator.clone();
                if let Err(error) = apart(move || invalidator.run(inodes, names)).await {
                    tracing::error!(%error, "invalidation failed");
                }
                fs.start_caching();
                if let Some(record) = record.clone() {
                    // The local disk must not hold up later notices.
                    tokio::spawn(apart(move || record.set(session)));
                }
                tracing::warn!(session = session.0, previous = previous.0, reason, "mount resumed under a new session");
            }
            Notice::SessionOver { reason, unmounted: true, .. } => return tracing::info!(reason, "session is over"),
            Notice::SessionOver { reason, lost_bytes, lost, lost_changes, .. } => {
                if lost_changes > 0 {
                    tracing::warn!(lost_changes, "unsynced changes of names and attributes were lost");
                }
                if let Err(error) = apart(move || aftermath.of(&fs, &reason, lost_bytes, lost)).await {
                    tracing::error!(%error, "cannot apply on_lost and quarantine unsent writes after the session ended");
                }
                return;
            }
            // The client logs what it is waiting for, which is often not the server that it has asked.
            Notice::Reachable { reachable, detail } => {
                tracing::debug!(reachable, detail, "a server's state has changed")
            }
            Notice::InvariantBroken { invariant } => {
                tracing::error!(
                    invariant,
                    "an invariant of the mount is broken; remount soon, and please report this bug"
                );
            }
            Notice::WriteLost { inode, error, .. } => {
                tracing::error!(%inode, %error, "buffered writes could not be stored")
            }
            Notice::Holding { is_holding } => log_holding(is_holding),
            Notice::ChangeLost { change, error } => {
                tracing::error!(change, %error, "the leader refused a change that the mount had acknowledged; please report this bug");
            }
        }
    }
}

fn log_holding(is_holding: bool) {
    if is_holding {
        tracing::warn!(
            "the pool is full: buffered writes and the changes behind them wait for space, and new writes fail with \
             ENOSPC; see `holdfast status`"
        );
    } else {
        tracing::info!("no buffered write waits for space any more");
    }
}

/// Empties the kernel's caches, and confirms that.
async fn stop_caching<V: Volume>(fs: &Shared<V>, invalidator: Arc<Invalidator>, event: u64) {
    let caching = fs.clone();
    let invalidate = move || {
        let (inodes, names) = caching.stop_caching();
        tracing::info!(
            inodes = inodes.len(),
            names = names.len(),
            "volume lease recalled for another mount: caching stops"
        );
        invalidator.run(inodes, names);
    };
    if let Err(error) = apart(invalidate).await {
        // Do not confirm. The cluster then treats this mount as unresponsive, which is safe.
        tracing::error!(%error, "invalidation failed");
        return;
    }
    let writing = fs.clone();
    if timeout(WRITE_CALL_TIMEOUT, apart(move || writing.await_all_write_calls())).await.is_err() {
        tracing::info!("releasing the volume lease although a write call is still in progress");
    }
    if let Some(until) = fs.told_before() {
        tracing::info!("waiting for the previous worker's kernel cache entries to expire");
        tokio::time::sleep_until(until.into()).await;
    }
    fs.volume().invalidated(event);
}
