//! The chunk store of one disk: a journal, extent files and an index. It has no clock and no runtime, and uses threads
//! only while it opens a large disk.
//!
//! ```text
//!           apply(batch)
//!                │ stage: whole blocks, space, rows                         reads
//!  large writes ─┤                                                            │
//!       ▼        ▼                                                            ▼
//!  fresh extents ── sync ─▶ journal ── one sync ─▶ blocks in place ─▶ index (no sync) ─▶ extents, verified
//!                                                       │                 │
//!                           checkpoint:  sync extents ──┴─▶ position row ─┴─▶ persist ─▶ journal and space freed
//! ```
//!
//! Invariants:
//! * *Write-ahead*: bytes that the index may refer to are not overwritten before the record with the new bytes is
//!   durable. A write above [`StoreOptions::inline_bytes_max`] goes to space that nothing refers to, is synced there,
//!   and its record switches the index.
//! * *Whole blocks*: a record carries blocks of 4 KiB. A partly changed block is verified and merged first. Redo
//!   therefore reads nothing, and never trusts a block that a crash may have torn.
//! * *Redo is physical*: a record holds the final rows and the chosen locations. Replaying from the last checkpoint
//!   over a state that already holds some or all of it gives the same state: space freed after a checkpoint is not
//!   reused before the next one, so a location belongs to one chunk in between.
//! * *The index never runs ahead of the journal*: rows are committed after their records are synced. The index stores
//!   its position (`applied`). A journal that ends earlier has lost acknowledged records, and the disk is refused.
//! * *The index may lag*: its commits wait in memory, where reads see them, until there are enough of them or until the
//!   next tick or checkpoint. A crash loses them, and replay restores them.
//! * *A reported change is never missed*: a small batch is reported as soon as its records are durable. Reads of its
//!   groups wait until its blocks and rows are in place.
//! * *A checkpoint is a row of the index*: the journal may deliver released records again, so the replay position is
//!   committed to the index after the extents are synced, and persisted with it. Only then is space reused. Opening
//!   ends with a checkpoint, before anything else is written.
//! * *Replay begins once the journal is open*, because only then are its records durable. Records that a killed process
//!   left in the page cache would otherwise be applied too early.
//! * *Shared blocks are never overwritten*: versions of a chunk share blocks, and a write gives such a block new space.
//! * *A failure is final*: after a failed write, sync or commit every call fails until the store is opened again.

mod ballast;
mod check;
mod checkpoint;
mod damage;
mod deferred;
mod error;
mod extents;
mod files;
mod given_up;
mod history;
mod holes;
mod identity;
mod intact;
mod inventory;
mod keys;
mod layout;
mod lookup;
mod options;
mod plan;
mod probe;
mod read;
mod record;
mod recovery;
mod row_cache;
mod rows;
mod shared;
mod shares;
mod space;
mod stage;
mod staged;
mod sums;
#[cfg(test)]
pub(crate) mod tests;
mod versions;
mod warmth;

pub(crate) use ballast::Ballast;
pub use checkpoint::CheckpointJob;
pub use damage::{BlockKey, DamageTotals};
pub use error::OpenError;
pub use holes::PunchJob;
pub use identity::DiskIdentity;
pub(crate) use identity::NAME as IDENTITY_FILE;
pub use options::{Allotment, StoreOptions};
pub(crate) use probe::is_fatal;
pub use read::{Attempt, Later, Reader};

use deferred::DeferredTable;
use error::fault_of;
use history::History;
use holdfast_journal::{Disk, Journal};
use holdfast_storage_core::local::{GroupState, KeyRange, LocalError, LocalOp};
use holdfast_types::fault::DiskFault;
use holdfast_types::{ChunkKey, GroupId, Incarnation, InjectedBug};
use holdfast_wire::evidence::IncarnationRecord;
use shared::{Shared, group_bit};
use stage::Writer;
use staged::{StageError, Staged};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A batch is reported before it is placed if it has at most these bytes of records and these rows. Reads then wait for
/// it, which takes a fraction of a millisecond.
const REPORTED_BYTES_MAX: usize = 128 << 10;
const REPORTED_ROWS_MAX: usize = 256;

