//! Replaces the certificate in `client/` with one for the credential that the roster has for this host.

use crate::caller::Caller;
use crate::compat::shared_credential;
use crate::local::host_dir::{self, Home, Record};
use crate::local::mount_certificate::{credential_in, current, staged, waiting};
use crate::protocol::{Request, Standing};
use anyhow::Result;
use holdfast_rpc::ca::Applicant;
use holdfast_setup::layout;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::Stage;

/// Gets a certificate for the credential that the standing names. The caller holds the host's lock.
pub async fn follow(home: &Home, record: &Record, registrar: &Caller, standing: &Standing) -> Result<()> {
    let is_wanted = |held: Option<CredentialId>| held.is_some() && held == standing.credential;
    let is_entitled = standing.is_replicated && standing.stage == Stage::Member && !standing.is_revoked;
    if !is_entitled || is_wanted(credential_in(&current(home))) {
        return Ok(());
    }
    let mut issued = None;
    if !is_wanted(waiting(home)) {
        let applicant = Applicant::new()?;
        let request = Request::Credential { secret: record.secret.clone(), application: applicant.application() };
        issued = Some(applicant.complete(registrar.ask(&request).await?));
    }
    let Some(_lock) = home.try_lock_own()? else { return Ok(()) };
    issued.map_or(Ok(()), |issued| layout::write_certificate(&staged(home), &issued))?;
    if shared_credential::must_wait(home, standing) || !staged(home).exists() {
        return Ok(());
    }
    host_dir::replace_directory(&staged(home), &current(home))
}
