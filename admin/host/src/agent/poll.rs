//! Polls a registrar, and does what the answer calls for: starts or stops a metadata server, and fetches certificates.

use super::copies;
use super::retry::{PAUSE, PAUSE_LONG, PAUSE_SHORT, note};
use crate::caller::Caller;
use crate::local::admin_keys;
use crate::local::host_dir::{HostDir, Record};
use crate::local::roster_file;
use crate::local::services::{Service, Services};
use crate::membership::{contact, credential, metadata_server, reconfigure, renumber};
use crate::migration::shared_credential;
use crate::protocol::PollResponse;
use crate::restore;
use anyhow::{Result, ensure};
use holdfast_wire::hosts::Stage;

/// Returns when the host has left.
pub async fn follow_registrar(host_dir: &HostDir) -> Result<()> {
    let mut is_failing = false;
    let mut is_stopped = false;
    let mut listed = Vec::new();
    while let Some(record) = host_dir.record_if_joined()? {
        let polled = poll(host_dir, &record, &mut is_stopped).await;
        if let Ok(status) = &polled
            && std::mem::replace(&mut listed, status.servers.clone()) != status.servers
        {
            copies::remove_former(host_dir, &record, status);
        }
        // Until the upgrade is finalized, no registrar knows a host that only mounts.
        if record.storage.is_some() || !shared_credential::is_shared(host_dir) {
            note(&mut is_failing, &polled, "cannot follow the registrar");
        }
        tokio::time::sleep(match polled {
            Ok(now) if now.is_replicated && now.metadata_id.is_some() && now.admin.is_none() => PAUSE_SHORT,
            Ok(now)
                if record.storage.is_none() && now.credential.is_some() && !shared_credential::is_shared(host_dir) =>
            {
                PAUSE_LONG
            }
            Ok(_) | Err(_) => PAUSE,
        })
        .await;
    }
    Ok(())
}

/// Reports on this host, and does what its status calls for. `is_stopped`: it was removed, and its node is stopped.
async fn poll(host_dir: &HostDir, before: &Record, is_stopped: &mut bool) -> Result<PollResponse> {
    let remedy = "run `holdfast host update` if it has moved, or `holdfast host join` if it is a copy";
    ensure!(contact::has_address(host_dir, before), "this machine does not have its host's address; {remedy}");
    let registrar = Caller::of_member(host_dir, before)?;
    // Until its servers are restarted, the host's files may lack the other voters' new addresses.
    if before.is_moving && !before.needs_restart {
        reconfigure::announce(before, &registrar, false).await?;
    }
    let status = contact::host_status(host_dir, before, &registrar, Some(contact::profile(host_dir, before))).await?;
    let is_listed_here = before.settings.as_ref().is_none_or(|settings| settings.storage_address == status.address);
    ensure!(is_listed_here || status.address.is_empty(), "the cluster lists this host at {}; {remedy}", status.address);
    let corrected = renumber::corrected(host_dir, &status.addresses).await?;
    let Some(_lock) = host_dir.try_lock()? else { return Ok(status) };
    // A command may have acted on a newer status meanwhile.
    let Some(mut record) = host_dir.record_if_joined()?.filter(|record| record == before) else { return Ok(status) };
    if let Some(servers) = corrected {
        tracing::warn!("this host had an outdated address of a metadata server; restarting its servers");
        reconfigure::redirect(host_dir, &mut record, &servers)?;
    }
    if !before.needs_restart && std::mem::take(&mut record.is_moving) {
        host_dir.save(&record)?;
    }
    if record.storage.is_some() && record.is_half_encrypted != status.is_half_encrypted {
        record.is_half_encrypted = status.is_half_encrypted;
        host_dir.save(&record)?;
    }
    // A server that must wait for a disk key does not hold up the host's certificates.
    let followed = metadata_server::follow(host_dir, &mut record, &registrar, &status).await;
    restore::retire_stand_ins(host_dir, &record, &status)?;
    let services = Services::of(host_dir);
    if let Some(id) = record.metadata.filter(|id| before.metadata != Some(*id) && !services.has_systemd()) {
        tracing::warn!(command = services.command(Service::Metadata(id)), "start this host's new metadata server");
    }
    if let Some(id) = record.storage.filter(|_| status.stage == Stage::Left && !*is_stopped) {
        services.stop(Service::Storage(id))?;
        tracing::warn!("this host was removed from the cluster; `holdfast host leave` deletes its files");
    }
    *is_stopped = status.stage == Stage::Left;
    credential::follow(host_dir, &record, &registrar, &status).await?;
    let has_vote = record.metadata.is_some_and(|id| status.servers.contains(&id));
    if record.administers && has_vote {
        admin_keys::install_certificate(host_dir, status.admin)?;
    } else if record.administers && (status.is_replicated || !(record.is_first || roster_file::exists(host_dir))) {
        admin_keys::remove(host_dir)?;
        host_dir.save(&Record { administers: false, ..record })?;
    }
    followed.map(|()| status)
}
