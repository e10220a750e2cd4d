//! Keeps a voter's `ca/` and `admin/` in step with the keys of its metadata server.

use super::retry::{PAUSE_SHORT, note};
use crate::local::admin_keys;
use crate::local::host_dir::{HostDir, Progress, Record};
use anyhow::Result;

/// Never returns. It asks no server, so a voter can administer even if no registrar answers.
pub async fn follow_keys(host_dir: &HostDir) {
    let mut is_failing = false;
    loop {
        note(&mut is_failing, &install_admin_keys(host_dir), "cannot give this voter the administrator's key");
        tokio::time::sleep(PAUSE_SHORT).await;
    }
}

fn install_admin_keys(host_dir: &HostDir) -> Result<()> {
    let Some(_lock) = host_dir.try_lock()? else { return Ok(()) };
    let Some(record) = host_dir.record_if_joined()?.filter(|record| record.progress == Progress::Member) else {
        return Ok(());
    };
    let Some(signing) = admin_keys::server_keys(host_dir, &record) else { return Ok(()) };
    if !record.administers {
        host_dir.save(&Record { administers: true, ..record.clone() })?;
    }
    admin_keys::copy_key(host_dir, signing)?;
    if host_dir.path().join("admin").exists() {
        admin_keys::replace_if_refused(host_dir, &record)
    } else {
        admin_keys::install_certificate(host_dir, None)
    }
}
