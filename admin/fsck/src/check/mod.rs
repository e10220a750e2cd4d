//! `holdfast admin fsck`: checks the cluster's consistency while clients keep working.
//!
//! ```text
//! each metadata server: checks a snapshot of its own tables (started, then polled)
//! each group: the chunks of all in-sync members, compared ──┐
//!             their inodes, from the leader               ──┴▶ suspects ──rechecked several times──▶ findings
//! each storage node: its other replicas, counted, and watched if it should discard them
//! ```
//!
//! Members are read one after another while they change, so a difference only makes a chunk a suspect. It becomes a
//! finding if it stays exactly the same over `RECHECKS` rechecks, `RECHECK_INTERVAL` apart. That is longer than a
//! member can lag without leaving its view. A chunk that keeps being overwritten is counted as unsettled.

mod ends;
mod other_replicas;
mod report;

use crate::chunks::{Chunks, Suspect};
use crate::end_sums::EndSums;
use anyhow::Result;
use holdfast_admin::common::{LEADER_TIMEOUT, SERVER_TIMEOUT, ask_map};
use holdfast_admin::lost;
use holdfast_admin::progress::Progress;
use holdfast_client::{Cluster, ClusterFile, MetadataAddress};
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, TableCheck};
use holdfast_wire::lost_tail::LostFile;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::shards::ShardList;
use report::Report;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;
use tokio::task::JoinSet;

/// Polling interval for a server's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The check gives up on a server that is silent for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Groups checked concurrently: enough to keep every node busy.
const GROUPS_AT_A_TIME: usize = 4;
/// Consecutive identical rechecks that turn a suspect into a finding.
const RECHECKS: u32 = 4;
/// Pause between rechecks.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Rechecks after which a suspect that keeps changing is counted as unsettled.
const RECHECKS_MAX: u32 = 20;
/// Maximum number of suspects to recheck. The rest are reported as not checked.
const SUSPECTS_MAX: usize = 1000;

/// How long to search for the paths of files with lost blocks.
const PATHS_TIMEOUT: Duration = Duration::from_mins(10);

/// The command's flags.
pub struct Options {
    /// Print the report as JSON.
    pub json: bool,
    /// Do not read the data.
    pub quick: bool,
}

/// Runs all checks and prints the report. Exits with 1 if there are findings, otherwise with 2 if a check was
/// incomplete, and otherwise with 0.
pub async fn run(file: &ClusterFile, cluster: &Cluster, options: &Options) -> Result<ExitCode> {
    let mut report = Report::default();
    // Fail early if the cluster is unreachable or the caller is not authorized.
    let layout = async { anyhow::Ok((ask_map(cluster).await?, cluster.shards(LEADER_TIMEOUT).await?)) };
    let (map, shards) = match layout.await {
        Ok(layout) => layout,
        Err(error) => {
            report.not_checked(format!("the cluster map: {error}"));
            return report.end(options.json);
        }
    };
    // Prefer the map: the cluster file may be outdated.
    let servers: Vec<ServerId> = if map.servers.is_empty() {
        file.metadata.iter().map(MetadataAddress::server).collect()
    } else {
        map.servers.keys().copied().collect()
    };
    cluster.learn(&map.servers);
    tables(&servers, &shards, cluster, &mut report).await;
    data(cluster, &map, &servers, &shards, options, &mut report).await;
    other_replicas::check(cluster, &map, &mut report).await;
    lost_files(cluster, &map, &mut report).await;
    report.end(options.json)
}

/// Names the files whose damaged blocks no replica has. Reading the data has made the nodes find those.
async fn lost_files(cluster: &Cluster, map: &ClusterMap, report: &mut Report) {
    match lost::find(cluster, map, PATHS_TIMEOUT).await {
        Ok(found) => {
            if let Some(reason) = found.omission {
                report.not_checked(format!("the files with lost blocks: {reason}"));
            }
            for file in found.files {
                let mut what =
                    format!("no replica has {}; reads there give EIO; restore or remove the file", file.extent());
                if file.cause == lost::Cause::GivenUp {
                    what += ", or see `holdfast volume accept-zeros`";
                }
                report.found("lost", format!("{}:{}", file.volume, file.name()), what);
            }
        }
        Err(error) => report.not_checked(format!("the files with lost blocks: {error}")),
    }
}

/// Checks the tables of all metadata servers concurrently.
async fn tables(ids: &[ServerId], shards: &ShardList, cluster: &Cluster, report: &mut Report) {
    let progress = Progress::new("names and attributes");
    let mut servers = JoinSet::new();
    // Every server of a shard reports the same files.
    let mut lost = BTreeMap::new();
    let mut counts: BTreeMap<ShardId, (u64, u64)> = BTreeMap::new();
    for id in ids.iter().copied() {
        let cluster = cluster.clone();
        let progress = progress.clone();
        servers.spawn(async move { (id, table(&cluster, id, &progress).await) });
    }
    while let Some(joined) = servers.join_next().await {
        let Ok((id, result)) = joined else { continue };
        match result {
            Ok(check) => {
                let (inodes, entries) = counts.entry(shards.shard_of(id)).or_default();
                *inodes = check.inodes.0.max(*inodes);
                *entries = check.entries.max(*entries);
                report.metadata_servers += 1;
                let more = check.findings_total - check.findings.len() as u64;
                for what in check.findings {
                    match LostFile::from_finding(&what) {
                        Some(file) => _ = lost.insert(what, file),
                        None => report.found("namespace", format!("metadata server {}", id.0), what),
                    }
                }
                if more > 0 {
                    report.found("namespace", format!("metadata server {}", id.0), format!("and {more} more"));
                }
                if let Some(reason) = check.failed {
                    report.not_checked(format!("tables of metadata server {}: {reason}", id.0));
                }
            }
            Err(reason) => report.not_checked(format!("tables of metadata server {}: {reason}", id.0)),
        }
    }
    progress.end();
    report.inodes = counts.values().map(|(inodes, _)| inodes).sum();
    report.entries = counts.values().map(|(_, entries)| entries).sum();
    for LostFile { place, what } in lost.into_values() {
        report.found("lost", place, what);
    }
}