/// The means to report that a batch is durable, before it is placed.
struct DurableReport<'a> {
    /// The bits of the batch's groups, whose reads must then wait.
    group_bits: u64,
    send: &'a mut dyn FnMut(),
}

/// How far the operations of one batch have come.
#[must_use]
pub(crate) struct Progress {
    /// One for each operation that was staged or refused so far.
    results: Vec<Result<(), LocalError>>,
    /// How many of the results are final. A later `Ok` only means that its operation is staged.
    flushed: usize,
}

/// The store of one disk, for one writer. [`ChunkStore::reader`] gives handles that read from any thread.
pub struct ChunkStore<D: Disk> {
    shared: Arc<Shared<D>>,
    writer: Writer<D>,
    /// Lies between the row cache and the index.
    deferred: Arc<DeferredTable>,
    journal: Journal<D>,
    incarnation: Incarnation,
    history: History,
    /// The journal position after this incarnation's last durable change, or 0.
    changed_to: u64,
    options: StoreOptions,
    /// Files that the running checkpoint must sync.
    syncing: Vec<Arc<D::File>>,
    /// Id of the newest checkpoint begun.
    checkpoint: u64,
    /// That checkpoint's journal position.
    begun: u64,
}

/// Space of a store, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSpace {
    /// Size of the file system, or of the store's [`Allotment`].
    pub total: u64,
    /// Free space in the file system and within extent files.
    pub free: u64,
    /// The low mark: the free space below which the disk counts as full.
    pub low_bytes: u64,
    /// Free file system space as a percentage of the reserve for the index.
    pub reserve_percent: u64,
    /// Space allocated to chunks, in whole blocks and including preallocation.
    pub stored: u64,
}

impl<D: Disk> ChunkStore<D> {
    /// The disk's current incarnation. It is durable, and greater than that of every earlier opening.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The earlier incarnations that this directory has been through, ascending.
    pub fn earlier_incarnations(&self) -> Vec<IncarnationRecord> {
        self.history.earlier()
    }

    /// The journal position at which each earlier incarnation ended.
    pub fn earlier_ends(&self) -> BTreeMap<Incarnation, u64> {
        self.history.ends()
    }

    /// The journal position after this incarnation's last durable change, or 0. A checkpoint does not move it.
    pub fn changed_to(&self) -> u64 {
        self.changed_to
    }

    /// The state of each group, in group order, for starting the core.
    pub fn groups(&self) -> Vec<GroupState> {
        let state = |(group, row): (&_, &rows::GroupRow)| GroupState {
            group: *group,
            last: row.last,
            settled: row.settled,
            has_marks: self.shared.damage.lock().given_up().first(*group, KeyRange::ALL.first).is_some(),
        };
        self.writer.groups.iter().map(state).collect()
    }

    /// The location of each written block of a chunk: block number, file name and offset. For tests that corrupt them.
    pub fn places(&self, group: GroupId, chunk: &ChunkKey) -> Vec<(u32, String, u64)> {
        self.reader().places(group, chunk)
    }

    /// A handle for reading; any number, from any thread.
    pub fn reader(&self) -> Reader<D> {
        Reader::new(Arc::clone(&self.shared))
    }

    /// Whether the opening cut off a torn record; see [`Journal::found_torn`].
    pub fn found_torn(&self) -> bool {
        self.journal.found_torn()
    }

    /// Why the store failed, if it did.
    pub fn fault(&self) -> Option<DiskFault> {
        self.shared.fault.lock().clone()
    }

