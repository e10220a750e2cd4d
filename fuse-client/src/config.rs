//! The configuration of a mount.

use crate::options::Options;
use holdfast_client::{ClusterFile, ClusterFileError};
use holdfast_wire::credential::Caller;
use holdfast_wire::metadata::ClientRecord;
use std::path::{Path, PathBuf};

/// Settings of one mount.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where the cluster is.
    pub cluster: ClusterFile,
    /// Name of the volume.
    pub volume: String,
    /// Where to mount it: an existing directory. A dead Holdfast mount there is removed first.
    pub mount_point: PathBuf,
    /// The mount options.
    pub options: Options,
    /// The pid under which the mount is reported.
    pub pid: u32,
    /// Whether a user other than root takes the top directory over while root owns it, as it does in a new volume.
    /// No user could write to it otherwise, because the kernel keeps root out of another user's mount.
    pub adopts_top_directory: bool,
    /// The folder in which the host's mounts record their sessions, so that the next one can end a dead one's.
    pub session_records: Option<PathBuf>,
}

impl Config {
    /// Builds a mount's settings. `cluster` is the path of a cluster file, whose credential may restrict the options.
    ///
    /// # Errors
    /// When the cluster file cannot be used.
    pub fn new(
        cluster: &Path,
        volume: &str,
        mount_point: impl Into<PathBuf>,
        mut options: Options,
    ) -> Result<Self, ClusterFileError> {
        let cluster = ClusterFile::load(cluster)?;
        if let Some(Caller::Issued(credential)) = cluster.caller() {
            options.read_only |= credential.is_read_only();
            options.root_squash = credential.squashes_root();
        }
        Ok(Self {
            cluster,
            volume: volume.into(),
            mount_point: mount_point.into(),
            options,
            pid: std::process::id(),
            adopts_top_directory: false,
            session_records: Some(crate::lost::state_folder().join("sessions")),
        })
    }

    /// The record that identifies this mount to the cluster.
    pub(crate) fn client_record(&self) -> ClientRecord {
        ClientRecord {
            host: holdfast_mounts::host_name(),
            pid: self.pid,
            mount_point: self.mount_point.to_string_lossy().into_owned(),
            instance: self.options.instance.clone().unwrap_or_default(),
            instance_generation: self.options.generation,
            exclusive: self.options.exclusive,
        }
    }
}
