//! Writes and removes the files of a host's servers.
//!
//! A server's config.toml is written last, so a directory that has one is complete.

use super::home::{self, Home, Record};
use crate::setup::layout;
use anyhow::{Context, Result, bail};
use holdfast_config::Checked as _;
use holdfast_metadata_server::{config as metadata, disk};
use holdfast_rpc::ca::Issued;
use holdfast_storage_server::config as storage;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The directories that hold the data of a host's storage node. Their names differ from those of any earlier node.
pub fn disks(home: &Home, record: &Record) -> Vec<PathBuf> {
    let (Some(offer), Some(id)) = (&record.offer, record.storage) else { return Vec::new() };
    if offer.disks.is_empty() {
        return vec![home.data("storage", id)];
    }
    let cluster = record.cluster.get(..8).unwrap_or_default();
    offer.disks.iter().map(|disk| disk.join(format!("holdfast-{cluster}-{id}"))).collect()
}

/// Writes the directory of the storage node that the record names.
pub fn write_storage(home: &Home, record: &Record, mut config: storage::Config, issued: &Issued) -> Result<()> {
    let at = home.server("storage", config.id);
    layout::write_certificate(&at, issued)?;
    let disks = disks(home, record);
    disks.iter().try_for_each(|path| layout::create_private(path))?;
    let pool = |id: u32| record.offer.as_ref()?.pool_of(id as usize - 1);
    config.disks = (1..).zip(disks).map(|(id, path)| storage::DiskConfig::new(id, path, pool(id))).collect();
    config.labels = record.offer.iter().flat_map(|offer| offer.labels.clone()).collect();
    layout::choose_port(&mut config.telemetry_address)?;
    if let Err(invalid) = config.validate() {
        bail!("the storage node's {}: {}", invalid.key, invalid.reason);
    }
    write_config(&at, &config)
}

/// Writes the directory of a metadata server that has never run.
pub fn write_metadata(home: &Home, mut config: metadata::Config, issued: &Issued, start: disk::Start) -> Result<()> {
    let at = home.server("metadata", config.id);
    layout::write_certificate(&at, issued)?;
    config.data = home.data("metadata", config.id);
    layout::create_private(&config.data)?;
    disk::prepare(&config.data, start).with_context(|| format!("cannot write to {}", config.data.display()))?;
    layout::choose_port(&mut config.telemetry_address)?;
    write_config(&at, &config)
}

fn write_config(at: &Path, config: &impl Serialize) -> Result<()> {
    let path = at.join("config.toml");
    holdfast_durable::replace(&path, toml::to_string(config)?.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Deletes the data and the keys of the servers that a record names. Only their retired configurations stay, from which
/// the first host makes those of new servers.
pub fn wipe(home: &Home, record: &Record) -> Result<()> {
    disks(home, record).iter().try_for_each(|path| home::remove(path))?;
    for (kind, id) in all(record) {
        home::remove(&home.data(kind, id))?;
        layout::retire(home.directory(), kind, id)?;
        let files = home::entries(&home.server(kind, id), |name| name != "config.toml.removed");
        files.iter().try_for_each(|path| home::remove(path))?;
    }
    Ok(())
}

/// Deletes everything that was written for a record, but not the record.
pub fn erase(home: &Home, record: &Record) -> Result<()> {
    wipe(home, record)?;
    all(record).try_for_each(|(kind, id)| home::remove(&home.server(kind, id)))?;
    let of_first = if record.is_first { &["ca", "admin"][..] } else { &[] };
    let of_member = if record.progress == home::Progress::Joining { &[][..] } else { &[layout::CLUSTER_FILE] };
    let of_cluster = if record.cluster.is_empty() { &[][..] } else { &["client"] };
    [of_first, of_member, of_cluster].concat().iter().try_for_each(|name| home::remove(&home.directory().join(name)))
}

/// Clears away an interrupted attempt to create or join a cluster, and checks that the host is then unused. Returns
/// the secret to use: that of the attempt, which the registrar may know.
pub fn start_over(home: &Home, attempt: Option<Record>) -> Result<String> {
    let secret = match attempt {
        Some(record) => {
            // An attempt writes no cluster file, so one that exists was put there by hand.
            if !home.cluster_path().exists() {
                erase(home, &record)?;
                home.save(&Record { secret: record.secret.clone(), ..Record::default() })?;
            }
            record.secret
        }
        None => home::new_secret()?,
    };
    home.refuse_other_cluster()?;
    Ok(secret)
}

fn all(record: &Record) -> impl Iterator<Item = (&'static str, u64)> {
    record.seats.iter().map(|id| ("metadata", *id)).chain(record.storage.map(|id| ("storage", id)))
}
