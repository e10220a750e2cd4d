//! Decides which changes a nearly full group still takes: those whose blocks have space already.
//!
//! The primary's disk answers for all members. A wrong answer costs a little of the space below the low mark.

use crate::families::Requester;
use crate::group::asker::Asker;
use crate::group::base::{Base, Tag};
use crate::local::{Change, Cover, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::plan;
use holdfast_types::VolumeId;
use holdfast_wire::chunk::Refusal;

/// What is known about the space of a queued change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SpaceCheck {
    #[default]
    Unknown,
    /// The disk is looking for a part of the change, among the chunks that have this volume in their keys.
    Asked(VolumeId, usize),
    /// The parts before this one have space.
    EnoughBefore(usize),
    Enough,
    Lacking,
}

impl SpaceCheck {
    /// Whether a change may go on although a disk is low. Asks the disk if that is not known yet.
    ///
    /// # Errors
    /// The refusal of a change that needs more space.
    pub(crate) fn admits(
        &mut self,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        asker: Asker,
        change: &Change,
    ) -> Result<bool, Refusal> {
        let part = if let Self::EnoughBefore(part) = *self { part } else { 0 };
        let Some((chunk, blocks)) = change.needs(part) else { return Ok(true) };
        match *self {
            Self::Unknown | Self::EnoughBefore(_) => {
                *self = Self::Asked(chunk.volume, part);
                let command = LocalCommand::Cover { group: base.group, chunk, blocks };
                let tag = Tag::Cover(asker.origin.session, asker.origin.sequence);
                asker.look_up(base, ctx, chunk.volume, command, tag);
                Ok(false)
            }
            Self::Asked(..) => Ok(false),
            Self::Enough => Ok(true),
            Self::Lacking => Err(Refusal::NoSpace),
        }
    }

    /// Takes the disk's answer, if it was asked.
    pub(crate) fn on_answer(&mut self, ctx: &Ctx<'_>, requester: Requester, result: &Result<LocalOutcome, LocalError>) {
        let (Self::Asked(family, part), Ok(LocalOutcome::Cover { cover, versions })) = (*self, result) else { return };
        let fits = match ctx.node_state.families.get(family) {
            None => *cover != Cover::Lacking,
            Some(readers) => {
                let head = requester.member(ctx.map, &readers).and_then(|member| readers.family().layer(member));
                head.is_some_and(|head| plan::fits(&readers, head, versions, *cover))
            }
        };
        *self = if fits { Self::EnoughBefore(part + 1) } else { Self::Lacking };
    }
}