/// Starts one metadata server's check and polls it until it ends.
async fn table(cluster: &Cluster, id: ServerId, progress: &Progress) -> Result<TableCheck, String> {
    let ask = |request| cluster.ask_server(id, request, SERVER_TIMEOUT);
    let started = match ask(AdminRequest::CheckBegin).await {
        Some(AdminAnswer::Check(started)) => started,
        Some(AdminAnswer::Refused(reason)) => return Err(reason),
        Some(other) => return Err(format!("it sent an unexpected response: {other:?}")),
        None => return Err("it does not answer".into()),
    };
    let mut seen = started.clone();
    let mut last_reply = tokio::time::Instant::now();
    loop {
        progress.at(id.0, seen.inodes.0, seen.inodes.1);
        if seen.done {
            return Ok(seen);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match ask(AdminRequest::CheckPoll { check: started.check }).await {
            Some(AdminAnswer::Check(now)) => (seen, last_reply) = (now, tokio::time::Instant::now()),
            Some(AdminAnswer::Refused(reason)) => return Err(reason),
            Some(other) => return Err(format!("it sent an unexpected response: {other:?}")),
            None if last_reply.elapsed() > SILENCE_TIMEOUT => return Err("it stopped responding".into()),
            None => {}
        }
    }
}

/// Checks the chunks of every group.
async fn data(
    cluster: &Cluster,
    map: &ClusterMap,
    servers: &[ServerId],
    shards: &ShardList,
    options: &Options,
    report: &mut Report,
) {
    if map.views.is_empty() {
        return report.not_checked("data: the pool is not formed yet; some storage nodes have not joined".into());
    }
    let progress = Progress::new("data");
    let mut waiting = map.placed_groups();
    let total = map.placed_groups().count();
    let mut running = JoinSet::new();
    let mut suspects = Vec::new();
    let mut ends = EndSums::default();
    let mut done = 0;
    loop {
        while running.len() < GROUPS_AT_A_TIME
            && let Some(group) = waiting.next()
        {
            let chunks = Chunks { cluster: cluster.clone(), group, groups: map.formed(), shards: shards.ids() };
            let verify = !options.quick;
            running.spawn(async move { (group, chunks.suspects(verify).await) });
        }
        let Some(joined) = running.join_next().await else { break };
        let Ok((group, result)) = joined else { continue };
        done += 1;
        progress.at(0, done, total as u64);
        match result {
            Ok(mut scan) => {
                report.groups += 1;
                report.chunks += scan.chunks;
                report.bytes += scan.bytes;
                suspects.append(&mut scan.suspects);
                ends.merge(&scan.ends);
            }
            Err(reason) => report.not_checked(format!("group {}: {reason}", group.0)),
        }
    }
    progress.end();
    // If a group was skipped, the file ends in it were not seen and would appear to be missing.
    if report.groups as usize == total {
        let of_shard = |shard| servers.iter().copied().filter(|id| shards.shard_of(*id) == shard).collect();
        let servers: Vec<Vec<ServerId>> = shards.ids().into_iter().map(of_shard).collect();
        match ends::missing(cluster, &servers, map.formed(), ends).await {
            Ok((missing, more)) => {
                if more > 0 {
                    report.not_checked(format!("the ends of {more} more files: too many to check individually"));
                }
                let mut known: BTreeSet<String> = suspects.iter().map(Suspect::place).collect();
                suspects.extend(missing.into_iter().filter(|suspect| known.insert(suspect.place())));
            }
            Err(reason) => report.not_checked(format!("the ends of files: {reason}")),
        }
    }
    recheck_suspects(suspects, report).await;
}

/// Rechecks each suspect until it is cleared or has been unchanged for long enough to be a finding.
async fn recheck_suspects(mut suspects: Vec<Suspect>, report: &mut Report) {
    let more = suspects.len().saturating_sub(SUSPECTS_MAX);
    suspects.truncate(SUSPECTS_MAX);
    if more > 0 {
        report.not_checked(format!("{more} more suspect chunks: too many to recheck"));
    }
    let progress = Progress::new("rechecks");
    for round in 1..=RECHECKS_MAX {
        if suspects.is_empty() {
            break;
        }
        tokio::time::sleep(RECHECK_INTERVAL).await;
        let mut kept = Vec::new();
        for mut suspect in suspects {
            match suspect.recheck().await {
                Ok(false) => {}
                Ok(true) if suspect.unchanged_rechecks >= RECHECKS => {
                    for (what, text) in suspect.findings() {
                        report.found(what, suspect.place(), text);
                    }
                }
                Ok(true) => kept.push(suspect),
                Err(reason) if round == RECHECKS_MAX => report.not_checked(format!("{}: {reason}", suspect.place())),
                Err(_) => kept.push(suspect),
            }
        }
        suspects = kept;
        progress.at(0, u64::from(round), u64::from(RECHECKS_MAX));
    }
    progress.end();
    report.unsettled = suspects.len();
}
