//! Watches free space in the data directory, and tells the core when it crosses the low-space threshold. Also waits for
//! the verdict on a halted server, which depends on that space. It halts a server whose file system has shut down,
//! because an idle one would not notice.

use crate::failure::{Failures, Halt, ServerFault};
use crate::node::{Arrival, Inlet};
use holdfast_journal::shortage::{RestartBackoff, can_write};
use holdfast_metadata_core::Input;
use holdfast_rpc::next_beat;
use holdfast_types::ShardId;
use holdfast_types::fault::DiskFault;
use rustix::io::Errno;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::watch::Receiver;

/// The polling interval.
const EVERY: Duration = Duration::from_millis(100);
/// The interval while the server is idle, and so writes nothing.
const EVERY_IDLE: Duration = Duration::from_secs(2);
/// Space is low when less than `1 / PART` of the file system is free.
const PART: u64 = 10;
/// The threshold's cap on a large file system. Estimated at 100 times what the log and tables write between persists.
const ENOUGH: u64 = 4 << 30;
/// The threshold's floor on a small file system, up to `1 / LEAST_PART` of its size. It covers a log segment, a table's
/// journal and one flush.
const LEAST: u64 = 128 << 20;
const LEAST_PART: u64 = 4;

/// Whether space is low. If it `was` low, it stays low until the free space exceeds the threshold by a quarter.
fn is_little(available: u64, total: u64, was: bool) -> bool {
    let mark = (total / PART).min(ENOUGH).max(LEAST.min(total / LEAST_PART));
    available < if was { mark + mark / 4 } else { mark }
}

/// Watches free space. Returns when `halts` call for a restart or an exit.
pub(crate) async fn watch(
    data: PathBuf,
    shards: [ShardId; 2],
    inlet: Inlet,
    halts: Receiver<Vec<Halt>>,
    mut idle: Receiver<bool>,
    backoff: RestartBackoff,
) -> ServerFault {
    let mut low = false;
    let mut failures = Failures::new(backoff);
    let mut next = tokio::time::Instant::now();
    loop {
        if *idle.borrow() && !low {
            // A halted server is never idle.
            let _ = tokio::time::timeout_at(next_beat(EVERY_IDLE), idle.wait_for(|idle| !*idle)).await;
        } else {
            tokio::time::sleep_until(next).await;
        }
        // Before the space, so that a halt is never judged by a reading that predates it.
        let halted = halts.borrow().clone();
        let (available, total) = space(data.clone()).await;
        if halted.is_empty()
            && let Some(fault) = shutdown_of(data.clone()).await
        {
            for shard in shards {
                inlet.send(Arrival::Input(Input::PersistFailed { shard, fault: fault.clone() }));
            }
        }
        next = next_beat(EVERY);
        let now = is_little(available, total, low);
        if now != low {
            low = now;
            let directory = data.display();
            let mib = available >> 20;
            if low {
                let what = "low on disk space; creates fail while a majority of the metadata servers is low";
                tracing::warn!(%directory, available_mib = mib, "{what}");
            } else {
                tracing::info!(%directory, available_mib = mib, "disk space is sufficient again");
            }
            inlet.send(Arrival::Input(Input::Room { low }));
        }
        let Some(verdict) = failures.look(Instant::now(), &halted, low) else { continue };
        if verdict != ServerFault::Restart || !failures.lacked_space() || takes_data(data.clone()).await {
            return verdict;
        }
        failures.postpone();
    }
}

/// The available and the total bytes of the directory's file system. A broken disk is for the log and table writers to
/// report, so it counts as having space.
async fn space(directory: PathBuf) -> (u64, u64) {
    let stat = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&directory)).await;
    stat.ok().and_then(Result::ok).map_or((u64::MAX, 0), |stat| {
        (stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize))
    })
}

/// The fault of a file system that has shut down or turned read-only. Opening a file for writing shows it, without I/O.
async fn shutdown_of(directory: PathBuf) -> Option<DiskFault> {
    let open = move || std::fs::File::options().write(true).open(directory.join("IDENTITY"))?.metadata();
    let error = tokio::task::spawn_blocking(open).await.ok()?.err()?;
    let is_fatal = matches!(Errno::from_io_error(&error), Some(Errno::IO | Errno::ROFS));
    is_fatal.then(|| DiskFault::caused_by(&error, format!("the file system: {error}")))
}

/// Whether a trial write in the directory succeeds.
async fn takes_data(directory: PathBuf) -> bool {
    tokio::task::spawn_blocking(move || can_write(&directory)).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_threshold_is_a_tenth_within_bounds() {
        const MIB: u64 = 1 << 20;
        assert!(is_little(199 * MIB, 2000 * MIB, false) && !is_little(200 * MIB, 2000 * MIB, false));
        assert!(is_little(240 * MIB, 2000 * MIB, true) && !is_little(250 * MIB, 2000 * MIB, true));
        assert!(is_little(ENOUGH - 1, 1 << 42, false) && !is_little(ENOUGH, 1 << 42, false));
        assert!(is_little(127 * MIB, 512 * MIB, false) && !is_little(128 * MIB, 512 * MIB, false));
        assert!(is_little(24 * MIB, 100 * MIB, false) && !is_little(25 * MIB, 100 * MIB, false));
    }
}
