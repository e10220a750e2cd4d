//! Gives a member's servers a disk key, or another source of it. Each server converts its plain directories at its next
//! start, so this module only checks beforehand, restarts them in turn, and waits.
//!
//! Invariants:
//! * A server is stopped for a conversion only while all other replicas serve, so the hosts of a cluster take turns.
//! * A directory of this host that is locked or empty does not count as an outage, nor do the other disks of a node that
//!   waits for its key. They serve only once it has the key, so waiting for them would never end.
//! * A storage node that serves from no disk needs no turn. The other hosts' nodes may lack the same key.
//! * No state is kept. A repeated command looks at the configurations and the directories, and does what is left.

use crate::local::disk_key;
use crate::local::host_dir::{HostDir, Record, entries};
use crate::local::paths::quote;
use crate::local::servers;
use crate::local::services::{Service, Services};
use crate::local::settings::ServerSettings;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::DiskEncryption;
use holdfast_client::Cluster;
use holdfast_metadata_server::health::Code;
use holdfast_setup::encryption::{DataDirectory, OLD_BLOCKS};
use holdfast_storage_server::config::DiskConfig;
use holdfast_types::{DiskId, NodeId, ServerId, readable};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ServerPlace};
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::{DiskKeyRequest, Protection};
use holdfast_wire::health::{Finding, Health, Severity};
use holdfast_wire::metadata::Request;
use holdfast_wire::upgrade::ClusterStatusV2;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

const POLL: Duration = Duration::from_millis(500);
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the command waits for other servers before it stops one here.
const TURN_TIMEOUT: Duration = Duration::from_mins(1);
/// The least time between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Puts the `given` settings into effect. The caller holds the host's lock.
pub async fn apply(host_dir: &HostDir, record: &mut Record, given: &DiskEncryption) -> Result<()> {
    let Some((mut settings, node)) = record.settings.clone().zip(record.storage).filter(|_| given.is_given()) else {
        return Ok(());
    };
    settings.encryption = given.over(settings.encryption.as_ref())?;
    disk_key::check_source(host_dir, &settings)?;
    if disk_key::refuse_lost_key(host_dir, record).is_err() {
        replace_lost_source(host_dir, record, &settings)?;
    }
    let encryption = disk_key::as_servers(host_dir, Some(&settings));
    let disks = servers::configured_disks(host_dir, record)?;
    let mut plain = Vec::new();
    for directory in disk_key::directories(host_dir, record)? {
        disk_key::unlock(&directory.path, encryption.as_ref())?;
        let bytes = directory.check(encryption.as_ref()).context("nothing was changed")?;
        // A running node saves its small files on an empty disk too.
        let is_empty = disks.contains(&directory.path) && !servers::has_store(&directory.path);
        plain.extend(bytes.filter(|bytes| *bytes > 0 && !is_empty).map(|bytes| (directory, bytes)));
    }
    let cluster = Cluster::connect(&host_dir.cluster_file()?)?;
    let own = Own::of(host_dir, record)?;
    let converter = Converter { cluster, services: Services::of(host_dir), own };
    let is_first = record.settings.as_ref().is_some_and(|former| former.encryption.is_none());
    let (of_node, of_metadata): (Vec<_>, Vec<_>) = plain.iter().partition(|(it, _)| disks.contains(&it.path));
    let stops_server = !of_metadata.is_empty() || (!of_node.is_empty() && !converter.own.is_node_idle());
    // The cluster may have no leader until a locked metadata server gets the new source.
    if (is_first && !plain.is_empty()) || (stops_server && converter.own.waiting_server().is_none()) {
        converter.await_turn().await?;
    }
    record.settings = Some(settings.clone());
    host_dir.save(record)?;

    if let Some(mut config) = record.metadata.and_then(|id| servers::read_metadata(host_dir, id).ok()) {
        let is_changed = config.encryption != settings.encryption;
        config.encryption.clone_from(&settings.encryption);
        let write = || servers::write_config(&host_dir.server("metadata", config.id), &config);
        converter.restart(Holder::Metadata(config.server_id()), is_changed, write, &of_metadata, &[]).await?;
    }
    let mut config = servers::read_storage(host_dir, record)?;
    let is_changed = config.encryption != settings.encryption;
    config.encryption = settings.encryption;
    let write = || servers::rewrite_storage(host_dir, &config);
    converter.restart(Holder::Storage(NodeId(node)), is_changed, write, &of_node, &disks).await?;
    name_former_servers(host_dir, record);
    for disk in disks.iter().filter(|disk| !plain.is_empty() && !servers::has_store(disk)) {
        eprintln!(
            "holdfast: warning: {} is empty. If its disk is only not mounted, that is still plain; mount it, and repeat this \
             command",
            quote(disk)
        );
    }
    match (plain.is_empty(), converter.services.has_systemd()) {
        (true, _) => {}
        (false, true) => eprintln!("This host's data is encrypted. {OLD_BLOCKS}"),
        (false, false) => eprintln!("Each server encrypts its data at that start; restart one at a time. {OLD_BLOCKS}"),
    }
    Ok(())
}

