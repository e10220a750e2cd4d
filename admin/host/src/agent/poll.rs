//! Polls a registrar, and does what the answer calls for: starts or stops a metadata server, and fetches certificates.

use super::retry::{PAUSE, PAUSE_LONG, PAUSE_SHORT, note};
use crate::caller::Caller;
use crate::compat::{roster_file, shared_credential};
use crate::local::admin_keys;
use crate::local::host_dir::{Home, Record};
use crate::local::services::{Service, Services};
use crate::membership::{contact, credential, metadata_server, reconfigure, renumber};
use crate::protocol::Standing;
use crate::restore;
use anyhow::{Result, ensure};
use holdfast_wire::hosts::Stage;

/// Returns when the host has left.
pub async fn follow_registrar(home: &Home) -> Result<()> {
    let mut is_failing = false;
    let mut is_stopped = false;
    while let Some(record) = home.record_if_joined()? {
        let polled = poll(home, &record, &mut is_stopped).await;
        // Until the upgrade is finalized, no registrar knows a host that only mounts.
        if record.storage.is_some() || !shared_credential::is_shared(home) {
            note(&mut is_failing, &polled, "cannot follow the registrar");
        }
        tokio::time::sleep(match polled {
            Ok(now) if now.is_replicated && now.seat.is_some() && now.admin.is_none() => PAUSE_SHORT,
            Ok(now) if record.storage.is_none() && now.credential.is_some() && !shared_credential::is_shared(home) => {
                PAUSE_LONG
            }
            Ok(_) | Err(_) => PAUSE,
        })
        .await;
    }
    Ok(())
}

/// Reports on this host, and does what its standing calls for. `is_stopped`: it was removed, and its node is stopped.
async fn poll(home: &Home, before: &Record, is_stopped: &mut bool) -> Result<Standing> {
    let remedy = "run `holdfast host update` if it has moved, or `holdfast host join` if it is a copy";
    ensure!(contact::has_address(home, before), "this machine does not have its host's address; {remedy}");
    let registrar = Caller::of_member(home, before)?;
    // Until its servers are restarted, the host's files may lack the other voters' new addresses.
    if before.is_moving && !before.needs_restart {
        reconfigure::announce(before, &registrar, false).await?;
    }
    let standing = contact::standing(home, before, &registrar, Some(contact::profile(home, before))).await?;
    let is_listed_here = before.offer.as_ref().is_none_or(|offer| offer.storage_address == standing.address);
    ensure!(
        is_listed_here || standing.address.is_empty(),
        "the cluster lists this host at {}; {remedy}",
        standing.address
    );
    let corrected = renumber::corrected(home, &standing.addresses).await?;
    let Some(_lock) = home.try_lock()? else { return Ok(standing) };
    // A command may have acted on a newer standing meanwhile.
    let Some(mut record) = home.record_if_joined()?.filter(|record| record == before) else { return Ok(standing) };
    if let Some(servers) = corrected {
        tracing::warn!("this host had an outdated address of a metadata server; restarting its servers");
        reconfigure::redirect(home, &mut record, &servers)?;
    }
    if !before.needs_restart && std::mem::take(&mut record.is_moving) {
        home.save(&record)?;
    }
    metadata_server::follow(home, &mut record, &registrar, &standing).await?;
    restore::retire_stand_ins(home, &record, &standing)?;
    let services = Services::of(home);
    if let Some(id) = record.metadata.filter(|id| before.metadata != Some(*id) && !services.has_systemd()) {
        tracing::warn!(command = services.command(Service::Metadata(id)), "start this host's new metadata server");
    }
    if let Some(id) = record.storage.filter(|_| standing.stage == Stage::Left && !*is_stopped) {
        services.stop(Service::Storage(id))?;
        tracing::warn!("this host was removed from the cluster; `holdfast host leave` deletes its files");
    }
    *is_stopped = standing.stage == Stage::Left;
    credential::follow(home, &record, &registrar, &standing).await?;
    let has_vote = record.metadata.is_some_and(|id| standing.servers.contains(&id));
    if record.administers && has_vote {
        admin_keys::appoint(home, standing.admin)?;
    } else if record.administers && (standing.is_replicated || !(record.is_first || roster_file::exists(home))) {
        admin_keys::resign(home)?;
        home.save(&Record { administers: false, ..record })?;
    }
    Ok(standing)
}
