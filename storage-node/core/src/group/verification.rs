//! Verifies a local chunk, and repairs its damaged blocks from other members.
//!
//! ```text
//! Reading ──all sound──────────────────────────────────────────────────────────▶ verified
//!    ▲ └──blocks are bad──▶ Asking a member ──it has some──▶ Placing ──more are wanted──▶ Asking it again
//!    │                         │ it has none, or is silent     │
//!    │                         └──▶ the next one; none is left: verified, with blocks left
//!    └─────all are placed──────────────────────────────────────┘
//! ```
//! * This runs in any role, without a view change and without holding the chunk. The store accepts a block only if it
//!   matches the stored checksum ([`Change::RepairBlocks`]), so only the bytes last written there can land. The source,
//!   the age of its reply and concurrent operations therefore do not matter.
//! * In-sync members are asked first. Syncing members follow, because one of them may have the only good copy.
//! * A block that no in-sync member has is *lost*. Every verification asks for it again.

use crate::blocks::given_up_bytes;
use crate::group::base::{Base, Tag};
use crate::local::{BadBlock, Change, Checked, LocalCommand, LocalError, LocalOp, LocalOutcome, Origin};
use crate::node_state::Ctx;
use bytes::{Bytes, BytesMut};
use holdfast_types::checksum::crc32;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, InjectedBug, Instant, MemberId};
use holdfast_wire::group::{FETCH_BLOCKS_MAX, GroupBody};
use std::collections::BTreeMap;

/// The maximum number of reads of a chunk in one verification.
const LOOKS_MAX: u32 = 4;

/// The verifications in progress.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    open: BTreeMap<ChunkKey, Verification>,
    next_id: u64,
    /// Chunks with blocks that no member could supply, and when that was found.
    failed: BTreeMap<ChunkKey, Instant>,
}

#[derive(Debug, Default)]
struct Verification {
    stage: Stage,
    looks: u32,
    /// Bad blocks found by the first read.
    bad: u32,
    /// Blocks that are still wanted, in order.
    wanted: Vec<BadBlock>,
    /// The present source has been asked for those below this block.
    asked_below: u32,
    /// Members not asked yet, with the next one last.
    sources: Vec<MemberId>,
    /// Members that were asked and did not reply.
    silent: Vec<MemberId>,
    /// Members that replied without any of the wanted blocks.
    lacking: Vec<MemberId>,
    /// Result of the latest read.
    found: Option<Checked>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Reading,
    Asking {
        source: MemberId,
        id: u64,
        asked_at: Instant,
        since: Instant,
    },
    Placing {
        source: MemberId,
    },
}

/// A member's reply to a fetch.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) from: MemberId,
    pub(crate) id: u64,
    pub(crate) chunk: ChunkKey,
    pub(crate) blocks: Vec<u32>,
    /// The bytes of those blocks, in order.
    pub(crate) payload: Bytes,
}

/// The result of a verification.
#[derive(Debug)]
pub(crate) struct Verified {
    pub(crate) chunk: ChunkKey,
    /// Number of bad blocks found. `left` lists those that are still bad.
    pub(crate) bad: u32,
    pub(crate) left: Vec<BadBlock>,
    /// Blocks are left, and every in-sync member has answered that it lacks them.
    pub(crate) is_lost: bool,
    /// Members that may have them, and did not answer.
    pub(crate) silent: Vec<MemberId>,
    /// Members that lacked some of the bad blocks too.
    pub(crate) lacking: Vec<MemberId>,
    /// Bytes read.
    pub(crate) bytes: u64,
    /// The chunk, if it is there.
    pub(crate) found: Option<Checked>,
}

