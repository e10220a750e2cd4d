//! `holdfast admin storage`: adds, drains and removes storage nodes. Also formats their part of `holdfast status`.

use crate::common::{LEADER_TIMEOUT, ask_status, ask_status_v2};
use crate::hosts::HostColumn;
use crate::output::Output;
use crate::pools::{self, PoolReport};
use crate::progress::Progress;
use crate::remedies::{self, Replaced};
use crate::{recover, salvage};
use anyhow::{Result, bail, ensure};
use holdfast_args::StorageCommand;
use holdfast_client::{Cluster, ClusterFile};
use holdfast_metadata_server::health::{self, Code};
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_setup::{layout, signing};
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{NodeId, escape, readable};
use holdfast_wire::admin::{ClusterStatus, RebuildStatus, SlowIn, Slowness, StoragePlace, StorageStatus};
use holdfast_wire::authority::Holder;
use holdfast_wire::evidence::Risk;
use holdfast_wire::health::{Finding, Health};
use holdfast_wire::hosts::{HostList, HostStatus};
use holdfast_wire::metadata::Request;
use holdfast_wire::pools::Pools;
use holdfast_wire::upgrade::ClusterStatusV2;
use serde::Serialize;
use serde_json::{Value, json};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// Polling interval for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// `wait` ends after this many polls in a row without work, because the leader plans moves only once a second.
const IDLE_POLLS: u32 = 4;

/// Runs a storage subcommand.
pub async fn run(
    path: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    command: StorageCommand,
    output: Output,
) -> Result<ExitCode> {
    let directory = layout::directory_of(path)?;
    let placed = |id: u64, place: &str, text: String| (json!({ "id": id, "place": place }), text);
    let (value, text) = match command {
        StorageCommand::List => list(&ask_status_v2(cluster).await?),
        StorageCommand::Wait => {
            let text = "every group has all its replicas, and no data is moving";
            (list(&wait_until_rebuilt(cluster).await?).0, text.into())
        }
        StorageCommand::Add { id, address, pools } => {
            prepare(&directory, file, cluster, id, &address, &pools, None).await?
        }
        StorageCommand::Drain { id, undo: true, .. } => {
            place(cluster, id, StoragePlace::In).await?;
            placed(id, "in", format!("storage node {id} is back in use"))
        }
        StorageCommand::Drain { id, wait, .. } => {
            place(cluster, id, StoragePlace::Draining).await?;
            if wait {
                wait_until_drained(cluster, id).await?;
                let text =
                    format!("storage node {id} is drained; `admin storage drain {id} --undo` puts it back in use");
                placed(id, "drained", text)
            } else {
                placed(
                    id,
                    "draining",
                    format!("storage node {id} is draining; `admin storage wait` shows the progress"),
                )
            }
        }
        StorageCommand::Remove { id, wait } => {
            if !ask_status(cluster).await?.storage_gone.contains(&NodeId(id)) {
                place(cluster, id, StoragePlace::Leaving { successor: None }).await?;
            }
            if wait {
                wait_until_drained(cluster, id).await?;
            }
            if ask_status(cluster).await?.storage_gone.contains(&NodeId(id)) {
                layout::retire(&directory, "storage", id)?;
                let text = match has_lost_data(cluster).await? {
                    true => {
                        "was removed permanently. Keep its disks: they may have the only copy of data that is lost or \
                         was given up. To take given-up data back: holdfast admin storage salvage --disk DIR"
                    }
                    false => "was removed permanently; you can stop its process and delete its directory",
                };
                placed(id, "gone", format!("storage node {id} {text}"))
            } else {
                let text = "is draining and will then be removed; run this command again to check";
                placed(id, "leaving", format!("storage node {id} {text}"))
            }
        }
        StorageCommand::Recover { accept_data_loss } => {
            recover::run(cluster, if accept_data_loss { Risk::DataLoss } else { Risk::Unconfirmed }, output).await?;
            return Ok(ExitCode::SUCCESS);
        }
        StorageCommand::Salvage { drop: true, .. } => salvage::drop_kept(cluster).await?,
        StorageCommand::Salvage { disks, key, .. } => {
            let key = key.settings()?.or_else(|| holdfast_host::disk_key_of(&layout::directory_around(file)));
            salvage::take_back(cluster, file.cluster, &disks, key.as_ref()).await?
        }
        StorageCommand::Replace { old, new, address } => {
            let status = ask_status_v2(cluster).await?;
            let (new, address) = successor(&directory, &status.status, old, new, address)?;
            let pools = pools_of(&status.pools(), NodeId(old));
            let (mut value, text) = prepare(&directory, file, cluster, new, &address, &pools, Some(old)).await?;
            place(cluster, old, StoragePlace::Leaving { successor: Some(NodeId(new)) }).await?;
            value["replaces"] = old.into();
            let text = format!(
                "{text}\nnode {old} drains once node {new} has joined; then run `admin storage remove {old}` to update \
                 the local files\nto cancel the replacement before then, run `admin storage drain {old} --undo`"
            );
            (value, text)
        }
    };
    output.print(&value, text)?;
    Ok(ExitCode::SUCCESS)
}

