//! Metadata servers that wait for their peers before they vote: `admin metadata proceed`.

use crate::common::PROBE_TIMEOUT;
use crate::output::Output;
use crate::remedies;
use anyhow::{Result, bail, ensure};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_types::ServerId;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::Holder;
use serde_json::json;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How long the servers may take to elect a leader and catch up after `proceed`.
const PROCEED_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// Returns the reason for each of these servers that is waiting.
async fn waiting(cluster: &Cluster, servers: impl Iterator<Item = ServerId>) -> Vec<String> {
    let mut reasons = Vec::new();
    for server in servers {
        let answer = cluster.ask_server(server, AdminRequest::Admission, PROBE_TIMEOUT).await;
        if let Some(AdminAnswer::Admission { waiting }) = answer {
            reasons.extend(waiting);
        }
    }
    reasons
}

/// Tells the waiting servers to continue without the lost ones.
pub async fn proceed(file: &ClusterFile, cluster: &Cluster, without: &[u64], output: Output) -> Result<ExitCode> {
    let lost: Vec<ServerId> = without.iter().copied().map(ServerId).collect();
    let mut up = 0;
    let mut waiting = Vec::new();
    for server in cluster.servers() {
        let Some(answer) = cluster.ask_server(server, AdminRequest::Admission, PROBE_TIMEOUT).await else { continue };
        ensure!(
            !lost.contains(&server),
            "metadata server {} is running, so it is not lost; see `holdfast status`",
            server.0
        );
        up += 1;
        if matches!(answer, AdminAnswer::Admission { waiting: Some(_) }) {
            waiting.push(server);
        }
    }
    ensure!(up > 0, "no metadata server is reachable; start the remaining servers, then run this command again");
    if waiting.is_empty() {
        output.print(
            &json!({ "proceeded": [], "without": without }),
            "no metadata server is waiting; nothing was changed",
        )?;
        return Ok(ExitCode::SUCCESS);
    }
    for server in waiting.iter().copied() {
        match cluster.ask_server(server, AdminRequest::Proceed { without: lost.clone() }, PROBE_TIMEOUT).await {
            Some(AdminAnswer::Noted) => {}
            Some(AdminAnswer::Refused(reason)) => bail!("{reason}"),
            _ => bail!("metadata server {} does not answer; run this command again", server.0),
        }
    }
    let deadline = Instant::now() + PROCEED_TIMEOUT;
    while let Some(reason) = self::waiting(cluster, waiting.iter().copied()).await.first() {
        ensure!(Instant::now() < deadline, "a metadata server is still waiting: {reason}");
        tokio::time::sleep(POLL).await;
    }
    let mut text = "the metadata servers are no longer waiting".to_owned();
    for server in lost {
        let command = remedies::replacement(file, Holder::Metadata(server));
        text += &format!("\nwhen `holdfast status` shows a leader, run: {command}");
    }
    output.print(&json!({ "proceeded": waiting, "without": without }), text)?;
    Ok(ExitCode::SUCCESS)
}
