//! Finds out whether another disk has blocks that the group has given up, before its replica is discarded or resynced.
//!
//! ```text
//! Listing a chunk with marks ──▶ Asking the disk ──it has some──▶ Keeping ──a second later──▶ Listing, from that chunk
//!    │        ▲─────────────────────────┘ it has none
//!    └──no chunk is left, and none was kept since the first──▶ cleared
//! ```
//! * A replica gets no stream and no release until it is cleared, so nothing changes it.
//! * No replica is cleared while the group's marks are incomplete.
//! * Each call of [`Inspections::clears`] repeats what was lost, so a waiting disk drives its own inspection.

use crate::blocks::{BlockSet, GIVEN_UP_SUM, ZERO_SUM, given_up_bytes};
use crate::group::base::{Base, Tag};
use crate::local::{KeyRange, LocalCommand, LocalError, LocalOutcome, VersionBlocks};
use crate::node_state::Ctx;
use crate::offers::{Marked, offers};
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, Instant, MemberId, OpNumber};
use holdfast_wire::group::{Difference, GroupBody, INSPECTION};
use holdfast_wire::loss::IntactVersion;
use std::collections::BTreeMap;

/// The primary's inspections in progress.
#[derive(Debug, Default)]
pub(crate) struct Inspections(BTreeMap<MemberId, Inspection>);

#[derive(Debug)]
struct Inspection {
    stage: Stage,
    /// The pass has gone on from a kept chunk, so earlier ones may have been marked since.
    was_kept: bool,
}

#[derive(Debug)]
enum Stage {
    Listing,
    /// `ours` is not empty. `theirs` has the versions before `rest`.
    Asking {
        ours: Vec<VersionBlocks>,
        theirs: Vec<IntactVersion>,
        rest: KeyRange,
        asked_at: Instant,
    },
    Keeping {
        chunk: ChunkKey,
        since: Instant,
    },
}

impl Inspections {
    /// Whether a disk's replica may be discarded or resynced. If that is not known, it finds out.
    pub(crate) fn clears(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId) -> bool {
        if ctx.map.is_unmarked(base.group) {
            return false;
        }
        let replica = (base.group, member);
        if !base.has_marks || ctx.node_state.kept.is_cleared(replica) {
            return true;
        }
        ctx.node_state.kept.hear(replica, ctx.now);
        let limits = &ctx.config.limits;
        let begin = || Inspection { stage: Stage::Listing, was_kept: false };
        let inspection = self.0.entry(member).or_insert_with(begin);
        match &mut inspection.stage {
            Stage::Listing if !base.has(Tag::Inspect(member)) => {
                inspection.list(base, ctx, member, KeyRange::ALL.first)
            }
            Stage::Asking { rest, asked_at, .. } if ctx.now.since(*asked_at) >= limits.resend => {
                *asked_at = ctx.now;
                ask(base, ctx, member, *rest);
            }
            &mut Stage::Keeping { chunk, since } if ctx.now.since(since) >= limits.ask_again => {
                inspection.list(base, ctx, member, chunk);
            }
            Stage::Listing | Stage::Asking { .. } | Stage::Keeping { .. } => {}
        }
        false
    }

    /// Takes this disk's next chunk with marks.
    pub(crate) fn on_listed(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        member: MemberId,
        result: Result<LocalOutcome, LocalError>,
    ) {
        let (Some(inspection), Ok(LocalOutcome::VersionBlocks { versions })) = (self.0.get_mut(&member), result) else {
            return;
        };
        if let Some(first) = versions.first() {
            let rest = KeyRange::versions(first.chunk);
            inspection.stage = Stage::Asking { ours: versions, theirs: Vec::new(), rest, asked_at: ctx.now };
            ask(base, ctx, member, rest);
        } else if std::mem::take(&mut inspection.was_kept) {
            inspection.list(base, ctx, member, KeyRange::ALL.first);
        } else {
            self.0.remove(&member);
            ctx.node_state.kept.clear((base.group, member));
        }
    }

