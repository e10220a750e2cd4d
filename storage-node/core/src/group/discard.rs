//! Discards the local replica of a group that has moved to other disks, a few chunks at a time.
//!
//! * This happens only while the map lists this disk neither as a member (in any incarnation) nor as a home, and the
//!   group has its full number of in-sync replicas. A disk that takes part in a newer view has that view's map, so an
//!   old map never removes data that counts.
//! * The primary first takes the blocks that the group has lost (`salvage.rs`), and does not release a replica with
//!   blocks that were given up (`inspection.rs`).
//! * It pauses while the primary's node is down, because the group may have no other copy.
//! * Deletions are tagged [`Tag::Old`]. If the disk becomes a member again, it compares and reports nothing until they
//!   have finished.

use super::{Group, Role};
use crate::group::base::Tag;
use crate::local::{Change, KeyRange, LocalCommand, LocalError, LocalOp, LocalOutcome, Origin};
use crate::node_state::Ctx;
use crate::slice::Slices;
use holdfast_types::{DiskId, GroupId};

/// Chunks that a node removes per tick: a few hundred per second.
const CHUNKS_AT_ONCE: usize = 32;
/// Groups that a node discards at the same time, unless it has more slices.
const GROUPS_AT_ONCE: usize = 2;
const _: () = assert!(CHUNKS_AT_ONCE >= Slices::MAX as usize, "each slice removes at least one chunk");

impl Group {
    /// Identifies this replica on its node.
    pub(super) fn replica(&self) -> (GroupId, DiskId) {
        (self.base.group, self.base.me.disk)
    }

    /// Whether the map allows removing this disk's replica.
    fn may_discard(&self, ctx: &Ctx<'_>) -> bool {
        let place = (self.base.me.node, self.base.me.disk);
        let is_up = ctx.map.nodes.get(&self.base.view.primary.node).is_none_or(|primary| primary.alive);
        matches!(self.role, Role::Outside) && ctx.map.may_discard(self.base.group, place) && is_up
    }

    /// Whether the primary should learn of a replica that must stay.
    fn is_worth_showing(&self, ctx: &Ctx<'_>) -> bool {
        let place = (self.base.me.node, self.base.me.disk);
        let has_left = !ctx.map.homes_of(self.base.group).contains(&place);
        has_left || ctx.map.may_discard(self.base.group, place)
    }

    /// Handles a tick outside the view. Returns whether the group needs the next tick too.
    pub(super) fn discard(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let group = self.base.group;
        if self.discarded || !self.may_discard(ctx) {
            ctx.node_state.discarding.remove(&self.replica());
            if !self.discarded && self.is_worth_showing(ctx) {
                self.release.is_granted(&self.base, ctx);
            }
            return !self.discarded;
        }
        if !self.release.is_granted(&self.base, ctx) || self.base.applying > 0 || self.base.has(Tag::DiscardList) {
            return true;
        }
        let slices = ctx.node_state.slice.among.count();
        let groups = GROUPS_AT_ONCE.div_ceil(slices);
        if ctx.node_state.discarding.contains(&self.replica()) || ctx.node_state.discarding.len() < groups {
            ctx.node_state.discarding.insert(self.replica());
            let limit = (CHUNKS_AT_ONCE / (groups * slices)) as u32;
            let command = LocalCommand::List { group, range: KeyRange::ALL, limit };
            self.base.local(ctx, command, Tag::DiscardList);
        }
        true
    }

    /// Deletes the listed chunks, if the map still allows it.
    pub(super) fn discard_listed(&mut self, ctx: &mut Ctx<'_>, result: Result<LocalOutcome, LocalError>) {
        if !self.may_discard(ctx) {
            return;
        }
        // Chunks that cannot be listed stay until the next restart.
        let chunks = if let Ok(LocalOutcome::Chunks { chunks }) = result { chunks } else { Vec::new() };
        if chunks.is_empty() {
            self.discarded = true;
            ctx.node_state.discarding.remove(&self.replica());
        }
        ctx.node_state.discarded += chunks.len() as u64;
        for found in chunks {
            let change = Change::DeleteChunk { chunk: found.chunk };
            let op = LocalOp {
                group: self.base.group,
                number: self.base.last,
                settled: self.base.settled,
                origin: Origin::MEMBERS,
                change,
            };
            self.base.apply(ctx, op, Tag::Old);
        }
    }
}
