//! Replaces the certificate in `client/` with one for the host's own credential.
//!
//! A mount's next worker reads these files again, and can continue the session only with the credential that opened it.
//! So while a mount uses a valid credential, the new certificate waits in `host/client/`. The agent or the next
//! `holdfast mount` puts it in place once no such mount runs.

use crate::caller::Caller;
use crate::home::{self, Home, Record};
use crate::protocol::{Request, Standing};
use anyhow::Result;
use holdfast_args::CLUSTER_DEFAULT;
use holdfast_client::ClusterFile;
use holdfast_rpc::ca::{Applicant, Issued};
use holdfast_setup::layout;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::Stage;
use std::path::{Path, PathBuf};

fn current(home: &Home) -> PathBuf {
    home.directory().join("client")
}

fn staged(home: &Home) -> PathBuf {
    home.own("client")
}

fn credential_in(directory: &Path) -> Option<CredentialId> {
    Issued::load(directory).ok()?.me().caller().credential()
}

/// Whether new mounts on this host use `client-1`.
pub fn is_shared(home: &Home) -> bool {
    credential_in(&current(home)) == Some(CredentialId::CLIENT)
}

/// The waiting certificate's credential. Nothing renews that certificate, so it counts only until the authorities change.
fn waiting(home: &Home) -> Option<CredentialId> {
    let roots = |directory: PathBuf| std::fs::read(directory.join("ca.pem")).ok();
    credential_in(&staged(home)).filter(|id| id.is_issued() && roots(staged(home)) == roots(current(home)))
}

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
    let must_wait = is_shared(home) && !standing.is_shared_revoked && is_in_use(home);
    if must_wait || !staged(home).exists() {
        return Ok(());
    }
    home::replace_directory(&staged(home), &current(home))
}

/// Replaces a certificate that no longer works.
pub fn replace(home: &Home, issued: &Issued) -> Result<()> {
    let _lock = home.lock_own()?;
    layout::write_certificate(&staged(home), issued)?;
    home::replace_directory(&staged(home), &current(home))
}

/// Puts a waiting certificate in place before a mount starts. At a boot the agent could be too late.
pub fn before_mount(cluster_file: &Path) -> Result<()> {
    let Ok(home) = layout::directory_of(cluster_file).and_then(|at| Home::new(&at)) else { return Ok(()) };
    if !staged(&home).exists() {
        return Ok(());
    }
    let _lock = home.lock_own()?;
    if is_shared(&home) && waiting(&home).is_some() && !is_in_use(&home) {
        home::replace_directory(&staged(&home), &current(&home))?;
    }
    Ok(())
}

/// Whether a mount has the key in `client/`. A plugin's mounts have a copy, which follows the original.
pub fn is_in_use(home: &Home) -> bool {
    let Ok(key) = std::fs::read(current(home).join("key.pem")) else { return false };
    let processes = home::entries(Path::new("/proc"), |name| name.parse::<u32>().is_ok());
    processes.iter().any(|process| key_of_worker(process).as_ref() == Some(&key))
}

/// `None` unless the process is a mount's worker.
fn key_of_worker(process: &Path) -> Option<Vec<u8>> {
    let line =
        holdfast_mounts::read_proc(process.join("cmdline")).ok().filter(|line| line.contains("\0mount\0--worker\0"))?;
    let environment = format!("\0{}", holdfast_mounts::read_proc(process.join("environ")).ok()?);
    let sources = [(&line, "\0--cluster\0"), (&line, "\0--cluster="), (&environment, "\0HOLDFAST_CLUSTER=")];
    let named = sources.iter().find_map(|(text, prefix)| text.split_once(prefix)?.1.split('\0').next());
    let as_seen = |path: &Path| match path.strip_prefix("/") {
        Ok(_) if path.starts_with(process) => path.to_owned(),
        Ok(below) => process.join("root").join(below),
        Err(_) => process.join("cwd").join(path),
    };
    let file = ClusterFile::load(&as_seen(Path::new(named.unwrap_or(CLUSTER_DEFAULT)))).ok()?;
    std::fs::read(as_seen(&file.tls.key)).ok()
}
