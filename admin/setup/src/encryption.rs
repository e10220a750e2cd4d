//! Checks the encryption settings of servers before anything is written, and gives them to an existing cluster.

use crate::directories::is_cluster_encrypted;
use anyhow::{Context, Result, ensure};
use holdfast_args::DiskEncryption;
use holdfast_client::Cluster;
use holdfast_datadir::{Encryption, Layout};
use holdfast_metadata_server::config as metadata;
use holdfast_storage_server::chunk_store::DiskIdentity;
use holdfast_storage_server::config as storage;
use holdfast_types::{ClusterId, DiskId, NodeId};
use holdfast_wire::encryption::Protection;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// What every conversion says at its end.
pub const OLD_BLOCKS: &str = "A conversion overwrites the plain files, but blocks that were freed before it stay readable. \
                              Run fstrim on a disk that supports it, and erase any disk before it leaves.";

/// The ways to avoid a plain directory, as the end of a sentence about a command.
pub const OPTIONS: &str =
    "with --disk-key-file FILE or --disk-key-command COMMAND, or with --disk-encrypted if its storage encrypts";

/// The name of the settings in a config.toml.
const TABLE: &str = "encryption";

/// A data directory of either kind of server. It need not exist.
pub struct DataDirectory {
    /// As configured.
    pub path: PathBuf,
    layout: Layout,
}

impl DataDirectory {
    /// A metadata server's.
    pub fn of_metadata(path: PathBuf) -> Self {
        Self { path, layout: holdfast_metadata_server::encryption::layout("") }
    }

    /// A storage node's.
    pub fn of_storage(path: PathBuf) -> Self {
        // A check writes no marker, so any owner will do.
        let owner = DiskIdentity { cluster: ClusterId(0), node: NodeId(0), disk: DiskId(0) };
        Self { path, layout: holdfast_storage_server::encryption::layout(owner) }
    }

    /// Checks that a server could open it, and encrypt it if need be. Returns the bytes that it would copy.
    pub fn check(&self, encryption: Option<&Encryption>) -> Result<Option<u64>> {
        holdfast_datadir::unlock(&self.path, encryption)?;
        let Some(encryption) = encryption else { return Ok(None) };
        Ok(holdfast_datadir::check(&self.path, &self.layout, encryption)?)
    }
}

/// Checks the key, and the file system of a new cluster's directory if the data `stays_here`.
pub fn check_new(directory: &Path, encryption: Option<&Encryption>, stays_here: bool) -> Result<()> {
    let Some(settings) = encryption else { return Ok(()) };
    settings.fingerprint()?;
    if stays_here {
        DataDirectory::of_metadata(directory.join("metadata-1/data")).check(encryption)?;
    }
    Ok(())
}

/// Refuses a directory that a restore would fill in plain. No leader runs then that could.
pub(crate) fn refuse_plain(config: &metadata::Config) -> Result<()> {
    // A server with settings makes no plain directory.
    ensure!(
        config.encryption.is_some() || holdfast_datadir::protection(&config.data, false) != Protection::Plain,
        "this cluster encrypts its disks, and {} would be plain. Repeat this command {OPTIONS}",
        config.data.display()
    );
    Ok(())
}

/// What a new server takes from the config.toml of another. The operator's word was only about that one's storage.
pub(crate) fn inherited(template: &Path) -> Result<Option<Encryption>> {
    Ok(settings_in(&std::fs::read_to_string(template)?)?.map(|settings| Encryption { declared: false, ..settings }))
}

/// The settings in the config.toml of either kind of server.
fn settings_in(config: &str) -> Result<Option<Encryption>> {
    #[derive(serde::Deserialize)]
    struct Server {
        encryption: Option<Encryption>,
    }
    Ok(toml::from_str::<Server>(config)?.encryption)
}

/// What of a server's settings may be sent to one that joins. A key command may contain a secret.
pub(crate) fn for_sending(settings: Encryption) -> Encryption {
    Encryption { key_file: settings.key_file, ..Encryption::default() }
}

