//! Questions about a cluster's credentials.

use crate::cluster::{Cluster, RequestError};
use holdfast_types::ShardId;
use holdfast_wire::credential::{Credential, CredentialId};
use holdfast_wire::metadata::{Request, Response};
use std::time::Duration;

/// All credentials that the caller may see. `timeout` applies to each page.
///
/// # Errors
/// [`RequestError`].
pub async fn list_credentials(cluster: &Cluster, timeout: Duration) -> Result<Vec<Credential>, RequestError> {
    let mut all: Vec<Credential> = Vec::new();
    loop {
        let after = all.last().map_or(CredentialId(0), |last| last.id);
        match cluster.request(ShardId::CLUSTER, Request::ListCredentials { after }, timeout).await? {
            Response::Credentials(page) if page.is_empty() => return Ok(all),
            Response::Credentials(page) => all.extend(page),
            other => return Err(unexpected(&other)),
        }
    }
}

pub(crate) fn unexpected(response: &Response) -> RequestError {
    RequestError::Malformed(format!("the leader sent an unexpected response: {response:?}"))
}
