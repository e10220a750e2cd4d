//! `holdfast admin storage recover`: restarts groups that wait for an operator after all their members have stopped.

use crate::common::{LEADER_TIMEOUT, ask_map, ask_status_v2};
use crate::output::Output;
use anyhow::{Result, bail};
use holdfast_client::Cluster;
use holdfast_metadata_server::health;
use holdfast_wire::evidence::{BlockedGroups, DiskFaults, Risk};
use holdfast_wire::metadata::Request;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// How long the command waits for the marks of lost data. The cluster goes on without it.
const MARKING_TIMEOUT: Duration = Duration::from_secs(30);

/// Restarts the blocked groups whose recovery risks no more than `risk`.
pub async fn run(cluster: &Cluster, risk: Risk, output: Output) -> Result<()> {
    let status = ask_status_v2(cluster).await?;
    let faults: DiskFaults = status.extensions.get()?.unwrap_or_default();
    let (accepted, left): (Vec<_>, Vec<_>) = faults.blocked.iter().partition(|groups| groups.risk <= risk);
    if !accepted.is_empty() {
        cluster.request(Request::RecoverGroups { risk }, LEADER_TIMEOUT).await?;
        let deadline = Instant::now() + MARKING_TIMEOUT;
        // A group that a restore has left out may stay away for days.
        let is_marking = |map: &holdfast_wire::map::ClusterMap| {
            let mut views = map.unmarked.iter().filter_map(|(_, group)| map.view(*group));
            views.any(|view| map.nodes.get(&view.primary.node).is_some_and(|node| node.alive))
        };
        while is_marking(&ask_map(cluster).await?) {
            if Instant::now() > deadline {
                eprintln!("holdfast: the groups serve once their lost data is marked; see `holdfast status`");
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let line = |BlockedGroups { risk, groups, .. }: &BlockedGroups| match risk {
        Risk::Unconfirmed => format!("{groups} groups restart with the members that are reachable"),
        Risk::DataLoss => format!(
            "{groups} groups restart from their newest reachable copy. What that lacks reads as EIO; `holdfast admin fsck` lists the files"
        ),
    };
    let mut lines: Vec<String> = accepted.iter().copied().map(line).collect();
    if faults.blocked.is_empty() {
        lines.push("no group needs recovery; `holdfast status` shows the state of the cluster".into());
    }
    let count = |some: &[&BlockedGroups]| some.iter().map(|blocked| blocked.groups).sum::<u32>();
    output.print(&json!({ "restarted": count(&accepted), "blocked": count(&left) }), lines.join("\n"))?;
    match left.first().copied().map(health::of_blocked) {
        Some(finding) => bail!("{}. {}", finding.summary, finding.action),
        None => Ok(()),
    }
}
