//! `holdfast host update`, and a repeated `create` or `join`: gives a host another address, disks or labels.
//!
//! Invariant: the record asks for a restart before a configuration changes, so that a repeated command makes up for it.

use crate::caller::{Caller, Unanswered};
use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::{host_command, quote};
use crate::local::roster_file;
use crate::local::services::Services;
use crate::local::settings::ServerSettings;
use crate::local::{address, disk_key, servers};
use crate::membership::renumber::{self, Moves};
use crate::membership::{contact, conversion, credential, disks, metadata_server, reconfigure, start, stores};
use crate::protocol::PollResponse;
use anyhow::{Context, Error, Result, bail, ensure};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{HostUpdate, Resources};
use holdfast_client::MetadataAddress;
use holdfast_rpc::Role;
use std::path::PathBuf;

const COPY: &str = "this machine is a copy of a host that runs. To make it a new host, make a token with `holdfast host \
                    token` on a voter, and run here: holdfast host join TOKEN";

/// What a host knows of its cluster while it changes.
enum Contact {
    /// A registrar has answered.
    Listed(Box<PollResponse>),
    /// None has.
    Cut,
    /// None can, until enough hosts know of these moves.
    Moved(Moves),
}

/// Runs `holdfast host update`.
pub async fn run(host_dir: &HostDir, update: &HostUpdate) -> Result<()> {
    let lock = host_dir.lock()?;
    let mut record = host_dir.member()?;
    if !update.moved.is_empty() {
        with_moves(host_dir, &mut record, Moves::given(&update.moved)?, &update.resources).await?;
    } else if record.storage.is_some() {
        own_host(host_dir, &mut record, &update.resources, &update.removed_disks).await?;
    } else {
        bail!("this host only mounts, and has nothing to change. {}", renumber::advice(host_dir, None)?);
    }
    drop(lock);
    start::report(host_dir, &record, &Services::of(host_dir)).await
}

/// Refuses a copy of a host, and changes any other. The caller holds the host's lock.
pub async fn own_host(host_dir: &HostDir, record: &mut Record, given: &Resources, removed: &[PathBuf]) -> Result<()> {
    start::before_change(host_dir, record)?;
    let registrar = Caller::of_member(host_dir, record)?;
    let status = contact::host_status(host_dir, record, &registrar, None).await;
    ensure!(!contact::is_copy(host_dir, record, &registrar, status.as_ref().ok()).await, COPY);
    if let Some((path, owner)) = stores::in_place_of_own(host_dir, record, &given.disks).await.first() {
        let disks: String = given.disks.iter().map(|disk| format!(" --disk {}", quote(disk))).collect();
        bail!(
            "this host has no disk of its own storage node, but {} is disk {} of storage node {}, which is down. Nothing was \
             changed. To go on as that node, make a token with `holdfast host token` on a voter, and run here: {}",
            quote(path),
            owner.disk.0,
            owner.node.0,
            host_command(host_dir.path(), &format!("join TOKEN{disks}"))
        );
    }
    apply(host_dir, record, status, given, removed).await
}

/// Follows `--moved`, without asking a registrar.
async fn with_moves(host_dir: &HostDir, record: &mut Record, moves: Moves, given: &Resources) -> Result<()> {
    let listed = host_dir.cluster_file()?.metadata;
    ensure!(!given.encryption.is_given(), "give --moved first, and the disk key in a command of its own");
    disk_key::refuse_lost_key(host_dir, record)?;
    ensure!(
        listed.iter().any(|server| moves.target(&server.address, record).is_some()),
        "--moved names the former address of no voter. {}",
        renumber::advice(host_dir, None)?
    );
    let Some(before) = record.settings.clone() else {
        ensure!(given.disks.is_empty() && given.address.is_none(), "this host only mounts, and has no disk or address");
        let servers = moves.apply(record, &listed, None);
        host_dir.save(record)?;
        report_servers(&servers);
        return servers::point_at(host_dir, record, &servers);
    };
    ensure!(!contact::is_copy(host_dir, record, &Caller::of_member(host_dir, record)?, None).await, COPY);
    let own = moves.target(&before.storage_address, record).map(str::parse).transpose().map_err(Error::msg)?;
    let keeps_address = own.is_none() && contact::has_address(host_dir, record);
    let servers = moves.apply(&mut record.clone(), &listed, None);
    let settings = before.changed(given, keeps_address, || own.map_or_else(|| find_address(record, &servers), Ok))?;
    change(host_dir, record, settings, &Contact::Moved(moves), given).await
}

