//! Asks for the cluster's storage pools.

use crate::{Cluster, RequestError};
use holdfast_wire::metadata::Request;
use holdfast_wire::pools::Pools;
use holdfast_wire::upgrade::ClusterStatusV2;
use std::time::Duration;

/// The pools.
///
/// # Errors
/// [`RequestError`] if no leader answers, or the credential may not see the status.
pub async fn list_pools(cluster: &Cluster, timeout: Duration) -> Result<Pools, RequestError> {
    Ok(cluster.ask::<ClusterStatusV2>(Request::StatusV2, timeout).await?.pools())
}