/// The leader's findings.
async fn findings(cluster: &Cluster) -> Result<Vec<Finding>> {
    Ok(ask_status_v2(cluster).await?.extensions.get::<Health>()?.unwrap_or_default().findings)
}

/// Whether the cluster lacks data that a removed node may have.
async fn has_lost_data(cluster: &Cluster) -> Result<bool> {
    let codes = [Code::BlocksDamaged, Code::GroupsNeedRecovery];
    Ok(findings(cluster).await?.iter().any(|finding| codes.iter().any(|code| code.matches(finding))))
}

/// The nodes, the pools and the rebuild, as JSON and as text.
fn list(status: &ClusterStatusV2) -> (Value, String) {
    let pools = status.pools();
    let hosts = status.hosts();
    let status = &status.status;
    let nodes: Vec<StorageReport> = status.storage.iter().map(|node| StorageReport::of(node, &pools, &hosts)).collect();
    let pools = PoolReport::all(&pools);
    let column = HostColumn::of(nodes.iter().map(|node| node.host.as_deref()));
    let lines = nodes.iter().map(|node| node.line(column)).chain(pools::lines(&pools));
    let lines: Vec<String> = lines.chain(health::rebuild_summary(&status.rebuild)).collect();
    (json!({ "storage": nodes, "pools": pools, "rebuild": RebuildReport::of(&status.rebuild) }), lines.join("\n"))
}

/// The pools of a node's disks. None in a cluster whose pools have no names.
fn pools_of(pools: &Pools, node: NodeId) -> Vec<String> {
    let own = pools.0.iter().filter(|pool| pools.are_named() && pool.disks.iter().any(|disk| disk.0 == node));
    own.map(|pool| pool.name.clone()).collect()
}

/// Puts a node into use, or starts to drain or remove it.
pub async fn place(cluster: &Cluster, id: u64, place: StoragePlace) -> Result<()> {
    cluster.request(Request::PlaceStorage { node: NodeId(id), place }, LEADER_TIMEOUT).await?;
    Ok(())
}

/// The id and the address of the node that replaces `old`, where the operator has not given them.
fn successor(
    directory: &Path,
    status: &ClusterStatus,
    old: u64,
    id: Option<u64>,
    address: Option<String>,
) -> Result<(u64, String)> {
    let Some(node) = status.storage.iter().find(|node| node.id.0 == old) else {
        bail!("the cluster has no storage node {old}; `holdfast admin storage list` lists its nodes");
    };
    if let (None, StoragePlace::Leaving { successor: Some(pending) }) = (id, node.place) {
        let has_joined = status.storage.iter().any(|node| node.id == pending);
        ensure!(!has_joined, "storage node {} has joined in place of node {old}; see `admin storage wait`", pending.0);
        let written =
            holdfast_storage_server::config::Config::read(&layout::config_of(directory, Holder::Storage(pending)));
        return Ok((pending.0, written.map_or_else(|_| node.address.clone(), |config| config.address)));
    }
    let present = status.storage.iter().map(|node| node.id);
    let used: Vec<u64> = present.chain(status.storage_gone.iter().copied()).map(|id| id.0).collect();
    let address = address.unwrap_or_else(|| node.address.clone());
    Ok((id.unwrap_or_else(|| remedies::successor_id(directory, Holder::Storage(node.id), &address, &used)), address))
}

/// Refuses an id or address that a new node cannot have. It may take the address of a stopped node that it `replaces`.
pub(crate) async fn check_new(cluster: &Cluster, id: u64, address: &str, replaces: Option<u64>) -> Result<()> {
    let known = ask_status(cluster).await?;
    if known.storage.iter().any(|node| node.id.0 == id) || known.storage_gone.contains(&NodeId(id)) || id == 0 {
        bail!("cannot add storage node {id}: the id is 0, or this cluster uses or has used it; choose a new one");
    }
    let gives_way = |node: &StorageStatus| replaces == Some(node.id.0) && !node.alive;
    if let Some(other) = known.storage.iter().find(|node| node.address == address && !gives_way(node)) {
        ensure!(
            replaces != Some(other.id.0),
            "storage node {} works at {address}; stop it first, or add the id and another address of its successor",
            other.id.0
        );
        bail!("cannot add storage node {id}: {address} is the address of storage node {}; choose another", other.id);
    }
    Ok(())
}