/// Makes the changes, and starts the services. Without a `status`, it does what needs no registrar.
pub async fn apply(
    host_dir: &HostDir,
    record: &mut Record,
    status: Result<PollResponse>,
    given: &Resources,
    removed: &[PathBuf],
) -> Result<()> {
    conversion::apply(host_dir, record, &given.encryption).await?;
    disk_key::refuse_lost_key(host_dir, record)?;
    let Some(before) = record.settings.clone() else {
        return start::services(host_dir, record, &Services::of(host_dir));
    };
    let listed = host_dir.cluster_file()?.metadata;
    let settings = before.changed(given, contact::has_address(host_dir, record), || find_address(record, &listed))?;
    let contact = match status {
        Ok(status) => Contact::Listed(status.into()),
        Err(error) if !removed.is_empty() => return Err(error),
        Err(error) => without_registrar(host_dir, record, &before, &settings, error).await?,
    };
    let is_moved_alone = settings.storage_address != before.storage_address && is_alone(host_dir, record)?;
    change(host_dir, record, settings, &contact, given).await?;
    let Contact::Listed(status) = contact else { return Ok(()) };
    if is_moved_alone {
        return Ok(());
    }
    let registrar = Caller::of_member(host_dir, record)?;
    credential::follow(host_dir, record, &registrar, &status).await?;
    metadata_server::follow_now(host_dir, record, &registrar).await?;
    disks::remove(host_dir, record, &status, &given.disks, removed).await
}

/// Whether this host has the cluster's only metadata server.
fn is_alone(host_dir: &HostDir, record: &Record) -> Result<bool> {
    Ok(host_dir.cluster_file()?.metadata.iter().all(|server| Some(server.id) == record.metadata))
}

/// Decides how far a host may change although no registrar has answered.
async fn without_registrar(
    host_dir: &HostDir,
    record: &Record,
    old: &ServerSettings,
    new: &ServerSettings,
    error: Error,
) -> Result<Contact> {
    let (old, new) = (old.storage_address.as_str(), new.storage_address.as_str());
    if old == new {
        // A command was interrupted before all files had the new addresses.
        if record.is_moving && record.needs_restart && !record.former_addresses.is_empty() {
            return Ok(Contact::Moved(Moves::recorded(record)));
        }
        eprintln!("holdfast: warning: {}", format_chain(&error));
        return Ok(Contact::Cut);
    }
    let Some(problem) = error.downcast_ref::<Unanswered>() else { return Err(error) };
    if matches!(problem, Unanswered::Unreachable(_))
        && !contact::has_address(host_dir, record)
        && let Some(moves) = renumber::presume(host_dir, record, old, new).await?
    {
        eprintln!(
            "No voter answers in this host's former network, so all are presumed to have moved with it. Correct this list \
             if they have not. It is also the command for the hosts that only mount: {}",
            moves.command(host_dir)
        );
        return Ok(Contact::Moved(moves));
    }
    // Such a host's own registrar is the only one, and cannot start before the files have the new address.
    if is_alone(host_dir, record)? || roster_file::exists(host_dir) {
        return Ok(Contact::Cut);
    }
    match problem {
        Unanswered::Distrusted(_) | Unanswered::Older => Err(error),
        _ => bail!("{}. {}", format_chain(&error), renumber::advice(host_dir, Some((old, new)))?),
    }
}

