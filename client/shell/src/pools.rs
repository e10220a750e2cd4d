//! Asks for the cluster's storage pools.

use crate::{Cluster, RequestError};
use holdfast_types::ShardId;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::pools::Pools;
use std::time::Duration;

/// The pools.
///
/// # Errors
/// [`RequestError`] if no leader answers, or the credential may not see the status.
pub async fn list_pools(cluster: &Cluster, timeout: Duration) -> Result<Pools, RequestError> {
    match cluster.request(ShardId::CLUSTER, Request::StatusV2, timeout).await {
        Ok(Response::StatusV2(status)) => Ok(status.pools()),
        Ok(other) => Err(RequestError::Malformed(format!("the leader sent an unexpected response: {other:?}"))),
        Err(error) => Err(error),
    }
}
