//! Syncs a whole mount from outside, and bounds how long the kernel keeps dirty pages (by default half a minute).
//!
//! A separate process calls `syncfs(2)`. The call waits uninterruptibly for the mount's replies, so a worker that was
//! killed during it could never exit.

use crate::barrier::{Barriers, SYNC_ATTRIBUTE};
use crate::blocking::apart;
use crate::device::kernel;
use crate::fs::{Shared, Volume};
use crate::mount::{Mount, Tripwire};
use rustix::fd::AsFd;
use rustix::fs::{CWD, FileType, Mode, OFlags, XattrFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

/// The subcommand that calls [`syncfs`] on a mount point.
pub const SYNCFS_SUBCOMMAND: &str = "syncfs";

/// Makes all writes to the mount that contains `path` durable, for any mount type and kernel. Blocks until they are.
///
/// # Errors
/// If the cluster refuses the data, the session has ended, or the mount's worker is too old (`EOPNOTSUPP`).
pub fn sync_mount(path: &Path) -> std::io::Result<()> {
    let file = std::fs::File::open(path)?;
    rustix::fs::syncfs(&file)?;
    rustix::fs::fsetxattr(&file, SYNC_ATTRIBUTE, &[], XattrFlags::empty())?;
    // Only this reports a refusal of the pages that the worker has just collected.
    Ok(rustix::fs::syncfs(&file)?)
}

/// Makes the kernel write a mount's dirty pages back to its worker. They are not durable on return. Standard input may
/// be the mount's loop device.
///
/// # Errors
/// If the mount point cannot be opened. Refused pages are reported by their files' `fsync` and `close` instead.
pub fn syncfs(point: &Path) -> std::io::Result<()> {
    let input = std::io::stdin();
    if FileType::from_raw_mode(rustix::fs::fstat(&input)?.st_mode) == FileType::BlockDevice {
        // Sync through the loop device. A clone of the mount would keep the file system alive, and `umount` would
        // return without waiting for the flush.
        return kernel::sync_block_device(input.as_fd());
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    // Use a clone of the mount if permitted, so that a concurrent `umount` does not find it busy.
    let root = match open_tree(CWD, point, OpenTreeFlags::OPEN_TREE_CLONE) {
        Ok(copy) => rustix::fs::openat(copy, ".", flags, Mode::empty())?,
        Err(_) => rustix::fs::open(point, flags, Mode::empty())?,
    };
    let _ = rustix::fs::syncfs(root);
    Ok(())
}

/// Flushes the mount whenever its tripwire asks. Dropping this disarms the tripwire, for the end of the mount.
pub(crate) struct DeviceSyncs {
    tripwire: Arc<Tripwire>,
    is_disarmed: Arc<AtomicBool>,
}

impl DeviceSyncs {
    pub fn serve<V: Volume>(tripwire: Arc<Tripwire>, fs: Shared<V>) -> Self {
        let this = Self { tripwire: tripwire.clone(), is_disarmed: Arc::default() };
        let is_disarmed = this.is_disarmed.clone();
        crate::pool::run(move || {
            for number in tripwire.flushes() {
                let (tripwire, fs) = (tripwire.clone(), fs.clone());
                crate::pool::run(move || {
                    fs.write_back().sync_for_device(move |is_durable| tripwire.flushed(number, is_durable));
                });
            }
            if !is_disarmed.load(Ordering::SeqCst) {
                tracing::error!(
                    "the process `holdfast tripwire` of this mount was killed, so sync no longer waits for the mount; \
                     it uses flush_on_close until you mount it again"
                );
                fs.volume().flush_on_close();
            }
        });
        this
    }
}

impl Drop for DeviceSyncs {
    fn drop(&mut self) {
        // After a panic, the next worker needs it.
        if !std::thread::panicking() {
            self.is_disarmed.store(true, Ordering::SeqCst);
            self.tripwire.disarm();
        }
    }
}

/// Makes the kernel write back its dirty pages once per `period`, and for each of the `snapshots`' events, until the
/// session ends. One task does both, because the barriers know one helper process at a time.
pub(crate) async fn every<V: Volume>(
    period: Duration,
    mut snapshots: mpsc::UnboundedReceiver<u64>,
    fs: Shared<V>,
    mount: Mount,
    barriers: Arc<Barriers>,
) {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let said = std::sync::Once::new();
    while fs.write_back().is_enabled() && !fs.volume().is_over() {
        let event = tokio::select! {
            Some(event) = snapshots.recv() => Some(event),
            _ = ticks.tick() => None,
        };
        let is_started = !fs.write_back().may_have_dirty_pages() || run_helper(&mount, &barriers).await;
        if !is_started {
            said.call_once(|| {
                tracing::warn!(
                    "the mount point does not lead to the mount: open files are written page by page, which is slow"
                )
            });
        }
        // The helper's write-back does not wait, and skips files while the connection is congested.
        if !is_started || event.is_some() {
            let fs = fs.clone();
            if let Err(error) = apart(move || fs.write_back().launder()).await {
                tracing::warn!(%error, "the kernel may keep dirty pages for longer than writeback_delay");
                continue;
            }
        }
        if let Some(event) = event {
            fs.volume().written_back(event);
        }
    }
}

/// Runs [`syncfs`] in a process of its own. Returns whether it succeeded.
async fn run_helper(mount: &Mount, barriers: &Barriers) -> bool {
    let input = match mount.open_block_device() {
        Some(device) => Stdio::from(device),
        // A detached mount may still have open files.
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
