//! The status of the node and its disks, which the core's shell and the disk threads write and any task reads.

use crate::chunk_store::StoreSpace;
use crate::clock::now;
use crate::failure::Failure;
use crate::kept::families::FamiliesFile;
use crate::kept::revocations::RevocationsFile;
use holdfast_storage_core::latency::{Gauge, micros};
use holdfast_storage_core::readiness::Readiness;
use holdfast_types::{DiskId, GroupId, Incarnation, Instant};
use holdfast_wire::encryption::BlankPlainDisks;
use holdfast_wire::health::MisplacedDisks;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The node's status, shared with the heartbeat task.
pub(crate) struct SharedStatus {
    /// The newest families that the node has seen.
    pub families: Arc<FamiliesFile>,
    /// The newest revocations that it has seen.
    pub revocations: Arc<RevocationsFile>,
    /// The newest map of any slice. The other slices have it in their queues.
    pub map_version: AtomicU64,
    /// The highest map version whose fences have all passed.
    pub acknowledged: AtomicU64,
    /// Each open disk's incarnation and status.
    pub disks: Vec<(DiskId, Incarnation, Arc<Vitals>)>,
    /// Disks that are not open. Heartbeats report them as failed, so that the cluster keeps them on record.
    pub missing: BTreeMap<DiskId, Missing>,
    /// Open disks in places that a new one would not get.
    pub misplaced: MisplacedDisks,
    /// Plain disks that held no group when they were opened.
    pub opened_blank_and_plain: Vec<DiskId>,
    /// Holds the keys of the encrypted disks.
    pub keeper: Arc<holdfast_datadir::Keeper>,
    /// A missing disk that may open now, and waits for the node to restart.
    pub arrived: OnceLock<DiskId>,
    /// A planned stop is in progress.
    pub leaving: AtomicBool,
    /// A group that waits for the node to restart, because its replica here has halted.
    pub halted: OnceLock<GroupId>,
    /// Something changed that the leader should hear at once.
    pub news: Notify,
    /// The number of views that this node can leave: those with one of its disks and another node in sync.
    pub shared_views: watch::Sender<usize>,
    /// Whether the node is catching up.
    pub readiness: Mutex<Readiness>,
}

impl SharedStatus {
    /// The plain disks that were opened without a group, and store no data.
    pub fn blank_plain_disks(&self) -> BlankPlainDisks {
        let empty = self.disks.iter().filter(|(.., vitals)| vitals.stored.load(Ordering::Relaxed) == 0);
        BlankPlainDisks(empty.map(|(id, ..)| *id).filter(|id| self.opened_blank_and_plain.contains(id)).collect())
    }
}

/// Why a configured disk is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// Its directory holds no data.
    Empty,
    /// It did not open, or has failed earlier in this process.
    Broken,
    /// It did not open, and has never been in use.
    New,
}

impl Missing {
    /// The incarnation that heartbeats report, with a capacity of 0. The map keeps it, so a later start can tell that a
    /// new disk's empty directory is not the mount point of a disk with data.
    pub fn incarnation(self) -> Incarnation {
        match self {
            Self::Empty | Self::Broken => Incarnation(0),
            Self::New => Incarnation(1),
        }
    }
}

/// A disk's status, readable from any thread.
#[derive(Debug, Default)]
pub(crate) struct Vitals {
    /// Start of the current batch in nanoseconds of the node's clock, or 0 if idle.
    pub busy_since: AtomicU64,
    pub capacity: AtomicU64,
    pub free: AtomicU64,
    /// The low-space threshold in bytes.
    pub reserve: AtomicU64,
    pub stored: AtomicU64,
    /// The journal position after the last durable change, and those at which the earlier incarnations ended.
    pub changed_to: AtomicU64,
    pub earlier_ends: BTreeMap<Incarnation, u64>,
    /// Blocks that are damaged now, and blocks repaired since the disk was opened.
    pub damaged: AtomicU64,
    pub repaired: AtomicU64,
    pub failed: AtomicBool,
    pub failure: Failure,
    /// Recent latency of uncached reads. `writes` has that of batches.
    pub reads: Mutex<Reads>,
    pub writes: Mutex<Gauge>,
}

/// Latency and start times of uncached reads.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    pub gauge: Gauge,
    /// Number of reads in flight, by start time.
    pub under_way: BTreeMap<Instant, usize>,
}

impl Reads {
    pub fn begin(&mut self, at: Instant) {
        *self.under_way.entry(at).or_default() += 1;
    }

    pub fn end(&mut self, at: Instant) {
        if let Some(count) = self.under_way.get_mut(&at) {
            *count -= 1;
            if *count == 0 {
                self.under_way.remove(&at);
            }
        }
    }

    /// Age of the oldest read in flight.
    pub fn oldest(&self, now: Instant) -> Duration {
        self.under_way.keys().next().map_or(Duration::ZERO, |since| now.since(*since))
    }

    fn reading(&mut self, now: Instant) -> Option<Duration> {
        let oldest = self.oldest(now);
        self.gauge.reading(now, oldest)
    }
}

impl Vitals {
    /// The status of a disk that did not open.
    pub fn failed() -> Self {
        Self { failed: AtomicBool::new(true), ..Self::default() }
    }

    pub fn set_space(&self, space: &StoreSpace) {
        self.capacity.store(space.total, Ordering::Relaxed);
        self.free.store(space.free, Ordering::Relaxed);
        self.reserve.store(space.low_bytes, Ordering::Relaxed);
        self.stored.store(space.stored, Ordering::Relaxed);
    }

    /// Whether its free space is below the low mark.
    pub fn is_full(&self) -> bool {
        self.free.load(Ordering::Relaxed) < self.reserve.load(Ordering::Relaxed)
    }

    /// Recent read and write latency in microseconds, for heartbeats.
    pub fn speed(&self) -> (Option<u32>, Option<u32>) {
        let now = now();
        let oldest = self.oldest();
        let reads = self.reads.lock().reading(now);
        (reads.map(micros), self.writes.lock().reading(now, oldest).map(micros))
    }

    /// Age of the oldest unfinished change. Reads do not count: a hung read demotes a primary, but evicts no replica.
    pub fn oldest(&self) -> Duration {
        match self.busy_since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => now().since(Instant(since)),
        }
    }
}
