//! Rewrites the systemd drop-ins of releases up to 0.4.0, with which a failed disk keeps its node from starting.

use crate::local::drop_in::DropIn;
use crate::local::host_dir;
use crate::local::services::{BOOTED, DROP_IN, DROP_INS, systemctl, write_drop_in};
use anyhow::Result;
use std::path::Path;

/// Takes the disks out of the drop-ins that earlier releases wrote. It restarts nothing.
pub fn mend() -> Result<()> {
    let mut is_changed = false;
    for folder in host_dir::entries(Path::new(DROP_INS), |name| name.starts_with("holdfast-storage@")) {
        let path = folder.join(DROP_IN);
        if let Some(text) = DropIn(&std::fs::read_to_string(&path).unwrap_or_default()).mended(&[]) {
            write_drop_in(&path, &text)?;
            is_changed = true;
        }
    }
    if is_changed && Path::new(BOOTED).is_dir() { systemctl(&["daemon-reload"]) } else { Ok(()) }
}