/// Writes a new node's directory. Returns how to start the node, as JSON and as text.
async fn prepare(
    directory: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    id: u64,
    address: &str,
    pools: &[String],
    replaces: Option<u64>,
) -> Result<(Value, String)> {
    check_new(cluster, id, address, replaces).await?;
    let issued = signing::obtain(cluster, directory, file.cluster, PeerIdentity { role: Role::Storage, id }).await?;
    let config = layout::add_storage(directory, file, id, address, pools, &issued)?;
    holdfast_setup::encryption::write_for_cluster(cluster, &config).await?;
    let config = config.display().to_string();
    let holder = |id| Holder::Storage(NodeId(id));
    let at_address =
        ask_status(cluster).await?.storage.into_iter().find(|node| node.address == address).map(|node| node.id.0);
    let replaced = replaces.map(|old| Replaced { server: holder(old), gives_address: at_address == Some(old) });
    let start = remedies::start_of_new(cluster, directory, holder(id), address, replaced).await;
    let text = format!("storage node {id} can now join; {start}");
    Ok((json!({ "id": id, "address": address, "config": config }), text))
}

/// Shows a count that falls to zero, with the leader's estimate of the time left.
struct Countdown {
    progress: Progress,
    most: u64,
    has_named_kept: bool,
}

impl Countdown {
    fn new(phase: &'static str) -> Self {
        Self { progress: Progress::new(phase), most: 0, has_named_kept: false }
    }

    /// Says once why the copies to a disk with given-up blocks make no progress.
    async fn name_kept(&mut self, cluster: &Cluster) -> Result<()> {
        let findings = if self.has_named_kept { Vec::new() } else { findings(cluster).await? };
        if let Some(kept) = findings.iter().find(|finding| Code::ReplicaKept.matches(finding)) {
            eprintln!("holdfast: copies may wait, because {}. {}", kept.summary, kept.action);
            self.has_named_kept = true;
        }
        Ok(())
    }

    fn show(&mut self, left: u64, status: &ClusterStatus) {
        let RebuildStatus { bytes_left, seconds_left, .. } = status.rebuild;
        let down = status.storage.iter().find(|node| !node.alive && !node.given_up);
        let detail = match down {
            Some(node) => format!("storage node {} is down", node.id.0),
            None => format!("{} to copy", readable::bytes(bytes_left)),
        };
        self.most = self.most.max(left);
        self.progress.describe(detail, seconds_left.map(Duration::from_secs));
        self.progress.at(0, self.most - left, self.most);
    }
}

