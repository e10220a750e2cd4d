//! Writes and removes the files of a host's servers.
//!
//! A server's config.toml is written last, so a directory that has one is complete.

use crate::local::host_dir::{self, HostDir, Record};
use crate::local::settings::ServerSettings;
use anyhow::{Context, Result, bail};
use holdfast_client::MetadataAddress;
use holdfast_config::Checked as _;
use holdfast_metadata_server::{config as metadata, disk};
use holdfast_rpc::Role;
use holdfast_rpc::ca::Issued;
use holdfast_setup::layout;
use holdfast_storage_server::chunk_store::DiskIdentity;
use holdfast_storage_server::{CONSENT, config as storage};
use holdfast_types::DiskId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

/// The file that a running node locks in each of its directories.
const STORE_LOCK: &str = ".lock";

/// The directories that hold the data of a host's storage node. Their names differ from those of any earlier node.
pub fn disks(host_dir: &HostDir, record: &Record) -> Vec<PathBuf> {
    let (Some(settings), Some(id)) = (&record.settings, record.storage) else { return Vec::new() };
    if settings.disks.is_empty() {
        return vec![host_dir.data("storage", id)];
    }
    settings.disks.iter().map(|disk| disk.join(folder_name(record, id))).collect()
}

/// The name of a node's directory on each of its disks.
pub fn folder_name(record: &Record, node: u64) -> String {
    format!("holdfast-{}-{node}", record.cluster.get(..8).unwrap_or_default())
}

/// The `--disk` that has led to a node's directory, or else that directory.
pub fn as_given<'a>(record: &Record, path: &'a Path) -> &'a Path {
    let is_ours = record.storage.is_some_and(|id| path.ends_with(folder_name(record, id)));
    path.parent().filter(|_| is_ours).unwrap_or(path)
}

/// The directories in the node's configuration, including those that were added by hand.
pub fn configured_disks(host_dir: &HostDir, record: &Record) -> Result<Vec<PathBuf>> {
    let config = read_storage(host_dir, record)?;
    Ok(config.disks.iter().map(|disk| host_dir.server("storage", config.id).join(&disk.path)).collect())
}

pub fn has_store(path: &Path) -> bool {
    DiskIdentity::of_directory(path).is_some()
}

/// Whether a node waits for a disk to be mounted at this directory.
pub fn is_awaited(path: &Path) -> bool {
    host_dir::entries(path, |name| !name.starts_with('.')).is_empty()
}