/// Running servers whose source has lost their key must not restart. If the new `settings` lack that key too, this only stores
/// them, and fails with the next step. The servers read their configurations again whenever they read the source.
fn replace_lost_source(host_dir: &HostDir, record: &mut Record, settings: &ServerSettings) -> Result<()> {
    let changed = Record { settings: Some(settings.clone()), ..record.clone() };
    if changed.settings == record.settings || disk_key::refuse_lost_key(host_dir, &changed).is_ok() {
        return Ok(());
    }
    if let Some(mut config) = record.metadata.and_then(|id| servers::read_metadata(host_dir, id).ok()) {
        config.encryption.clone_from(&settings.encryption);
        servers::write_config(&host_dir.server("metadata", config.id), &config)?;
    }
    let mut config = servers::read_storage(host_dir, record)?;
    config.encryption.clone_from(&settings.encryption);
    servers::rewrite_storage(host_dir, &config)?;
    *record = changed;
    host_dir.save(record)?;
    bail!(
        "this host's servers have the new key source, but its key does not open their directories yet. Do not restart them. \
         Run on a voter: holdfast admin disk-key rotate"
    )
}

/// No server converts the data of this host's former metadata servers.
fn name_former_servers(host_dir: &HostDir, record: &Record) {
    let former = record.metadata_ids.iter().filter(|id| record.metadata != Some(**id));
    let places = [host_dir.path().to_owned(), host_dir.data("metadata", 0).with_file_name("")];
    let replaced = places.iter().flat_map(|place| entries(place, |name| name.starts_with("replaced-metadata-")));
    let all = former.map(|id| host_dir.data("metadata", *id)).chain(replaced);
    for path in all.filter(|path| path.join("shard-0").exists()) {
        eprintln!(
            "holdfast: warning: {} has a former metadata server's data, which stays plain; delete it",
            quote(&path)
        );
    }
}

async fn status(cluster: &Cluster) -> Result<ClusterStatusV2> {
    Ok(cluster.ask(Request::StatusV2, LEADER_TIMEOUT).await?)
}

/// This host's directories. It tells which of them wait, so that no server uses them.
struct Own {
    metadata: Option<(ServerId, PathBuf)>,
    node: NodeId,
    disks: Vec<(DiskId, PathBuf)>,
}

impl Own {
    fn of(host_dir: &HostDir, record: &Record) -> Result<Self> {
        let config = servers::read_storage(host_dir, record)?;
        let ids = config.disks.iter().map(DiskConfig::disk_id);
        let disks = ids.zip(servers::configured_disks(host_dir, record)?).collect();
        let metadata = record.metadata.and_then(|id| servers::read_metadata(host_dir, id).ok());
        let metadata = metadata.map(|it| (it.server_id(), host_dir.server("metadata", it.id).join(it.data)));
        Ok(Self { metadata, node: config.node_id(), disks })
    }

    fn waiting_server(&self) -> Option<ServerId> {
        let (id, path) = self.metadata.as_ref()?;
        (!servers::is_open(path) && !path.join("shard-0").exists()).then_some(*id)
    }

    fn waiting_disks(&self) -> Vec<(NodeId, DiskId)> {
        let waiting = self.disks.iter().filter(|(_, path)| !servers::is_open(path));
        waiting.map(|(disk, _)| (self.node, *disk)).collect()
    }

    fn is_node_idle(&self) -> bool {
        self.waiting_disks().len() == self.disks.len()
    }

    /// The subjects of the findings that say that a server is down only because it waits.
    fn waiting_subjects(&self) -> Vec<String> {
        let node = self.is_node_idle().then_some(Holder::Storage(self.node));
        self.waiting_server().map(Holder::Metadata).into_iter().chain(node).map(|it| it.to_string()).collect()
    }
}

struct Converter<'a> {
    cluster: Cluster,
    own: Own,
    services: Services<'a>,
}

