//! `holdfast volume`: creates, clones, lists, describes, changes and deletes volumes.

use crate::common::{LEADER_TIMEOUT, ask_all, ask_status_v2, print_table, volumes};
use crate::confirm::Prompt;
use crate::output::Output;
use crate::remedies::{self, Known};
use crate::sessions::SessionReport;
use crate::status::{FindingReport, finding_lines};
use crate::{browsing, deleted, names, rates, schedule, snapshot};
use anyhow::{Context, Result};
use holdfast_args::{Limit, LimitArguments, NewVolume, VolumeCommand};
use holdfast_client::ClusterFile;
use holdfast_client::{Cluster, Snapshots, list_pools};
use holdfast_config::Size;
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{PoolId, VolumeId, escape, readable};
use holdfast_volume::{Rates, describe_rates};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::health::Finding;
use holdfast_wire::health::{Health, VolumeUse};
use holdfast_wire::metadata::{Request, create_volume};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::pools::{Placement, Pools};
use holdfast_wire::schedule::Schedule;
use holdfast_wire::snapshot::split_name;
use holdfast_wire::volume::{Labels, Limits, VolumeRecord};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;

/// A volume in JSON, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
pub struct VolumeReport {
    pub id: u64,
    pub name: String,
    /// `None`: no limit.
    pub bytes_limit: Option<u64>,
    /// `None`: no limit.
    pub inodes_limit: Option<u64>,
    /// Its open policy.
    pub open: String,
    /// How long an open waits under that policy.
    pub open_wait_seconds: u16,
    /// The bytes that it uses, if they are known.
    pub bytes_used: Option<u64>,
    /// Its number of inodes, if that is known.
    pub inodes_used: Option<u64>,
    /// The number of its sessions, if that is known.
    pub sessions: Option<u32>,
    /// For a clone: the id of the first volume among those that share data with it.
    pub family: Option<u64>,
    /// `None`: the cluster's number, in the default pool.
    pub replicas: Option<u32>,
    /// `None`: the default pool.
    pub pool: Option<String>,
    /// The number of groups that its chunks are placed in.
    pub groups: u32,
    /// `None`: unknown, because the credential may not read labels.
    #[serde(serialize_with = "rates::serialize")]
    pub rates: Option<Rates>,
}

