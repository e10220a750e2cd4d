//! What the admin subcommands share: timeouts, queries to the leader, and table output.

use crate::output::write_line;
use anyhow::{Result, bail};
use holdfast_client::{Cluster, Member, RequestError};
use holdfast_types::{ServerId, ShardId, escape};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ClusterStatus};
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::Request;
use holdfast_wire::shards::HeldShard;
use holdfast_wire::upgrade::{ClusterStatusV2, ServerUpgrade};
use holdfast_wire::volume::{VolumeFacts, VolumeRecord};
use std::time::Duration;
use tokio::task::JoinSet;

/// How long the cluster's leader may take to answer.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one metadata server or storage node may take to answer a request for work.
pub const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one server may take to report its status. Long enough for any server that is running.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches the cluster status from the leader.
pub(crate) async fn ask_status(cluster: &Cluster) -> Result<ClusterStatus> {
    Ok(cluster.ask(Request::Status, LEADER_TIMEOUT).await?)
}

/// Fetches the cluster status with builds and extensions from the leader.
pub async fn ask_status_v2(cluster: &Cluster) -> Result<ClusterStatusV2, RequestError> {
    cluster.ask(Request::StatusV2, LEADER_TIMEOUT).await
}

/// What one metadata server knows about an upgrade. Its level is at least that of any snapshot that it already holds.
pub(crate) async fn ask_upgrade(cluster: &Cluster, server: ServerId, timeout: Duration) -> Result<ServerUpgrade> {
    match cluster.ask_server(server, AdminRequest::UpgradeStatus, timeout).await {
        Some(AdminAnswer::Upgrade(upgrade)) => Ok(upgrade),
        Some(_) | None => bail!("metadata server {} did not report its feature level; try again", server.0),
    }
}

/// The shard of volumes that a server holds, or `None` if it does not answer.
pub(crate) async fn shard_of(cluster: &Cluster, server: ServerId, timeout: Duration) -> Option<ShardId> {
    let upgrade = ask_upgrade(cluster, server, timeout).await.ok()?;
    Some(upgrade.extensions.get::<HeldShard>().ok()?.unwrap_or_default().0)
}

/// Fetches the current cluster map.
pub async fn ask_map(cluster: &Cluster) -> Result<ClusterMap> {
    match cluster.map(LEADER_TIMEOUT).await {
        Ok(map) => Ok(map),
        Err(error @ RequestError::Unavailable { .. }) => {
            bail!("{error}; is the cluster up? see `holdfast status`")
        }
        Err(error) => Err(error.into()),
    }
}

/// Lists all volumes.
pub(crate) async fn volumes(cluster: &Cluster) -> Result<Vec<VolumeRecord>> {
    Ok(cluster.ask(Request::ListVolumes, LEADER_TIMEOUT).await?)
}

/// All volumes with their labels.
pub async fn labelled_volumes(cluster: &Cluster) -> Result<Vec<VolumeFacts>> {
    /// The most that the leader lists at once.
    const PAGE_VOLUMES: u32 = 1000;
    let mut all: Vec<VolumeFacts> = Vec::new();
    loop {
        let after = all.last().map(|last| last.record.name.clone()).unwrap_or_default();
        let request = Request::DescribeVolumes { after, limit: PAGE_VOLUMES };
        let page: Vec<VolumeFacts> = cluster.ask(request, LEADER_TIMEOUT).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// The answers of the metadata servers to one request.
#[derive(Default)]
pub(crate) struct Answers {
    pub answers: Vec<AdminAnswer>,
}

impl Answers {
    /// The answers, or an error that says why there is none. `what` names what was asked for.
    pub fn require(self, what: &str) -> Result<Vec<AdminAnswer>> {
        match self.answers.first() {
            Some(AdminAnswer::Refused(reason)) => bail!("cannot list the {what}: {reason}"),
            Some(_) => Ok(self.answers),
            None => bail!("no metadata server answers; see `holdfast status`"),
        }
    }
}

/// Asks all metadata servers concurrently. An answer that `is_final` ends the wait, and is the only one returned.
pub(crate) async fn ask_all(
    cluster: &Cluster,
    request: AdminRequest,
    is_final: impl Fn(&AdminAnswer) -> bool,
) -> Answers {
    let mut asked = JoinSet::new();
    for id in cluster.servers() {
        let cluster = cluster.clone();
        let request = request.clone();
        asked.spawn(async move {
            // An absent server must not cost the time of a slow answer.
            cluster.build_of(&Member::Metadata(id), PROBE_TIMEOUT).await?;
            cluster.ask_server(id, request, SERVER_TIMEOUT).await
        });
    }
    let mut all = Answers::default();
    while let Some(Ok(answer)) = asked.join_next().await {
        if answer.as_ref().is_some_and(&is_final) {
            return Answers { answers: answer.into_iter().collect() };
        }
        all.answers.extend(answer);
    }
    all
}

/// Prints rows in aligned columns. The first row is the header. Cells may hold any name.
pub(crate) fn print_table<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> Result<()> {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|cell| escape::name(cell))).collect();
    let widths: [usize; COLUMNS] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    for row in rows {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        if !write_line(cells.join("  ").trim_end())? {
            break;
        }
    }
    Ok(())
}

/// Warns of a new volume, if it gets one replica. `None` stands for the cluster's number.
pub async fn warn_of_one_replica(cluster: &Cluster, replicas: Option<u32>) {
    let replicas = match replicas {
        None => cluster.map(LEADER_TIMEOUT).await.ok().map(|map| map.replicas),
        given => given,
    };
    if replicas == Some(1) {
        eprintln!("holdfast: warning: {}", holdfast_types::pool::ONE_REPLICA_WARNING);
    }
}