impl Verifications {
    pub(crate) fn is_open(&self, chunk: ChunkKey) -> bool {
        self.open.contains_key(&chunk)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Allocates the id of the next fetch.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Whether a repair of this chunk failed recently.
    pub(crate) fn failed_lately(&self, chunk: ChunkKey, ctx: &Ctx<'_>) -> bool {
        self.failed.get(&chunk).is_some_and(|at| ctx.now.since(*at) < ctx.config.limits.ask_again)
    }

    /// Abandons all verifications at the end of an era.
    pub(crate) fn clear(&mut self) {
        self.open.clear();
        self.failed.clear();
    }

    /// Starts to verify a chunk, unless that is in progress.
    pub(crate) fn check(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, chunk: ChunkKey) {
        if self.is_open(chunk) {
            return;
        }
        let syncing = base.view.syncing.iter().copied().filter(|member| *member != base.me);
        let sources = syncing.chain(base.others_in_sync()).collect();
        self.open.insert(chunk, Verification { sources, ..Verification::default() });
        self.look(base, ctx, chunk);
    }

    /// Like [`Self::check`], and asks a disk outside the view last.
    pub(crate) fn check_with(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, chunk: ChunkKey, outsider: MemberId) {
        self.check(base, ctx, chunk);
        self.open.entry(chunk).and_modify(|verification| verification.sources.insert(0, outsider));
    }

    fn look(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, chunk: ChunkKey) {
        let Some(verification) = self.open.get_mut(&chunk) else { return };
        verification.stage = Stage::Reading;
        verification.looks += 1;
        base.local(ctx, LocalCommand::Check { group: base.group, chunk }, Tag::Check(chunk));
    }

    /// Handles the result of verifying a chunk.
    pub(crate) fn checked(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        chunk: ChunkKey,
        result: Result<LocalOutcome, LocalError>,
    ) -> Option<Verified> {
        let disk = base.me.disk;
        let verification = self.open.get_mut(&chunk)?;
        let found = match result {
            Ok(LocalOutcome::Checked { found }) => found,
            Ok(other) => unreachable!("a check ended in {other:?}"),
            // A failed disk never gets here: its results are dropped.
            Err(_) => None,
        };
        let read = found.as_ref().map_or(0, |found| found.bytes);
        ctx.node_state.shared.scrub_budgets(|budgets| budgets.spend(disk, read));
        verification.bytes += read;
        verification.wanted = found.as_ref().map(|found| found.bad.clone()).unwrap_or_default();
        verification.wanted.sort_unstable();
        if verification.looks == 1 {
            verification.bad = verification.wanted.len() as u32;
        }
        verification.found = found;
        if are_given_up(&verification.wanted) || verification.looks >= LOOKS_MAX {
            return self.verified(base, ctx, chunk);
        }
        self.ask_next(base, ctx, chunk)
    }

    /// Asks the next member for blocks, or ends the verification if none is left.
    fn ask_next(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, chunk: ChunkKey) -> Option<Verified> {
        let verification = self.open.get_mut(&chunk)?;
        verification.asked_below = 0;
        match verification.sources.pop() {
            Some(source) => {
                self.ask(base, ctx, chunk, source);
                None
            }
            None => self.verified(base, ctx, chunk),
        }
    }

    fn ask(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, chunk: ChunkKey, source: MemberId) {
        let id = self.next_id();
        let Some(verification) = self.open.get_mut(&chunk) else { return };
        verification.stage = Stage::Asking { source, id, asked_at: ctx.now, since: ctx.now };
        let body = verification.question(chunk, id);
        base.send(ctx, source, body, Bytes::new());
    }

    /// Handles blocks fetched from a member.
    pub(crate) fn fetched(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, fetched: Fetched) -> Option<Verified> {
        let Fetched { from, id, chunk, blocks, mut payload } = fetched;
        let verification = self.open.get_mut(&chunk)?;
        let Stage::Asking { source, id: asked, .. } = verification.stage else { return None };
        if (source, asked) != (from, id) || payload.len() != blocks.len() * BLOCK_BYTES as usize {
            return None;
        }
        verification.asked_below = verification.next_blocks().last().map_or(u32::MAX, |last| last + 1);
        let mut good = Vec::with_capacity(blocks.len());
        for block in &blocks {
            let bytes = payload.split_to(BLOCK_BYTES as usize);
            let sum = crc32(&bytes);
            if let Some(at) = verification.wanted.iter().position(|wanted| *wanted == (*block, sum)) {
                verification.wanted.remove(at);
                good.push((*block, bytes));
            }
        }
        let is_asked_for_all = verification.next_blocks().next().is_none();
        if is_asked_for_all {
            verification.asked_below = 0;
        }
        if good.is_empty() && !is_asked_for_all {
            self.ask(base, ctx, chunk, source);
            return None;
        }
        if good.is_empty() {
            verification.lacking.push(from);
            return self.ask_next(base, ctx, chunk);
        }
        verification.stage = Stage::Placing { source };
        if ctx.config.bugs.has(InjectedBug::RepairDropped) {
            verification.wanted.clear();
            return self.verified(base, ctx, chunk);
        }
        let group = base.group;
        let number = base.last;
        let settled = base.settled;
        let change = Change::RepairBlocks { chunk, blocks: good };
        let op = LocalOp { group, number, settled, origin: Origin::MEMBERS, change };
        base.apply(ctx, op, Tag::RepairBlocks(chunk));
        None
    }

    /// Continues after the disk has written repaired blocks.
    pub(crate) fn placed(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, chunk: ChunkKey) {
        let Some(verification) = self.open.get(&chunk) else { return };
        let Stage::Placing { source } = verification.stage else { return };
        if verification.wanted.is_empty() {
            self.look(base, ctx, chunk);
        } else {
            // This member had some of the blocks, so it may have the rest.
            self.ask(base, ctx, chunk, source);
        }
    }

    fn verified(&mut self, base: &Base, ctx: &mut Ctx<'_>, chunk: ChunkKey) -> Option<Verified> {
        let Verification { looks, bad, wanted: left, silent, lacking, found, bytes, .. } = self.open.remove(&chunk)?;
        // A second look follows a repair. What it finds is a fault of this disk.
        let is_lost = !left.is_empty() && looks == 1 && !silent.iter().any(|member| base.view.in_sync.contains(member));
        if !left.is_empty() {
            self.failed.insert(chunk, ctx.now);
        } else {
            self.failed.remove(&chunk);
        }
        Some(Verified { chunk, bad: bad.max(left.len() as u32), left, is_lost, silent, lacking, bytes, found })
    }

    /// Resends fetches, and moves on to the next member after a timeout.
    pub(crate) fn tick(&mut self, base: &mut Base, ctx: &mut Ctx<'_>) -> Vec<Verified> {
        let limits = &ctx.config.limits;
        let resend = limits.resend;
        let patience = limits.ask_again;
        self.failed.retain(|_, at| ctx.now.since(*at) < patience);
        let mut given_up = Vec::new();
        let mut again = Vec::new();
        for (chunk, verification) in &mut self.open {
            let Stage::Asking { source, id, asked_at, since } = &mut verification.stage else { continue };
            if ctx.now.since(*since) >= patience {
                verification.silent.push(*source);
                given_up.push(*chunk);
            } else if ctx.now.since(*asked_at) >= resend {
                *asked_at = ctx.now;
                again.push((*source, *id, *chunk));
            }
        }
        for (source, id, chunk) in again {
            let Some(verification) = self.open.get(&chunk) else { continue };
            let body = verification.question(chunk, id);
            base.send(ctx, source, body, Bytes::new());
        }
        given_up.into_iter().filter_map(|chunk| self.ask_next(base, ctx, chunk)).collect()
    }
}

/// Whether none of these blocks is worth asking or waiting for.
pub(crate) fn are_given_up(blocks: &[BadBlock]) -> bool {
    blocks.iter().all(|(_, sum)| given_up_bytes(*sum).is_some())
}

/// Reads blocks for a member whose own are damaged.
pub(crate) fn fetch(base: &mut Base, ctx: &mut Ctx<'_>, from: MemberId, id: u64, chunk: ChunkKey, blocks: Vec<u32>) {
    if blocks.len() <= FETCH_BLOCKS_MAX && !base.has(Tag::Fetch(from, id, chunk)) {
        let command = LocalCommand::Blocks { group: base.group, chunk, blocks };
        base.local(ctx, command, Tag::Fetch(from, id, chunk));
    }
}

/// Sends the blocks that were read for a fetch.
pub(crate) fn answer_fetch(
    base: &Base,
    ctx: &mut Ctx<'_>,
    to: MemberId,
    id: u64,
    chunk: ChunkKey,
    result: Result<LocalOutcome, LocalError>,
) {
    let Ok(LocalOutcome::Blocks { blocks: found }) = result else { return };
    let mut payload = BytesMut::with_capacity(found.len() * BLOCK_BYTES as usize);
    for (_, bytes) in &found {
        payload.extend_from_slice(bytes);
    }
    let blocks = found.into_iter().map(|(block, _)| block).collect();
    base.send(ctx, to, GroupBody::Fetched { id, chunk, blocks }, payload.freeze());
}

impl Verification {
    /// The blocks of the next fetch.
    fn next_blocks(&self) -> impl Iterator<Item = u32> + '_ {
        self.wanted.iter().map(|(block, _)| *block).filter(|block| *block >= self.asked_below).take(FETCH_BLOCKS_MAX)
    }

    fn question(&self, chunk: ChunkKey, id: u64) -> GroupBody {
        GroupBody::Fetch { id, chunk, blocks: self.next_blocks().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::are_given_up;
    use crate::blocks::{GIVEN_UP_SUM, ZERO_SUM, given_up_sum};

    #[test]
    fn no_read_waits_for_a_given_up_block_that_a_truncation_has_cut() {
        assert!(are_given_up(&[(0, GIVEN_UP_SUM), (1, given_up_sum(904))]));
        assert!(!are_given_up(&[(0, GIVEN_UP_SUM), (1, ZERO_SUM)]));
    }
}
