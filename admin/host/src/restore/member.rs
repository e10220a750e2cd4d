//! A restore's changes to a host that still has its files: it keeps its node and its settings, and gets the restored
//! cluster's servers and authority.

use super::finish;
use super::pending::Pending;
use crate::caller::{self, Caller};
use crate::local::host_dir::{HostDir, Record};
use crate::local::roster_file;
use crate::local::services::{Service, Services};
use crate::local::{address, admin_keys, disk_key, mount_certificate, servers};
use crate::membership::{application, contact, disks, start};
use crate::protocol::PollResponse;
use anyhow::{Context, Result, ensure};
use holdfast_args::{HostJoin, Resources};
use holdfast_client::MetadataAddress;
use holdfast_rpc::Role;
use holdfast_rpc::ca::Issued;
use holdfast_rpc::files::Files;
use holdfast_setup::layout;
use holdfast_storage_server::config::Config;
use holdfast_wire::hosts::Stage;
use std::time::Duration;

/// How long a token's registrars may take to say whether they have restored the cluster.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether the token's host waits for storage nodes, so that the cluster does not run yet.
pub async fn is_awaited(record: &Record, bearer: &Caller) -> bool {
    matches!(tokio::time::timeout(ANSWER_TIMEOUT, bearer.poll(record)).await, Ok(Ok(status)) if status.restore.is_some())
}

/// Joins a member to a restore, or to a cluster none of whose servers it knows. Returns false if the token is of neither.
/// The host's own registrar cannot help there, because it waits for the former servers.
pub async fn take_back(host_dir: &HostDir, record: &mut Record, bearer: &Caller, join: &HostJoin) -> Result<bool> {
    #[derive(serde::Deserialize)]
    struct Listed {
        metadata: Vec<MetadataAddress>,
    }
    let own_restore = Pending::load(host_dir)?;
    let status = match tokio::time::timeout(ANSWER_TIMEOUT, bearer.poll(record)).await {
        Ok(Ok(status)) => status,
        Ok(Err(error)) if own_restore.is_some() && caller::is_unknown(&error) => PollResponse::default(),
        Ok(Err(_)) | Err(_) => return Ok(false),
    };
    ensure!(
        own_restore.as_ref().is_none_or(|own| Some(own.nonce) != status.restore),
        "this host restores the metadata; run this command on the other hosts"
    );
    let known = host_dir.cluster_file()?.metadata;
    let is_stranded = status.stage == Stage::Member
        && !status.is_up
        && known.iter().all(|server| !status.servers.contains(&server.id));
    if !(status.restore.is_some() || is_stranded || own_restore.is_some())
        || join.client != record.storage.is_none()
        || contact::is_copy(host_dir, record, bearer, Some(&status)).await
    {
        return Ok(false);
    }
    if status.restore.is_some() {
        finish::ensure_no_state(host_dir, record.metadata, &join.resources)?;
    }
    let config = match record.storage {
        Some(_) => Some(resettle(host_dir, record, &join.resources).await?),
        None => None,
    };
    let admitted = application::send(host_dir, record, bearer).await?;
    ensure!(admitted.node() == record.storage, "this host's disks are not those of its storage node");
    own_restore.map_or(Ok(()), |own| abandon(host_dir, record, &own))?;
    // Without its data it cannot serve, and the restore waits while it answers.
    if let Some(id) = record.metadata.take_if(|_| status.restore.is_some()) {
        Services::of(host_dir).stop(Service::Metadata(id))?;
        layout::retire(host_dir.path(), "metadata", id)?;
    }
    let listed = toml::from_str::<Listed>(&admitted.cluster_file)?.metadata;
    adopt(host_dir, record, config, (&admitted.client, admitted.node_certificate()), &listed)?;
    start::services(host_dir, record, &Services::of(host_dir))?;
    Ok(true)
}