/// Waits until a node is empty, and shows the progress.
async fn wait_until_drained(cluster: &Cluster, id: u64) -> Result<()> {
    let mut countdown = Countdown::new("drain, groups");
    loop {
        let status = ask_status(cluster).await?;
        let Some(node) = status.storage.iter().find(|node| node.id.0 == id) else { break };
        if node.place == StoragePlace::In {
            bail!("storage node {id} is back in use: another command cancelled the drain");
        }
        if node.leaving_of == 0 && !matches!(node.place, StoragePlace::Leaving { .. }) {
            break;
        }
        countdown.name_kept(cluster).await?;
        countdown.show(node.leaving_of.into(), &status);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    countdown.progress.end();
    Ok(())
}

/// Waits until no replica is missing or moving, and shows the progress. Returns the last status.
async fn wait_until_rebuilt(cluster: &Cluster) -> Result<ClusterStatusV2> {
    let mut countdown = Countdown::new("rebuild, replicas");
    let mut idle_polls = 0;
    loop {
        let status = ask_status(cluster).await?;
        if status.groups_total == 0 {
            bail!("the pool is not formed yet; start the storage nodes first");
        }
        // A replica that catches up on its own disk is not part of the rebuild.
        let left = status.rebuild.copies_left().max(status.groups_degraded.into());
        idle_polls = if left == 0 { idle_polls + 1 } else { 0 };
        if idle_polls == IDLE_POLLS {
            if countdown.most > 0 {
                countdown.progress.end();
            }
            return Ok(ask_status_v2(cluster).await?);
        }
        if left > 0 {
            countdown.name_kept(cluster).await?;
            countdown.show(left, &status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A storage node in `status --json`.
#[derive(Serialize)]
pub(crate) struct StorageReport {
    id: u64,
    /// The name of its host, if `holdfast host` has set that up.
    pub host: Option<String>,
    address: String,
    pid: u32,
    /// `up`, `silent`, or `away`: silent for so long that its data is rebuilt on other nodes.
    state: &'static str,
    /// `in`, `draining` or `leaving`.
    place: &'static str,
    labels: Vec<(String, String)>,
    disks: Vec<DiskReport>,
    primary_of: u32,
    in_sync_of: u32,
    syncing_of: u32,
    /// The number of groups placed on the node. `leaving_of` counts those still to move off it.
    home_of: u32,
    leaving_of: u32,
    /// For the text.
    #[serde(skip)]
    pools: Vec<String>,
}

#[derive(Serialize)]
struct DiskReport {
    id: u32,
    pool: String,
    /// `up`, `slow` (compared with its peers) or `failed`.
    state: &'static str,
    capacity: u64,
    /// `None` if the leader has not heard from the node.
    free: Option<u64>,
    slow: Option<SlowReport>,
}

#[derive(Serialize)]
struct SlowReport {
    /// What is slow: `reads`, `writes`, or the node's `answers`.
    what: &'static str,
    takes_ms: u32,
    peers_ms: u32,
    /// The disk is left out of the groups that can spare it.
    out: bool,
    /// The disk is fast again, and returns to normal use if it stays fast.
    on_probation: bool,
}

impl SlowReport {
    fn of(slow: &Slowness) -> Self {
        let what = match slow.what {
            SlowIn::Reads => "reads",
            SlowIn::Writes => "writes",
            SlowIn::Answers => "answers",
        };
        let Slowness { takes_us, peers_us, out, on_probation, .. } = *slow;
        Self { what, takes_ms: takes_us / 1000, peers_ms: peers_us.div_ceil(1000), out, on_probation }
    }
}

impl StorageReport {
    /// Converts the leader's status of a node.
    pub fn of(node: &StorageStatus, pools: &Pools, hosts: &HostList) -> Self {
        let disk = |disk: &holdfast_wire::admin::DiskStatus| DiskReport {
            id: disk.id.0,
            pool: pools.of_disk((node.id, disk.id)).map_or(DEFAULT_POOL, |pool| &pool.name).to_owned(),
            state: match (disk.failed, disk.slow.is_some()) {
                (true, _) => "failed",
                (false, true) => "slow",
                (false, false) => "up",
            },
            capacity: disk.capacity,
            free: (node.pid != 0).then_some(disk.free),
            slow: disk.slow.as_ref().map(SlowReport::of),
        };
        Self {
            id: node.id.0,
            host: hosts.of_node(node.id).and_then(HostStatus::name).map(str::to_owned),
            address: node.address.clone(),
            pid: node.pid,
            state: match (node.alive, node.given_up) {
                (true, _) => "up",
                (false, false) => "silent",
                (false, true) => "away",
            },
            place: match node.place {
                StoragePlace::In => "in",
                StoragePlace::Draining => "draining",
                StoragePlace::Leaving { .. } | StoragePlace::Gone => "leaving",
            },
            labels: node.labels.clone(),
            disks: node.disks.iter().map(disk).collect(),
            primary_of: node.primary_of,
            in_sync_of: node.in_sync_of,
            syncing_of: node.syncing_of,
            home_of: node.home_of,
            leaving_of: node.leaving_of,
            pools: pools_of(pools, node.id),
        }
    }

    /// The node's line in `holdfast status`.
    pub fn line(&self, column: HostColumn) -> String {
        let host = column.cell(self.host.as_deref());
        // The last report of a node that is down is outdated.
        let free = self.disks.iter().map(|disk| disk.free).sum::<Option<u64>>().filter(|_| self.state == "up");
        let free = free.map_or("unknown".into(), readable::bytes);
        let capacity = readable::bytes(self.disks.iter().map(|disk| disk.capacity).sum());
        let pid = if self.pid == 0 { "-".into() } else { self.pid.to_string() };
        let state = if self.place == "in" { self.state.to_owned() } else { format!("{}, {}", self.state, self.place) };
        let left = if self.leaving_of > 0 { format!(", {} to leave it", self.leaving_of) } else { String::new() };
        let pools: String = self.pools.iter().map(|pool| format!("; pool {}", escape::name(pool))).collect();
        format!(
            "  {:>3}  {host}{:<22} pid {pid:<8} {state:<12} primary of {:>4}, in sync {:>4}, catching up {:>4}{left}; {free} of {capacity} free{pools}",
            self.id, self.address, self.primary_of, self.in_sync_of, self.syncing_of,
        )
    }
}

/// Rebuild and rebalancing progress in `status --json`. By default, all is unknown.
#[derive(Default, Serialize)]
pub(crate) struct RebuildReport {
    lost: Option<u32>,
    draining: Option<u32>,
    moving: Option<u32>,
    under_way: Option<u32>,
    bytes_left: Option<u64>,
    seconds_left: Option<u64>,
}

impl RebuildReport {
    /// Converts the leader's rebuild status.
    pub fn of(status: &RebuildStatus) -> Self {
        Self {
            lost: Some(status.lost),
            draining: Some(status.draining),
            moving: Some(status.moving),
            under_way: Some(status.under_way),
            bytes_left: Some(status.bytes_left),
            seconds_left: status.seconds_left,
        }
    }
}
