//! Starts the plugin's server and background tasks.

use crate::catalog::Catalog;
use crate::cluster::ClusterVolumes;
use crate::config::Config;
use crate::handlers::Plugin;
use crate::host;
use crate::metrics::Metrics;
use crate::requests::{Requests, RequestsError};
use crate::restarts::RESTART_PAUSE;
use crate::volumes::Volumes;
use crate::{gate, server};
use holdfast_client::{Cluster, RequestError};
use holdfast_telemetry::http::{self, Health};
use holdfast_telemetry::metrics::Registry;
use holdfast_volume::{Launcher, ListenError, OutliveError, listen};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The pause between checks for unused mounts. Chosen by eye.
const RECONCILE_PAUSE: Duration = Duration::from_secs(5);
/// Bounds of the pause between listings of the cluster's volumes. This host does not know of a volume that another host
/// creates during the last pause before an outage.
const REFRESH_PAUSE_MIN: Duration = Duration::from_secs(1);
const REFRESH_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The pause as a multiple of a listing's duration, which bounds the load on a cluster with many volumes.
const REFRESH_PAUSE_FACTOR: u32 = 10;

/// Why the plugin cannot serve.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Cluster(#[from] RequestError),
    /// One of the plugin's directories cannot be created.
    #[error("cannot create {path}: {source}; run docker-plugin as root, or choose --state-dir and --mount-dir")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The node id cannot be saved.
    #[error("cannot save the node id in {path}: {source}")]
    Host {
        /// The state directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The open requests cannot be loaded.
    #[error(transparent)]
    Requests(#[from] RequestsError),
    /// The plugin's socket cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The telemetry address cannot be bound.
    #[error(transparent)]
    Telemetry(#[from] http::ListenError),
    /// Mounts could not outlive the plugin as configured.
    #[error(transparent)]
    Outlive(#[from] OutliveError),
    /// The engine has stopped sharing the mount directory.
    #[error(
        "the engine cannot see mounts in {0}. It restarts a managed plugin; otherwise share that directory with it"
    )]
    Hidden(PathBuf),
}

/// The plugin is healthy while it runs. Each call reports an unavailable cluster itself.
struct Runs;

impl Health for Runs {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }
}

/// Called with the socket and the telemetry address when the engine can connect.
pub type Ready<'a> = Box<dyn FnOnce(&Path, Option<SocketAddr>) + Send + 'a>;

/// Serves the engine until `stop` becomes true. Mounts stay.
///
/// `ready` is called once, when the engine can connect. The cluster need not be available yet.
///
/// # Errors
/// [`RunError`]: before it serves, or when the engine cannot see its mounts.
pub fn run<'a>(
    config: Config,
    stop: watch::Receiver<bool>,
    ready: Ready<'a>,
) -> Pin<Box<dyn Future<Output = Result<(), RunError>> + Send + 'a>> {
    // Boxed, so that the future is compiled once here and not in each calling crate.
    Box::pin(serve(config, stop, ready))
}

async fn serve(
    config: Config,
    stop: watch::Receiver<bool>,
    ready: impl FnOnce(&Path, Option<SocketAddr>) + Send,
) -> Result<(), RunError> {
    let cluster = Cluster::connect(&config.cluster)?;
    let mount_dir = config.mount_dir.unwrap_or_else(|| config.state_dir.join("mounts"));
    for path in [&config.state_dir, &mount_dir] {
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.map_err(|source| RunError::Directory { path: path.clone(), source })?;
    }
    let requests = Requests::open(&config.state_dir)?;
    let node = host::node_id(config.node_id, &config.state_dir, &mount_dir, &requests)
        .map_err(|source| RunError::Host { path: config.state_dir.clone(), source })?;
    let listener = listen(&config.socket).await?;
    let launcher = Launcher::start(config.program, config.mounts_outlive, &config.state_dir, config.cluster.cluster)?
        .with_disk_cache(config.disk_cache);
    let volumes = ClusterVolumes::new(cluster, launcher, config.cluster_file, node, mount_dir.clone());
    let gates = volumes.gates().listen().and_then(|gates| {
        gates.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(gates)
    });
    let gates = gates.map_err(|source| RunError::Directory { path: mount_dir.clone(), source })?;
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    let plugin = Arc::new(Plugin::new(volumes, requests, Catalog::open(&config.state_dir), config.mount_wait, metrics));
    let telemetry = http::serve(&config.telemetry, registry, Arc::new(Runs)).await?;
    ready(&config.socket, telemetry.as_ref().map(http::Endpoint::address));
    // Aborted when this returns.
    let mut background = JoinSet::new();
    background.spawn(reconcile(Arc::clone(&plugin)));
    background.spawn(follow_volumes(Arc::clone(&plugin)));
    background.spawn(restart_containers(Arc::clone(&plugin)));
    background.spawn(gate::serve(gates, Arc::clone(&plugin)));
    tokio::select! {
        // The directory is watched before the first call is served.
        biased;
        () = plugin.propagation().broken(mount_dir.clone()) => Err(RunError::Hidden(mount_dir)),
        () = server::serve(listener, Arc::clone(&plugin), stop) => Ok(()),
    }
}

async fn reconcile<V: Volumes>(plugin: Arc<Plugin<V>>) {
    loop {
        plugin.reconcile().await;
        tokio::time::sleep(RECONCILE_PAUSE).await;
    }
}

async fn restart_containers<V: Volumes>(plugin: Arc<Plugin<V>>) {
    loop {
        tokio::time::sleep(RESTART_PAUSE).await;
        plugin.restart_containers().await;
    }
}

/// Keeps the catalog up to date, so that it also has the volumes of other hosts and of administrators when an outage
/// begins.
async fn follow_volumes<V: Volumes>(plugin: Arc<Plugin<V>>) {
    let mut took_before = Duration::ZERO;
    let mut answered = true;
    loop {
        let begun = Instant::now();
        let refreshed = plugin.refresh().await;
        match &refreshed {
            Ok(()) if !answered => tracing::info!("the cluster answers again"),
            Err(error) if answered => {
                tracing::warn!(error, "cannot list volumes; using the last known list")
            }
            _ => {}
        }
        answered = refreshed.is_ok();
        let took = if answered { begun.elapsed() } else { Duration::ZERO };
        // Use the shorter of the last two durations: a single slow listing means an election, not a large cluster.
        let usual = took.min(std::mem::replace(&mut took_before, took));
        if answered {
            plugin.settle_claims().await;
        }
        tokio::time::sleep((usual * REFRESH_PAUSE_FACTOR).clamp(REFRESH_PAUSE_MIN, REFRESH_PAUSE_MAX)).await;
    }
}
