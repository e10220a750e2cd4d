//! Queries a metadata server that may run release 0.1.0.

use anyhow::bail;
use holdfast_client::{Cluster, RequestError};
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::shards::HeldShard;
use std::time::Duration;

/// Fetches the status with the request of protocol level 1, and converts it to the response to `Request::StatusV2`.
pub async fn request_status(cluster: &Cluster, timeout: Duration) -> Result<Response, RequestError> {
    Ok(match cluster.request(ShardId::CLUSTER, Request::Status, timeout).await? {
        Response::Status(status) => Response::StatusV2(Box::new(holdfast_wire::compat::current_status(*status))),
        other => other,
    })
}

/// The feature level that a server has applied. It is at least the level of any snapshot that the server already holds.
pub async fn level_of(cluster: &Cluster, server: ServerId, timeout: Duration) -> anyhow::Result<Level> {
    match cluster.ask_server(server, AdminRequest::UpgradeStatus, timeout).await {
        Some(AdminAnswer::Upgrade(upgrade)) => Ok(upgrade.level),
        // Release 0.1.0 does not know the request.
        Some(AdminAnswer::Refused(_)) => Ok(Level::V1),
        Some(_) | None => bail!("metadata server {} did not report its feature level; try again", server.0),
    }
}

/// The shard of volumes that a server holds, or `None` if it does not answer.
pub async fn shard_of(cluster: &Cluster, server: ServerId, timeout: Duration) -> Option<ShardId> {
    match cluster.ask_server(server, AdminRequest::UpgradeStatus, timeout).await? {
        AdminAnswer::Upgrade(upgrade) => Some(upgrade.extensions.get::<HeldShard>().ok()?.unwrap_or_default().0),
        // Release 0.1.0 does not know the request.
        _ => Some(ShardId::VOLUMES),
    }
}
