//! Adoption: during reconciliation, the primary replaces a chunk that it cannot read with another member's copy.
//!
//! This is needed when an unsettled operation changed part of a damaged block. The local disk could not apply the
//! operation, but another member did. That member has therefore overwritten the bytes that a block repair would need.
//! During reconciliation any member's copy is as good as the primary's, because every in-sync member holds all settled
//! operations and nothing is being numbered. The chunk must be taken whole, or it could contain half of an operation.
//!
//! Reconciliation then restarts, because copies of the chunk may have been in flight, and a member that reported no
//! difference must also get the new bytes. It is unknown which pending operations the adopted chunk contains, so their
//! clients must retry.

use crate::change::within_chunk;
use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::pipeline::{Phase, Pipeline};
use crate::group::repair::Repairs;
use crate::local::{Change, Contenders, LocalOp, Origin, Run};
use crate::node_state::Ctx;
use bytes::{Bytes, BytesMut};
use holdfast_types::checksum::{crc32, piece_sums};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, Instant, MemberId, OpCount};
use holdfast_wire::chunk::Refusal;
use holdfast_wire::group::{Difference, FETCH_BLOCKS_MAX, GroupBody};
use std::collections::BTreeSet;

/// Adoption state. One chunk is adopted at a time.
#[derive(Debug, Default)]
pub(crate) struct Adoptions {
    open: Option<Adoption>,
    /// Members that failed to supply a chunk. Once none is left, all are asked again: their silence may be temporary.
    refused: BTreeSet<(ChunkKey, MemberId)>,
}

/// The adoption in progress.
#[derive(Debug)]
struct Adoption {
    from: MemberId,
    theirs: Difference,
    /// Blocks received so far, in order.
    blocks: Vec<Bytes>,
    id: u64,
    asked_at: Instant,
    since: Instant,
}

impl Adoptions {
    /// Starts to adopt a chunk if a member has reported its copy. Returns whether an adoption is in progress.
    pub(crate) fn adopt(
        &mut self,
        pipeline: &mut Pipeline,
        repairs: &Repairs,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        chunk: ChunkKey,
    ) -> bool {
        if !matches!(pipeline.phase, Phase::Repairing) {
            return false;
        }
        if self.open.is_some() {
            return true; // One at a time. This chunk will be found again.
        }
        let refused = &self.refused;
        let may_offer = |member: &MemberId| base.view.in_sync.contains(member) && !refused.contains(&(chunk, *member));
        let offers = repairs.of.iter().filter(|(member, _)| may_offer(member));
        let mut offers = offers.filter_map(|(member, repair)| Some((*member, repair.wanted(chunk)?.clone())));
        let sound = |theirs: &Difference| {
            let blocks = u64::from(theirs.length).div_ceil(BLOCK_BYTES);
            within_chunk(0, u64::from(theirs.length)) && (theirs.sums.len() as u64 == blocks || blocks == 0)
        };
        let Some((from, theirs)) = offers.find(|(_, theirs)| sound(theirs)) else {
            self.refused.retain(|(refused, _)| *refused != chunk);
            return false;
        };
        let (id, blocks, asked_at, since) = (checks.verifications.next_id(), Vec::new(), ctx.now, ctx.now);
        self.open = Some(Adoption { from, theirs, blocks, id, asked_at, since });
        self.ask(pipeline, base, ctx);
        true
    }

