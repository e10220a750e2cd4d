//! `holdfast admin storage recover`: restarts groups that wait for an operator after all their members have stopped.

use super::common::{LEADER_TIMEOUT, ask_status_v2};
use super::output::Output;
use anyhow::{Result, bail};
use holdfast_client::Cluster;
use holdfast_metadata_server::health;
use holdfast_types::ShardId;
use holdfast_wire::evidence::{BlockedGroups, DiskFaults, Risk};
use holdfast_wire::metadata::Request;
use serde_json::json;

/// Restarts the blocked groups whose recovery risks no more than `risk`.
pub async fn run(cluster: &Cluster, risk: Risk, output: Output) -> Result<()> {
    let faults: DiskFaults = ask_status_v2(cluster).await?.extensions.get()?.unwrap_or_default();
    let (accepted, left): (Vec<_>, Vec<_>) = faults.blocked.iter().partition(|groups| groups.risk <= risk);
    if !accepted.is_empty() {
        cluster.request(ShardId::CLUSTER, Request::RecoverGroups { risk }, LEADER_TIMEOUT).await?;
    }
    let line = |BlockedGroups { risk, groups, .. }: &BlockedGroups| match risk {
        Risk::Unconfirmed => format!("{groups} groups restart with the members that are reachable"),
        Risk::DataLoss => format!(
            "{groups} groups restart from their newest reachable copy; `holdfast admin fsck` lists the files whose last chunk is lost"
        ),
    };
    let mut lines: Vec<String> = accepted.iter().copied().map(line).collect();
    if faults.blocked.is_empty() {
        lines.push("no group needs recovery; `holdfast admin status` shows the state of the cluster".into());
    }
    let count = |some: &[&BlockedGroups]| some.iter().map(|blocked| blocked.groups).sum::<u32>();
    output.print(&json!({ "restarted": count(&accepted), "blocked": count(&left) }), lines.join("\n"))?;
    match left.first().copied().map(health::of_blocked) {
        Some(finding) => bail!("{}. {}", finding.summary, finding.action),
        None => Ok(()),
    }
}