/// Runs a volume subcommand.
pub async fn run(
    file: &ClusterFile,
    cluster: &Cluster,
    command: VolumeCommand,
    prompt: Prompt,
    output: Output,
) -> Result<ExitCode> {
    let report = async |record: VolumeRecord| {
        if output.json {
            described(cluster, &record).await
        } else {
            VolumeReport::new(&record, None, &pools_of(cluster, std::slice::from_ref(&record)).await)
        }
    };
    match command {
        VolumeCommand::Create(new) => {
            let record = create(cluster, &new).await?;
            crate::common::warn_of_one_replica(cluster, record.replicas()).await;
            let volume = report(record).await;
            let from = new.from.map(|from| format!(" from snapshot {}", escape::name(&from))).unwrap_or_default();
            output.print(&volume, format!("created volume {}{from}", escape::name(&volume.name)))?;
        }
        VolumeCommand::Import { name, directory, replicas, pool } => {
            if replicas.is_some() {
                crate::common::warn_of_one_replica(cluster, replicas).await;
            }
            return crate::copy::import(file, &directory, &name, &Placement { pool, replicas }, output).await;
        }
        VolumeCommand::Move(wanted) => {
            let used = described(cluster, &named(cluster, &wanted.name).await?).await.bytes_used;
            crate::moves::run(file, cluster, wanted, used, output).await?;
        }
        VolumeCommand::AcceptZeros { name } => {
            crate::zeros::accept(cluster, &named(cluster, &name).await?, output).await?
        }
        VolumeCommand::Rollback(which) => snapshot::roll_back(cluster, &which, prompt, output).await?,
        VolumeCommand::Limit { name, limits, rates } => {
            let rates = Some(rates::change(cluster, &name, &rates.change()).await?);
            let volume = VolumeReport { rates, ..report(limit(cluster, name, limits).await?).await };
            output.print(&volume, volume.settings())?;
        }
        VolumeCommand::Open { name, open } => {
            let open = open.after(named(cluster, &name).await?.open);
            let volume = report(change(cluster, Request::SetOpenPolicy { name, open }).await?).await;
            output.print(&volume, volume.settings())?;
        }
        VolumeCommand::BrowseSnapshots { name, is_on } => browsing::switch(cluster, &name, is_on, output).await?,
        VolumeCommand::List { deleted: true, .. } => deleted::print_list(cluster, output).await?,
        VolumeCommand::List { long, usage, .. } if usage || output.json || std::io::stdout().is_terminal() => {
            print_usage(&list(cluster).await?, long, output)?;
            if !long && !output.json {
                note_deleted(cluster).await;
            }
        }
        // Scripts read these lines.
        VolumeCommand::List { long, .. } => {
            let rates = if long { rates::of_volumes(cluster, None).await } else { BTreeMap::new() };
            let records = volumes(cluster).await?;
            let pools = if long { pools_of(cluster, &records).await } else { Pools::default() };
            let line = |record: &VolumeRecord| {
                let volume =
                    VolumeReport { rates: rates.get(&record.id).copied(), ..VolumeReport::new(record, None, &pools) };
                if long { volume.settings() } else { escape::name(&record.name).into_owned() }
            };
            output.print(&(), records.iter().map(line).collect::<Vec<_>>().join("\n"))?;
        }
        VolumeCommand::Info { name } => info(file, cluster, &name, output).await?,
        VolumeCommand::Delete { name, now } => deleted::delete(cluster, &name, now, prompt, output).await?,
        VolumeCommand::Undelete { name, id, new_name } => {
            let volume = described(cluster, &deleted::undelete(cluster, &name, id, new_name).await?).await;
            output.print(&volume, format!("undeleted volume {} (id {})", escape::name(&volume.name), volume.id))?;
        }
        VolumeCommand::Purge { name, id } => deleted::purge(cluster, &name, id, prompt, output).await?,
        VolumeCommand::Retention { seconds } => deleted::retention(cluster, seconds, output).await?,
        VolumeCommand::Prune { node } => return prune(cluster, &node, output).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates an empty volume, or a clone.
pub async fn create(cluster: &Cluster, new: &NewVolume) -> Result<VolumeRecord> {
    let origin = match &new.from {
        Some(from) => {
            let hint = "take one with `holdfast snapshot create`";
            let (volume, name) = split_name(from)
                .with_context(|| format!("--from needs a snapshot as VOLUME@NAME, not {from:?}; {hint}"))?;
            Some(snapshot::get(cluster, volume, name).await?)
        }
        None => None,
    };
    let limits = origin.as_ref().map_or_else(Limits::default, |origin| origin.limits);
    let open = origin.as_ref().map_or_else(OpenPolicy::default, |origin| origin.open);
    let limits = limits_after(limits, new.limits);
    let open = new.open.after(open);
    let mut labels = Labels::new();
    schedule::after(cluster, Schedule::default(), &new.schedule).await?.write(&mut labels);
    new.rates.change().after(Rates::default()).write(&mut labels);
    holdfast_wire::browsing::set(&mut labels, new.browse_snapshots);
    if let Some(origin) = origin {
        return Ok(Snapshots::of(cluster, LEADER_TIMEOUT)
            .clone_volume(origin.id, &new.name, limits, open, labels)
            .await?);
    }
    let placement = Placement { pool: new.pool.clone(), replicas: new.replicas };
    change(cluster, create_volume(new.name.clone(), limits, open, labels, &placement)).await
}

/// Replaces those limits of a volume that are given.
pub async fn limit(cluster: &Cluster, name: String, given: LimitArguments) -> Result<VolumeRecord> {
    let limits = limits_after(named(cluster, &name).await?.limits(), given);
    change(cluster, Request::LimitVolume { name, limits }).await
}

async fn change(cluster: &Cluster, request: Request) -> Result<VolumeRecord> {
    Ok(cluster.ask(request, LEADER_TIMEOUT).await?)
}

/// All volumes with their usage: the value of `volume list --json`.
pub async fn list(cluster: &Cluster) -> Result<Vec<VolumeReport>> {
    Ok(with_usage(cluster, &volumes(cluster).await?, None).await)
}

/// The pools, if one of these volumes is outside the default pool and the leader answers.
async fn pools_of(cluster: &Cluster, records: &[VolumeRecord]) -> Pools {
    if records.iter().all(|record| record.pool() == PoolId::DEFAULT) {
        return Pools::default();
    }
    list_pools(cluster, LEADER_TIMEOUT).await.unwrap_or_default()
}

/// Adds the usage and the rate limits to records. `name` is given if there is only that one.
async fn with_usage(cluster: &Cluster, records: &[VolumeRecord], name: Option<String>) -> Vec<VolumeReport> {
    let rates = rates::of_volumes(cluster, name.as_deref()).await;
    let pools = pools_of(cluster, records).await;
    let is_current = |answer: &AdminAnswer| matches!(answer, AdminAnswer::Usage { current: true, .. });
    let (usage, current) = match ask_all(cluster, AdminRequest::Usage { name }, is_current).await.answers.pop() {
        Some(AdminAnswer::Usage { volumes, current }) => (volumes, current),
        Some(_) | None => (Vec::new(), false),
    };
    let usage: BTreeMap<VolumeId, VolumeUse> = usage.into_iter().map(|used| (used.record.id, used)).collect();
    // The leader of the only shard may not have heard of a new volume yet. One of several shards may be down.
    let is_any_missing = current && records.iter().any(|record| !usage.contains_key(&record.id));
    let are_missing_new = is_any_missing && cluster.shards(LEADER_TIMEOUT).await.is_ok_and(|all| all.0.is_empty());
    let report = |record: &VolumeRecord| {
        let unused = are_missing_new.then(|| VolumeUse { record: record.clone(), bytes: 0, inodes: 0, sessions: 0 });
        let volume = VolumeReport::new(record, usage.get(&record.id).or(unused.as_ref()), &pools);
        VolumeReport { rates: rates.get(&record.id).copied(), ..volume }
    };
    records.iter().map(report).collect()
}

/// A volume that must exist.
pub async fn named(cluster: &Cluster, name: &str) -> Result<VolumeRecord> {
    let found = volumes(cluster).await?.into_iter().find(|volume| volume.name == name);
    found.with_context(|| names::no_volume(name))
}

/// One volume with its usage.
pub async fn described(cluster: &Cluster, record: &VolumeRecord) -> VolumeReport {
    with_usage(cluster, std::slice::from_ref(record), Some(record.name.clone())).await.swap_remove(0)
}

fn print_usage(volumes: &[VolumeReport], long: bool, output: Output) -> Result<()> {
    if long || output.json {
        let line = |volume: &VolumeReport| {
            let bytes = known(volume.bytes_used);
            let inodes = known(volume.inodes_used);
            format!("{} bytes_used={bytes} inodes_used={inodes}", volume.settings())
        };
        return output.print(&volumes, volumes.iter().map(line).collect::<Vec<_>>().join("\n"));
    }
    let row = |volume: &VolumeReport| {
        let pool = volume.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned();
        [volume.name.clone(), volume.bytes(), volume.inodes(), known(volume.sessions), pool]
    };
    let head = ["NAME", "USED", "INODES", "MOUNTS", "POOL"].map(str::to_owned);
    let rows = std::iter::once(head).chain(volumes.iter().map(row));
    if volumes.iter().any(|volume| volume.pool.is_some()) {
        return print_table(&rows.collect::<Vec<_>>());
    }
    print_table(&rows.map(|[name, used, inodes, mounts, _]| [name, used, inodes, mounts]).collect::<Vec<_>>())
}

/// Mentions the space that the list of volumes does not explain.
async fn note_deleted(cluster: &Cluster) {
    let volumes = deleted::list(cluster).await.unwrap_or_default();
    if !volumes.is_empty() {
        let bytes = readable::bytes(volumes.iter().fold(0, |sum, volume| volume.bytes_used.saturating_add(sum)));
        eprintln!("deleted volumes: {}, with {bytes}; see `holdfast volume list --deleted`", volumes.len());
    }
}

async fn info(file: &ClusterFile, cluster: &Cluster, name: &str, output: Output) -> Result<()> {
    let record = match named(cluster, name).await {
        Err(_) if split_name(name).is_some() => return snapshot::list(cluster, Some(name), false, output).await,
        found => found?,
    };
    let snapshots = names::snapshots_of(cluster, record.id).await?;
    let tasks = schedule::of_volume(cluster, record.id).await?;
    let (volume, status) = tokio::join!(described(cluster, &record), ask_status_v2(cluster));
    let status = status?;
    let names = [(record.id, record.name.clone())].into();
    let sessions = status.status.sessions.iter().filter(|session| session.volume == record.id);
    let mounts: Vec<SessionReport<'_>> = sessions.map(|session| SessionReport::new(session, &names)).collect();
    let health: Option<Health> = status.extensions.get()?;
    let pools = status.pools();
    let pool = pools.numbered(record.pool());
    let affecting: Option<Vec<Finding>> = health.map(|health| health.affecting(name, pool).cloned().collect());
    let known_servers = Known::ToLeader(&status.status);
    let remedies = remedies::gather(file, cluster, known_servers, affecting.as_deref().unwrap_or_default()).await;
    let findings: Option<Vec<FindingReport>> =
        affecting.map(|all| all.into_iter().map(|finding| FindingReport::new(finding, &remedies)).collect());
    let mut lines = vec![
        format!("volume    {} (id {})", escape::name(name), volume.id),
        format!("used      {}", volume.bytes()),
        format!("inodes    {}", volume.inodes()),
        format!("replicas  {}, in {} groups", volume.replicas.unwrap_or(status.status.replicas), volume.groups),
        format!("open      {}, waits {} s", volume.open, volume.open_wait_seconds),
        format!(
            "snapshots {}{}",
            snapshots.len(),
            snapshots.last().map(|last| format!(", the newest is {}", last.name)).unwrap_or_default()
        ),
    ];
    lines.extend(pool.filter(|_| pools.are_named()).map(|pool| format!("pool      {}", pool.name)));
    lines.extend(volume.rates.filter(Rates::limits_any).map(|rates| format!("rates     {}", describe_rates(&rates))));
    let is_browsable = browsing::is_on(cluster, name).await;
    lines.extend((is_browsable == Some(true)).then(|| "browsing  mounts show the snapshots in .snapshots".to_owned()));
    lines.extend(volume.family.map(|id| format!("clone     in the family of the volume with id {id}")));
    lines.extend(tasks.iter().map(|task| format!("schedule  {}", task.summary())));
    lines.push(format!("mounts    {}", mounts.len()));
    lines.extend(mounts.iter().map(|m| format!("  {} on {} pid {}: {}", m.mount_point, m.host, m.pid, m.state())));
    lines.push(format!("findings  {}", known(findings.as_ref().map(Vec::len))));
    lines.extend(findings.iter().flatten().flat_map(finding_lines));
    let mut value = serde_json::to_value(&volume)?;
    value["mounts"] = json!(mounts);
    value["findings"] = json!(findings);
    value["snapshots"] = json!(snapshots.iter().map(|one| &one.name).collect::<Vec<_>>());
    value["browse_snapshots"] = json!(is_browsable);
    value["schedule"] = json!(tasks);
    output.print(&value, lines.iter().map(|line| escape::line(line)).collect::<Vec<_>>().join("\n"))
}

/// Deletes the inline volumes that a node left behind, and prints the result for each.
async fn prune(cluster: &Cluster, node: &str, output: Output) -> Result<ExitCode> {
    let pruned = holdfast_csi_driver::prune(cluster.clone(), node).await?;
    let mut code = ExitCode::SUCCESS;
    let mut results = Vec::new();
    let mut lines = Vec::new();
    if pruned.is_empty() {
        lines.push(format!("node {} has no inline volumes", escape::name(node)));
    }
    for (name, done) in pruned {
        let error = done.err().map(|reason| reason.to_string());
        match &error {
            None => lines.push(format!("deleted {}", escape::name(&name))),
            Some(reason) => {
                eprintln!("holdfast: kept {}: {}", escape::name(&name), escape::line(reason));
                code = ExitCode::from(1);
            }
        }
        results.push(json!({ "name": name, "deleted": error.is_none(), "error": error }));
    }
    output.print(&results, lines.join("\n"))?;
    Ok(code)
}

/// Returns `before` with the given limits replaced.
pub fn limits_after(before: Limits, given: LimitArguments) -> Limits {
    Limits {
        bytes: given.bytes.map_or(before.bytes, |Limit(bytes)| bytes.map(|Size(bytes)| bytes)),
        inodes: given.inodes.map_or(before.inodes, |Limit(inodes)| inodes),
    }
}

fn known(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "unknown".into(), |number| number.to_string())
}

/// A usage with its limit, such as `3 of 4 (75 %)`.
fn share(used: Option<u64>, limit: Option<u64>, show: fn(u64) -> String) -> String {
    let percent = used.zip(limit).and_then(|(used, limit)| (u128::from(used) * 100).checked_div(limit.into()));
    let limit = limit.map(|limit| format!(" of {}", show(limit))).unwrap_or_default();
    format!("{}{limit}{}", known(used.map(show)), percent.map(|percent| format!(" ({percent} %)")).unwrap_or_default())
}

impl VolumeReport {
    fn new(record: &VolumeRecord, used: Option<&VolumeUse>, pools: &Pools) -> Self {
        let pool = Some(record.pool()).filter(|pool| *pool != PoolId::DEFAULT);
        Self {
            id: record.id.0,
            name: record.name.clone(),
            bytes_limit: record.bytes_max,
            inodes_limit: record.inodes_max,
            open: record.open.rule.to_string(),
            open_wait_seconds: record.open.wait,
            bytes_used: used.map(|used| used.bytes),
            inodes_used: used.map(|used| used.inodes),
            sessions: used.map(|used| used.sessions),
            family: record.origin.map(|(family, _)| family.0),
            replicas: record.replicas(),
            pool: pool.map(|pool| pools.name_of(pool).map_or_else(|| format!("#{}", pool.0), str::to_owned)),
            groups: record.groups,
            rates: None,
        }
    }

    fn bytes(&self) -> String {
        share(self.bytes_used, self.bytes_limit, readable::bytes)
    }

    fn inodes(&self) -> String {
        share(self.inodes_used, self.inodes_limit, |inodes| inodes.to_string())
    }

    /// The name, limits, open policy, own number of replicas, pool and rate limits as one line, for scripts.
    fn settings(&self) -> String {
        let shown = |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
        let name = escape::name(&self.name);
        let bytes = shown(self.bytes_limit);
        let inodes = shown(self.inodes_limit);
        let replicas = self.replicas.map(|replicas| format!(" replicas={replicas}")).unwrap_or_default();
        let pool = self.pool.as_ref().map(|pool| format!(" pool={}", escape::name(pool))).unwrap_or_default();
        let rates = self.rates.filter(Rates::limits_any).map(|rates| format!(" {rates}")).unwrap_or_default();
        format!(
            "{name} bytes={bytes} inodes={inodes} open={} open_wait={}{replicas}{pool}{rates}",
            self.open, self.open_wait_seconds
        )
    }
}
