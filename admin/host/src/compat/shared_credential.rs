//! The hand-over from `client-1`, the credential that all hosts share below feature level 4, to a host's own.
//!
//! A mount's next worker reads these files again, and can continue the session only with the credential that opened it.
//! So while a mount uses a valid credential, the new certificate waits in `host/client/`. The agent or the next
//! `holdfast mount` puts it in place once no such mount runs.

use crate::local::host_dir::{self, Home};
use crate::local::mount_certificate::{credential_in, current, is_in_use, staged, waiting};
use crate::protocol::Standing;
use anyhow::Result;
use holdfast_setup::layout;
use holdfast_wire::credential::CredentialId;
use std::path::Path;

/// Whether new mounts on this host use `client-1`.
pub fn is_shared(home: &Home) -> bool {
    credential_in(&current(home)) == Some(CredentialId::CLIENT)
}

/// Whether a new certificate must wait, because a mount uses `client-1` and that is still valid.
pub fn must_wait(home: &Home, standing: &Standing) -> bool {
    is_shared(home) && !standing.is_shared_revoked && is_in_use(home)
}

/// Puts a waiting certificate in place before a mount starts. At a boot the agent could be too late.
pub fn before_mount(cluster_file: &Path) -> Result<()> {
    let Ok(home) = layout::directory_of(cluster_file).and_then(|at| Home::new(&at)) else { return Ok(()) };
    if !staged(&home).exists() {
        return Ok(());
    }
    let _lock = home.lock_own()?;
    if is_shared(&home) && waiting(&home).is_some() && !is_in_use(&home) {
        host_dir::replace_directory(&staged(&home), &current(&home))?;
    }
    Ok(())
}
