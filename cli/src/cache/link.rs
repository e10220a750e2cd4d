//! A connection to a mount that has a disk cache.

use crate::top;
use anyhow::{Context, Result, ensure};
use holdfast_cache::Status;
use holdfast_fuse_client::activity::Watcher;
use holdfast_mounts::Mounted;
use holdfast_types::escape;
use std::time::{Duration, Instant};

/// How long the cache may write nothing although fills are waiting. It outlasts the count of a million entries.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
const POLL: Duration = Duration::from_millis(5);

pub(super) struct Link {
    watcher: Watcher,
    /// The mount's last report.
    pub status: Status,
}

impl Link {
    pub async fn connect(mounted: &Mounted) -> Result<Self> {
        let point = escape::path(&mounted.point);
        let failed = || format!("cannot ask the mount on {point} about its disk cache");
        let mut watcher = top::connect(mounted).await.with_context(failed)?.with_context(failed)?;
        let cache = watcher.report(0).await.with_context(failed)?.disk_cache.with_context(|| {
            format!("the mount on {point} has no disk cache. Mount it with -o disk_cache=DIRECTORY")
        })?;
        Ok(Self { watcher, status: cache.status })
    }

    /// Waits until at most so many bytes wait to be added to the cache.
    pub async fn await_queue(&mut self, bytes_max: u64) -> Result<()> {
        let mut progressed = Instant::now();
        loop {
            let report = self.watcher.report(0).await.context("cannot follow the mount")?;
            let cache = report.disk_cache.unwrap_or_default();
            self.status = cache.status;
            if self.status.queued_bytes <= bytes_max {
                return Ok(());
            }
            if cache.counts.written_bytes > 0 {
                progressed = Instant::now();
            }
            ensure!(
                progressed.elapsed() < STALL_TIMEOUT,
                "the disk cache has taken nothing for {STALL_TIMEOUT:?}. Check its disk, and whether a mount's process is stopped"
            );
            tokio::time::sleep(POLL).await;
        }
    }
}
