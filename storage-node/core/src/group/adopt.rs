//! Adoption: during reconciliation, the primary replaces a chunk that it cannot read with another member's copy.
//!
//! This is needed when an unsettled operation changed part of a damaged block. The local disk could not apply the
//! operation, but another member did. That member has therefore overwritten the bytes that a block repair would need.
//! During reconciliation any member's copy is as good as the primary's, because every in-sync member holds all settled
//! operations and nothing is being numbered. The chunk must be taken whole, or it could contain half of an operation.
//!
//! If every member fails to supply its whole copy, one is asked again, and the blocks that it lacks are taken as lost.
//!
//! Reconciliation then restarts, because copies of the chunk may have been in flight, and a member that reported no
//! difference must also get the new bytes. It is unknown which pending operations the adopted chunk contains, so their
//! clients must retry.

use crate::blocks::given_up_bytes;
use crate::change::within_chunk;
use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::pipeline::Pipeline;
use crate::group::repair::Repairs;
use crate::group::verification::{Fetched, Verified};
use crate::local::{BadBlock, Change, Contenders, LocalOp, Origin, Run};
use crate::node_state::Ctx;
use bytes::{Bytes, BytesMut};
use holdfast_types::checksum::{crc32, piece_sums};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, Instant, MemberId};
use holdfast_wire::chunk::Refusal;
use holdfast_wire::group::{Difference, FETCH_BLOCKS_MAX, GroupBody};
use std::collections::{BTreeMap, BTreeSet};

/// Adoption state. One chunk is adopted at a time.
#[derive(Debug, Default)]
pub(crate) struct Adoptions {
    open: Option<Adoption>,
    /// Members that failed to supply a chunk. Once none is left, they are asked again.
    refused: BTreeSet<(ChunkKey, MemberId)>,
}