impl Converter<'_> {
    /// Writes a server's configuration, and restarts it if that `is_changed` or it has `plain` directories. Returns once
    /// those are encrypted, and a server that it has stopped has caught up.
    async fn restart(
        &self,
        server: Holder,
        is_changed: bool,
        write: impl FnOnce() -> Result<()>,
        plain: &[&(DataDirectory, u64)],
        disks: &[PathBuf],
    ) -> Result<()> {
        if !is_changed && plain.is_empty() {
            return Ok(());
        }
        let (_, id) = holdfast_setup::layout::kind_and_id(server);
        let service = if let Holder::Metadata(_) = server { Service::Metadata(id) } else { Service::Storage(id) };
        let was_idle = matches!(server, Holder::Storage(_)) && self.own.is_node_idle();
        if !plain.is_empty() && !was_idle {
            self.await_turn().await?;
        }
        write()?;
        let restarted = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64;
        self.services.restart(service, disks)?;
        if plain.is_empty() || !self.services.has_systemd() {
            return Ok(());
        }
        for (directory, bytes) in plain {
            eprintln!("Encrypting {} in {}.", readable::bytes(*bytes), quote(&directory.path));
        }
        let mut reported = Instant::now();
        loop {
            tokio::time::sleep(POLL).await;
            if let Some(problem) = self.problem(server, restarted).await {
                bail!("{server} has not encrypted its data: {problem}. Correct that, and repeat this command");
            }
            let is_done = |it: &DataDirectory| holdfast_datadir::is_converted(&it.path);
            let waits_for = match plain.iter().all(|(directory, _)| is_done(directory)) {
                true if was_idle => None,
                true => self.obstacle().await,
                false => Some(format!("{server} copies its data. See: journalctl -u {}", service.unit())),
            };
            let Some(waits_for) = waits_for else { return Ok(()) };
            if reported.elapsed() >= REPORT_EVERY {
                eprintln!("waiting, because {waits_for}");
                reported = Instant::now();
            }
        }
    }

    /// Why a server that was restarted at this time has given up its conversion.
    async fn problem(&self, server: Holder, restarted: u64) -> Option<String> {
        for id in self.cluster.servers() {
            let answer = self.cluster.ask_server(id, AdminRequest::DiskKeys(DiskKeyRequest::List), POLL).await;
            let Some(AdminAnswer::Directories(reports)) = answer else { continue };
            let own = reports.into_iter().filter(|report| report.server == server && report.stamp > restarted);
            let mut plain = own.flat_map(|report| report.directories).filter(|it| it.protection != Protection::Fscrypt);
            if let Some(problem) = plain.find_map(|directory| directory.problem) {
                return Some(problem);
            }
        }
        None
    }

    async fn await_turn(&self) -> Result<()> {
        let started = Instant::now();
        while let Some(obstacle) = self.obstacle().await {
            ensure!(
                started.elapsed() < TURN_TIMEOUT,
                "the conversion stops each server for a while, but {obstacle}. Repeat this command once the cluster is healthy"
            );
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Whether some disks of this host wait, and all other replicas are in sync.
    async fn lacks_only_waiting_disks(&self) -> bool {
        let waiting = self.own.waiting_disks();
        if waiting.is_empty() {
            return false;
        }
        let Ok(map) = self.cluster.map(LEADER_TIMEOUT).await else { return false };
        map.groups().filter(|(_, view)| !view.is_dormant()).all(|(group, view)| {
            let is_in_sync = |home| view.in_sync.iter().any(|member| (member.node, member.disk) == home);
            map.homes_of(group).iter().all(|home| waiting.contains(home) || is_in_sync(*home))
        })
    }

    /// What keeps the cluster from sparing a server.
    async fn obstacle(&self) -> Option<String> {
        let status = match status(&self.cluster).await {
            Ok(status) => status,
            Err(error) => return Some(format!("no leader answers ({error})")),
        };
        let waiting = self.own.waiting_subjects();
        let are_others_in_sync = self.lacks_only_waiting_disks().await;
        let is_outage = |finding: &Finding| match Code::named(&finding.code) {
            Some(Code::NodeDown | Code::MetadataServerDown) => !waiting.contains(&finding.subject),
            Some(Code::GroupsDegraded) => !are_others_in_sync,
            Some(_) | None => false,
        };
        let findings = status.extensions.get::<Health>().ok().flatten().unwrap_or_default().findings;
        let mut outages = findings.into_iter().filter(|finding| finding.severity >= Severity::Degraded);
        if let Some(outage) = outages.find(is_outage) {
            return Some(outage.summary);
        }
        // The leader takes seconds to miss a metadata server.
        let voters = status.status.metadata.iter().filter(|it| it.place == ServerPlace::Voter);
        for server in voters.filter(|it| Some(it.id) != self.own.waiting_server()) {
            let admission = self.cluster.ask_server(server.id, AdminRequest::Admission, LEADER_TIMEOUT).await;
            if admission != Some(AdminAnswer::Admission { waiting: None }) {
                return Some(format!("metadata server {} does not vote", server.id.0));
            }
        }
        None
    }
}
