//! The checks of this disk's own replica, in any role: verifications of single chunks, and the batch of a scrub.

use crate::group::base::{Base, Tag};
use crate::group::verification::{Verifications, Verified};
use crate::local::{KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::scrub::BudgetWait;
use holdfast_types::ChunkKey;
use holdfast_wire::group::{CHECK_CHUNKS_MAX, CheckedChunk};
use std::collections::VecDeque;

/// The batch of chunks that this member is reading for a scrub.
#[derive(Debug)]
struct ScrubBatch {
    id: u64,
    through: ChunkKey,
    listed: bool,
    todo: VecDeque<ChunkKey>,
    current: Option<ChunkKey>,
    done: Vec<CheckedChunk>,
    wait: BudgetWait,
}

/// One member's results for a batch.
#[derive(Debug)]
pub(crate) struct CheckedBatch {
    pub(crate) id: u64,
    /// The last key that the batch covers.
    pub(crate) through: ChunkKey,
    pub(crate) chunks: Vec<CheckedChunk>,
}

/// The checks in progress. They end with their era.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) verifications: Verifications,
    scrub_batch: Option<ScrubBatch>,
}

impl Checks {
    /// Abandons all checks.
    pub(crate) fn clear(&mut self) {
        self.verifications.clear();
        self.scrub_batch = None;
    }

    /// Whether any check is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        !self.verifications.is_empty() || self.scrub_batch.is_some()
    }

    /// Starts a batch with the first chunks of a range. A repeated `id` leaves the running batch alone.
    pub(crate) fn verify(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, id: u64, range: KeyRange) {
        if self.scrub_batch.as_ref().is_some_and(|scrub_batch| scrub_batch.id == id) {
            return;
        }
        base.forget(|tag| tag == Tag::ScrubBatchList);
        self.scrub_batch = Some(ScrubBatch {
            id,
            through: range.last,
            listed: false,
            todo: VecDeque::new(),
            current: None,
            done: Vec::new(),
            wait: BudgetWait::default(),
        });
        let command = LocalCommand::List { group: base.group, range, limit: CHECK_CHUNKS_MAX as u32 };
        base.local(ctx, command, Tag::ScrubBatchList);
    }

    /// Queues the listed chunks.
    pub(crate) fn on_batch_listed(&mut self, result: Result<LocalOutcome, LocalError>) {
        let Some(scrub_batch) = &mut self.scrub_batch else { return };
        let Ok(LocalOutcome::Chunks { chunks }) = result else {
            self.scrub_batch = None;
            return;
        };
        if let Some(last) = chunks.last().filter(|_| chunks.len() >= CHECK_CHUNKS_MAX) {
            scrub_batch.through = last.chunk;
        }
        scrub_batch.todo = chunks.iter().map(|chunk| chunk.chunk).collect();
        scrub_batch.listed = true;
    }

    /// Adds a finished verification to the batch.
    pub(crate) fn on_chunk_verified(&mut self, verified: &Verified) {
        let Some(scrub_batch) =
            self.scrub_batch.as_mut().filter(|scrub_batch| scrub_batch.current == Some(verified.chunk))
        else {
            return;
        };
        scrub_batch.current = None;
        let Verified { chunk, bad, bytes, .. } = *verified;
        let left = verified.left.len() as u32;
        if let Some(found) = &verified.found {
            scrub_batch.done.push(CheckedChunk {
                chunk,
                length: found.length,
                digest: found.digest,
                hash: found.hash,
                bad,
                left,
                bytes,
            });
        }
    }

    /// Starts the next chunk if the rate limit allows. Returns the results once the batch is complete.
    pub(crate) fn step_scrub_batch(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) -> Option<CheckedBatch> {
        let scrub_batch = self.scrub_batch.as_mut()?;
        if !scrub_batch.listed || scrub_batch.current.is_some() {
            return None;
        }
        if scrub_batch.todo.is_empty() {
            let ScrubBatch { id, through, done, .. } = self.scrub_batch.take()?;
            return Some(CheckedBatch { id, through, chunks: done });
        }
        if ctx.node_state.shared.scrub_budgets(|budgets| budgets.may_read(base.me.disk, &mut scrub_batch.wait)) {
            scrub_batch.current = scrub_batch.todo.pop_front();
            if let Some(chunk) = scrub_batch.current {
                self.verifications.check(base, ctx, chunk);
            }
        }
        None
    }
}
