//! Puts new addresses into effect: tells the cluster, rewrites the servers' configurations, and restarts them.

use crate::caller::Caller;
use crate::local::host_dir::{HostDir, Record};
use crate::local::services::{Service, Services};
use crate::local::{disk_key, servers};
use crate::membership::start;
use crate::protocol::{Change, Request};
use anyhow::{Context, Result};
use holdfast_client::MetadataAddress;
use holdfast_rpc::Role;

/// Tells the cluster the addresses in the record.
pub async fn announce(record: &Record, registrar: &Caller, has_former: bool) -> Result<()> {
    let settings = record.settings.clone().context("this host has no servers")?;
    let change = Change::Address { metadata: settings.metadata_address, storage: settings.storage_address, has_former };
    registrar.ask(&Request::Change { secret: record.secret.clone(), change }).await
}

/// Gives this host's files these metadata servers, and restarts its own servers. The caller holds the host's lock.
pub fn redirect(host_dir: &HostDir, record: &mut Record, servers: &[MetadataAddress]) -> Result<()> {
    disk_key::refuse_lost_key(host_dir, record)?;
    record.needs_restart = record.storage.is_some();
    host_dir.save(record)?;
    adjust_metadata(host_dir, record, Some(servers), false)?;
    restart(host_dir, record)
}

/// Changes the metadata server's configuration, and restarts it. With `servers`, all files get their addresses.
pub fn adjust_metadata(
    host_dir: &HostDir,
    record: &Record,
    servers: Option<&[MetadataAddress]>,
    sets_metrics: bool,
) -> Result<()> {
    // `admin metadata remove` may have retired it.
    let own = record.metadata.and_then(|id| servers::read_metadata(host_dir, id).ok()).zip(record.settings.as_ref());
    if let Some((mut config, settings)) = own.filter(|_| servers.is_some() || sets_metrics) {
        servers::point_metadata(&mut config, servers.unwrap_or_default());
        if sets_metrics {
            settings.place_metrics(&mut config.telemetry_address, Role::Metadata)?;
        }
        servers::write_config(&host_dir.server("metadata", config.id), &config)?;
        Services::of(host_dir).restart(Service::Metadata(config.id), &[])?;
    }
    servers.map_or(Ok(()), |servers| servers::point_at(host_dir, record, servers))
}

/// Restarts the storage node if the record asks for that, and starts what does not run.
pub fn restart(host_dir: &HostDir, record: &mut Record) -> Result<()> {
    let services = Services::of(host_dir);
    if let Some(id) = record.storage.filter(|_| record.needs_restart) {
        services.restart(Service::Storage(id), &servers::configured_disks(host_dir, record)?)?;
        record.needs_restart = false;
        host_dir.save(record)?;
    }
    start::services(host_dir, record, &services)
}