/// The adoption in progress.
#[derive(Debug)]
struct Adoption {
    from: MemberId,
    theirs: Difference,
    /// The blocks so far, in order. `None` for one that the member lacks.
    blocks: Vec<Option<Bytes>>,
    /// No member could supply a whole copy.
    accepts_loss: bool,
    /// The blocks that are damaged on this disk.
    damaged: Vec<BadBlock>,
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
        verified: &Verified,
    ) -> bool {
        let chunk = verified.chunk;
        if !pipeline.is_repairing() {
            return false;
        }
        if self.open.is_some() {
            return true; // One at a time. This chunk will be found again.
        }
        let offers = repairs.of.iter().filter(|(member, _)| base.view.in_sync.contains(member));
        let offers = offers.filter_map(|(member, repair)| Some((*member, repair.wanted(chunk)?.clone())));
        let sound = |theirs: &Difference| {
            let blocks = u64::from(theirs.length).div_ceil(BLOCK_BYTES);
            within_chunk(0, u64::from(theirs.length)) && (theirs.sums.len() as u64 == blocks || blocks == 0)
        };
        let helps = |theirs: &Difference| {
            !verified.is_lost || verified.left.iter().any(|&(block, sum)| replaces(theirs, block, sum))
        };
        let offers = offers.filter(|(_, theirs)| sound(theirs) && helps(theirs));
        let Some((from, theirs)) = offers.min_by_key(|(member, _)| self.refused.contains(&(chunk, *member))) else {
            return false;
        };
        let accepts_loss = self.refused.contains(&(chunk, from));
        if accepts_loss {
            self.refused.retain(|(refused, _)| *refused != chunk);
            if !ctx.handles_lost_blocks() {
                return false;
            }
            // Their silence may last, and another primary may do better.
            if !verified.is_lost {
                pipeline.step_down();
            }
        }
        let id = checks.verifications.next_id();
        self.open = Some(Adoption {
            from,
            theirs,
            blocks: Vec::new(),
            accepts_loss,
            damaged: verified.left.clone(),
            id,
            asked_at: ctx.now,
            since: ctx.now,
        });
        self.ask(pipeline, base, ctx);
        true
    }

    /// Requests the next blocks, or applies the chunk once all have arrived.
    fn ask(&mut self, pipeline: &mut Pipeline, base: &mut Base, ctx: &mut Ctx<'_>) {
        let Some(Adoption { from, theirs, blocks, damaged, id, .. }) = &self.open else { return };
        let chunk = theirs.chunk;
        let length = theirs.length as usize;
        if length > 0 && blocks.len() < theirs.sums.len() {
            let first = blocks.len();
            let wanted = first..theirs.sums.len().min(first + FETCH_BLOCKS_MAX);
            let blocks = wanted.map(|block| block as u32).collect();
            return base.send(ctx, *from, GroupBody::Fetch { id: *id, chunk, blocks }, Bytes::new());
        }
        let (runs, lost) = assemble(theirs, blocks, damaged);
        let Some(contenders) = Contenders::from_list(theirs.contenders.clone()) else { return self.cannot_adopt() };
        let change = if length == 0 && contenders.is_empty() && theirs.sums.is_empty() {
            Change::DeleteChunk { chunk }
        } else {
            Change::Copy { chunk, length: theirs.length, runs, lost, contenders }
        };
        let reason = "outcome unknown: a block of the chunk was damaged".into();
        pipeline.fail_changes_of(chunk, &Refusal::NotServing { reason });
        // This number exceeds every member's settled number, so a new primary would compare the chunk again.
        let number = base.number(pipeline.last_count());
        let op = LocalOp { group: base.group, number, settled: base.settled, origin: Origin::MEMBERS, change };
        base.apply(ctx, op, Tag::Adopt(chunk));
    }

    /// Handles fetched blocks.
    pub(crate) fn fetched(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        reply: &Fetched,
    ) {
        let Some(adoption) = self.open.as_mut().filter(|open| open.from == reply.from && open.id == reply.id) else {
            return;
        };
        let mut payload = reply.payload.clone();
        if payload.len() != reply.blocks.len() * BLOCK_BYTES as usize {
            return;
        }
        let before = adoption.blocks.len();
        let mut fetched: BTreeMap<usize, Bytes> =
            reply.blocks.iter().map(|block| (*block as usize, payload.split_to(BLOCK_BYTES as usize))).collect();
        for (block, sum) in adoption.theirs.sums.iter().enumerate().skip(before).take(FETCH_BLOCKS_MAX) {
            // The member may have repaired a block since it reported the complement of its checksum.
            let bytes = fetched.remove(&block).filter(|bytes| [*sum, !*sum].contains(&crc32(bytes)));
            if bytes.is_none() && !adoption.accepts_loss {
                return self.cannot_adopt(); // Damaged there, too.
            }
            adoption.blocks.push(bytes);
        }
        adoption.id = checks.verifications.next_id();
        adoption.asked_at = ctx.now;
        adoption.since = ctx.now;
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
        if ctx.now.since(adoption.since) >= ctx.config.limits.member_timeout {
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

/// Whether a member has other content in place of a lost block.
fn replaces(theirs: &Difference, block: u32, sum: u32) -> bool {
    theirs.sums.get(block as usize).is_none_or(|reported| ![sum, !sum].contains(reported))
}

/// The runs and the lost blocks of a member's copy. A member reports the complement of a damaged block's checksum, unless
/// it has yet to find the damage. The checksums of this disk's `damaged` blocks are certain.
fn assemble(theirs: &Difference, blocks: &[Option<Bytes>], damaged: &[BadBlock]) -> (Vec<Run>, Vec<BadBlock>) {
    let mut runs = Vec::new();
    let mut lost = Vec::new();
    let mut first = 0;
    for part in blocks.chunk_by(|one, next| one.is_some() && next.is_some()) {
        let offset = first * BLOCK_BYTES as u32;
        let mut bytes = BytesMut::with_capacity(part.len() * BLOCK_BYTES as usize);
        for block in part.iter().flatten() {
            bytes.extend_from_slice(block);
        }
        bytes.truncate((theirs.length - offset) as usize);
        if bytes.is_empty() {
            let reported = theirs.sums[first as usize];
            let is_certain = given_up_bytes(reported).is_some() || damaged.contains(&(first, reported));
            lost.push((first, if is_certain { reported } else { !reported }));
        } else {
            runs.push(Run { offset, sums: piece_sums(offset, &bytes), bytes: bytes.freeze() });
        }
        first += part.len() as u32;
    }
    (runs, lost)
}
