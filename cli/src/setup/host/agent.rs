//! `holdfast host serve`: the service on every host that `holdfast host` has set up.
//!
//! It keeps the metadata servers in cluster.toml current and the certificate for mounts renewed, and follows the
//! registrar's decisions about this host. On the first host it also runs the registrar. It ends when the host has left.

use super::home::{Home, Progress, Record};
use super::protocol::{Caller, Request, Stage, Standing};
use super::services::{Service, Services};
use super::{registrar, seat};
use crate::error::format_chain;
use crate::setup::layout;
use crate::signals;
use anyhow::{Context, Result};
use holdfast_client::{Cluster, MetadataAddress};
use holdfast_types::{MapVersion, ServerId, ShardId};
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{self, Response};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two calls to the registrar, or to the leader.
const PAUSE: Duration = Duration::from_secs(2);
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `holdfast host serve`.
pub async fn run(home: &Home) -> Result<()> {
    let record = member(home)?.context("this host is in no cluster; run `holdfast host create` or `join` first")?;
    // While it lives, it renews the certificate.
    let cluster = Cluster::connect(&home.cluster_file()?)?;
    let (_stop, mut stopped) = signals::shutdown()?;
    println!("ready role=host");
    tokio::select! {
        ended = registrar::run(home, &record), if record.is_first => ended,
        ended = follow_registrar(home) => ended,
        () = follow_servers(home, &cluster) => Ok(()),
        _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
    }
}

fn member(home: &Home) -> Result<Option<Record>> {
    Ok(home.record()?.filter(|record| record.progress != Progress::Joining))
}

async fn follow_registrar(home: &Home) -> Result<()> {
    let mut is_failing = false;
    let mut has_left = false;
    while let Some(record) = member(home)? {
        if record.storage.is_some() && !has_left {
            let polled = poll(home, &record).await;
            match &polled {
                Ok(left) => has_left = *left,
                Err(error) if !is_failing => {
                    tracing::warn!(error = format_chain(error), "cannot follow the registrar; retrying");
                }
                Err(_) => {}
            }
            is_failing = polled.is_err();
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Returns whether this host was removed, and its servers are stopped.
async fn poll(home: &Home, before: &Record) -> Result<bool> {
    let registrar = Caller::of_member(home, before)?;
    let standing: Standing = registrar.ask(&Request::Poll { secret: before.secret.clone() }).await?;
    if standing.seat == before.metadata && standing.stage != Stage::Left {
        return Ok(false);
    }
    let Some(_lock) = home.try_lock()? else { return Ok(false) };
    // A command may have acted on a newer standing meanwhile.
    let is_unchanged = |record: &Record| (record.metadata, record.storage) == (before.metadata, before.storage);
    let Some(mut record) = member(home)?.filter(is_unchanged) else { return Ok(false) };
    seat::follow(home, &mut record, &registrar, &standing).await?;
    let services = Services::of(home);
    if let Some(id) = record.metadata.filter(|id| before.metadata != Some(*id) && !services.has_systemd()) {
        tracing::warn!(command = services.command(Service::Metadata(id)), "start this host's new metadata server");
    }
    let removed = record.storage.filter(|_| standing.stage == Stage::Left);
    if let Some(id) = removed {
        services.stop(Service::Storage(id))?;
        tracing::warn!("this host was removed from the cluster; `holdfast host leave` deletes its files");
    }
    Ok(removed.is_some())
}

/// Never returns. A change of the servers always comes as a whole map, so other changes cost little.
async fn follow_servers(home: &Home, cluster: &Cluster) {
    let mut have = MapVersion(0);
    loop {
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
