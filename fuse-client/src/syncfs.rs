//! Bounding how long the kernel keeps what is written, where it does: left alone it would for half a minute.
//!
//! `syncfs(2)` is called by a process of its own. It waits for the mount's answers where no signal reaches it, so a worker that called it could be
//! killed and never end.

use crate::fs::{Shared, Volume};
use crate::mount::Mount;
use crate::run::apart;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::MissedTickBehavior;

/// With this and a mount point the program calls [`syncfs`].
pub const SYNCFS_SUBCOMMAND: &str = "syncfs";

/// Has the kernel hand the dirty pages of a mount to its process. They are not durable on return.
///
/// # Errors
/// When the mount point cannot be opened. That pages were refused is no error here: their files' `fsync` and `close` say so.
pub fn syncfs(point: &Path) -> std::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    // Through a copy of the mount, if we may make one: then nobody's `umount` finds it busy.
    let root = match open_tree(CWD, point, OpenTreeFlags::OPEN_TREE_CLONE) {
        Ok(copy) => rustix::fs::openat(copy, ".", flags, Mode::empty())?,
        Err(_) => rustix::fs::open(point, flags, Mode::empty())?,
    };
    let _ = rustix::fs::syncfs(root);
    Ok(())
}

/// Has the kernel hand over what it keeps, so often, until the session is over.
pub(crate) async fn every<V: Volume>(period: Duration, fs: Shared<V>, mount: Mount) {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let said = std::sync::Once::new();
    while fs.writes_back() && !fs.volume().is_over() {
        ticks.tick().await;
        if !fs.may_have_dirty_pages() {
            continue;
        }
        let mut command = Command::new("/proc/self/exe");
        command.arg(SYNCFS_SUBCOMMAND).arg(mount.point()).stdin(Stdio::null()).stdout(Stdio::null());
        // Files may be open in a mount that was taken out of sight.
        if mount.is_gone() || !command.status().await.is_ok_and(|status| status.success()) {
            said.call_once(|| {
                tracing::warn!(
                    "the mount point does not lead to the mount: open files are written page by page, which is slow"
                )
            });
            let fs = fs.clone();
            if let Err(error) = apart(move || fs.launder()).await {
                tracing::warn!(%error, "the kernel keeps what is written for longer than writeback_delay");
            }
        }
    }
}
