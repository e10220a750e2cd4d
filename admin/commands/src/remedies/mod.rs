//! The commands that carry out a finding's advice about servers. They depend on what runs each server, and on the tool
//! that manages the cluster, so the leader's text leaves them out.
//!
//! What runs a server follows from its address if that is a pod's, and otherwise from its own last report. For one
//! that has never reported, or while no metadata server answers, the cluster's directory on this host gives a guess.

mod runner;
mod steps;

pub use steps::Remedies;
pub(crate) use steps::Step;

use crate::common::PROBE_TIMEOUT;
use crate::in_pods;
use holdfast_client::{Cluster, ClusterFile};
use holdfast_metadata_server::health::{Code, disk_subject};
use holdfast_setup::layout;
use holdfast_setup::pods::{self, Pods};
use holdfast_types::escape::quote;
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ClusterStatus, ServerPlace, ServerRecord};
use holdfast_wire::authority::Holder;
use holdfast_wire::health::Finding;
use holdfast_wire::launch::{Launch, Launched};
use runner::Runner;
use std::collections::BTreeMap;
use std::path::Path;
use steps::{Server, Tool};
use tokio::task::JoinSet;

/// The servers that a status has named.
pub enum Known<'a> {
    /// All that the leader knows.
    ToLeader(&'a ClusterStatus),
    /// Without a leader: the metadata servers in the cluster file.
    Listed(&'a [ServerRecord]),
}

/// Finds out how to carry out these findings.
pub async fn gather(file: &ClusterFile, cluster: &Cluster, known: Known<'_>, findings: &[Finding]) -> Remedies {
    let directory = layout::directory_around(file);
    let (metadata, status) = match known {
        Known::ToLeader(status) => (status.metadata.as_slice(), Some(status)),
        Known::Listed(metadata) => (metadata, None),
    };
    let nodes = status.map_or(&[][..], |status| &status.storage);
    let gone = status.map_or(&[][..], |status| &status.storage_gone);
    let mut servers = Vec::new();
    for record in metadata.iter().filter(|record| record.place != ServerPlace::Gone) {
        servers.push(Server::new(Holder::Metadata(record.id), &record.address));
    }
    for node in nodes {
        let disks = node.disks.iter().map(|disk| disk_subject(node.id, disk.id)).collect();
        servers.push(Server { disks, ..Server::new(Holder::Storage(node.id), &node.address) });
    }
    if findings.iter().any(|finding| Code::PoolNotFormed.matches(finding)) {
        servers.extend(unjoined(&directory, &servers));
    }
    let node_ids = nodes.iter().map(|node| node.id).chain(gone.iter().copied());
    let mut remedies = Remedies {
        tool: tool(&directory, file),
        servers,
        next_metadata_id: layout::unused_id(&directory, "metadata", metadata.iter().map(|record| record.id.0)),
        next_storage_id: layout::unused_id(&directory, "storage", node_ids.map(|id| id.0)),
    };
    let answers = |record: &&ServerRecord| {
        record.place != ServerPlace::Gone && !steps::is_down(Holder::Metadata(record.id), findings)
    };
    let answering: Vec<ServerId> = metadata.iter().filter(answers).map(|record| record.id).collect();
    let concerned = remedies.concerned(findings);
    let mut reported = launches(cluster, &answering, &concerned).await;
    let mut guess = None;
    for server in remedies.servers.iter_mut().filter(|server| concerned.contains(&server.holder)) {
        let holder = server.holder;
        let guessed = || guess.get_or_insert_with(|| holdfast_host::Habit::of(&directory)).launch(holder);
        server.runner = Runner::of_pod(holder, &server.address)
            .or_else(|| reported.remove(&holder).or_else(guessed).map(|launch| Runner::on_host(holder, launch)));
    }
    remedies
}

/// A server that a new one replaces.
#[derive(Clone, Copy)]
pub(crate) struct Replaced {
    pub server: Holder,
    /// Whether the new one takes its address. Otherwise it may have to serve until the new one has its data.
    pub gives_address: bool,
}

/// How to start a new server whose directory is written: words, and then lines of shell.
pub(crate) async fn start_of_new(
    cluster: &Cluster,
    directory: &Path,
    new: Holder,
    address: &str,
    replaces: Option<Replaced>,
) -> String {
    if Pods::of_address(address).is_some() {
        let directory = quote(&directory.to_string_lossy());
        return format!(
            "update the Secrets, and then start its pod with an empty disk:\n\
             holdfast secrets {directory} | kubectl apply --server-side -f -"
        );
    }
    let old: Vec<Holder> = replaces.iter().map(|old| old.server).collect();
    let earlier = launches(cluster, &cluster.servers(), &old).await.pop_first();
    let config = layout::config_of(directory, new);
    let stops_old = replaces.is_some_and(|old| old.gives_address);
    let lines = runner::first_start(new, &config.to_string_lossy(), earlier, stops_old);
    let settings = if let Holder::Storage(_) = new { " set its labels and disks in config.toml," } else { "" };
    format!("copy its directory to its host,{settings} then start it:\n{lines}")
}

/// The command that replaces a server, at its address.
pub(crate) fn replacement(file: &ClusterFile, server: Holder) -> String {
    tool(&layout::directory_around(file), file).replacement(server).command
}

fn tool(directory: &Path, file: &ClusterFile) -> Tool {
    match in_pods::release(directory, file) {
        Some(pods) => Tool::Helm(pods),
        None => holdfast_host::Managed::at(directory).map_or(Tool::Admin, Tool::Host),
    }
}

/// The storage nodes that have a configuration in the directory, but are not among `servers`.
fn unjoined(directory: &Path, servers: &[Server]) -> Vec<Server> {
    let paths = layout::servers(directory, "storage").unwrap_or_default();
    let configs = paths.iter().filter_map(|path| holdfast_storage_server::config::Config::read(path).ok());
    let written = configs.map(|config| Server::new(Holder::Storage(NodeId(config.id)), &config.address));
    let unknown = written.filter(|node| servers.iter().all(|known| known.holder != node.holder));
    unknown.map(|node| Server { has_joined: false, ..node }).collect()
}

/// The newest launch of each of `servers` that any of the `asked` metadata servers knows.
async fn launches(cluster: &Cluster, asked: &[ServerId], servers: &[Holder]) -> BTreeMap<Holder, Launch> {
    if servers.is_empty() {
        return BTreeMap::new();
    }
    let answers: JoinSet<_> = asked.iter().map(|id| known_to(cluster.clone(), *id, servers.to_vec())).collect();
    let mut all = answers.join_all().await.concat();
    all.sort_by_key(|launched| launched.stamp);
    let printable = all.into_iter().filter(|launched| launched.launch.is_printable());
    printable.map(|launched| (launched.server, launched.launch)).collect()
}

async fn known_to(cluster: Cluster, id: ServerId, servers: Vec<Holder>) -> Vec<Launched> {
    match cluster.ask_server(id, AdminRequest::Launches(servers), PROBE_TIMEOUT).await {
        Some(AdminAnswer::Launches(launches)) => launches,
        _ => Vec::new(),
    }
}

/// The id of a server that takes the address of `old`. `used` are the ids that the cluster has ever had.
pub(crate) fn successor_id(directory: &Path, old: Holder, address: &str, used: &[u64]) -> u64 {
    let (kind, old) = layout::kind_and_id(old);
    match Pods::of_address(address) {
        Some(_) => pods::ids_from(old).find(|id| !used.contains(id)).expect("ids do not run out"),
        None => layout::unused_id(directory, kind, used.iter().copied()),
    }
}
