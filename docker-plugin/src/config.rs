//! The plugin's configuration.

use holdfast_client::{ClusterFile, DiskCacheSettings};
use holdfast_volume::Outlive;
use std::path::PathBuf;
use std::time::Duration;

pub use holdfast_telemetry::http::ADDRESS_DEFAULT as TELEMETRY_DEFAULT;

/// Settings of a plugin.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's addresses and an administrator's certificate, which the plugin needs to attach volumes.
    pub cluster: ClusterFile,
    /// The path of the cluster file. Mounts use the client certificate that it names.
    pub cluster_file: PathBuf,
    /// The socket that the engine connects to. Its name without `.sock` is the driver's name.
    pub socket: PathBuf,
    /// The state directory. It must survive a restart of the plugin.
    pub state_dir: PathBuf,
    /// The parent of all mount points; by default `mounts` in the state directory.
    pub mount_dir: Option<PathBuf>,
    /// This host's node id, unique in the cluster. By default [`crate::host`] derives one.
    pub node_id: Option<String>,
    /// How long a Mount waits for the cluster.
    pub mount_wait: Duration,
    /// `HOST:PORT` of `/healthz`, `/readyz` and `/metrics`, or `off`.
    pub telemetry: String,
    /// The `holdfast` binary that runs mounts.
    pub program: PathBuf,
    /// Which part of the plugin may end without ending its mounts.
    pub mounts_outlive: Outlive,
    /// The disk cache of this host's mounts.
    pub disk_cache: Option<DiskCacheSettings>,
}
