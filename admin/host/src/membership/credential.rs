//! Replaces the certificate in `client/` with one for the credential that the roster has for this host.

use crate::caller::Caller;
use crate::local::host_dir::{self, HostDir, Record};
use crate::local::mount_certificate::{credential_in, current, staged, waiting};
use crate::migration::shared_credential;
use crate::protocol::{PollResponse, Request};
use anyhow::Result;
use holdfast_rpc::ca::Applicant;
use holdfast_setup::layout;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::Stage;

/// Gets a certificate for the credential that the status names. The caller holds the host's lock.
pub async fn follow(host_dir: &HostDir, record: &Record, registrar: &Caller, status: &PollResponse) -> Result<()> {
    let is_wanted = |held: Option<CredentialId>| held.is_some() && held == status.credential;
    let is_entitled = status.is_replicated && status.stage == Stage::Member && !status.is_revoked;
    if !is_entitled || is_wanted(credential_in(&current(host_dir))) {
        return Ok(());
    }
    let mut issued = None;
    if !is_wanted(waiting(host_dir)) {
        let applicant = Applicant::new()?;
        let request = Request::Credential { secret: record.secret.clone(), application: applicant.application() };
        issued = Some(applicant.complete(registrar.ask(&request).await?));
    }
    let Some(_lock) = host_dir.try_lock_own()? else { return Ok(()) };
    issued.map_or(Ok(()), |issued| layout::write_certificate(&staged(host_dir), &issued))?;
    if shared_credential::must_wait(host_dir, status) || !staged(host_dir).exists() {
        return Ok(());
    }
    host_dir::replace_directory(&staged(host_dir), &current(host_dir))
}
