//! The request behind a queued operation, and the disk lookups that are made for it.

use crate::families::Requester;
use crate::group::base::{Base, Tag};
use crate::local::{LocalCommand, Origin};
use crate::node_state::Ctx;
use holdfast_types::VolumeId;

/// Identifies a request and its sender.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asker {
    /// The request's id.
    pub(crate) id: u64,
    pub(crate) origin: Origin,
    pub(crate) requester: Requester,
}

impl Asker {
    /// Gives the disk a command that reads a family's chunks as the sender sees them.
    pub(crate) fn look_up(self, base: &mut Base, ctx: &mut Ctx<'_>, family: VolumeId, command: LocalCommand, tag: Tag) {
        let command = self.requester.through(ctx.map, &ctx.node_state.families, family, command);
        base.local_for(ctx, Some(self.id), command, tag);
    }
}
