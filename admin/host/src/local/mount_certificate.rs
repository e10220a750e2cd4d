//! The certificate of this host's mounts in `client/`, its successor in `host/client/`, and whether a mount uses it.

use crate::local::host_dir::{self, HostDir};
use anyhow::Result;
use holdfast_args::CLUSTER_DEFAULT;
use holdfast_client::ClusterFile;
use holdfast_rpc::ca::Issued;
use holdfast_setup::layout;
use holdfast_wire::credential::CredentialId;
use std::path::{Path, PathBuf};

/// The directory of the certificate that new mounts use.
pub fn current(host_dir: &HostDir) -> PathBuf {
    host_dir.path().join("client")
}

/// The directory in which a new certificate waits to replace it.
pub fn staged(host_dir: &HostDir) -> PathBuf {
    host_dir.own("client")
}

pub fn credential_in(directory: &Path) -> Option<CredentialId> {
    Issued::load(directory).ok()?.me().caller().credential()
}

/// The waiting certificate's credential. Nothing renews that certificate, so it counts only until the authorities change.
pub fn waiting(host_dir: &HostDir) -> Option<CredentialId> {
    let roots = |directory: PathBuf| std::fs::read(directory.join("ca.pem")).ok();
    credential_in(&staged(host_dir)).filter(|id| id.is_issued() && roots(staged(host_dir)) == roots(current(host_dir)))
}

/// Replaces a certificate that no longer works.
pub fn replace(host_dir: &HostDir, issued: &Issued) -> Result<()> {
    let _lock = host_dir.lock_own()?;
    layout::write_certificate(&staged(host_dir), issued)?;
    host_dir::replace_directory(&staged(host_dir), &current(host_dir))
}

/// Whether a mount has the key in `client/`. A plugin's mounts have a copy, which follows the original.
pub fn is_in_use(host_dir: &HostDir) -> bool {
    let Ok(key) = std::fs::read(current(host_dir).join("key.pem")) else { return false };
    let processes = host_dir::entries(Path::new("/proc"), |name| name.parse::<u32>().is_ok());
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
