//! The driver's configuration.

use holdfast_client::{ClusterFile, ClusterFileError};
use holdfast_volume::Outlive;
use std::path::{Path, PathBuf};

/// The default driver name.
pub const DRIVER_NAME: &str = "csi.holdfast.io";
/// The default state directory, which records the node's inline volumes.
pub const STATE_DIR: &str = "/var/lib/holdfast/csi";

/// The CSI services that a driver offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Creates and attaches volumes. A cluster has one or more.
    Controller,
    /// Mounts volumes. Each node has one.
    Node,
    /// Both.
    All,
}

impl Role {
    pub(crate) fn controls(self) -> bool {
        matches!(self, Self::Controller | Self::All)
    }

    pub(crate) fn mounts(self) -> bool {
        matches!(self, Self::Node | Self::All)
    }
}

/// Settings of a driver.
#[derive(Clone, Debug)]
pub struct Config {
    /// The services to offer.
    pub role: Role,
    /// The socket it serves on.
    pub socket: PathBuf,
    /// The cluster's addresses and the driver's credential: an administrator's, a provisioner's, or its node's.
    pub cluster: ClusterFile,
    /// The path of the cluster file. Mounts use the certificate that it names.
    pub cluster_file: PathBuf,
    /// The `holdfast` binary that runs mounts.
    pub program: PathBuf,
    /// Which part of the driver may end without ending its mounts.
    pub mounts_outlive: Outlive,
    /// The orchestrator's name for this node.
    pub node_id: String,
    /// This node's zone. The driver reports it, and its mounts prefer that zone's storage nodes for reads.
    pub zone: Option<String>,
    /// The disk cache of this node's mounts.
    pub disk_cache: Option<holdfast_client::DiskCacheSettings>,
    /// Whether this node reports the key `topology.holdfast.io/cluster`, which only one cluster on a node can use.
    pub has_cluster_label: bool,
    /// Whether a controller has registered this node.
    pub is_registered: bool,
    /// The directory that records this node's inline volumes. It must survive a reboot.
    pub state_dir: PathBuf,
    /// The most bytes of a new inline volume, and those of one that names no size.
    pub inline_bytes_max: Option<u64>,
    /// The driver's name.
    pub name: String,
    /// `HOST:PORT` of `/healthz`, `/readyz` and `/metrics`, or `off`.
    pub telemetry: String,
}

/// Why a configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The endpoint is not a Unix socket.
    #[error("endpoint {given:?} is not a Unix socket; give one as unix:///PATH")]
    Endpoint {
        /// The given endpoint.
        given: String,
    },
    /// The cluster file cannot be loaded.
    #[error(transparent)]
    Cluster(#[from] ClusterFileError),
    /// A path cannot be resolved.
    #[error("cannot find {path}: {source}")]
    Path {
        /// The path.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

/// The path of an endpoint: `unix:///PATH`, `unix:PATH`, or an absolute path alone.
///
/// # Errors
/// [`ConfigError::Endpoint`]
pub fn socket_of(endpoint: &str) -> Result<PathBuf, ConfigError> {
    let path = endpoint.strip_prefix("unix://").or_else(|| endpoint.strip_prefix("unix:")).unwrap_or(endpoint);
    let is_path = !path.is_empty() && (path.starts_with('/') || endpoint.starts_with("unix:"));
    if is_path { Ok(path.into()) } else { Err(ConfigError::Endpoint { given: endpoint.into() }) }
}

impl Config {
    /// A configuration with defaults. `cluster` is the path of a cluster file; `node_id` defaults to the host name.
    ///
    /// # Errors
    /// [`ConfigError`]
    pub fn new(role: Role, endpoint: &str, cluster: &Path, node_id: Option<String>) -> Result<Self, ConfigError> {
        let absolute =
            |path: &Path| std::path::absolute(path).map_err(|source| ConfigError::Path { path: path.into(), source });
        let program =
            std::env::current_exe().map_err(|source| ConfigError::Path { path: "holdfast".into(), source })?;
        Ok(Self {
            role,
            socket: absolute(&socket_of(endpoint)?)?,
            cluster: ClusterFile::load(cluster)?,
            cluster_file: absolute(cluster)?,
            program,
            mounts_outlive: Outlive::default(),
            node_id: node_id.unwrap_or_else(holdfast_volume::host_name),
            zone: None,
            disk_cache: None,
            has_cluster_label: true,
            is_registered: false,
            state_dir: STATE_DIR.into(),
            inline_bytes_max: None,
            name: DRIVER_NAME.into(),
            telemetry: holdfast_telemetry::http::ADDRESS_DEFAULT.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_unix_socket() {
        for (given, path) in
            [("unix:///a/b.sock", "/a/b.sock"), ("unix:/a/b", "/a/b"), ("/a/b", "/a/b"), ("unix:b.sock", "b.sock")]
        {
            assert_eq!(socket_of(given).expect("a socket"), Path::new(path));
        }
        for given in ["", "unix://", "tcp://127.0.0.1:1", "a.sock"] {
            assert!(socket_of(given).is_err(), "{given}");
        }
    }
}
