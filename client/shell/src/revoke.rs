//! Revokes a credential, and waits until every server refuses it.

use crate::cluster::{Cluster, RequestError};
use holdfast_types::{LogIndex, ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::metadata::Request;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long storage nodes may take to acknowledge a fence. Longer than it takes to evict an unresponsive node.
const FENCE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a follower may take to apply what is committed.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);
const FOLLOWER_PAUSE: Duration = Duration::from_millis(20);

/// Revokes a credential. On return its sessions are fenced and released, and the storage nodes and metadata servers
/// refuse it, also on open connections. Idempotent.
///
/// Returns the metadata servers that did not confirm that. Such a server is not a leader, and refuses the credential
/// once it has caught up.
///
/// # Errors
/// [`RequestError`]. After `Unavailable`, the revocation may be committed without being enforced everywhere.
pub async fn revoke(cluster: &Cluster, name: &str) -> Result<Vec<ServerId>, RequestError> {
    let revoke = Request::RevokeCredential { name: name.into() };
    let (_, index) = cluster.request_at(ShardId::CLUSTER, revoke, FENCE_TIMEOUT).await?;
    let servers = cluster.map(FENCE_TIMEOUT).await?.servers;
    cluster.learn(&servers);
    for shard in cluster.shards(FENCE_TIMEOUT).await?.ids() {
        cluster.ask_shard::<()>(shard, Request::AwaitRevocation { name: name.into() }, FENCE_TIMEOUT).await?;
    }
    let waits: JoinSet<_> = servers.into_keys().map(|server| lags(cluster.clone(), server, index)).collect();
    let mut behind: Vec<ServerId> = waits.join_all().await.into_iter().flatten().collect();
    behind.sort_unstable();
    Ok(behind)
}

/// Returns the server unless it soon shows that it has applied shard 0 up to `index`.
async fn lags(cluster: Cluster, server: ServerId, index: LogIndex) -> Option<ServerId> {
    let end = Instant::now() + FOLLOWER_TIMEOUT;
    while Instant::now() < end {
        if let Some(AdminAnswer::Server(status)) =
            cluster.ask_server(server, AdminRequest::ServerStatus, FOLLOWER_TIMEOUT).await
            && status.shards.first().is_some_and(|shard| shard.applied >= index)
        {
            return None;
        }
        tokio::time::sleep(FOLLOWER_PAUSE).await;
    }
    Some(server)
}