    /// Takes the other disk's versions up to `through`. An answer's `id` is the layer at which its range begins.
    pub(crate) fn on_answer(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        member: MemberId,
        id: u64,
        through: ChunkKey,
        chunks: &[Difference],
    ) {
        let Some(inspection) = self.0.get_mut(&member) else { return };
        let Stage::Asking { ours, theirs, rest, .. } = &mut inspection.stage else { return };
        if id != rest.first.born.0 || !rest.contains(through) {
            return;
        }
        theirs.extend(chunks.iter().filter(|version| rest.contains(version.chunk)).map(intact));
        if let Some(after) = rest.after(through) {
            *rest = after;
            return ask(base, ctx, member, after);
        }
        theirs.sort_by_key(|version| version.layer);
        let keys = KeyRange::versions(through);
        if has_given_up_blocks(ctx, ours, theirs) {
            *inspection = Inspection { stage: Stage::Keeping { chunk: keys.first, since: ctx.now }, was_kept: true };
            ctx.node_state.kept.keep((base.group, member), ctx.now);
        } else {
            inspection.list(base, ctx, member, KeyRange::ALL.after(keys.last).map_or(keys.last, |next| next.first));
        }
    }
}

impl Inspection {
    fn list(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, member: MemberId, from: ChunkKey) {
        self.stage = Stage::Listing;
        base.local(ctx, LocalCommand::FirstGivenUp { group: base.group, from }, Tag::Inspect(member));
    }
}

fn ask(base: &Base, ctx: &mut Ctx<'_>, member: MemberId, range: KeyRange) {
    let question = GroupBody::Compare { stream: INSPECTION, id: range.first.born.0, range, chunks: Vec::new() };
    base.send(ctx, member, question, Bytes::new());
}

fn intact(version: &Difference) -> IntactVersion {
    let sums = (0..).zip(&version.sums).filter(|_| version.length > 0);
    let blocks: BlockSet = sums.filter(|(_, sum)| given_up_bytes(**sum).is_none()).map(|(block, _)| block).collect();
    IntactVersion { layer: version.chunk.born, number: OpNumber::default(), blocks: blocks.ranges().to_vec() }
}

fn has_given_up_blocks(ctx: &Ctx<'_>, ours: &[VersionBlocks], theirs: &[IntactVersion]) -> bool {
    let layers: Vec<_> = ours.iter().map(|version| version.chunk.born).collect();
    let readers = ctx.node_state.families.get(ours[0].chunk.volume);
    ours.iter().any(|version| {
        let blocks = &version.given_up.iter().map(|(block, _)| *block).collect();
        !offers(readers.as_deref(), Marked { layer: version.chunk.born, layers: &layers, blocks }, theirs).is_empty()
    })
}

/// The inspected disk's side: looks up the versions of the chunk that the primary has asked about.
pub(crate) fn look_up(base: &mut Base, ctx: &mut Ctx<'_>, id: u64, range: KeyRange) {
    let tag = Tag::Inspected(id, range.first);
    if !base.has(tag) {
        base.local(ctx, LocalCommand::VersionBlocks { group: base.group, chunk: range.first }, tag);
    }
}

/// Tells the primary which blocks this disk has.
pub(crate) fn answer(
    base: &Base,
    ctx: &mut Ctx<'_>,
    id: u64,
    chunk: ChunkKey,
    result: Result<LocalOutcome, LocalError>,
) {
    let Ok(LocalOutcome::VersionBlocks { versions }) = result else { return };
    let describe = |VersionBlocks { chunk, intact, .. }: VersionBlocks| {
        let end = intact.ranges().last().map_or(0, |last| last.end);
        let sums = (0..end).map(|block| if intact.contains(block) { ZERO_SUM } else { GIVEN_UP_SUM }).collect();
        Difference { chunk, length: end * BLOCK_BYTES as u32, sums, contenders: Vec::new() }
    };
    let chunks = versions.into_iter().map(describe).collect();
    let body = GroupBody::Differences { stream: INSPECTION, id, through: KeyRange::versions(chunk).last, chunks };
    base.send(ctx, base.view.primary, body, Bytes::new());
}