/// Writes the record and the configurations, and restarts what has changed.
async fn change(
    host_dir: &HostDir,
    record: &mut Record,
    settings: ServerSettings,
    contact: &Contact,
    given: &Resources,
) -> Result<()> {
    let before = record.settings.clone().context("this host has no servers")?;
    let is_moved = settings.storage_address != before.storage_address;
    let has_former = contact::has_address(host_dir, record);
    let listed = host_dir.cluster_file()?.metadata;
    let old = servers::read_storage(host_dir, record)?;
    let mut config = old.clone();
    let registrar = Caller::of_member(host_dir, record)?;
    record.settings = Some(settings.clone());
    let is_replaced = disks::add(host_dir, record, &mut config, given).await?;
    config.labels = given.labels_after(&config.labels);
    let is_resumed = record.needs_restart;
    if is_moved || is_resumed {
        config.address.clone_from(&settings.storage_address);
    }
    let sets_metrics = given.metrics_port.is_some() || ((is_moved || is_resumed) && settings.metrics_port.is_some());
    if sets_metrics {
        settings.place_metrics(&mut config.telemetry_address, Role::Storage)?;
    }
    servers::check_storage(&config)?;
    let is_registrar = record.registrar == before.registrar_address;
    // Otherwise a metadata server keeps its address, and the cluster gives this host a new server.
    let mut servers = is_alone(host_dir, record)?.then(|| listed.clone());
    match contact {
        Contact::Listed(now) if is_moved || !(now.address.is_empty() || now.address == settings.storage_address) => {
            reconfigure::announce(record, &registrar, has_former).await?;
        }
        Contact::Listed(_) => {}
        Contact::Cut => record.is_moving |= is_moved,
        Contact::Moved(moves) => {
            servers = Some(moves.apply(record, &listed, Some(&before.storage_address)));
            record.is_moving = true;
        }
    }
    for own in servers.iter_mut().flatten().filter(|server| Some(server.id) == record.metadata) {
        own.address.clone_from(&settings.metadata_address);
    }
    if is_moved {
        eprintln!("This host moves from {} to {}.", before.storage_address, settings.storage_address);
    }
    if is_registrar {
        record.registrar.clone_from(&settings.registrar_address);
    }
    let is_redirected = matches!(contact, Contact::Moved(_)) && servers.as_ref().is_some_and(|new| *new != listed);
    // A disk may have been mounted while the node ran.
    let stores = || config.disks.iter().map(|disk| &disk.path).filter(|path| servers::has_store(path));
    let is_mounted_late =
        matches!(contact, Contact::Listed(now) if now.is_up) && stores().any(|path| !servers::is_open(path));
    record.needs_restart |= is_replaced || is_mounted_late || is_redirected || config != old;
    host_dir.save(record)?;
    if config != old {
        servers::rewrite_storage(host_dir, &config)?;
    }
    if let (Contact::Moved(_), Some(servers)) = (contact, &servers) {
        report_servers(servers);
    }
    if record.needs_restart {
        reconfigure::adjust_metadata(host_dir, record, servers.as_deref(), sets_metrics)?;
    }
    reconfigure::restart(host_dir, record)
}

fn report_servers(servers: &[MetadataAddress]) {
    let addresses: Vec<&str> = servers.iter().map(|server| server.address.as_str()).collect();
    eprintln!("This host now looks for the metadata servers at {}. Mount its volumes again.", addresses.join(", "));
}

/// The address of the route to another voter, or else this host's main one.
fn find_address(record: &Record, servers: &[MetadataAddress]) -> Result<holdfast_args::hosts::Host> {
    let mut others = servers.iter().filter(|server| Some(server.id) != record.metadata);
    others.find_map(|server| address::towards(&server.address).ok()).map_or_else(address::main, Ok)
}
