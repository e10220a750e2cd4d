//! Checkpoints. Each one releases the journal before its position, and the space freed before it.
//!
//! The slow part runs on any thread, without the store. Writes continue meanwhile, after the checkpoint's position.

use super::error::fault_of;
use super::files::fault_of_sync;
use super::record::encode_checkpoint;
use super::rows::{CHECKPOINT_KEY, encode_position};
use super::{ChunkStore, Shared};
use holdfast_journal::{Disk, Position};
use holdfast_storage_core::local::LocalError;
use holdfast_store::{Batch, Table};
use std::sync::Arc;

/// 1 MiB, by eye. Less waits for the next regular checkpoint.
const FREED_BLOCKS_MIN: u64 = 256;

/// The slow part of a checkpoint: [`CheckpointJob::run`] it anywhere, then give it to [`ChunkStore::end_checkpoint`].
pub struct CheckpointJob<D: Disk> {
    shared: Arc<Shared<D>>,
    files: Vec<Arc<D::File>>,
    /// Every record before this journal position is in the extents and the index.
    position: u64,
    name: u64,
}

impl<D: Disk> CheckpointJob<D> {
    /// Syncs the extents, commits the position, persists the index, in this order.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn run(&self) -> Result<(), LocalError> {
        let mut last = self.shared.checkpoint.lock();
        self.shared.check()?;
        let files: Vec<&D::File> = self.files.iter().map(Arc::as_ref).collect();
        let synced = self.shared.disk.sync_many(&files);
        if let Some(fault) = synced.as_ref().err().map(fault_of_sync).or_else(|| self.shared.files.sync_fault()) {
            return Err(self.shared.fail(fault));
        }
        if self.position > *last {
            let mut batch = Batch::new();
            batch.put(CHECKPOINT_KEY, encode_position(self.position));
            self.shared.table.commit(batch).map_err(|error| self.shared.fail(fault_of("index", &error)))?;
            self.shared.table.persist().map_err(|error| self.shared.fail(fault_of("index", &error)))?;
            *last = self.position;
        }
        Ok(())
    }
}

impl<D: Disk> ChunkStore<D> {
    /// Whether enough was written since the last checkpoint for another: half the journal, or many files.
    pub fn wants_checkpoint(&self) -> bool {
        let usage = self.journal.usage();
        self.syncing.is_empty() && (usage.used_bytes * 2 > usage.capacity_bytes || self.writer.extents.has_many_dirty())
    }

    /// Whether a checkpoint would free enough space to be worth its syncs.
    pub fn has_freed_much(&self) -> bool {
        self.writer.free.blocks_pending() >= FREED_BLOCKS_MIN
    }

    /// Whether anything was written since the last checkpoint began.
    pub fn is_dirty(&self) -> bool {
        self.journal.durable().0 > self.begun
    }

    /// Begins a checkpoint of everything applied so far.
    pub fn begin_checkpoint(&mut self) -> CheckpointJob<D> {
        self.writer.extents.make_room_for_index();
        self.writer.free.checkpoint_begins();
        // `syncing` keeps the files of an unfinished checkpoint. Syncing them again is cheap, and misses none.
        self.syncing.extend(self.writer.extents.take_dirty());
        self.checkpoint += 1;
        self.begun = self.journal.durable().0;
        CheckpointJob {
            shared: Arc::clone(&self.shared),
            files: self.syncing.clone(),
            position: self.begun,
            name: self.checkpoint,
        }
    }

    /// Ends a checkpoint whose [`CheckpointJob::run`] returned `Ok`. Does nothing if a newer one has begun.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn end_checkpoint(&mut self, job: &CheckpointJob<D>) -> Result<(), LocalError> {
        if job.name != self.checkpoint {
            return Ok(());
        }
        // This record becomes durable with the next sync, and therefore before any record that reuses the space freed
        // here. It exposes an index that was rolled back, and ensures that a record always follows the journal's head.
        let witness = encode_checkpoint(job.position);
        self.journal.append(&[&witness]).map_err(|error| self.fail_with("journal", &error))?;
        self.journal.release_below(Position(job.position));
        self.writer.free.checkpoint_ended();
        self.syncing.clear();
        Ok(())
    }

    /// Runs a whole checkpoint synchronously.
    ///
    /// # Errors
    /// [`LocalError::Failed`]: the store has failed.
    pub fn checkpoint(&mut self) -> Result<(), LocalError> {
        let job = self.begin_checkpoint();
        job.run()?;
        self.end_checkpoint(&job)
    }
}
