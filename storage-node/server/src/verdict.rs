//! Decides when failed or late disks or a halted replica make the node restart or exit. `failure.rs` has a diagram.

use crate::config::Config;
use crate::failure::ROOM_LASTS;
use crate::status::SharedStatus;
use holdfast_journal::shortage::{RestartBackoff, Shortage, can_write};
use holdfast_types::limits::NODE_HEARTBEAT;
use holdfast_types::{DiskId, GroupId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a node without a disk stays, so that the leader and one scrape of its metrics learn the cause.
const EXIT_AFTER: Duration = Duration::from_secs(15);

/// How long a restart for a late disk waits, so that disks which are mounted together share it.
const ARRIVALS_WITHIN: Duration = Duration::from_secs(1);

/// The disks that have failed for good, with the reasons.
pub(crate) fn lasting(status: &SharedStatus) -> BTreeMap<DiskId, String> {
    status.disks.iter().filter_map(|(disk, _, vitals)| Some((*disk, vitals.failure.lasting()?.to_owned()))).collect()
}

/// Why the node cannot continue as it is.
pub(crate) enum NodeFault {
    /// The shortage that made this disk fail has ended.
    Restart(DiskId),
    /// This disk did not open, and may do so now.
    Arrived(DiskId),
    /// This group's replica has halted, and has got no new view.
    Halted(GroupId),
    /// The same, but a disk hangs, so the node cannot restart in its process.
    Stuck(GroupId),
    /// All disks have failed for good, for these reasons.
    Exit(String),
}

/// Waits until the node must restart or exit.
pub(crate) async fn verdict(status: &SharedStatus, config: &Config, backoff: RestartBackoff) -> NodeFault {
    let mut since: BTreeMap<DiskId, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep_until(holdfast_rpc::next_beat(NODE_HEARTBEAT)).await;
        let lasting = lasting(status);
        if lasting.len() == status.disks.len() {
            tokio::time::sleep(EXIT_AFTER).await;
            let reasons: Vec<String> = lasting.iter().map(|(disk, why)| format!("disk {}: {why}", disk.0)).collect();
            return NodeFault::Exit(reasons.join("; "));
        }
        // Closing waits for every disk, also for one that hangs.
        let hangs = status.disks.iter().any(|(.., vitals)| vitals.oldest() >= ROOM_LASTS);
        if let Some(group) = status.halted.get() {
            // Until the node has gone, fences wait for the halted replica.
            return if hangs { NodeFault::Stuck(*group) } else { NodeFault::Halted(*group) };
        }
        let now = Instant::now();
        if let Some(disk) = status.arrived.get().filter(|_| !hangs)
            && now >= *since.entry(*disk).or_insert(now) + backoff.wait(ARRIVALS_WITHIN, now)
        {
            return NodeFault::Arrived(*disk);
        }
        for (disk, _, vitals) in &status.disks {
            let Some(lasts) = vitals.failure.recovery().filter(|_| !hangs) else {
                since.remove(disk);
                continue;
            };
            let now = Instant::now();
            if now < *since.entry(*disk).or_insert(now) + backoff.wait(lasts, now) {
                continue;
            }
            if vitals.failure.shortage() != Some(Shortage::Space) || takes_data(config, *disk).await {
                return NodeFault::Restart(*disk);
            }
            since.remove(disk);
        }
    }
}

/// Whether a trial write in the disk's directory succeeds.
async fn takes_data(config: &Config, disk: DiskId) -> bool {
    let directory = config.disks.iter().find(|known| known.disk_id() == disk).cloned();
    tokio::task::spawn_blocking(move || directory.is_some_and(|disk| can_write(&disk.store()))).await.unwrap_or(false)
}
