//! A host's directory, and its record of what `holdfast host` has done there.
//!
//! ```text
//! DIR/cluster.toml, client/, metadata-N/, storage-N/      as in `layout`; a voter also has ca/ and admin/
//! DIR/host/record.json                                    the record
//! DIR/host/roster.json, tokens/                           see `roster_file`
//! ```
//!
//! Invariants:
//! * The record names a server before any of its files exists, so that they can always be removed again.
//! * No server is started before the record says `Member`.

use crate::local::settings::ServerSettings;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::DIRECTORY_DEFAULT;
use holdfast_client::ClusterFile;
use holdfast_rpc::files;
use holdfast_setup::{layout, random};
use rustix::fs::{CWD, RenameFlags};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The units' `StateDirectory`.
const STATE: &str = "/var/lib/holdfast";
/// Once the roster is handed over, this file in `host/` exists while the cluster has never held data and has no
/// other host.
pub const UNUSED: &str = "unused";

/// How far a host has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// Its files may be incomplete. Nothing has run, so they may be replaced.
    #[default]
    Joining,
    Member,
    /// The cluster has removed its servers, and only their files remain.
    Left,
}

/// What a host knows about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub progress: Progress,
    /// Identifies the host to the registrar.
    pub secret: String,
    /// Whether it has created the cluster.
    pub is_first: bool,
    pub cluster: String,
    /// The text of its first cluster.toml.
    pub cluster_file: String,
    /// `HOST:PORT` of the registrar that it has joined through.
    pub registrar: String,
    /// The number of storage nodes that the pool waits for.
    pub replicas: u32,
    /// `None` on a host that only mounts.
    #[serde(rename = "offer")]
    pub settings: Option<ServerSettings>,
    /// The id of its storage node.
    pub storage: Option<u64>,
    /// The id of the metadata server that it runs.
    pub metadata: Option<u64>,
    /// The ids of all metadata servers that may have files here.
    #[serde(rename = "seats")]
    pub metadata_ids: Vec<u64>,
    /// Whether the agent keeps ca/ and admin/ here, because the host votes.
    #[serde(default)]
    pub administers: bool,
    /// Whether its storage node may run with an older configuration.
    #[serde(default)]
    pub needs_restart: bool,
    /// Whether the cluster has yet to learn its new address.
    #[serde(default)]
    pub is_moving: bool,
    /// The machines that `renumber` has last moved in this host's files: each one's former address, by its new one.
    #[serde(default)]
    pub former_addresses: BTreeMap<String, String>,
    /// Whether the machine was found to be a copy of another host, and is being cleared.
    #[serde(default)]
    pub is_copy: bool,
    /// The highest id of a disk that was added or removed. No later disk gets it.
    #[serde(default)]
    pub last_disk: u32,
    /// The disks that were removed, with their ids, so that the command can be repeated.
    #[serde(default)]
    pub removed_disks: BTreeMap<PathBuf, u32>,
    /// Whether its cluster was encrypted at the last poll, but had a plain directory. The host then refuses a new plain
    /// one even while no metadata server answers.
    #[serde(default)]
    pub is_half_encrypted: bool,
}

impl Record {
    /// Where this host's registrar listens, if it has one.
    pub fn own_registrar(&self) -> String {
        self.settings.as_ref().map_or(&self.registrar, |settings| &settings.registrar_address).clone()
    }
}

/// A new secret for a [`Record`].
pub fn new_secret() -> Result<String> {
    Ok(format!("{:032x}", random::next_u128()?))
}

/// A host's directory.
pub struct HostDir {
    directory: PathBuf,
}

impl HostDir {
    pub fn new(directory: &Path) -> Result<Self> {
        let absolute = std::path::absolute(directory).context("--directory must not be empty")?;
        ensure!(absolute.to_str().is_some(), "--directory {directory:?}: use a name in UTF-8");
        Ok(Self { directory: absolute })
    }

    pub fn path(&self) -> &Path {
        &self.directory
    }

    /// Whether this is where the systemd units and the other commands look.
    pub fn is_default(&self) -> bool {
        self.directory == Path::new(DIRECTORY_DEFAULT)
    }

    /// The directory of a server's configuration.
    pub fn server(&self, kind: &str, id: u64) -> PathBuf {
        self.directory.join(format!("{kind}-{id}"))
    }

    /// The directory of a server's data, unless it has disks.
    pub fn data(&self, kind: &str, id: u64) -> PathBuf {
        if self.is_default() {
            Path::new(STATE).join(format!("{kind}-{id}"))
        } else {
            self.server(kind, id).join("data")
        }
    }

    /// A path in the directory that only `holdfast host` uses.
    pub fn own(&self, name: &str) -> PathBuf {
        self.directory.join("host").join(name)
    }

    pub fn cluster_path(&self) -> PathBuf {
        self.directory.join(layout::CLUSTER_FILE)
    }

    pub fn cluster_file(&self) -> Result<ClusterFile> {
        Ok(ClusterFile::load(&self.cluster_path())?)
    }

    pub fn record(&self) -> Result<Option<Record>> {
        read(&self.own("record.json"))
    }

    /// The record, unless the host has not finished joining. It may have left since.
    pub fn record_if_joined(&self) -> Result<Option<Record>> {
        Ok(self.record()?.filter(|record| record.progress != Progress::Joining))
    }