    /// Writes the probe block durably. Returns false if that failed for a reason other than the disk.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn probe_write(&mut self) -> Result<bool, LocalError> {
        self.shared.check()?;
        let written = self.shared.probe_file().and_then(probe::write);
        match written {
            Ok(()) => Ok(true),
            Err(error) if is_fatal(&error) => Err(self.fail_with("probe of the disk", &error)),
            Err(_) => Ok(false),
        }
    }

    /// Reads the probe block. Returns false if it is unreadable. That alone does not fail the store: a single block may
    /// be bad, and is rewritten eventually.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn probe_read(&mut self) -> Result<bool, LocalError> {
        self.shared.check()?;
        Ok(self.shared.read_probe().is_ok())
    }

    /// Fails the store if its file system has shut down or turned read-only. It does not wake an idle disk.
    pub fn check_file_system(&self) {
        if let Some(error) = probe::reopen(&self.shared.disk).err().filter(is_fatal) {
            self.fail_with("the file system", &error);
        }
    }

    /// Fails the store because the disk has disappeared.
    pub fn give_up(&self, reason: String) {
        self.shared.fail(DiskFault::other(reason));
    }

    /// How much room is left.
    ///
    /// # Errors
    /// `NotFound` when the disk is gone; what it reports.
    pub fn space(&self) -> std::io::Result<StoreSpace> {
        let extents::Usage { total, available, allowed, within, stored } =
            self.writer.extents.usage(&self.writer.free)?;
        let free = within + allowed.saturating_sub(self.options.reserve_bytes);
        let reserve_percent = available.saturating_mul(100) / self.options.reserve_bytes.max(1);
        let low_bytes = self.options.low_bytes;
        Ok(StoreSpace { total, free, low_bytes, reserve_percent, stored })
    }

    /// Tells the store that about half a second has passed. It keeps as much free space as the last ticks needed,
    /// frees unused memory, and writes the deferred rows to the index. If that fails, [`ChunkStore::fault`] says why.
    pub fn tick(&mut self) {
        if self.deferred.bytes() > 0 && self.shared.check().is_ok() {
            let _ = self.write_index();
        }
        self.journal.shrink();
        self.shared.buffers.release_idle(std::time::Instant::now());
        self.writer.extents.tick();
    }

    /// Takes free blocks that should go back to the file system, if there are any and no other job has yet to end.
    pub fn begin_punch(&mut self) -> Option<PunchJob<D::File>> {
        self.shared.check().ok()?;
        self.writer.extents.begin_punch(&mut self.writer.free)
    }

    /// Ends a job, given the result of [`PunchJob::run`]. Every job must end, or its blocks stay unused.
    pub fn end_punch(&mut self, job: PunchJob<D::File>, result: &std::io::Result<()>) {
        self.writer.extents.end_punch(&mut self.writer.free, &job, result);
    }

    /// Makes operations durable, with one journal sync for all of them and one sync per file that took large writes.
    ///
    /// A group's operations take effect in order. Each is atomic, also across a crash, and a crash leaves a prefix of
    /// the unacknowledged ones. On return, each `Ok` is durable and visible to reads.
    ///
    /// Returns one result per operation:
    /// * [`LocalError::NoSpace`], [`LocalError::BadBlock`]: this operation changed nothing. Later ones may have.
    /// * [`LocalError::Failed`]: the outcome is unknown, and the store has failed.
    ///
    /// # Panics
    /// When a write reaches beyond its chunk or does not have one sum for each block: the core checks both.
    pub fn apply(&mut self, ops: &[LocalOp]) -> Vec<Result<(), LocalError>> {
        self.apply_reporting(ops, &mut || {})
    }

    /// Like [`ChunkStore::apply`], but may call `report` as soon as all operations have succeeded and are durable. The
    /// results can still be `Failed` then, and the next opening recovers the operations. `report` must not wait for a
    /// read of this store.
    ///
    /// # Panics
    /// As [`ChunkStore::apply`].
    pub fn apply_reporting(&mut self, ops: &[LocalOp], report: &mut dyn FnMut()) -> Vec<Result<(), LocalError>> {
        let progress = self.begin_batch(ops);
        self.finish_batch(progress, ops, report)
    }

    /// Begins a batch that more operations may join. Until it is finished, only [`Self::write_large`] may be called.
    pub(crate) fn begin_batch(&mut self, ops: &[LocalOp]) -> Progress {
        let mut progress = Progress { results: Vec::with_capacity(ops.len()), flushed: 0 };
        self.stage_rest(ops, &mut progress);
        progress
    }

    /// Writes and syncs the data of the batch's large writes. Returns whether it has done so. A failure is final, so
    /// [`Self::finish_batch`] reports it.
    pub(crate) fn write_large(&mut self) -> bool {
        !self.writer.staged.fresh.is_empty() && self.shared.check().is_ok() && self.write_fresh().is_ok()
    }

    /// Ends a batch as [`Self::apply_reporting`] does. `ops` are those that it began with, followed by any that join it.
    pub(crate) fn finish_batch(
        &mut self,
        mut progress: Progress,
        ops: &[LocalOp],
        report: &mut dyn FnMut(),
    ) -> Vec<Result<(), LocalError>> {
        self.stage_rest(ops, &mut progress);
        let group_bits = ops.iter().fold(0, |bits, op| bits | group_bit(op.group));
        let report = progress.results.iter().all(Result::is_ok).then_some(DurableReport { group_bits, send: report });
        self.flush(ops, &mut progress, report);
        progress.results
    }

    /// Stages the operations that have no result yet.
    fn stage_rest(&mut self, ops: &[LocalOp], progress: &mut Progress) {
        while progress.results.len() < ops.len() {
            let result = self.stage_next(ops, progress);
            progress.results.push(result);
            if self.writer.staged.bytes >= self.options.batch_bytes_max {
                self.flush(ops, progress, None);
            }
        }
    }

    /// Prepares an operation's record and rows in memory. Without space for it, first tries to make some.
    fn stage_next(&mut self, ops: &[LocalOp], progress: &mut Progress) -> Result<(), LocalError> {
        let op = &ops[progress.results.len()];
        self.shared.check()?;
        let mut staged = self.writer.stage(op);
        if matches!(staged, Err(StageError::NoSpace)) && self.has_freed() {
            // A checkpoint would make freed space reusable.
            self.flush(ops, progress, None);
            self.checkpoint()?;
            staged = self.writer.stage(op);
        }
        if matches!(staged, Err(StageError::NoSpace)) {
            staged = self.writer.borrow_for(op).and_then(|()| self.writer.stage(op));
        }
        match staged {
            Ok(()) => Ok(()),
            Err(StageError::NoSpace) => Err(LocalError::NoSpace),
            Err(StageError::BadBlock { chunk, block }) => {
                self.shared.damage.lock().add(op.group, chunk, block);
                Err(LocalError::BadBlock)
            }
            Err(StageError::OtherBase) => Err(LocalError::BadBlock),
            Err(StageError::Fatal(fault)) => Err(self.shared.fail(fault)),
        }
    }

    fn has_freed(&self) -> bool {
        self.writer.free.blocks_pending() > 0 || !self.writer.staged.freed.is_empty()
    }

    /// Makes the staged operations durable. On failure, replaces their provisional `Ok` results with the error.
    fn flush(&mut self, ops: &[LocalOp], progress: &mut Progress, report: Option<DurableReport<'_>>) {
        let committed = self.commit(report);
        let unflushed = ops.iter().zip(&mut progress.results).skip(progress.flushed);
        for (op, result) in unflushed.filter(|(_, result)| result.is_ok()) {
            match committed {
                Ok(()) => self.track_damage(op),
                Err(error) => *result = Err(error),
            }
        }
        progress.flushed = progress.results.len();
    }

    /// Updates the list of damaged blocks after a change.
    fn track_damage(&self, op: &LocalOp) {
        let mut damage = self.shared.damage.lock();
        let doubts = damage.doubts(op);
        damage.heal(op);
        let affected = damage.given_up().affected(op);
        drop(damage);
        for chunk in affected {
            if let Ok(row) = self.reader().or_fail(lookup::chunk_row(self.shared.table.as_ref(), op.group, &chunk)) {
                self.shared.damage.lock().set_given_up(op.group, chunk, row.unwrap_or_default().given_up);
            }
        }
        if !doubts.is_empty() {
            self.reader().recheck(doubts);
        }
    }

    /// Fresh extents, then records, then blocks in place, then the index.
    fn commit(&mut self, report: Option<DurableReport<'_>>) -> Result<(), LocalError> {
        self.shared.check()?;
        if self.writer.staged.records.is_empty() {
            return Ok(());
        }
        let needs_checkpoint = self.journal_room() < self.writer.staged.bytes as u64 + 2 * self.options.segment_bytes;
        self.write_fresh()?;
        if needs_checkpoint {
            self.checkpoint()?;
        }
        let staged = std::mem::take(&mut self.writer.staged);
        if self.options.bugs.has(InjectedBug::OverwriteBeforeDurable) {
            self.put_in_place(&staged)?;
        }
        for record in &staged.records {
            let head = record.encode_head();
            self.journal.append(&record.parts(&head)).map_err(|error| self.fail_with("journal", &error))?;
        }
        self.changed_to = self.journal.sync().map_err(|error| self.fail_with("journal", &error))?.0;

        // The batch is durable. What follows *places* it: makes it visible to reads.
        let shared = Arc::clone(&self.shared);
        let placing = shared.placing.write();
        let is_small = staged.bytes <= REPORTED_BYTES_MAX && staged.rows.len() <= REPORTED_ROWS_MAX;
        // Reads also see the list of damaged blocks, which changes only after this call.
        let is_sound = || shared.damage.lock().count() == 0;
        if let Some(DurableReport { group_bits, send }) = report.filter(|_| is_small && is_sound()) {
            shared.unplaced.store(group_bits, Ordering::SeqCst);
            send();
        }
        if !self.options.bugs.has(InjectedBug::OverwriteBeforeDurable) {
            self.put_in_place(&staged)?;
        }
        let mut rows = staged.rows;
        rows.put(rows::APPLIED_KEY, rows::encode_position(self.journal.durable().0));
        self.writer.table.commit(rows).map_err(|error| self.fail_with("index", &error))?;
        shared.unplaced.store(0, Ordering::Release);
        for run in staged.freed {
            self.writer.free.free_later(run);
        }
        drop(placing);
        if self.deferred.bytes() > self.options.deferred_bytes_max {
            self.write_index()?;
        }
        Ok(())
    }

    /// Writes and syncs the staged data for fresh extents, unless that is done. No durable record refers to them yet.
    fn write_fresh(&mut self) -> Result<(), LocalError> {
        let Writer { staged, extents, .. } = &mut self.writer;
        let unwritten = &staged.fresh[staged.fresh_synced..];
        if unwritten.is_empty() {
            return Ok(());
        }
        // Only these take new space: the journal has its own already.
        extents.make_room_for_index();
        let written = extents.write_fresh(unwritten);
        staged.fresh_synced = staged.fresh.len();
        written.map_err(|error| self.fail_with("write of fresh extents", &error))
    }

    /// Writes the deferred rows to the index, without a sync.
    fn write_index(&mut self) -> Result<(), LocalError> {
        self.writer.extents.make_room_for_index();
        self.deferred.pass_on().map_err(|error| self.fail_with("index", &error))
    }

    fn put_in_place(&mut self, staged: &Staged) -> Result<(), LocalError> {
        let written = self.writer.extents.write(staged.records.iter().flat_map(|record| &record.places));
        written.map_err(|error| match self.shared.files.sync_fault() {
            Some(fault) => self.shared.fail(fault),
            None => self.fail_with("write to an extent file", &error),
        })
    }

    fn journal_room(&self) -> u64 {
        let usage = self.journal.usage();
        usage.capacity_bytes.saturating_sub(usage.used_bytes)
    }

    fn fail_with(&self, what: &str, error: &(dyn std::error::Error + 'static)) -> LocalError {
        self.shared.fail(fault_of(what, error))
    }
}
