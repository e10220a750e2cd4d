//! `holdfast host list`, and the column of host names in the lists of servers.

use crate::common::{ask_status_v2, print_table};
use crate::output::Output;
use anyhow::{Result, ensure};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_setup::layout;
use holdfast_types::{escape, readable};
use holdfast_wire::admin::{ClusterStatus, ServerPlace};
use holdfast_wire::hosts::{HostStatus, Stage};
use serde::Serialize;
use std::path::Path;
use std::process::ExitCode;

/// One entry of `host list --json`. Fields may only be added.
#[derive(Serialize)]
struct HostReport<'a> {
    id: u64,
    /// `None` until its agent runs release 0.4.0 or a later one. So is `version`.
    name: Option<&'a str>,
    address: &'a str,
    /// `up` or `down` like its storage node, `joining`, `leaving`, `removed`, or `client` if it only mounts.
    state: &'static str,
    disks: &'a [String],
    /// The ids of its servers.
    storage: Option<u64>,
    metadata: Option<u64>,
    /// The shard of its metadata server.
    shard: Option<u32>,
    /// `voter`, `candidate`, `joining`, `leaving` or `none`.
    vote: &'static str,
    version: Option<&'a str>,
    /// `None` if its agent has not called since the leader was elected.
    last_contact_seconds: Option<u64>,
    /// `HOST:PORT` of each server that other machines can scrape.
    metrics: Vec<String>,
    /// A lower bound on the time since the last contact.
    #[serde(skip)]
    silent_seconds: u64,
}

/// Prints the hosts of the cluster that the host with this directory belongs to.
pub async fn list(directory: &Path, json: bool) -> Result<ExitCode> {
    let path = directory.join(layout::CLUSTER_FILE);
    ensure!(
        !matches!(path.try_exists(), Ok(false)),
        "this host is in no cluster: there is no {}. Run this on a host that has joined, or give its --directory",
        path.display()
    );
    let mut file = ClusterFile::load(&path)?;
    layout::prefer_admin_certificate(&mut file);
    let status = ask_status_v2(&Cluster::connect(&file)?).await?;
    let hosts = status.hosts().hosts;
    let reports: Vec<HostReport<'_>> = hosts.iter().map(|one| HostReport::new(one, &status.status)).collect();
    if json {
        Output { json }.print(&reports, "")?;
    } else if reports.is_empty() {
        eprintln!("The cluster lists no host that `holdfast host` has set up. `holdfast status` shows its servers.");
    } else {
        let head = ["ID", "NAME", "ADDRESS", "STATE", "VOTE", "VERSION", "LAST CONTACT", "DISKS"].map(str::to_owned);
        print_table(&std::iter::once(head).chain(reports.iter().map(HostReport::row)).collect::<Vec<_>>())?;
    }
    Ok(ExitCode::SUCCESS)
}

impl<'a> HostReport<'a> {
    fn new(one: &'a HostStatus, status: &ClusterStatus) -> Self {
        let host = &one.host;
        let node = status.storage.iter().find(|node| node.id.0 == one.id);
        let state = match (host.stage, node) {
            (Stage::Lost | Stage::Left, _) => "removed",
            (Stage::Leaving, _) => "leaving",
            (Stage::Member, _) if !host.has_servers() => "client",
            (Stage::Member, None) => "joining",
            (Stage::Member, Some(node)) if node.alive => "up",
            (Stage::Member, Some(_)) => "down",
        };
        let server = status.metadata.iter().find(|server| Some(server.id.0) == host.metadata_id);
        let vote = match server.map(|server| server.place) {
            Some(ServerPlace::Voter) => "voter",
            Some(ServerPlace::Joining { .. }) => "joining",
            Some(ServerPlace::Leaving) => "leaving",
            None if host.metadata_id.is_some() => "candidate",
            Some(ServerPlace::Gone) | None => "none",
        };
        let first_port = host.profile.metrics_port.filter(|_| host.has_servers());
        let ports = [host.metadata_id.and(first_port), first_port.and_then(|port| port.checked_add(1))];
        Self {
            id: one.id,
            name: one.name(),
            address: one.address(),
            state,
            disks: &host.profile.disks,
            storage: host.has_servers().then_some(one.id),
            metadata: host.metadata_id,
            shard: host.metadata_id.map(|_| host.shard.0.0),
            vote,
            version: Some(host.profile.version.as_str()).filter(|version| !version.is_empty()),
            last_contact_seconds: one.is_heard.then_some(one.silent_seconds),
            metrics: ports.into_iter().flatten().map(|port| format!("{}:{port}", one.address())).collect(),
            silent_seconds: one.silent_seconds,
        }
    }

    fn row(&self) -> [String; 8] {
        let vote = self.metadata.map(|id| format!("{} (server {id})", self.vote));
        let bound = if self.last_contact_seconds.is_some() { "" } else { "over " };
        let cells = [
            self.id.to_string(),
            self.name.unwrap_or_default().into(),
            self.address.into(),
            self.state.into(),
            vote.unwrap_or_default(),
            self.version.unwrap_or_default().into(),
            format!("{bound}{} ago", readable::seconds(self.silent_seconds)),
            self.disks.join(", "),
        ];
        cells.map(|cell| if cell.is_empty() { "-".into() } else { cell })
    }
}

/// The column of host names in a list of servers. It takes no space if no server has one.
#[derive(Clone, Copy)]
pub(crate) struct HostColumn {
    width: Option<usize>,
}

impl HostColumn {
    pub fn of<'a>(names: impl Iterator<Item = Option<&'a str>>) -> Self {
        Self { width: names.flatten().map(|name| escape::name(name).chars().count()).max() }
    }

    /// A name, with the space up to the next column.
    pub fn cell(self, name: Option<&str>) -> String {
        self.width.map(|width| format!("{:width$}  ", escape::name(name.unwrap_or("-")))).unwrap_or_default()
    }
}
