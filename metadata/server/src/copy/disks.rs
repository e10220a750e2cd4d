//! Which data disks may take a server's copy: those of the storage node on its host.
//!
//! The server reads that node's config.toml itself, each time. So the copy follows every change of the disks, and needs
//! no setting, which an earlier release would refuse after a rollback.
//!
//! Invariant: in an encrypted cluster, no plain directory takes the copy.

use super::files::ensure_room;
use crate::config::Config;
use holdfast_datadir::{Encryption, protection, store_of};
use holdfast_wire::encryption::Protection;
use serde::Deserialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Only `holdfast host` creates this directory, beside those of the servers.
const OF_HOST: &str = "host";
/// A store has this file. Without it, the disk is not mounted, not in use yet, or locked.
const STORE_IDENTITY: &str = "identity";

/// The node rewrites this file when a leader that accepts it has committed more.
const WATERMARK: &str = ".watermark";

/// The data disks of a server's host.
pub(crate) struct Disks {
    /// The host's directory.
    pub(super) host: PathBuf,
    /// The server's own settings.
    pub(super) encryption: Option<Encryption>,
}

/// A directory in a storage node's configuration.
pub(super) struct Disk {
    pub(super) path: PathBuf,
    encryption: Option<Encryption>,
}

/// What is needed of a storage node's configuration.
#[derive(Deserialize)]
struct Node {
    disks: Vec<NodeDisk>,
    encryption: Option<Encryption>,
}

#[derive(Deserialize)]
struct NodeDisk {
    path: PathBuf,
}

impl Disks {
    /// `None` unless `holdfast host` has set the server up.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let host = config.certificate.with_file_name("..").canonicalize().ok()?;
        host.join(OF_HOST).is_dir().then(|| Self { host, encryption: config.encryption.clone() })
    }

    /// The disks as they are configured now. It touches none of them.
    pub(super) fn configured(&self) -> Vec<Disk> {
        let entries = std::fs::read_dir(&self.host).into_iter().flatten().flatten();
        let nodes = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("storage-"));
        nodes.flat_map(|node| self.of_node(&node.path()).unwrap_or_default()).collect()
    }

    /// When the storage node last stored a watermark, in seconds since 1970.
    pub(super) fn last_watermark(&self) -> Option<i64> {
        let stored = |disk: &Disk| Some(store_of(&disk.path).join(WATERMARK).metadata().ok()?.mtime());
        self.configured().iter().filter_map(stored).max()
    }

    fn of_node(&self, directory: &Path) -> Option<Vec<Disk>> {
        let node: Node = toml::from_str(&std::fs::read_to_string(directory.join("config.toml")).ok()?).ok()?;
        // A conversion gives the metadata server its key first. The word that storage encrypts is the node's to give.
        let encryption = node.encryption.or_else(|| self.encryption.as_ref().map(|_| Encryption::default()));
        let disk = |disk: NodeDisk| Disk { path: directory.join(disk.path), encryption: encryption.clone() };
        Some(node.disks.into_iter().map(disk).collect())
    }
}

impl Disk {
    /// Its store, or why that cannot take the copy now.
    pub(super) fn store(&self) -> Result<PathBuf, String> {
        let store = store_of(&self.path);
        let is_plain = |settings: &Encryption| protection(&self.path, settings.declared) == Protection::Plain;
        let obstacle = if !store.join(STORE_IDENTITY).exists() {
            "the disk is not mounted, not in use or locked".into()
        } else if holdfast_datadir::is_converting(&self.path) || self.encryption.as_ref().is_some_and(is_plain) {
            "the directory is not encrypted yet".into()
        } else if let Err(error) = ensure_room(&store, 0) {
            error.to_string()
        } else {
            return Ok(store);
        };
        Err(format!("{}: {obstacle}", self.path.display()))
    }
}
