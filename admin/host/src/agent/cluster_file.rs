//! Keeps the metadata servers in cluster.toml current, and the certificate for mounts renewed.

use super::retry::PAUSE;
use crate::local::host_dir::HostDir;
use anyhow::Result;
use holdfast_args::terminal::error::format_chain;
use holdfast_client::{Cluster, MetadataAddress};
use holdfast_setup::layout;
use holdfast_types::{MapVersion, ServerId};
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{self, Response};
use std::collections::BTreeMap;
use std::time::Duration;

const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// Never returns. It connects again whenever the host gets another key or other voters.
pub async fn follow_servers(host_dir: &HostDir) {
    let files = || host_dir.cluster_file().ok().map(|file| (std::fs::read(&file.tls.key).ok(), file));
    loop {
        let first = files();
        // While it lives, it renews the certificate.
        match first.as_ref().and_then(|(_, file)| Cluster::connect(file).ok()) {
            Some(cluster) => follow_map(host_dir, &cluster, || files() == first).await,
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// A change of the servers always comes as a whole map, so other changes cost little.
async fn follow_map(host_dir: &HostDir, cluster: &Cluster, goes_on: impl Fn() -> bool) {
    let mut have = MapVersion(0);
    while goes_on() {
        let request = metadata::Request::GetMap { have, wait: false };
        match cluster.request(request, LEADER_TIMEOUT).await {
            Ok(Response::Map(MapUpdate::Full(map))) if !map.servers.is_empty() => {
                cluster.learn(&map.servers);
                match list_servers(host_dir, &map.servers) {
                    Ok(true) => have = map.version,
                    Ok(false) => {}
                    Err(error) => tracing::warn!(error = format_chain(&error), "cannot update cluster.toml; retrying"),
                }
            }
            Ok(Response::Map(MapUpdate::Delta(delta))) => have = delta.to,
            // `holdfast status` reports a cluster without a leader.
            Ok(_) | Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Updates cluster.toml. Returns false if a command is changing this host.
fn list_servers(host_dir: &HostDir, servers: &BTreeMap<ServerId, String>) -> Result<bool> {
    let Some(_lock) = host_dir.try_lock()? else { return Ok(false) };
    let Some(record) = host_dir.record_if_joined()? else { return Ok(false) };
    let listed = host_dir.cluster_file()?.metadata;
    // The operator may have given a server another address here.
    let entry = |(id, address): (&ServerId, &String)| {
        let known = listed.iter().find(|known| known.server() == *id).cloned();
        known.unwrap_or_else(|| MetadataAddress { id: id.0, address: address.clone() })
    };
    let candidate = listed.iter().find(|own| Some(own.id) == record.metadata && !servers.contains_key(&own.server()));
    let wanted: Vec<MetadataAddress> = servers.iter().map(entry).chain(candidate.cloned()).collect();
    if wanted != listed {
        layout::rewrite(&host_dir.cluster_path(), &wanted)?;
    }
    Ok(true)
}
