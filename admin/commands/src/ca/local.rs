//! Keeps the files beside a cluster file in step with the cluster's authorities.
//!
//! `ca/` is the only copy of the signing key that outlives the metadata servers. During a rotation it also has `next.key`.

use crate::common::LEADER_TIMEOUT;
use anyhow::{Context, Result, anyhow, ensure};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_rpc::ca::Authority;
use holdfast_rpc::files::{self, Files, PRIVATE, PUBLIC};
use holdfast_rpc::renewal::{self, Renewal};
use holdfast_setup::layout;
use holdfast_types::ClusterId;
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest, Phase, Trust};
use std::path::Path;

/// Makes the next authority, and saves its key.
pub fn create_next(directory: &Path, cluster: ClusterId) -> Result<Authority> {
    let folder = directory.join("ca");
    ensure!(
        folder.is_dir(),
        "{} does not exist; run this on the host that has it, or create that directory to keep the new key here",
        folder.display()
    );
    let next = Authority::create(cluster)?;
    files::replace(&folder.join("next.key"), next.key().as_bytes(), PRIVATE)?;
    Ok(next)
}

/// Updates `ca/`, if it holds the key of the current authority.
pub fn follow(directory: &Path, cluster: ClusterId, trust: &Trust) -> Result<()> {
    let folder = directory.join("ca");
    let is_current = |name: &str| {
        let key = std::fs::read_to_string(folder.join(name));
        key.is_ok_and(|key| Authority::open(cluster, trust.current.clone(), &key).is_ok())
    };
    if is_current("next.key") {
        std::fs::rename(folder.join("next.key"), folder.join("ca.key")).context("cannot replace ca/ca.key")?;
    }
    if is_current("ca.key") {
        files::replace(&folder.join("ca.pem"), trust.roots().as_bytes(), PUBLIC)?;
    } else if folder.join("ca.key").exists() {
        eprintln!("holdfast: {} holds a retired key; the current one is where `ca rotate` was run", folder.display());
    }
    Ok(())
}

/// Renews the certificate that a cluster file names, and the administrator's beside it. Returns the generation of
/// the authorities, and the phase of their rotation.
pub async fn renew_all(path: &Path) -> Result<(u64, Phase)> {
    let named = ClusterFile::load(path)?;
    let mut admin = named.clone();
    layout::prefer_admin_certificate(&mut admin);
    if admin == named {
        return renew(&named).await;
    }
    // Both use the client's ca.pem, and the administrator's is a copy. The client's credential may be revoked.
    let renewed = renew(&admin).await?;
    let authority = std::fs::read(&admin.tls.authority)?;
    files::replace(&admin.tls.certificate.with_file_name("ca.pem"), &authority, PUBLIC)?;
    if let Err(error) = renew(&named).await {
        eprintln!("holdfast: {} is not renewed: {error:#}", named.tls.certificate.display());
    }
    Ok(renewed)
}

async fn renew(file: &ClusterFile) -> Result<(u64, Phase)> {
    let cluster = Cluster::connect(file)?;
    let mut own = Renewal::of_client(Files::new(&file.tls.certificate, &file.tls.key, &file.tls.authority))?;
    if let (_, AuthorityAnswer::Bulletin(bulletin)) =
        cluster.ask_authority(AuthorityRequest::Poll(own.report()), LEADER_TIMEOUT).await?
    {
        let cluster = &cluster;
        let sign = |request| async move {
            let (_, answer) =
                cluster.ask_authority(request, LEADER_TIMEOUT).await.map_err(|error| error.to_string())?;
            renewal::certified(Some(answer))
        };
        own.follow(&bulletin, sign).await.map_err(|reason| anyhow!(reason))?;
        return Ok((own.report().generation, bulletin.trust.phase));
    }
    Ok((own.report().generation, Phase::Settled))
}