/// The configuration of a new server, changed so that it makes no plain directory if its cluster is encrypted. Its
/// template may be that of a server which is not converted yet, or which gets its key on its command line.
pub async fn for_cluster(cluster: &Cluster, config: String) -> Result<String> {
    let is_set = config.parse::<toml::Table>()?.contains_key(TABLE);
    Ok(if is_set || !is_cluster_encrypted(cluster).await { config } else { format!("{config}\n[{TABLE}]\n") })
}

/// Applies [`for_cluster`] to the file of a server that has never run.
pub async fn write_for_cluster(cluster: &Cluster, path: &Path) -> Result<()> {
    let config = for_cluster(cluster, std::fs::read_to_string(path)?).await?;
    holdfast_durable::replace(path, config.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
}

/// Whether a server with this configuration needs a key source or a declaration that the configuration lacks.
pub fn lacks_source(config: &str) -> Result<bool> {
    Ok(settings_in(config)?.is_some_and(|settings| !settings.has_source()))
}

/// The configuration of a server that joins in `directory`, with the `given` settings. Refuses a plain directory.
pub(crate) fn for_joining(directory: &Path, config: &str, given: &DiskEncryption) -> Result<String> {
    let Some(settings) = given.over(settings_in(config)?.as_ref())? else { return Ok(config.into()) };
    // It is empty, so the kind of its server does not matter.
    DataDirectory::of_metadata(directory.join("data")).check(Some(&settings))?;
    let mut table: toml::Table = config.parse()?;
    table.insert(TABLE.into(), toml::Value::try_from(&settings)?);
    Ok(toml::to_string(&table)?)
}

/// Takes the keys of these servers, none of which may run, from the kernel. A directory that its source no longer opens
/// keeps its key, because that is the last way to its data.
pub fn release_keys(of_metadata: &[PathBuf], of_storage: &[PathBuf]) {
    let metadata = of_metadata.iter().flat_map(|path| metadata::Config::read(path));
    let storage = of_storage.iter().flat_map(|path| storage::Config::read(path));
    let disks =
        storage.flat_map(|config| config.disks.into_iter().map(move |disk| (disk.path, config.encryption.clone())));
    for (path, settings) in metadata.map(|config| (config.data, config.encryption)).chain(disks) {
        if holdfast_datadir::unlock(&path, settings.as_ref()).is_ok() {
            holdfast_datadir::release(&path);
        }
    }
}

/// Gives these settings to the servers with these configurations, none of which may run. It can be repeated.
pub fn apply(of_metadata: Vec<PathBuf>, of_storage: Vec<PathBuf>, given: &DiskEncryption) -> Result<()> {
    let mut changes = Vec::new();
    for path in of_metadata {
        let config = metadata::Config::read(&path)?;
        changes.push((path, config.encryption, vec![DataDirectory::of_metadata(config.data)]));
    }
    for path in of_storage {
        let config = storage::Config::read(&path)?;
        let disks = config.disks.into_iter().map(|disk| DataDirectory::of_storage(disk.path));
        changes.push((path, config.encryption, disks.collect()));
    }
    let mut texts = Vec::new();
    // The servers copy at the same time, so those on one file system need room together.
    let mut needed: BTreeMap<u64, u64> = BTreeMap::new();
    for (path, former, directories) in changes {
        let former = former.map(|former| Encryption { user: None, config: None, ..former });
        let Some(settings) = given.over(former.as_ref())?.filter(|new| Some(new) != former.as_ref()) else { continue };
        settings.fingerprint()?;
        for directory in directories {
            let bytes = directory.check(Some(&settings))?;
            let Some((bytes, space)) = bytes.zip(rustix::fs::statvfs(&directory.path).ok()) else { continue };
            let sum = needed.entry(space.f_fsid).or_default();
            *sum += bytes;
            ensure!(
                *sum <= space.f_bavail * space.f_frsize,
                "the file system of {} has no room for the encrypted copies of all its servers' data; make room",
                directory.path.display()
            );
        }
        let mut table: toml::Table = std::fs::read_to_string(&path)?.parse()?;
        table.insert(TABLE.into(), toml::Value::try_from(&settings)?);
        texts.push((path, toml::to_string(&table)?));
    }
    for (path, text) in texts {
        holdfast_durable::replace(&path, text.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    if !needed.is_empty() {
        eprintln!("holdfast: the servers now encrypt their data. {OLD_BLOCKS}");
    }
    Ok(())
}
