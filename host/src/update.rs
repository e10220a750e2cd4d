//! `holdfast host update`, and a repeated `create` or `join`: gives a host another address, disks or labels.
//!
//! Invariant: the record asks for a restart before a configuration changes, so that a repeated command makes up for it.

use crate::caller::{Caller, Unanswered};
use crate::home::{Home, Record};
use crate::offer::Offer;
use crate::protocol::{Change, Request, Standing};
use crate::services::{Service, Services};
use crate::{address, contact, credential, disks, roster_file, seat, servers, start};
use anyhow::{Context, Result, ensure};
use holdfast_args::{HostUpdate, Resources};
use holdfast_client::MetadataAddress;
use holdfast_rpc::Role;
use holdfast_terminal::error::format_chain;
use std::path::PathBuf;

/// Runs `holdfast host update`.
pub async fn run(home: &Home, update: &HostUpdate) -> Result<()> {
    let lock = home.lock()?;
    let mut record = home.member()?;
    ensure!(record.storage.is_some(), "this host only mounts, and has nothing to change");
    own_host(home, &mut record, &update.resources, &update.removed_disks).await?;
    drop(lock);
    start::report(home, &record, &Services::of(home)).await
}

/// Refuses a copy of a host, and changes any other. The caller holds the host's lock.
pub async fn own_host(home: &Home, record: &mut Record, given: &Resources, removed: &[PathBuf]) -> Result<()> {
    start::before_change(home, record)?;
    let registrar = Caller::of_member(home, record)?;
    let standing = contact::standing(home, record, &registrar, None).await;
    ensure!(
        !contact::is_copy(home, record, &registrar, standing.as_ref().ok()).await,
        "this machine is a copy of a host that runs. To make it a new host, make a token with `holdfast host token` on a \
         voter, and run here: holdfast host join TOKEN"
    );
    apply(home, record, standing, given, removed).await
}

/// Makes the changes, and starts the services. Without a `standing`, it does what needs no registrar.
pub async fn apply(
    home: &Home,
    record: &mut Record,
    standing: Result<Standing>,
    given: &Resources,
    removed: &[PathBuf],
) -> Result<()> {
    let services = Services::of(home);
    let Some(before) = record.offer.clone() else { return start::services(home, record, &services) };
    let has_former = contact::has_address(home, record);
    let offer = before.changed(given, has_former, || find_address(home, record))?;
    let is_moved = offer.storage_address != before.storage_address;
    let is_alone = home.cluster_file()?.metadata.iter().all(|server| Some(server.id) == record.metadata);
    // Such a host's own registrar is the only one, and cannot start before the files have the new address.
    let may_move_first = is_alone || roster_file::exists(home);
    let standing = match standing {
        Ok(standing) => Some(standing),
        Err(error) if !removed.is_empty() || (is_moved && !(may_move_first && error.is::<Unanswered>())) => {
            return Err(error);
        }
        Err(_) if is_moved => None,
        Err(error) => {
            eprintln!("holdfast: warning: {}", format_chain(&error));
            None
        }
    };

    let old = servers::read_storage(home, record)?;
    let mut config = old.clone();
    let registrar = Caller::of_member(home, record)?;
    record.offer = Some(offer.clone());
    let is_replaced = disks::add(record, &mut config, given, services.has_systemd())?;
    if !given.labels.is_empty() {
        config.labels.clone_from(&given.labels);
    }
    let is_resumed = record.needs_restart;
    if is_moved || is_resumed {
        config.address.clone_from(&offer.storage_address);
    }
    let sets_metrics = given.metrics_port.is_some() || ((is_moved || is_resumed) && offer.metrics_port.is_some());
    if sets_metrics {
        offer.place_metrics(&mut config.telemetry_address, Role::Storage)?;
    }
    servers::check_storage(&config)?;
    match &standing {
        Some(listed) if is_moved || !(listed.address.is_empty() || listed.address == offer.storage_address) => {
            announce(record, &registrar, has_former).await?;
        }
        Some(_) => {}
        None => record.is_moving |= is_moved,
    }
    if is_moved {
        eprintln!("This host moves from {} to {}.", before.storage_address, offer.storage_address);
    }
    if record.registrar == before.registrar_address {
        record.registrar.clone_from(&offer.registrar_address);
    }
    record.needs_restart |= is_replaced || config != old;
    home.save(record)?;
    if config != old {
        servers::rewrite_storage(home, &config)?;
    }
    if record.needs_restart {
        adjust_metadata(home, record, &offer, is_alone, sets_metrics)?;
    }
    restart(home, record, &services)?;
    let Some(standing) = standing.filter(|_| !(is_moved && is_alone)) else { return Ok(()) };
    let registrar = Caller::of_member(home, record)?;
    credential::follow(home, record, &registrar, &standing).await?;
    seat::take(home, record, &registrar).await?;
    disks::remove(home, record, &standing, &given.disks, removed).await
}

/// The address of the route to another voter, or else this host's main one.
fn find_address(home: &Home, record: &Record) -> Result<holdfast_args::hosts::Host> {
    let mut others = home.cluster_file()?.metadata.into_iter().filter(|server| Some(server.id) != record.metadata);
    others.find_map(|server| address::towards(&server.address).ok()).map_or_else(address::main, Ok)
}

/// Tells the cluster the addresses in the record.
pub async fn announce(record: &Record, registrar: &Caller, has_former: bool) -> Result<()> {
    let offer = record.offer.clone().context("this host has no servers")?;
    let change = Change::Address { metadata: offer.metadata_address, storage: offer.storage_address, has_former };
    registrar.ask(&Request::Change { secret: record.secret.clone(), change }).await
}

/// Changes the metadata server's configuration. Only the cluster's only server takes a new address.
fn adjust_metadata(home: &Home, record: &Record, offer: &Offer, is_alone: bool, sets_metrics: bool) -> Result<()> {
    let Some(id) = record.metadata else { return Ok(()) };
    // `admin metadata remove` may have retired it.
    let Ok(old) = servers::read_metadata(home, id) else { return Ok(()) };
    let mut config = old.clone();
    if is_alone && config.address != offer.metadata_address {
        servers::point_at(home, record, &[MetadataAddress { id, address: offer.metadata_address.clone() }])?;
        config.address.clone_from(&offer.metadata_address);
        config
            .servers
            .iter_mut()
            .filter(|own| own.id == id)
            .for_each(|own| own.address.clone_from(&offer.metadata_address));
    }
    if sets_metrics {
        offer.place_metrics(&mut config.telemetry_address, Role::Metadata)?;
    }
    // An interrupted command may have written it already.
    if config == old && !is_alone && !sets_metrics {
        return Ok(());
    }
    servers::write_config(&home.server("metadata", id), &config)?;
    Services::of(home).restart(Service::Metadata(id), &[])
}

fn restart(home: &Home, record: &mut Record, services: &Services<'_>) -> Result<()> {
    if let Some(id) = record.storage.filter(|_| record.needs_restart) {
        services.restart(Service::Storage(id), &servers::configured_disks(home, record)?)?;
        record.needs_restart = false;
        home.save(record)?;
    }
    start::services(home, record, services)
}
