//! Syncing a whole mount from outside, and bounding how long the kernel keeps what is written: left alone it would for half a minute.
//!
//! `syncfs(2)` is called by a process of its own. It waits for the mount's answers where no signal reaches it, so a worker that called it could be
//! killed and never end.

use crate::barrier::{Barriers, SYNC_ATTRIBUTE};
use crate::device::kernel;
use crate::fs::{Shared, Volume};
use crate::mount::Mount;
use crate::run::apart;
use rustix::fd::AsFd;
use rustix::fs::{CWD, FileType, Mode, OFlags, XattrFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::MissedTickBehavior;

/// With this and a mount point the program calls [`syncfs`].
pub const SYNCFS_SUBCOMMAND: &str = "syncfs";

/// Makes everything that was written to the mount around `path` durable, whatever the mount's type and the kernel. Blocks until it is.
///
/// # Errors
/// When the cluster refuses the data, the session is over, or the mount's worker is too old (`EOPNOTSUPP`).
pub fn sync_mount(path: &Path) -> std::io::Result<()> {
    let file = std::fs::File::open(path)?;
    rustix::fs::syncfs(&file)?;
    Ok(rustix::fs::fsetxattr(&file, SYNC_ATTRIBUTE, &[], XattrFlags::empty())?)
}

/// Has the kernel hand the dirty pages of a mount to its process. They are not durable on return. Standard input may be the mount's loop device.
///
/// # Errors
/// When the mount point cannot be opened. That pages were refused is no error here: their files' `fsync` and `close` say so.
pub fn syncfs(point: &Path) -> std::io::Result<()> {
    let input = std::io::stdin();
    if FileType::from_raw_mode(rustix::fs::fstat(&input)?.st_mode) == FileType::BlockDevice {
        // A copy of the mount would keep the file system alive, and `umount` would return without waiting for the flush.
        return kernel::sync_block_device(input.as_fd());
    }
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
pub(crate) async fn every<V: Volume>(period: Duration, fs: Shared<V>, mount: Mount, barriers: Arc<Barriers>) {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let said = std::sync::Once::new();
    while fs.writes_back() && !fs.volume().is_over() {
        ticks.tick().await;
        if !fs.may_have_dirty_pages() {
            continue;
        }
        if !run_helper(&mount, &barriers).await {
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

/// Runs [`syncfs`] in a process of its own. Returns whether it succeeded.
async fn run_helper(mount: &Mount, barriers: &Barriers) -> bool {
    let input = match mount.open_block_device() {
        Some(device) => Stdio::from(device),
        // Files may be open in a mount that was taken out of sight.
        None if mount.is_gone() => return false,
        None => Stdio::null(),
    };
    let mut command = Command::new("/proc/self/exe");
    command.arg(SYNCFS_SUBCOMMAND).arg(mount.point()).stdin(input).stdout(Stdio::null());
    let Ok(mut helper) = command.spawn() else { return false };
    barriers.set_writeback_helper(helper.id());
    let status = helper.wait().await;
    barriers.set_writeback_helper(None);
    status.is_ok_and(|status| status.success())
}
