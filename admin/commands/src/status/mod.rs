//! `holdfast status`: collects the cluster's health and prints it as text or JSON.

mod report;
mod text;

pub use report::{FindingReport, Report};
pub(crate) use text::finding_lines;

use crate::common::{PROBE_TIMEOUT, ask_status_v2};
use crate::deleted::DeletedTotals;
use crate::disk_key::{self, DirectoryReport};
use crate::output::Output;
use crate::remedies::{self, Known};
use crate::upgrade::Survey;
use crate::{lost, standby};
use anyhow::Result;
use holdfast_args::CLUSTER_DEFAULT;
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, RequestError};
use holdfast_metadata_server::health::{self, Code, Probe};
use holdfast_setup::directories::{members, recorded};
use holdfast_types::ShardId;
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ServerPlace, ServerRecord};
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::Directories;
use holdfast_wire::health::{Finding, Health};
use holdfast_wire::shards::ShardList;
use holdfast_wire::upgrade::ClusterStatusV2;
use report::ShardReport;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long to wait for a leader before the servers are asked whether there is one. An election takes up to a second.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);

/// Prints the status. Exits with 0 if the cluster is healthy, 1 if not, and 2 if no leader answers. If `strict`, a
/// warning makes it 1 too.
pub async fn run(path: &Path, file: &ClusterFile, cluster: &Cluster, strict: bool, output: Output) -> Result<ExitCode> {
    let report = gather(file, cluster).await?;
    let usual = std::env::var_os("HOLDFAST_CLUSTER").map_or(CLUSTER_DEFAULT.into(), PathBuf::from);
    let unusual = std::path::absolute(path).ok().filter(|_| path != usual);
    output.print(&report, text::format(&report, unusual.as_deref().and_then(Path::to_str)))?;
    Ok(ExitCode::from(report.exit_status(strict)))
}

/// Collects the value of `status --json`. A cluster without a leader is a report, not an error.
pub async fn gather(file: &ClusterFile, cluster: &Cluster) -> Result<Report> {
    let voter =
        |at: &MetadataAddress| ServerRecord { id: at.server(), address: at.address.clone(), place: ServerPlace::Voter };
    let listed: Vec<ServerRecord> = file.metadata.iter().map(voter).collect();
    cluster.until_looked_up().await;
    let (error, probed) = tokio::select! {
        answer = ask_status_v2(cluster) => match answer {
            Ok(status) => return with_leader(file, cluster, status, listed).await,
            Err(error @ RequestError::Unavailable { .. }) => (error.to_string(), probe_all(cluster, &listed, None).await),
            Err(error) => return Err(error.into()),
        },
        probed = until_leaderless(cluster, &listed) => ("no metadata leader answered".into(), probed),
    };
    let (probes, own) = probed;
    let mut findings = health::merge(own, health::of_probes(&probes, Some(&error)));
    holdfast_host::explain_restore(&mut findings, file);
    explain_locks(file, cluster, &probes, &mut findings).await;
    let remedies = remedies::gather(file, cluster, Known::Listed(&listed), &findings).await;
    Ok(Report::without_leader(&probes, findings, &remedies))
}

/// Ends only if no server in the list knows a leader, so that the caller need not wait for one any longer.
async fn until_leaderless(cluster: &Cluster, listed: &[ServerRecord]) -> (Vec<Probe>, Vec<Finding>) {
    loop {
        tokio::time::sleep(ELECTION_TIMEOUT).await;
        let (probes, own) = probe_all(cluster, listed, None).await;
        let mut answers = probes.iter().filter_map(|probe| probe.status.as_ref()?.shards.first());
        if answers.all(|shard| shard.leader.is_none()) {
            return (probes, own);
        }
    }
}

