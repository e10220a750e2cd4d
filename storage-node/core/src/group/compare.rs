//! The member's side of a comparison: lists the same key range and reports the differing chunks with their checksums.

use crate::group::base::{Base, Tag};
use crate::local::{ChunkSummary, ChunkSums, KeyRange, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::ChunkKey;
use holdfast_wire::group::{COMPARE_CHUNKS_MAX, ChunkDigest, Difference, GroupBody};
use std::collections::{BTreeMap, BTreeSet};

/// Most local chunks in one comparison. If there are more, the reply covers only the keys up to the last one listed.
const LISTED_MAX: usize = 2 * COMPARE_CHUNKS_MAX;

/// Identifies a request for a comparison.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompareId {
    pub(crate) stream: u64,
    /// Its number within the stream.
    pub(crate) id: u64,
}

/// A comparison in progress.
#[derive(Debug)]
pub(crate) struct Comparison {
    stream: u64,
    id: u64,
    theirs: BTreeMap<ChunkKey, ChunkDigest>,
    through: ChunkKey,
    /// Chunks whose checksum lookup is in flight.
    summing: BTreeSet<ChunkKey>,
    found: Vec<Difference>,
}

impl Comparison {
    /// Starts to compare a range with the primary's `chunks`, and abandons the disk commands of an older comparison.
    pub(crate) fn start(
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        CompareId { stream, id }: CompareId,
        range: KeyRange,
        chunks: &[ChunkDigest],
    ) -> Self {
        base.forget(|tag| matches!(tag, Tag::CompareList | Tag::CompareSums(_)));
        base.local(ctx, LocalCommand::List { group: base.group, range, limit: LISTED_MAX as u32 }, Tag::CompareList);
        let theirs = chunks.iter().map(|c| (c.chunk, *c)).collect();
        Self { stream, id, theirs, through: range.last, summing: BTreeSet::new(), found: Vec::new() }
    }

    /// Whether it answers the request with this id.
    pub(crate) fn answers(&self, id: u64) -> bool {
        self.id == id
    }

    /// The disk listed the range. Returns the comparison unless it has ended.
    pub(crate) fn listed(
        mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        result: Result<LocalOutcome, LocalError>,
    ) -> Option<Self> {
        let Ok(LocalOutcome::Chunks { chunks: mine }) = result else { return None };
        if let (Some(last), true) = (mine.last(), mine.len() >= LISTED_MAX) {
            self.through = last.chunk;
        }
        for chunk in &mine {
            if self.theirs.remove(&chunk.chunk).is_none_or(|theirs| differs(chunk, &theirs)) {
                self.summing.insert(chunk.chunk);
            }
        }
        // The primary's remaining chunks are absent here.
        let absent = self.theirs.keys().filter(|chunk| **chunk <= self.through);
        let absent =
            absent.map(|chunk| Difference { chunk: *chunk, length: 0, sums: Vec::new(), contenders: Vec::new() });
        self.found.extend(absent);
        for &chunk in &self.summing {
            base.local(ctx, LocalCommand::BlockSums { group: base.group, chunk }, Tag::CompareSums(chunk));
        }
        self.answer_if_complete(base, ctx)
    }

    /// The disk looked up a chunk's sums. Returns the comparison unless it has ended.
    pub(crate) fn summed(
        mut self,
        base: &Base,
        ctx: &mut Ctx<'_>,
        chunk: ChunkKey,
        result: Result<LocalOutcome, LocalError>,
    ) -> Option<Self> {
        if !self.summing.remove(&chunk) {
            return Some(self);
        }
        let ChunkSums { length, sums, contenders, .. } = match result {
            Ok(LocalOutcome::Sums { found }) => found.unwrap_or_default(),
            // The checksums are unknown, so have the whole chunk copied.
            Ok(_) | Err(_) => ChunkSums { length: u32::MAX, ..ChunkSums::default() },
        };
        self.found.push(Difference { chunk, length, sums, contenders: contenders.list().to_vec() });
        self.answer_if_complete(base, ctx)
    }

    fn answer_if_complete(self, base: &Base, ctx: &mut Ctx<'_>) -> Option<Self> {
        if !self.summing.is_empty() {
            return Some(self);
        }
        let Self { stream, id, through, found: chunks, .. } = self;
        base.send(ctx, base.view.primary, GroupBody::Differences { stream, id, through, chunks }, Bytes::new());
        None
    }
}

fn differs(mine: &ChunkSummary, theirs: &ChunkDigest) -> bool {
    (mine.length, mine.digest) != (theirs.length, theirs.digest)
}
