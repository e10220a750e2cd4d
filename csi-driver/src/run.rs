//! Starts, serves and stops the driver.

use crate::config::Config;
use crate::controller::{ControllerService, DRIVER};
use crate::group_controller::GroupControllerService;
use crate::identity::IdentityService;
use crate::kept::KeptDirectories;
use crate::metrics::Metrics;
use crate::node::NodeService;
use crate::proto::controller_server::ControllerServer;
use crate::proto::group_controller_server::GroupControllerServer;
use crate::proto::identity_server::IdentityServer;
use crate::proto::node_server::NodeServer;
use crate::readiness::Readiness;
use crate::snapshots::sweep;
use crate::status::status;
use crate::topology;
use holdfast_client::{Cluster, RequestError};
use holdfast_telemetry::http;
use holdfast_telemetry::metrics::Registry;
use holdfast_volume::{Launcher, ListenError, Mounts, OutliveError, VolumeError, Volumes, listen};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::transport::Server;

/// How long startup waits for the cluster before it reports ready. Registration continues in the background.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long calls in flight may take at shutdown. Work that they started continues, and the next driver process resumes
/// it.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between attempts to register this node.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause between checks that this node has not lost its place in the registry.
const REGISTER_AGAIN: Duration = Duration::from_mins(5);
/// How long a stop waits to record itself in the registry.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(2);
/// The directory for files that need not survive a reboot.
pub const RUN_DIR: &str = "/run/holdfast";