    /// The record of a host that has joined.
    pub fn member(&self) -> Result<Record> {
        let record = self.record()?.filter(|record| record.progress == Progress::Member);
        record.context("this host is in no cluster; run `holdfast host create` or `holdfast host join` first")
    }

    /// Durable on return.
    pub fn save(&self, record: &Record) -> Result<()> {
        write(&self.own("record.json"), record)
    }

    /// Waits until no other command changes this host. The lock lasts as long as the result.
    pub fn lock(&self) -> Result<File> {
        let remedy = "run this command as root";
        std::fs::create_dir_all(&self.directory)
            .with_context(|| format!("cannot create {}; {remedy}", self.directory.display()))?;
        rustix::fs::access(&self.directory, rustix::fs::Access::WRITE_OK)
            .with_context(|| format!("cannot write to {}; {remedy}", self.directory.display()))?;
        // The agent takes the lock often, for a moment.
        for _ in 0..10 {
            if let Some(lock) = self.try_lock()? {
                return Ok(lock);
            }
            std::thread::sleep(std::time::Duration::from_millis(30));
        }
        eprintln!("holdfast: waiting for another `holdfast host` command on this host");
        let lock = File::open(&self.directory)?;
        lock.lock()?;
        Ok(lock)
    }

    /// Like [`Self::lock`], but `None` instead of a wait.
    pub fn try_lock(&self) -> Result<Option<File>> {
        try_lock(&self.directory)
    }

    /// Locks the files in `host/` for one short step, also while a command runs.
    pub fn lock_own(&self) -> Result<File> {
        let lock = File::open(self.own("")).with_context(|| format!("cannot open {}", self.own("").display()))?;
        lock.lock()?;
        Ok(lock)
    }

    /// Like [`Self::lock_own`], but `None` instead of a wait.
    pub fn try_lock_own(&self) -> Result<Option<File>> {
        try_lock(&self.own(""))
    }

    /// The directories in which storage nodes without disks may have left data.
    pub fn default_disks(&self) -> Vec<PathBuf> {
        let nodes = |directory: &Path| entries(directory, |name| name.starts_with("storage-"));
        if self.is_default() {
            return nodes(Path::new(STATE));
        }
        nodes(&self.directory).iter().map(|node| node.join("data")).collect()
    }

    /// Refuses a host with the keys or the data of a cluster that the record does not know. One that `is_reinstalled` may
    /// have its former servers' data.
    pub fn refuse_other_cluster(&self, is_reinstalled: bool) -> Result<()> {
        let is_server = |name: &str| !is_reinstalled && (name.starts_with("metadata-") || name.starts_with("storage-"));
        let is_of_cluster =
            |name: &str| is_server(name) || [layout::CLUSTER_FILE, "ca", "client", "admin"].contains(&name);
        let mut found = entries(&self.directory, is_of_cluster);
        if self.is_default() {
            // systemd leaves an empty directory for each unit that it has started.
            let is_used = |path: &PathBuf| !entries(path, |_| true).is_empty();
            found.extend(entries(Path::new(STATE), is_server).into_iter().filter(is_used));
        }
        match found.first() {
            None => Ok(()),
            Some(path) => bail!(
                "{} belongs to a cluster that `holdfast host` did not set up; nothing was changed. Keep managing that \
                 cluster with `holdfast admin`, or move its files away if it is no longer needed",
                path.display()
            ),
        }
    }
}

/// The entries of a directory with such names. None if it cannot be read.
pub fn entries(directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let all = std::fs::read_dir(directory).into_iter().flatten().flatten();
    all.filter(|entry| is_wanted(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

/// Reads a JSON file. `None` if there is none.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .with_context(|| format!("{} is damaged; restore it from a backup", path.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            bail!("cannot read {}: permission denied; run this command as root", path.display())
        }
        Err(error) => Err(error).context(format!("cannot read {}", path.display())),
    }
}

/// Replaces a JSON file that only its owner may read. Durable on return.
pub fn write(path: &Path, value: &impl Serialize) -> Result<()> {
    layout::create_private(path.parent().context("the file has no parent directory")?)?;
    Ok(files::replace(path, &serde_json::to_vec_pretty(value)?, files::PRIVATE)?)
}

/// Puts a directory in the place of another in one step, so that a key and its certificate always fit. Durable on return.
pub fn replace_directory(new: &Path, old: &Path) -> Result<()> {
    let failed = || format!("cannot replace {}", old.display());
    // The operator may have opened the files to another user.
    for name in ["", "ca.pem", "cert.pem", "key.pem"] {
        if let Ok(found) = old.join(name).metadata() {
            std::os::unix::fs::chown(new.join(name), Some(found.uid()), Some(found.gid())).with_context(failed)?;
            std::fs::set_permissions(new.join(name), found.permissions()).with_context(failed)?;
        }
    }
    let flags = if old.exists() { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
    rustix::fs::renameat_with(CWD, new, CWD, old, flags).with_context(failed)?;
    File::open(old.join(".."))?.sync_all()?;
    remove(new)
}

fn try_lock(path: &Path) -> Result<Option<File>> {
    let lock = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    match lock.try_lock() {
        Ok(()) => Ok(Some(lock)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error).context(format!("cannot lock {}", path.display())),
    }
}

/// Removes a file or a tree, if it exists. The kernel's key of an encrypted data directory goes with it.
pub fn remove(path: &Path) -> Result<()> {
    holdfast_datadir::release(path);
    let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).context(format!("cannot remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