/// Whether a running node uses a directory.
pub fn is_open(path: &Path) -> bool {
    File::open(path.join(STORE_LOCK)).is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Deletes a node's directory unless it is in use, and returns whether it did.
pub fn delete_store(path: &Path) -> Result<bool> {
    if is_open(path) { Ok(false) } else { host_dir::remove(path).map(|()| true) }
}

/// Lets the node refill a directory that is missing or empty. Returns whether it is.
pub fn declare_new(path: &Path) -> Result<bool> {
    if !host_dir::entries(path, |name| name != CONSENT && !name.starts_with('.')).is_empty() {
        return Ok(false);
    }
    layout::create_private(path)?;
    std::fs::write(path.join(CONSENT), "").with_context(|| format!("cannot write to {}", path.display()))?;
    Ok(true)
}

/// Writes the directory of the storage node that the record names. It takes over the stores of that node among `found`.
/// An empty directory first stands for a `lacking` disk, which the node then waits for.
pub fn write_storage(
    host_dir: &HostDir,
    record: &Record,
    mut config: storage::Config,
    issued: &Issued,
    found: &[(PathBuf, DiskIdentity)],
    lacking: &BTreeSet<DiskId>,
) -> Result<()> {
    let settings = record.settings.as_ref().context("this host has no servers")?;
    layout::write_certificate(&host_dir.server("storage", config.id), issued)?;
    // Of two disks that contain a path, the inner one has it.
    let disk_of = |path: &Path| {
        (0..settings.disks.len())
            .filter(|at| path.starts_with(&settings.disks[*at]))
            .max_by_key(|at| &settings.disks[*at])
    };
    let pool = |path: &Path| settings.pool_of(if settings.disks.is_empty() { 0 } else { disk_of(path)? });
    config.disks.clear();
    for (path, owner) in found.iter().filter(|(_, owner)| owner.node.0 == config.id) {
        if config.disks.iter().all(|disk| disk.disk_id() != owner.disk) {
            config.disks.push(storage::DiskConfig::new(owner.disk.0, path.clone(), pool(path)));
        }
    }
    let is_reinstalled = !config.disks.is_empty() || !lacking.is_empty();
    for path in disks(host_dir, record) {
        if has_store(&path) || config.disks.iter().any(|disk| disk_of(&disk.path) == disk_of(&path)) {
            continue;
        }
        layout::create_private(&path)?;
        let mut ids = lacking.iter().map(|disk| disk.0).chain(1..);
        let id = ids.find(|id| config.disks.iter().all(|disk| disk.id != *id)).expect("ids do not run out");
        if is_reinstalled && !lacking.contains(&DiskId(id)) {
            declare_new(&path)?;
        }
        config.disks.push(storage::DiskConfig::new(id, path.clone(), pool(&path)));
    }
    config.labels.clone_from(&settings.labels);
    config.encryption = settings.encryption_for(config.encryption.as_ref());
    settings.place_metrics(&mut config.telemetry_address, Role::Storage)?;
    rewrite_storage(host_dir, &config)
}

pub fn check_storage(config: &storage::Config) -> Result<()> {
    config.validate().or_else(|invalid| bail!("the storage node's {}: {}", invalid.key, invalid.reason))
}

pub fn rewrite_storage(host_dir: &HostDir, config: &storage::Config) -> Result<()> {
    check_storage(config)?;
    write_config(&host_dir.server("storage", config.id), config)
}

pub fn read_storage(host_dir: &HostDir, record: &Record) -> Result<storage::Config> {
    read_config(&host_dir.server("storage", record.storage.context("this host has no servers")?))
}

pub fn read_metadata(host_dir: &HostDir, id: u64) -> Result<metadata::Config> {
    read_config(&host_dir.server("metadata", id))
}

/// Its paths stay relative.
fn read_config<T: DeserializeOwned>(at: &Path) -> Result<T> {
    let path = at.join("config.toml");
    let failed = || format!("cannot read {}", path.display());
    toml::from_str(&std::fs::read_to_string(&path).with_context(failed)?).with_context(failed)
}

/// Gives the storage node and the cluster file these metadata servers.
pub fn point_at(host_dir: &HostDir, record: &Record, servers: &[MetadataAddress]) -> Result<()> {
    if record.storage.is_some() {
        let metadata = servers.iter().map(|at| storage::MetadataServer { id: at.id, address: at.address.clone() });
        rewrite_storage(
            host_dir,
            &storage::Config { metadata: metadata.collect(), ..read_storage(host_dir, record)? },
        )?;
    }
    layout::rewrite(&host_dir.cluster_path(), servers)
}

/// Gives this host's metadata server these addresses of itself and its peers.
pub fn point_metadata(config: &mut metadata::Config, servers: &[MetadataAddress]) {
    for MetadataAddress { id, address } in servers.iter().cloned() {
        if id == config.id {
            config.address.clone_from(&address);
        }
        match config.servers.iter_mut().find(|known| known.id == id) {
            Some(known) => known.address = address,
            None => config.servers.push(metadata::Server { id, address }),
        }
    }
}

/// Writes the directory of a metadata server that has never run.
pub fn write_metadata(
    host_dir: &HostDir,
    settings: &ServerSettings,
    mut config: metadata::Config,
    issued: &Issued,
    start: disk::Start,
) -> Result<()> {
    let at = host_dir.server("metadata", config.id);
    layout::write_certificate(&at, issued)?;
    config.data = host_dir.data("metadata", config.id);
    config.encryption = settings.encryption_for(config.encryption.as_ref());
    if let Some(reason) = holdfast_mounts::refusal_of_data(&config.data) {
        bail!("{}: {reason}", config.data.display());
    }
    layout::create_private(&config.data)?;
    disk::prepare(&config.data, start).with_context(|| format!("cannot write to {}", config.data.display()))?;
    settings.place_metrics(&mut config.telemetry_address, Role::Metadata)?;
    write_config(&at, &config)
}

pub fn write_config(at: &Path, config: &impl Serialize) -> Result<()> {
    let path = at.join("config.toml");
    holdfast_durable::replace(&path, toml::to_string(config)?.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Deletes the data and the keys of the servers that a record names. Only their retired configurations stay, from which
/// a registrar makes those of new servers.
pub fn wipe(host_dir: &HostDir, record: &Record) -> Result<()> {
    for path in disks(host_dir, record).iter().filter(|path| !is_kept(record, path)) {
        host_dir::remove(path)?;
    }
    for (kind, id) in all(record) {
        if !is_kept(record, &host_dir.data(kind, id)) {
            host_dir::remove(&host_dir.data(kind, id))?;
        }
        layout::retire(host_dir.path(), kind, id)?;
        let files =
            host_dir::entries(&host_dir.server(kind, id), |name| !["config.toml.removed", "data"].contains(&name));
        files.iter().try_for_each(|path| host_dir::remove(path))?;
    }
    Ok(())
}

/// Whether a directory's data must outlast a record. An attempt to join has found it there. And a copy of a host may
/// share a disk with the original, whose node then has it open.
fn is_kept(record: &Record, path: &Path) -> bool {
    // The lock file also marks a store whose identity is damaged.
    let has_data = has_store(path) || path.join(STORE_LOCK).exists();
    has_data && (record.progress == host_dir::Progress::Joining || (record.is_copy && is_open(path)))
}

/// Deletes everything that was written for a record, but not the record.
pub fn erase(host_dir: &HostDir, record: &Record) -> Result<()> {
    wipe(host_dir, record)?;
    let mut emptied =
        all(record).map(|(kind, id)| host_dir.server(kind, id)).filter(|at| !is_kept(record, &at.join("data")));
    emptied.try_for_each(|at| host_dir::remove(&at))?;
    let of_voter = if record.is_first || record.administers { &["ca", "admin"][..] } else { &[] };
    let of_member = if record.progress == host_dir::Progress::Joining { &[][..] } else { &[layout::CLUSTER_FILE] };
    let of_cluster = if record.cluster.is_empty() { &[][..] } else { &["client"] };
    [of_voter, of_member, of_cluster].concat().iter().try_for_each(|name| host_dir::remove(&host_dir.path().join(name)))
}

/// Clears away an interrupted attempt to create or join a cluster, and checks that the host is then unused. Returns
/// the secret to use: that of the attempt, which the registrar may know.
pub fn start_over(host_dir: &HostDir, attempt: Option<Record>, is_reinstalled: bool) -> Result<String> {
    let secret = match attempt {
        Some(record) => {
            // An attempt writes no cluster file, so one that exists was put there by hand.
            if !host_dir.cluster_path().exists() {
                erase(host_dir, &record)?;
                host_dir.save(&Record { secret: record.secret.clone(), ..Record::default() })?;
            }
            record.secret
        }
        None => host_dir::new_secret()?,
    };
    host_dir.refuse_other_cluster(is_reinstalled)?;
    Ok(secret)
}

fn all(record: &Record) -> impl Iterator<Item = (&'static str, u64)> {
    record.metadata_ids.iter().map(|id| ("metadata", *id)).chain(record.storage.map(|id| ("storage", id)))
}
