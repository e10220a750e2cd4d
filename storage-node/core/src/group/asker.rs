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
    /// The mount has acknowledged the bytes, so they may use the disks' reserve.
    pub(crate) is_acknowledged: bool,
    /// The request has stayed in the queue beyond the step in which it arrived.
    pub(crate) awaits_admission: bool,
}

impl Asker {
    /// The request that a lookup names in its effect. Later lookups are part of the wait for its turn, and name none.
    pub(crate) fn named_by_lookups(self) -> Option<u64> {
        (!self.awaits_admission).then_some(self.id)
    }

    /// Gives the disk a command that reads a family's chunks as the sender sees them.
    pub(crate) fn look_up(self, base: &mut Base, ctx: &mut Ctx<'_>, family: VolumeId, command: LocalCommand, tag: Tag) {
        let command = self.requester.through(ctx.map, &ctx.node_state.families, family, command);
        base.local_for(ctx, self.named_by_lookups(), command, tag);
    }
}
