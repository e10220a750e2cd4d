//! What the writer, the readers and the checkpoints of one store share, and whether the store has failed.

use super::damage::Damage;
use super::files::Files;
use super::probe::{self, is_of_device};
use super::row_cache::RowCache;
use holdfast_journal::{Buffers, Disk};
use holdfast_storage_core::local::LocalError;
use holdfast_types::fault::DiskFault;
use holdfast_types::{ChunkKey, GroupId};
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// After read errors on this many distinct blocks in a row, the store reads the probe block to tell a bad region from a
/// dead disk.
const REFUSED_MAX: usize = 8;

/// What writer, readers and checkpoints share.
pub(crate) struct Shared<D: Disk> {
    pub(super) disk: D,
    pub(super) table: Arc<RowCache>,
    pub(super) buffers: Buffers,
    pub(super) files: Arc<Files<D::File>>,
    /// Held by the writer while data and checksums may disagree: from the first in-place write to the index commit.
    pub(super) placing: RwLock<()>,
    /// The [`group_bit`]s of changes that were reported durable and are not visible yet. The writer sets and clears
    /// them while it holds `placing`, and leaves them set if it fails.
    pub(super) unplaced: AtomicU64,
    /// Blocks found damaged and not overwritten since.
    pub(super) damage: Mutex<Damage>,
    /// Position of the last checkpoint; held while one runs, so that two never overtake each other.
    pub(super) checkpoint: Mutex<u64>,
    /// Blocks with read errors since the last successful read. `refuses` is set if there are any.
    pub(super) refused: Mutex<BTreeSet<(GroupId, ChunkKey, u32)>>,
    pub(super) refuses: AtomicBool,
    /// The file of the probe block, which holds no data.
    pub(super) probe: OnceLock<D::File>,
    pub(super) failed: AtomicBool,
    pub(super) fault: Mutex<Option<DiskFault>>,
}

/// A bit that stands for a group, and for a few others.
pub(super) fn group_bit(group: GroupId) -> u64 {
    1 << (group.0 % u64::BITS)
}

impl<D: Disk> Shared<D> {
    /// Whether every reported change of these groups is visible.
    pub(super) fn is_placed(&self, group_bits: u64) -> bool {
        self.unplaced.load(Ordering::Acquire) & group_bits == 0
    }

    /// Like [`Self::check`], but first waits until every reported change of these groups is visible.
    pub(super) fn wait_until_placed(&self, group_bits: u64) -> Result<(), LocalError> {
        if !self.is_placed(group_bits) {
            let _held_off = self.placing.read();
            if !self.is_placed(group_bits) {
                let reason = "the writer ended before it had applied a durable change".into();
                return Err(self.fail(DiskFault::other(reason)));
            }
        }
        self.check()
    }

    /// Fails the store permanently. The first fault is kept.
    pub(super) fn fail(&self, fault: DiskFault) -> LocalError {
        self.fault.lock().get_or_insert(fault);
        self.failed.store(true, Ordering::Release);
        LocalError::Failed
    }

    /// Records a successful read.
    pub(super) fn read_well(&self) {
        if self.refuses.swap(false, Ordering::Relaxed) {
            self.refused.lock().clear();
        }
    }

    /// Records a read error. A few errors, even adjacent ones, are bad blocks. If the probe block is unreadable too,
    /// the disk is dead and its fault is returned.
    pub(super) fn read_failed(
        &self,
        group: GroupId,
        chunk: ChunkKey,
        block: u32,
        error: &std::io::Error,
    ) -> Option<DiskFault> {
        if !is_of_device(error) {
            return None;
        }
        {
            let mut refused = self.refused.lock();
            self.refuses.store(true, Ordering::Relaxed);
            refused.insert((group, chunk, block));
            if refused.len() < REFUSED_MAX {
                return None;
            }
            refused.clear();
        }
        let elsewhere = self.read_probe().err().filter(is_of_device)?;
        let reason = format!("the disk is unreadable; the last errors were: {error}; {elsewhere}");
        // With `EIO` from either read, the fault lasts even if the disk is also full.
        let worse = if Errno::from_io_error(error) == Some(Errno::IO) { error } else { &elsewhere };
        Some(DiskFault::caused_by(worse, reason))
    }

    pub(super) fn check(&self) -> Result<(), LocalError> {
        if self.failed.load(Ordering::Acquire) { Err(LocalError::Failed) } else { Ok(()) }
    }

    /// Opens or creates the probe file. The store calls this when it opens, so that the block exists when needed.
    pub(super) fn probe_file(&self) -> std::io::Result<&D::File> {
        if let Some(file) = self.probe.get() {
            return Ok(file);
        }
        let file = probe::open(&self.disk)?;
        Ok(self.probe.get_or_init(|| file))
    }

    /// Reads the probe block from the disk itself.
    pub(super) fn read_probe(&self) -> std::io::Result<()> {
        probe::read(self.probe_file()?)
    }
}
