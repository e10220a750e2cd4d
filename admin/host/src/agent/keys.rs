//! Keeps a voter's `ca/` and `admin/` in step with the keys of its metadata server.

use super::retry::{PAUSE_SHORT, note};
use crate::local::admin_keys;
use crate::local::host_dir::{Home, Progress, Record};
use anyhow::Result;

/// Never returns. It asks no server, so a voter can administer even if no registrar answers.
pub async fn follow_keys(home: &Home) {
    let mut is_failing = false;
    loop {
        note(&mut is_failing, &take_office(home), "cannot give this voter the administrator's key");
        tokio::time::sleep(PAUSE_SHORT).await;
    }
}

fn take_office(home: &Home) -> Result<()> {
    let Some(_lock) = home.try_lock()? else { return Ok(()) };
    let Some(record) = home.record_if_joined()?.filter(|record| record.progress == Progress::Member) else {
        return Ok(());
    };
    let Some(signing) = admin_keys::server_keys(home, &record) else { return Ok(()) };
    if !record.administers {
        home.save(&Record { administers: true, ..record })?;
    }
    admin_keys::copy_key(home, signing)?;
    if home.directory().join("admin").exists() { Ok(()) } else { admin_keys::appoint(home, None) }
}
