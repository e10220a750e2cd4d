//! The arguments of the Docker plugin, the CSI driver and the failover controller.

use clap::Args;
use holdfast_fuse_client::options::{self, OptionError};
use holdfast_volume::{DISK_CACHE_SIZE_VARIABLE, DISK_CACHE_VARIABLE, Outlive};
use std::path::PathBuf;

/// What a plugin's mounts outlive.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum MountsOutlive {
    /// Mounts outlive the plugin's process.
    Process,
    /// Mounts also outlive the plugin's cgroup. Use this in a systemd unit.
    Cgroup,
    /// Mounts outlive the plugin's container. It must share the host's PID namespace, and --state-dir must be on the
    /// host.
    Container,
}

impl From<MountsOutlive> for Outlive {
    fn from(value: MountsOutlive) -> Self {
        match value {
            MountsOutlive::Process => Self::Process,
            MountsOutlive::Cgroup => Self::Cgroup,
            MountsOutlive::Container => Self::Container,
        }
    }
}

/// The disk cache of a plugin's mounts.
#[derive(Debug, Args)]
pub struct PluginDiskCache {
    /// Keep what the mounts read from other hosts in this directory. By default there is no disk cache.
    #[arg(long, env = DISK_CACHE_VARIABLE, value_name = "DIR")]
    disk_cache: Option<String>,
    /// The most space that the disk cache takes; by default 10GiB.
    #[arg(long, env = DISK_CACHE_SIZE_VARIABLE, value_name = "SIZE")]
    disk_cache_size: Option<String>,
}

impl PluginDiskCache {
    /// The settings, if a directory is named. A managed plugin always has the variables, so an empty value counts as none.
    pub fn settings(&self) -> Result<Option<holdfast_cache::Settings>, OptionError> {
        let given = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
        let Some(directory) = given(&self.disk_cache) else { return Ok(None) };
        let size = given(&self.disk_cache_size).as_deref().map(options::disk_cache_size).transpose()?;
        let size_bytes = size.unwrap_or(holdfast_cache::SIZE_BYTES_DEFAULT);
        Ok(Some(holdfast_cache::Settings { directory: options::disk_cache(&directory)?, size_bytes }))
    }
}

/// A mount may have to wait for a lease to expire, and the Docker engine gives up after two minutes.
fn mount_wait(text: &str) -> Result<std::time::Duration, String> {
    let holdfast_config::Span(wait) = text.parse().map_err(|error: holdfast_config::UnitError| error.to_string())?;
    if (15..=115).contains(&wait.as_secs()) { Ok(wait) } else { Err("it must be between 15s and 115s".into()) }
}

/// `holdfast docker-plugin`
#[derive(Debug, Args)]
pub struct DockerPlugin {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE")]
    pub cluster: PathBuf,
    /// The socket that the engine connects to. Its name without `.sock` is the driver's name.
    #[arg(long, default_value = "/run/docker/plugins/holdfast.sock", value_name = "FILE")]
    pub socket: PathBuf,
    /// The directory that records which containers use which volumes.
    #[arg(long, default_value = "/var/lib/holdfast/docker", value_name = "DIR")]
    pub state_dir: PathBuf,
    /// Mount volumes below this directory; by default `mounts` in the state directory.
    #[arg(long, value_name = "DIR")]
    pub mount_dir: Option<PathBuf>,
    /// How long a container's start waits for an unavailable cluster, from 15s to 115s. After that the start fails, and
    /// a container with a restart policy is started when the cluster is back.
    #[arg(long, default_value = "110s", value_parser = mount_wait, value_name = "DURATION")]
    pub mount_wait: std::time::Duration,
    /// Which part of the plugin may end without ending its mounts.
    #[arg(long, value_enum, default_value_t = MountsOutlive::Process, value_name = "WHAT")]
    pub mounts_outlive: MountsOutlive,
    /// This host's unique id in the cluster; by default its host name and a digest.
    #[arg(long, env = "HOLDFAST_NODE_ID", value_name = "NAME")]
    pub node_id: Option<String>,
    /// Where to serve /healthz, /readyz and /metrics over plain HTTP, or `off`.
    #[arg(long, default_value = holdfast_docker_plugin::config::TELEMETRY_DEFAULT, value_name = "HOST:PORT")]
    pub telemetry: String,
    #[command(flatten)]
    pub disk_cache: PluginDiskCache,
}

/// `holdfast csi`
#[derive(Debug, Args)]
pub struct Csi {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE", required_unless_present = "node_identities")]
    pub cluster: Option<PathBuf>,
    /// Give each Kubernetes node its own credential. NAME is that of the node plugins' service account, and of a Secret
    /// that the controller fills. A node plugin then needs no --cluster.
    #[arg(long, value_name = "NAME")]
    pub node_identities: Option<String>,
    /// The services to offer: `controller` creates and attaches volumes, `node` mounts them on this host.
    #[arg(long, value_enum, default_value_t = CsiRole::All, value_name = "ROLE")]
    pub role: CsiRole,
    /// The socket to serve on, as unix:///PATH.
    #[arg(long, env = "CSI_ENDPOINT", value_name = "URL")]
    pub endpoint: String,
    /// The orchestrator's name for this node; by default the host name.
    #[arg(long, env = "NODE_ID", value_name = "ID")]
    pub node_id: Option<String>,
    /// This node's zone, for the topology and for the mounts' reads. With --node-identities it defaults to the Node's
    /// label topology.kubernetes.io/zone.
    #[arg(long, value_name = "NAME", value_parser = holdfast_fuse_client::options::zone)]
    pub zone: Option<String>,
    /// Leave the node label topology.holdfast.io/cluster to another Holdfast cluster on the same nodes.
    #[arg(long)]
    pub no_cluster_label: bool,
    /// The largest size of a new inline volume, and that of one that names none. By default there is no bound.
    #[arg(long, env = "HOLDFAST_INLINE_SIZE_MAX", value_name = "SIZE", value_parser = holdfast_args::quantity)]
    pub inline_size_max: Option<u64>,
    /// The directory that records this node's inline volumes. It must survive a reboot.
    #[arg(long, default_value = holdfast_csi_driver::STATE_DIR, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// Which part of the plugin may end without ending its mounts.
    #[arg(long, value_enum, default_value_t = MountsOutlive::Process, value_name = "WHAT")]
    pub mounts_outlive: MountsOutlive,
    /// The driver's name, which storage classes give as `provisioner`.
    #[arg(long, default_value = holdfast_csi_driver::DRIVER_NAME, value_name = "NAME")]
    pub driver_name: String,
    /// Where to serve /healthz, /readyz and /metrics over plain HTTP, or `off`.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub telemetry: String,
    #[command(flatten)]
    pub disk_cache: PluginDiskCache,
}

/// Services of `holdfast csi`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum CsiRole {
    /// Creates and attaches volumes; a cluster has one or more.
    Controller,
    /// Mounts volumes; each node has one.
    Node,
    /// Offers both services.
    All,
}

/// `holdfast failover-controller`
#[derive(Debug, Args)]
pub struct FailoverController {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE")]
    pub cluster: PathBuf,
    /// The name of the CSI driver whose volumes are failed over.
    #[arg(long, default_value = holdfast_csi_driver::DRIVER_NAME, value_name = "NAME")]
    pub driver_name: String,
    /// The Lease, in the controller's namespace, by which its replicas elect a leader.
    #[arg(long, default_value = "holdfast-failover", value_name = "NAME")]
    pub lease: String,
    /// Where to serve /healthz, /readyz and /metrics over plain HTTP, or `off`.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub telemetry: String,
}