/// Ends this host's own restore, because it joins a cluster that has been restored elsewhere, or has never stopped.
fn abandon(host_dir: &HostDir, record: &mut Record, own: &Pending) -> Result<()> {
    eprintln!("This host gives up its own restore.");
    if let Some(id) = own.former_metadata_id {
        let config = host_dir.server("metadata", id).join("config.toml");
        let _ = std::fs::rename(config.with_extension("toml.removed"), config);
        record.metadata = Some(id);
    }
    if !own.had_roster {
        let _lock = host_dir.lock_own()?;
        roster_file::remove(host_dir)?;
    }
    host_dir.save(record)?;
    Pending::remove(host_dir)
}

/// Puts the given address, disks and labels into the record, and returns the node's configuration with them.
pub(super) async fn resettle(host_dir: &HostDir, record: &mut Record, given: &Resources) -> Result<Config> {
    let before =
        record.settings.clone().context("this host only mounts; run this command on a host with a data disk")?;
    let given = &disks::without_unmounted(host_dir, record, given).await;
    let mut settings = before.changed(given, contact::has_address(host_dir, record), address::main)?;
    let mut config = servers::read_storage(host_dir, record)?;
    if settings.storage_address != before.storage_address {
        config.address.clone_from(&settings.storage_address);
    }
    if settings.metrics_port.is_some() && settings != before {
        settings.place_metrics(&mut config.telemetry_address, Role::Storage)?;
    }
    config.labels = given.labels_after(&config.labels);
    settings.encryption = given.encryption.over(before.encryption.as_ref())?;
    if given.encryption.is_given() {
        disk_key::check_source(host_dir, &settings)?;
        config.encryption.clone_from(&settings.encryption);
    }
    let encryption = disk_key::as_servers(host_dir, Some(&settings));
    servers::configured_disks(host_dir, record)?
        .iter()
        .try_for_each(|disk| disk_key::unlock(disk, encryption.as_ref()))?;
    record.settings = Some(settings);
    record.needs_restart |= disks::add(host_dir, record, &mut config, given).await?;
    servers::check_storage(&config)?;
    Ok(config)
}

/// Writes what differs, and restarts the node if that concerns it. The certificates are for the mounts and the node.
pub(super) fn adopt(
    host_dir: &HostDir,
    record: &mut Record,
    config: Option<Config>,
    (client, node): (&Issued, Option<&Issued>),
    listed: &[MetadataAddress],
) -> Result<()> {
    admin_keys::refuse_retired(host_dir, &client.authority)?;
    let services = Services::of(host_dir);
    let own = Issued::read(&Files::within(&host_dir.path().join("client")));
    let is_trusted = own.is_ok_and(|own| own.is_signed_by(&client.authority));
    let known = host_dir.cluster_file()?.metadata;
    let knows_server = listed.iter().any(|server| known.contains(server));
    let is_changed =
        config.as_ref().is_some_and(|new| servers::read_storage(host_dir, record).ok().as_ref() != Some(new));
    record.needs_restart |= config.is_some() && (is_changed || !is_trusted || !knows_server);
    if !is_trusted && let Some(id) = record.metadata.take() {
        services.stop(Service::Metadata(id))?;
        layout::retire(host_dir.path(), "metadata", id)?;
    }
    host_dir.save(record)?;
    if let Some(config) = config.filter(|_| is_changed) {
        servers::rewrite_storage(host_dir, &config)?;
    }
    if !is_trusted {
        admin_keys::remove(host_dir)?;
        if let Some((id, issued)) = record.storage.zip(node) {
            layout::write_certificate(&host_dir.server("storage", id), issued)?;
        }
        mount_certificate::replace(host_dir, client)?;
    }
    // Last, because a repeated command knows a stranded host by its servers.
    if !knows_server {
        servers::point_at(host_dir, record, listed)?;
    }
    if let Some(id) = record.storage.filter(|_| record.needs_restart) {
        services.restart(Service::Storage(id), &servers::configured_disks(host_dir, record)?)?;
        record.needs_restart = false;
    }
    host_dir.save(record)
}
