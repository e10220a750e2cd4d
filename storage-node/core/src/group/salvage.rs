//! Takes the blocks that a group has lost from a former member, before that one discards its replica.
//!
//! ```text
//! former member ──Leaving──▶ primary: lists its damaged chunks, and verifies each with the former member as a source
//!               ◀─Released──
//! ```
//! The former member repeats `Leaving` until it is released, so the primary may forget it at any time. One that must
//! keep its replica, for [given-up blocks](super::inspection) or because the group is degraded, is asked once in each era.

use crate::group::base::{Base, Tag};
use crate::group::verification::{Verifications, Verified, are_given_up};
use crate::local::{LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::{ChunkKey, Instant, MemberId};
use holdfast_wire::group::GroupBody;
use std::collections::BTreeMap;

/// The former member's side, in one epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Release {
    #[default]
    NotAsked,
    Asked(Instant),
    Granted,
}

impl Release {
    /// Whether the replica may be discarded. Asks the primary if not.
    pub(crate) fn is_granted(&mut self, base: &Base, ctx: &mut Ctx<'_>) -> bool {
        if !ctx.handles_lost_blocks() || base.view.is_dormant() {
            return true;
        }
        match *self {
            Self::Granted => return true,
            Self::Asked(at) if ctx.now.since(at) < ctx.config.limits.ask_again => {}
            Self::NotAsked | Self::Asked(_) => {
                *self = Self::Asked(ctx.now);
                base.send(ctx, base.view.primary, GroupBody::Leaving, Bytes::new());
            }
        }
        false
    }
}

/// The primary's side.
#[derive(Debug, Default)]
pub(crate) struct Salvage {
    /// For each former member, the chunks that are left. The last one is being verified.
    left: BTreeMap<MemberId, Vec<ChunkKey>>,
    /// The former members that have asked, and whether the latest pass ends with a release.
    may_go: BTreeMap<MemberId, bool>,
}

impl Salvage {
    /// Lists the damaged chunks for a former member, unless a pass is in progress or would be repeated in vain.
    pub(crate) fn on_leaving(&mut self, base: &mut Base, ctx: &mut Ctx<'_>, from: MemberId, may_go: bool) {
        let is_due = may_go || !self.may_go.contains_key(&from);
        if is_due && !self.left.contains_key(&from) && !base.has(Tag::Salvage(from)) {
            self.may_go.insert(from, may_go);
            base.local(ctx, LocalCommand::DamagedChunks { group: base.group }, Tag::Salvage(from));
        }
    }

    /// Takes the disk's list.
    pub(crate) fn on_listed(
        &mut self,
        base: &mut Base,
        verifications: &mut Verifications,
        ctx: &mut Ctx<'_>,
        former: MemberId,
        result: Result<LocalOutcome, LocalError>,
    ) {
        if let Ok(LocalOutcome::DamagedChunks { chunks }) = result {
            self.go_on(base, verifications, ctx, former, chunks);
        }
    }

    /// Continues with the former members that were asked in a verification.
    pub(crate) fn on_verified(
        &mut self,
        base: &mut Base,
        verifications: &mut Verifications,
        ctx: &mut Ctx<'_>,
        verified: &Verified,
    ) {
        for (former, mut chunks) in std::mem::take(&mut self.left) {
            if chunks.pop_if(|chunk| *chunk == verified.chunk).is_none() {
                self.left.insert(former, chunks);
            } else if are_given_up(&verified.left) || verified.lacking.contains(&former) {
                self.go_on(base, verifications, ctx, former, chunks);
            } else {
                // It was silent, or this disk could not store its blocks.
                self.may_go.remove(&former);
            }
        }
    }

    /// Verifies the next chunk, or releases the former member if none is left.
    fn go_on(
        &mut self,
        base: &mut Base,
        verifications: &mut Verifications,
        ctx: &mut Ctx<'_>,
        former: MemberId,
        chunks: Vec<ChunkKey>,
    ) {
        if let Some(&chunk) = chunks.last() {
            verifications.check_with(base, ctx, chunk, former);
            self.left.insert(former, chunks);
        } else if self.may_go.get(&former) == Some(&true) {
            base.send(ctx, former, GroupBody::Released, Bytes::new());
        }
    }
}
