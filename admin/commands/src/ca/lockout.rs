//! `holdfast host remove --rotate-ca`: replaces the authority whose key a removed host knows.
//!
//! Until the rotation ends, the old key can make a certificate in any name, and have that renewed. So the rotation locks
//! the host out only if it does not connect meanwhile.

use super::rotation::{self, Rotation, connect};
use super::survey::Survey;
use crate::common::{LEADER_TIMEOUT, ask_status_v2};
use anyhow::{Result, bail};
use holdfast_client::{Cluster, list_credentials};
use holdfast_rpc::PeerIdentity;
use holdfast_types::{NodeId, escape};
use holdfast_wire::authority::{Holder, Phase};
use holdfast_wire::credential::{Credential, CredentialState};
use holdfast_wire::hosts::{Host, Stage};
use holdfast_wire::scheduler;
use std::path::Path;

/// Rotates the authority, and lists the credentials to review. `path` is that of the cluster file.
pub async fn lock_out(path: &Path, id: u64, host: &Host) -> Result<()> {
    let cluster = connect(path)?;
    let survey = Survey::take(&cluster).await?;
    refuse_connections(&cluster, &survey, id, host).await?;
    // The host may know the next key of a rotation that has begun, so that one is followed by another.
    let rotations = if survey.trust()?.phase == Phase::Settled { 1 } else { 2 };
    for _ in 0..rotations {
        eprintln!("rotating the certificate authority");
        Rotation::prepare(path, &cluster).await?.introduce(path, &cluster).await?;
        rotation::finish_without(path, &cluster, false, [Holder::Storage(NodeId(id)).to_string()].into()).await?;
    }
    println!(
        "The certificate authority is rotated: servers refuse the old certificates, and close their connections. Hosts \
         that were off must join again, and credential directories that were not in use must be made again.\n\
         Until now, the old key could create a credential or renew a certificate of one. Check `holdfast events`, \
         and review these credentials; `holdfast admin credential revoke NAME` ends one:"
    );
    for credential in valid_credentials(&connect(path)?).await?.iter().filter(|one| one.name != scheduler::CREDENTIAL) {
        println!("  {} ({})", escape::name(&credential.name), credential.scope.role().name());
    }
    if host.has_voted {
        println!("Host {id} still has its copy of the metadata.");
    }
    Ok(())
}

async fn valid_credentials(cluster: &Cluster) -> Result<Vec<Credential>> {
    let mut all = list_credentials(cluster, LEADER_TIMEOUT).await?;
    all.retain(|credential| credential.standing == CredentialState::Valid);
    Ok(all)
}

/// Fails if a process at the host's address has a valid credential, because it would follow the rotation.
async fn refuse_connections(cluster: &Cluster, survey: &Survey, id: u64, host: &Host) -> Result<()> {
    let address = host.storage_address.rsplit_once(':').map_or(host.profile.address.as_str(), |(name, _)| name);
    let is_there = |remote: &String| remote.rsplit_once(':').is_some_and(|(name, _)| name == address);
    let others = ask_status_v2(cluster).await?.hosts().hosts;
    if others.iter().any(|other| other.host.stage == Stage::Member && is_there(&other.host.storage_address)) {
        return Ok(());
    }
    for Credential { id: credential, name, .. } in valid_credentials(cluster).await? {
        let holder = Holder::from(PeerIdentity::of_credential(credential));
        if survey.sightings.iter().any(|seen| seen.holder == holder && seen.remote.as_ref().is_some_and(is_there)) {
            bail!(
                "the authority was not rotated: host {id} is connected with the credential {name:?}, and would get a new \
                 certificate. Switch the host off or revoke that credential, and repeat this command"
            );
        }
    }
    Ok(())
}
