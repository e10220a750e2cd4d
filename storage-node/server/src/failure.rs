//! What follows the failure of a disk.
//!
//! ```text
//! a shortage ──it has ended──▶ the node restarts in-process, and reopens the disk as after a crash
//! any other fault ──▶ the disk is closed, and stays out for the life of the process ──no disk is left──▶ the node exits
//! ```

use crate::chunk_store::StoreSpace;
use holdfast_journal::shortage::{Shortage, ShortageWatch, has_descriptors};
use holdfast_types::DiskId;
use holdfast_types::fault::DiskFault;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Percentages of the reserve: a disk that fails below the first ran out of space, and is retried above the second.
const STARVED_PERCENT: u64 = 25;
const ROOM_PERCENT: u64 = 50;
/// How long a full disk must have had space again before the node restarts, which affects all its groups.
pub(crate) const ROOM_LASTS: Duration = Duration::from_secs(10);
/// The same for descriptors and memory, whose shortage affects all disks anyway.
const RESOURCES_LAST: Duration = Duration::from_secs(1);

/// Whether and why one disk has failed.
#[derive(Debug, Default)]
pub(crate) struct Failure {
    watch: ShortageWatch,
    /// The reason, and the shortage that explains it.
    cause: OnceLock<(String, Option<Shortage>)>,
    has_room: AtomicBool,
}

impl Failure {
    /// Records and logs the disk's first fault. Later calls do nothing.
    pub fn record(&self, disk: DiskId, fault: DiskFault, space: Option<StoreSpace>) {
        let DiskFault { reason, kind } = fault;
        self.cause.get_or_init(|| {
            let is_full = space.is_some_and(|space| space.reserve_percent < STARVED_PERCENT);
            let shortage = self.watch.explain(kind, is_full);
            let what = match shortage {
                Some(Shortage::Space) => {
                    "disk is completely full and leaves its views; free some space and it will rejoin"
                }
                Some(Shortage::Process) => {
                    "disk leaves its views until the process has enough descriptors and memory; check its limits"
                }
                None => "disk failed; it leaves its views",
            };
            tracing::error!(%disk, reason, "{what}");
            (reason, shortage)
        });
    }

    /// Looks at the disk's resources. Called periodically.
    pub fn look(&self, space: &StoreSpace) {
        self.watch.look();
        self.has_room.store(space.reserve_percent >= ROOM_PERCENT, Ordering::Relaxed);
    }

    /// The shortage that made the disk fail, if one did.
    pub fn shortage(&self) -> Option<Shortage> {
        self.cause.get()?.1
    }

    /// The reason, if the disk has failed for good.
    pub fn lasting(&self) -> Option<&str> {
        self.cause.get().filter(|(_, shortage)| shortage.is_none()).map(|(reason, _)| reason.as_str())
    }

    /// If the disk's shortage is over: how long that must last.
    pub fn recovery(&self) -> Option<Duration> {
        let lasts = match self.shortage()? {
            Shortage::Space => self.has_room.load(Ordering::Relaxed).then_some(ROOM_LASTS),
            Shortage::Process => Some(RESOURCES_LAST),
        };
        lasts.filter(|_| has_descriptors())
    }
}
