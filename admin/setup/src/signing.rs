//! Gets a certificate: from the metadata servers, or else from the authority's key in the cluster's directory.

use anyhow::{Context, Result};
use holdfast_client::Cluster;
use holdfast_rpc::PeerIdentity;
use holdfast_rpc::ca::{Authority, Issued};
use holdfast_rpc::files;
use holdfast_types::ClusterId;
use std::path::Path;
use std::time::Duration;

/// Why a cluster cannot sign, with the remedy.
pub const NO_KEY: &str = "the metadata servers have no signing key, as after a restore or an upgrade from release 0.1.0; \
     finalize the upgrade, then run `holdfast admin ca import` where `init` was run";

/// How long the metadata servers may take to sign.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Gets a new key with its certificate. `directory` is that of the cluster file.
pub async fn obtain(cluster: &Cluster, directory: &Path, id: ClusterId, who: PeerIdentity) -> Result<Issued> {
    or_local(cluster.issue(who, TIMEOUT).await?, directory, id, who)
}

/// Returns what the metadata servers have `signed`. If they have no key, the local one signs, and without an expiry,
/// because nobody could renew the certificate.
pub fn or_local(signed: Option<Issued>, directory: &Path, cluster: ClusterId, who: PeerIdentity) -> Result<Issued> {
    signed.map_or_else(|| Ok(local_authority(directory, cluster)?.issue(who)?), Ok)
}

/// Opens the authority in a cluster's directory.
pub fn local_authority(directory: &Path, cluster: ClusterId) -> Result<Authority> {
    let read = |name: &str| {
        let path = directory.join("ca").join(name);
        let remedy = "this needs the key of the cluster's certificate authority; run it where `init` was run";
        holdfast_config::read_text(&path).with_context(|| format!("cannot read {}: {remedy}", path.display()))
    };
    Authority::open(cluster, read("ca.pem")?, &read("ca.key")?)
        .with_context(|| format!("cannot use {}/ca", directory.display()))
}

/// Puts the signing key into a directory: `ca/`, or a metadata server's.
pub fn seed(server: &Path, authority: &Authority) -> Result<()> {
    Ok(files::replace(&server.join(holdfast_metadata_server::SEED), authority.key().as_bytes(), files::PRIVATE)?)
}
