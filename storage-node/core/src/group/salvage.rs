//! Takes the blocks that a group has lost from a former member, before that one discards its replica.
//!
//! ```text
//! former member ──Leaving──▶ primary: lists its damaged chunks, and verifies each with the former member as a source
//!               ◀─Released──
//! ```
//! The former member repeats `Leaving` until it is released, so the primary may forget it at any time.

use crate::group::base::{Base, Tag};
use crate::group::verification::{Verifications, Verified};
use crate::local::{LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::{ChunkKey, Instant, MemberId};
use holdfast_wire::group::GroupBody;
use holdfast_wire::level::Feature;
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
        if !ctx.has(Feature::Salvage) || base.view.is_dormant() {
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

/// The primary's side: for each former member, the chunks that are left. The last one is being verified.
#[derive(Debug, Default)]
pub(crate) struct Salvage(BTreeMap<MemberId, Vec<ChunkKey>>);

impl Salvage {
    /// Lists the damaged chunks for a former member, unless that was done.
    pub(crate) fn on_leaving(&self, base: &mut Base, ctx: &mut Ctx<'_>, from: MemberId) {
        if !self.0.contains_key(&from) && !base.has(Tag::Salvage(from)) {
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
        for (former, mut chunks) in std::mem::take(&mut self.0) {
            if chunks.pop_if(|chunk| *chunk == verified.chunk).is_none() {
                self.0.insert(former, chunks);
            } else if !verified.silent.contains(&former) {
                self.go_on(base, verifications, ctx, former, chunks);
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
        let Some(&chunk) = chunks.last() else { return base.send(ctx, former, GroupBody::Released, Bytes::new()) };
        verifications.check_with(base, ctx, chunk, former);
        self.0.insert(former, chunks);
    }
}