async fn with_leader(
    file: &ClusterFile,
    cluster: &Cluster,
    status: ClusterStatusV2,
    listed: Vec<ServerRecord>,
) -> Result<Report> {
    // Prefer the leader's list, since the cluster file may be outdated.
    let mut known = if status.status.metadata.is_empty() { listed } else { status.status.metadata.clone() };
    known.retain(|server| server.place != ServerPlace::Gone);
    cluster.learn(&known.iter().map(|server| (server.id, server.address.clone())).collect());
    let shards: ShardList = status.extensions.get()?.unwrap_or_default();
    let ((probes, own), survey) =
        tokio::join!(probe_all(cluster, &known, Some(&shards)), Survey::brief(cluster, &status));
    let mut health = status.extensions.get::<Health>()?.unwrap_or_default();
    // The leader has answered, so a server without one is cut off, which the probes report.
    let own = own.into_iter().filter(|finding| !Code::NoQuorum.matches(finding));
    let mut seen_here: Vec<Finding> = own.chain(health::of_probes(&probes, None)).chain(survey.notices()).collect();
    health::name_hosts(&mut seen_here, &status.hosts());
    health.findings = health::merge(health.findings, seen_here);
    if health.findings.iter().any(|finding| Code::BlocksDamaged.matches(finding)) {
        // Only an administrator may see the names of files. The leader's findings tell the others what to do.
        let _ = lost::explain(cluster, &mut health.findings).await;
    }
    holdfast_host::explain(&mut health.findings, file, &status);
    let mut reports = explain_locks(file, cluster, &probes, &mut health.findings).await;
    let mut servers: BTreeSet<Holder> = members(&status.status).into_keys().collect();
    if reports.values().any(|report| report.wants_encryption) {
        let of_candidates = disk_key::of_candidates(file, &status).await;
        let found = of_candidates.values().flat_map(|report| health::of_directories(report, true));
        health.findings = health::merge(health.findings, found.collect());
        servers.extend(of_candidates.keys());
        reports.extend(of_candidates);
    }
    let directories = DirectoryReport::all(servers.into_iter(), &reports);
    let standbys = match status.status.groups_total {
        // The leader would wait for the pool to form.
        0 => Some(Vec::new()),
        _ => standby::list(cluster, PROBE_TIMEOUT).await.ok(),
    };
    let deleted = DeletedTotals::ask(cluster, PROBE_TIMEOUT).await;
    let remedies = remedies::gather(file, cluster, Known::ToLeader(&status.status), &health.findings).await;
    let shards = shards.0.iter().map(ShardReport::of).collect();
    Ok(Report { deleted, standbys, shards, directories, ..Report::new(&probes, &status, health, survey, &remedies) })
}

/// Replaces the advice about servers that only lack their key. Returns each server's report on its directories.
async fn explain_locks(
    file: &ClusterFile,
    cluster: &Cluster,
    probes: &[Probe],
    findings: &mut Vec<Finding>,
) -> BTreeMap<Holder, Directories> {
    let ids = |answers| probes.iter().filter(move |it| it.status.is_some() == answers).map(|it| it.record.id);
    let reports = recorded(cluster, ids(true)).await;
    let locks = disk_key::locks(file, &reports, &ids(false).collect::<Vec<_>>());
    *findings = health::merge(std::mem::take(findings), locks);
    health::note_locks(findings);
    disk_key::warn_of_restore(file, findings);
    reports
}

/// Asks the servers concurrently. Also returns what they find wrong with themselves. Without the leader's list of
/// `shards`, the servers are asked for theirs.
async fn probe_all(
    cluster: &Cluster,
    known: &[ServerRecord],
    shards: Option<&ShardList>,
) -> (Vec<Probe>, Vec<Finding>) {
    let asked: JoinSet<_> = known.iter().map(|record| probe(cluster.clone(), record.clone())).collect();
    let mut answers = asked.join_all().await;
    answers.sort_by_key(|(probe, _)| probe.record.id);
    let (mut probes, findings): (Vec<_>, Vec<_>) = answers.into_iter().unzip();
    let shards = match shards {
        Some(shards) => shards,
        None => &shards_known_to(cluster, &probes).await.unwrap_or_default(),
    };
    probes.iter_mut().for_each(|probe| probe.shard = shards.shard_of(probe.record.id));
    (probes, findings.concat())
}

/// The shards according to the server that has applied most of shard 0.
async fn shards_known_to(cluster: &Cluster, probes: &[Probe]) -> Option<ShardList> {
    let running = probes.iter().filter_map(|probe| probe.status.as_ref());
    let server = running.max_by_key(|status| status.shards.first().map(|shard| shard.applied))?.id;
    match cluster.ask_server(server, AdminRequest::UpgradeStatus, PROBE_TIMEOUT).await? {
        AdminAnswer::Upgrade(upgrade) => upgrade.extensions.get().ok()?,
        _ => None,
    }
}

async fn probe(cluster: Cluster, record: ServerRecord) -> (Probe, Vec<Finding>) {
    let id = record.id;
    let ask = |request| cluster.ask_server(id, request, PROBE_TIMEOUT);
    let mut probe = Probe { record, shard: ShardId::VOLUMES, status: None, waiting: None };
    let mut findings = Vec::new();
    let Some(AdminAnswer::Server(status)) = ask(AdminRequest::ServerStatus).await else { return (probe, findings) };
    probe.status = Some(status);
    let answers = tokio::join!(ask(AdminRequest::Admission), ask(AdminRequest::Findings));
    if let Some(AdminAnswer::Admission { waiting }) = answers.0 {
        probe.waiting = waiting;
    }
    if let Some(AdminAnswer::Findings(own)) = answers.1 {
        findings = own;
    }
    (probe, findings)
}
