//! Shard 0's deleted volumes, which keep their data until they are purged.
//!
//! ```text
//! in use ──delete──▶ deleted ──purge──▶ deleting (shard 1 removes its rows and chunks) ──▶ gone
//!    ▲──undelete───────┘
//! ```
//!
//! Invariants:
//! * A volume is either here or among the cluster's volumes. So a deleted one has no name that a request could find.
//! * The retention clock never runs backwards, and no wall clock affects it.
//!
//! The submodules decide when they are purged, and handle what a move leaves behind.

pub(super) mod retention;
pub(crate) mod retired;

use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::tables::cluster::VolumeEntryRow;
use crate::tables::deleted::{self, DeletedRow, RetentionRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::VolumeId;
use holdfast_wire::deletion::RETENTION_SECONDS_MAX;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::volume::Labels;
use std::collections::BTreeMap;

/// The deleted volumes in shard 0's state.
#[derive(Debug, Default)]
pub(crate) struct DeletedVolumes {
    rows: BTreeMap<VolumeId, DeletedRow>,
    retention: RetentionRow,
}

impl DeletedVolumes {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        if let Some(bytes) = view.get(&deleted::retention())? {
            all.retention = decode(&deleted::retention(), &bytes)?;
        }
        for pair in view.range(KeyRange::prefix(vec![deleted::DELETED])) {
            let (key, value) = pair?;
            all.rows.insert(VolumeId(number_at(&key, 0)), decode(&key, &value)?);
        }
        Ok(all)
    }

    pub(crate) fn rows(&self) -> &BTreeMap<VolumeId, DeletedRow> {
        &self.rows
    }

    /// The retention and its clock.
    pub(crate) fn retention(&self) -> RetentionRow {
        self.retention
    }

    /// Sets the retention of later deletions.
    pub(super) fn set_retention(&mut self, txn: &mut Txn<'_>, seconds: u64) -> Applied<()> {
        if seconds > RETENTION_SECONDS_MAX {
            let reason = format!("deleted volumes can be kept for at most {} days", RETENTION_SECONDS_MAX / 86_400);
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        }
        self.retention.seconds = seconds;
        txn.put(deleted::retention(), &self.retention);
        Ok(())
    }

    /// Records a leader's reading of the retention clock.
    pub(super) fn advance(&mut self, txn: &mut Txn<'_>, clock_ms: u64) {
        self.retention.clock_ms = self.retention.clock_ms.max(clock_ms);
        txn.put(deleted::retention(), &self.retention);
    }

    /// Keeps a volume for so many seconds, from the reading `clock_ms` on.
    pub(super) fn keep(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        entry: VolumeEntryRow,
        clock_ms: u64,
        seconds: u64,
    ) {
        self.advance(txn, clock_ms);
        let clock_ms = self.retention.clock_ms;
        let id = entry.record.id;
        let row = DeletedRow {
            entry,
            order: context.index,
            at: context.stamp,
            since_ms: clock_ms,
            retention_seconds: seconds,
        };
        txn.put(deleted::key(id), &row);
        self.rows.insert(id, row);
    }

    /// Changes a volume's labels.
    pub(super) fn relabel(&mut self, txn: &mut Txn<'_>, volume: VolumeId, change: impl FnOnce(&mut Labels)) {
        if let Some(row) = self.rows.get_mut(&volume) {
            change(&mut row.entry.labels);
            txn.put(deleted::key(volume), &*row);
        }
    }

    /// Removes a volume, and returns its entry.
    pub(super) fn take(&mut self, txn: &mut Txn<'_>, volume: VolumeId) -> Option<VolumeEntryRow> {
        let row = self.rows.remove(&volume)?;
        txn.remove(deleted::key(volume));
        Some(row.entry)
    }
}