/// Why the driver cannot run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The driver's certificate cannot be used.
    #[error(transparent)]
    Cluster(#[from] RequestError),
    /// The socket cannot be bound.
    #[error(transparent)]
    Socket(#[from] ListenError),
    /// The telemetry address cannot be bound.
    #[error(transparent)]
    Telemetry(#[from] http::ListenError),
    /// Mounts could not outlive the driver as configured.
    #[error(transparent)]
    Outlive(#[from] OutliveError),
    /// The node id is invalid.
    #[error("--node-id: {0}")]
    Node(VolumeError),
    /// The gRPC server failed.
    #[error("the server ended: {0}")]
    Server(#[from] tonic::transport::Error),
}

/// The addresses on which the driver serves.
#[derive(Clone, Debug)]
pub struct Ready {
    /// The path of the gRPC socket.
    pub socket: PathBuf,
    /// The address of `/healthz`, `/readyz` and `/metrics`, if enabled.
    pub telemetry: Option<SocketAddr>,
}

/// Serves until `stopped` becomes true (or its sender is gone). `ready` is called once, when calls are answered. Mounts
/// stay when it ends.
///
/// # Errors
/// [`Error`]
pub fn run<'a>(
    config: Config,
    stopped: watch::Receiver<bool>,
    ready: Box<dyn FnOnce(&Ready) + Send + 'a>,
) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>> {
    // Boxed, so that the future is compiled once here and not in each calling crate.
    Box::pin(serve(config, stopped, ready))
}

async fn serve(
    config: Config,
    mut stopped: watch::Receiver<bool>,
    ready: impl FnOnce(&Ready) + Send,
) -> Result<(), Error> {
    let cluster = Cluster::connect(&config.cluster)?;
    let volumes = volumes(cluster);
    let registers = config.role.mounts() && !config.is_registered;
    let (written, registered) = watch::channel(!registers);
    let readiness = Readiness::new(volumes.cluster().clone(), registered);
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    let endpoint = http::serve(&config.telemetry, registry, std::sync::Arc::new(readiness.clone())).await?;
    let listener = listen(&config.socket).await?;
    let launcher =
        Launcher::start(config.program.clone(), config.mounts_outlive, &config.state_dir, config.cluster.cluster)?
            .in_zone(config.zone.clone())
            .with_disk_cache(config.disk_cache.clone());
    let kept = KeptDirectories::new(&config.state_dir, Path::new(RUN_DIR), config.cluster.clone(), &config.node_id);
    if config.role.mounts() {
        let registering = tokio::spawn(register(volumes.clone(), config.node_id.clone(), kept.clone(), written));
        // If the cluster is up, register first, so that volumes can be published to this node as soon as it is ready.
        if let Ok(Ok(Err(error))) = timeout(START_TIMEOUT, registering).await {
            return Err(Error::Node(error));
        }
    }
    let id = config.cluster.cluster.to_string();
    let identity = IdentityService { name: config.name.clone(), readiness: readiness.clone() };
    let controller = config.role.controls().then(|| {
        ControllerServer::new(ControllerService {
            volumes: volumes.clone(),
            cluster: id.clone(),
            metrics: metrics.clone(),
        })
    });
    let groups = GroupControllerService { volumes: volumes.clone(), metrics: metrics.clone() };
    let groups = config.role.controls().then(|| GroupControllerServer::new(groups));
    let node = config.role.mounts().then(|| {
        let node = config.node_id.clone();
        let mounts = Mounts::new(volumes.clone(), launcher, config.cluster_file.clone(), node.clone());
        NodeServer::new(NodeService {
            volumes: volumes.clone(),
            mounts,
            kept,
            node,
            topology: topology::of_node(&id, config.has_cluster_label, config.zone.as_deref()),
            inline_bytes_max: config.inline_bytes_max,
            metrics: metrics.clone(),
        })
    });
    let router = Server::builder()
        .add_service(IdentityServer::new(identity))
        .add_optional_service(controller)
        .add_optional_service(groups)
        .add_optional_service(node);
    let mut stop = stopped.clone();
    let served = router.serve_with_incoming_shutdown(UnixListenerStream::new(listener), async move {
        let _ = stop.wait_for(|stop| *stop).await;
    });
    tokio::pin!(served);
    ready(&Ready { socket: config.socket.clone(), telemetry: endpoint.as_ref().map(http::Endpoint::address) });
    tokio::select! {
        ended = &mut served => return Ok(ended?),
        () = readiness.follow() => {}
        () = sweep(volumes.clone()), if config.role.controls() => {}
        () = stay_registered(&volumes, &config.node_id), if registers => {}
        _ = stopped.wait_for(|stop| *stop) => {}
    }
    if timeout(STOP_TIMEOUT, served).await.is_err() {
        tracing::warn!("stopping with calls in flight; the next driver process resumes them");
    }
    if registers {
        // Without the mark, the node only keeps its place for longer.
        let _ = timeout(RETIRE_TIMEOUT, volumes.retire_node(&config.node_id)).await;
    }
    Ok(())
}

/// Registers this node again now and then, for ever.
async fn stay_registered(volumes: &Volumes<Cluster>, node: &str) {
    loop {
        tokio::time::sleep(REGISTER_AGAIN).await;
        if let Err(error) = volumes.register_node(node).await {
            tracing::debug!(node, %error, "cannot check that this node is registered");
        }
    }
}

/// The driver's view of a cluster's volumes.
pub fn volumes(cluster: Cluster) -> Volumes<Cluster> {
    Volumes::new(cluster, DRIVER).own_only().publishing()
}

/// Deletes the inline volumes of a permanently lost node, except those with a live mount. Returns each volume's name
/// and result.
///
/// # Errors
/// When the cluster does not answer.
pub async fn prune(cluster: Cluster, node: &str) -> Result<Vec<(String, Result<(), VolumeError>)>, VolumeError> {
    Volumes::new(cluster, DRIVER).prune(node).await
}

/// Registers this node and marks its inline volumes on disk, retrying until the cluster answers. Fails only for an
/// invalid id.
pub(crate) async fn register<C: holdfast_volume::Cluster>(
    volumes: Volumes<C>,
    node: String,
    kept: KeptDirectories,
    done: watch::Sender<bool>,
) -> Result<(), VolumeError> {
    while !*done.borrow() {
        match volumes.register_node(&node).await {
            // The registry is hidden from a node's own credential. The controller knows the node by that credential.
            Ok(()) | Err(VolumeError::Unpublished { .. }) => break,
            Err(error @ VolumeError::Invalid { .. }) => return Err(error),
            Err(error) => tracing::warn!(node, %error, "cannot register this node yet"),
        }
        tokio::time::sleep(PAUSE).await;
    }
    tracing::info!(node, "registered: volumes can be published to this node");
    done.send_replace(true);
    while let Err(refused) = mark_inline(&volumes, &node, &kept).await {
        tracing::warn!(node, error = refused.message(), "cannot list this node's inline volumes yet");
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Marks the inline volumes that were created by a driver without markers.
async fn mark_inline<C: holdfast_volume::Cluster>(
    volumes: &Volumes<C>,
    node: &str,
    kept: &KeptDirectories,
) -> Result<(), Status> {
    if kept.is_complete() {
        return Ok(());
    }
    kept.complete(&volumes.inline_ids(node).await.map_err(status)?)
}
