//! `holdfast host serve`: the service on every host that `holdfast host` has set up.
//!
//! It keeps the metadata servers in cluster.toml current and the certificate for mounts renewed, and follows the
//! registrar's decisions about this host. On a voter it also runs a registrar. It ends when the host has left.

use crate::caller::{self, Caller};
use crate::home::{Home, Progress, Record};
use crate::protocol::Standing;
use crate::services::{Service, Services};
use crate::{
    contact, credential, office, old_drop_ins, reconfigure, registrar, renumber, restore, roster_file, seat,
    shared_credential,
};
use anyhow::{Context, Result, ensure};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::terminal::signals;
use holdfast_client::{Cluster, MetadataAddress};
use holdfast_setup::layout;
use holdfast_types::{MapVersion, ServerId, ShardId};
use holdfast_wire::hosts::Stage;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{self, Response};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two calls to the registrar, or to the leader.
const PAUSE: Duration = Duration::from_secs(2);
/// The same while this host waits for a credential, and for a host that only mounts, of which there may be many.
const PAUSE_SHORT: Duration = Duration::from_millis(500);
const PAUSE_LONG: Duration = Duration::from_secs(10);
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `holdfast host serve`.
pub async fn run(home: &Home) -> Result<()> {
    member(home)?.context("this host is in no cluster; run `holdfast host create` or `join` first")?;
    caller::identity(&home.cluster_file()?)?;
    let (_stop, mut stopped) = signals::shutdown()?;
    if Services::of(home).has_systemd()
        && let Err(error) = old_drop_ins::mend()
    {
        tracing::warn!(error = format_chain(&error), "a failed disk would keep this host's storage node from starting");
    }
    println!("ready role=host");
    tokio::select! {
            ended = registrar::run(home) => ended,
            ended = follow_registrar(home) => ended,
            () = follow_servers(home) => Ok(()),
    () = follow_keys(home) => Ok(()),
            _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
        }
}

fn member(home: &Home) -> Result<Option<Record>> {
    Ok(home.record()?.filter(|record| record.progress != Progress::Joining))
}

/// Logs a problem, unless it has lasted since the last round.
fn note<T>(is_failing: &mut bool, outcome: &Result<T>, what: &str) {
    if let Some(error) = outcome.as_ref().err().filter(|_| !*is_failing) {
        tracing::warn!(error = format_chain(error), "{what}; retrying");
    }
    *is_failing = outcome.is_err();
}

async fn follow_registrar(home: &Home) -> Result<()> {
    let mut is_failing = false;
    let mut is_stopped = false;
    while let Some(record) = member(home)? {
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
    let Some(mut record) = member(home)?.filter(|record| record == before) else { return Ok(standing) };
    if let Some(servers) = corrected {
        tracing::warn!("this host had an outdated address of a metadata server; restarting its servers");
        reconfigure::redirect(home, &mut record, &servers)?;
    }
    if !before.needs_restart && std::mem::take(&mut record.is_moving) {
        home.save(&record)?;
    }
    seat::follow(home, &mut record, &registrar, &standing).await?;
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
        office::appoint(home, standing.admin)?;
    } else if record.administers && (standing.is_replicated || !(record.is_first || roster_file::exists(home))) {
        office::resign(home)?;
        home.save(&Record { administers: false, ..record })?;
    }
    Ok(standing)
}

/// Never returns. It asks no server, so a voter can administer even if no registrar answers.
async fn follow_keys(home: &Home) {
    let mut is_failing = false;
    loop {
        note(&mut is_failing, &take_office(home), "cannot give this voter the administrator's key");
        tokio::time::sleep(PAUSE_SHORT).await;
    }
}

fn take_office(home: &Home) -> Result<()> {
    let Some(_lock) = home.try_lock()? else { return Ok(()) };
    let Some(record) = member(home)?.filter(|record| record.progress == Progress::Member) else { return Ok(()) };
    let Some(signing) = office::server_keys(home, &record) else { return Ok(()) };
    if !record.administers {
        home.save(&Record { administers: true, ..record })?;
    }
    office::copy_key(home, signing)?;
    if home.directory().join("admin").exists() { Ok(()) } else { office::appoint(home, None) }
}

/// Never returns. It connects again whenever the host gets another key or other voters.
async fn follow_servers(home: &Home) {
    let files = || home.cluster_file().ok().map(|file| (std::fs::read(&file.tls.key).ok(), file));
    loop {
        let first = files();
        // While it lives, it renews the certificate.
        match first.as_ref().and_then(|(_, file)| Cluster::connect(file).ok()) {
            Some(cluster) => follow_map(home, &cluster, || files() == first).await,
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// A change of the servers always comes as a whole map, so other changes cost little.
async fn follow_map(home: &Home, cluster: &Cluster, goes_on: impl Fn() -> bool) {
    let mut have = MapVersion(0);
    while goes_on() {
        let request = metadata::Request::GetMap { have, wait: false };
        match cluster.request(ShardId::CLUSTER, request, LEADER_TIMEOUT).await {
            Ok(Response::Map(MapUpdate::Full(map))) if !map.servers.is_empty() => {
                cluster.learn(&map.servers);
                match list_servers(home, &map.servers) {
                    Ok(true) => have = map.version,
                    Ok(false) => {}
                    Err(error) => tracing::warn!(error = format_chain(&error), "cannot update cluster.toml; retrying"),
                }
            }
            Ok(Response::Map(MapUpdate::Delta(delta))) => have = delta.to,
            // `admin status` reports a cluster without a leader.
            Ok(_) | Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Updates cluster.toml. Returns false if a command is changing this host.
fn list_servers(home: &Home, servers: &BTreeMap<ServerId, String>) -> Result<bool> {
    let Some(_lock) = home.try_lock()? else { return Ok(false) };
    let Some(record) = member(home)? else { return Ok(false) };
    let listed = home.cluster_file()?.metadata;
    // The operator may have given a server another address here.
    let entry = |(id, address): (&ServerId, &String)| {
        let known = listed.iter().find(|known| known.server() == *id).cloned();
        known.unwrap_or_else(|| MetadataAddress { id: id.0, address: address.clone() })
    };
    let candidate = listed.iter().find(|own| Some(own.id) == record.metadata && !servers.contains_key(&own.server()));
    let wanted: Vec<MetadataAddress> = servers.iter().map(entry).chain(candidate.cloned()).collect();
    if wanted != listed {
        layout::rewrite(&home.cluster_path(), &wanted)?;
    }
    Ok(true)
}
