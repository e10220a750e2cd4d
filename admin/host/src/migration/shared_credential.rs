//! The hand-over from `client-1`, the credential that all hosts of release 0.3.0 shared, to a host's own.
//!
//! A mount's next worker reads these files again, and can continue the session only with the credential that opened it.
//! So while a mount uses a valid credential, the new certificate waits in `host/client/`. The agent or the next
//! `holdfast mount` puts it in place once no such mount runs.

use crate::local::host_dir::{self, HostDir};
use crate::local::mount_certificate::{credential_in, current, is_in_use, staged, waiting};
use crate::protocol::PollResponse;
use anyhow::Result;
use holdfast_setup::layout;
use holdfast_wire::credential::CredentialId;
use std::path::Path;

/// Whether new mounts on this host use `client-1`.
pub fn is_shared(host_dir: &HostDir) -> bool {
    credential_in(&current(host_dir)) == Some(CredentialId::CLIENT)
}

/// Whether a new certificate must wait, because a mount uses `client-1` and that is still valid.
pub fn must_wait(host_dir: &HostDir, status: &PollResponse) -> bool {
    is_shared(host_dir) && !status.is_shared_revoked && is_in_use(host_dir)
}

/// Puts a waiting certificate in place before a mount starts. At a boot the agent could be too late.
pub fn before_mount(cluster_file: &Path) -> Result<()> {
    let Ok(host_dir) = layout::directory_of(cluster_file).and_then(|at| HostDir::new(&at)) else { return Ok(()) };
    if !staged(&host_dir).exists() {
        return Ok(());
    }
    let _lock = host_dir.lock_own()?;
    if is_shared(&host_dir) && waiting(&host_dir).is_some() && !is_in_use(&host_dir) {
        host_dir::replace_directory(&staged(&host_dir), &current(&host_dir))?;
    }
    Ok(())
}