    /// Requests the next blocks, or applies the chunk once all have arrived.
    fn ask(&mut self, pipeline: &mut Pipeline, base: &mut Base, ctx: &mut Ctx<'_>) {
        let Some(Adoption { from, theirs, blocks, id, .. }) = &self.open else { return };
        let (chunk, length) = (theirs.chunk, theirs.length as usize);
        if length > 0 && blocks.len() < theirs.sums.len() {
            let first = blocks.len();
            let wanted = first..theirs.sums.len().min(first + FETCH_BLOCKS_MAX);
            let blocks = wanted.map(|block| block as u32).collect();
            return base.send(ctx, *from, GroupBody::Fetch { id: *id, chunk, blocks }, Bytes::new());
        }
        let mut bytes = BytesMut::with_capacity(blocks.len() * BLOCK_BYTES as usize);
        blocks.iter().for_each(|block| bytes.extend_from_slice(block));
        bytes.truncate(length);
        let bytes = bytes.freeze();
        let run = (length > 0).then(|| Run { offset: 0, sums: piece_sums(0, &bytes), bytes });
        let Some(contenders) = Contenders::from_list(theirs.contenders.clone()) else { return self.cannot_adopt() };
        let change = if length == 0 && contenders.is_empty() && theirs.sums.is_empty() {
            Change::DeleteChunk { chunk }
        } else {
            Change::Copy { chunk, length: theirs.length, runs: run.into_iter().collect(), contenders }
        };
        for op in pipeline.ops.values_mut().filter(|op| op.span.touches(chunk)) {
            op.failed =
                Some(Refusal::NotServing { reason: "outcome unknown: a block of the chunk was damaged".into() });
        }
        // This number exceeds every member's settled number, so a new primary would compare the chunk again.
        let number = base.number(OpCount(pipeline.next_count.0 - 1));
        let (group, settled) = (base.group, base.settled);
        let op = LocalOp { group, number, settled, origin: Origin::MEMBERS, change };
        base.apply(ctx, op, Tag::Adopt(chunk));
    }

    /// Handles fetched blocks.
    pub(crate) fn fetched(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        (from, id): (MemberId, u64),
        (blocks, mut payload): (&[u32], Bytes),
    ) {
        let Some(adoption) = self.open.as_mut().filter(|a| (a.from, a.id) == (from, id)) else { return };
        if payload.len() != blocks.len() * BLOCK_BYTES as usize {
            return;
        }
        let before = adoption.blocks.len();
        for block in blocks {
            let bytes = payload.split_to(BLOCK_BYTES as usize);
            let next = adoption.blocks.len();
            if *block as usize == next && adoption.theirs.sums.get(next) == Some(&crc32(&bytes)) {
                adoption.blocks.push(bytes);
            }
        }
        if adoption.blocks.len() == before {
            return self.cannot_adopt(); // Damaged there, too.
        }
        (adoption.id, adoption.asked_at, adoption.since) = (checks.verifications.next_id(), ctx.now, ctx.now);
        self.ask(pipeline, base, ctx);
    }

    /// Gives up on this member's copy. The unreadable chunk is found again, and the next member is asked then.
    fn cannot_adopt(&mut self) {
        if let Some(Adoption { from, theirs, .. }) = self.open.take() {
            self.refused.insert((theirs.chunk, from));
        }
    }

    /// Ends the adoption of a chunk that the disk has applied or refused. Returns whether it was in progress.
    pub(crate) fn finish(&mut self, chunk: ChunkKey) -> bool {
        self.open.take_if(|open| open.theirs.chunk == chunk).is_some()
    }

    /// Resends the fetch, or gives up on a silent member.
    pub(crate) fn tick(&mut self, pipeline: &mut Pipeline, base: &mut Base, ctx: &mut Ctx<'_>) {
        let Some(adoption) = &mut self.open else { return };
        if base.has(Tag::Adopt(adoption.theirs.chunk)) {
            return; // The apply is in flight and will report its result.
        }
        if ctx.now.since(adoption.since) >= ctx.config.limits.member_patience {
            self.cannot_adopt();
        } else if ctx.now.since(adoption.asked_at) >= ctx.config.limits.resend {
            adoption.asked_at = ctx.now;
            self.ask(pipeline, base, ctx);
        }
    }

    /// Abandons the adoption in progress.
    pub(crate) fn end(&mut self) {
        self.open = None;
    }
}
