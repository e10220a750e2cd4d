//! Questions about a cluster's credentials.

use crate::cluster::{Cluster, RequestError};
use holdfast_wire::credential::{Credential, CredentialId};
use holdfast_wire::metadata::Request;
use std::time::Duration;

/// All credentials that the caller may see. `timeout` applies to each page.
///
/// # Errors
/// [`RequestError`].
pub async fn list_credentials(cluster: &Cluster, timeout: Duration) -> Result<Vec<Credential>, RequestError> {
    let mut all: Vec<Credential> = Vec::new();
    loop {
        let after = all.last().map_or(CredentialId(0), |last| last.id);
        let page: Vec<Credential> = cluster.ask(Request::ListCredentials { after }, timeout).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}
