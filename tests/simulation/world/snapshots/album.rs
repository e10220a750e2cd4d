//! What the operator knows of the family: its members, and what each must contain.

use super::image::Image;
use holdfast_types::VolumeId;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// What some members contain. The first of them that is read settles it for all.
pub(crate) type Content = Rc<OnceCell<Image>>;

/// A snapshot, or a volume that only the operator mounts.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) id: VolumeId,
    pub(crate) name: String,
    /// The volume of a snapshot.
    pub(crate) source: Option<VolumeId>,
    pub(crate) content: Content,
}

/// A snapshot of the clients' volume.
pub(crate) struct Taken {
    pub(crate) id: VolumeId,
    /// The orders at which it was requested and answered.
    pub(crate) between: (u64, u64),
    pub(crate) content: Content,
}

/// The operator's work, for the run's counters.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) failed: u64,
    pub(crate) clones_changed: u64,
    pub(crate) rollbacks: u64,
    pub(crate) deleted: u64,
    pub(crate) reread: u64,
}

#[derive(Default)]
pub(crate) struct Album {
    /// The clients' volume, once one has mounted it.
    pub(crate) volume: Option<VolumeId>,
    /// The clients have no calls left.
    pub(crate) is_closing: bool,
    pub(crate) members: BTreeMap<VolumeId, Member>,
    /// Also those that were deleted since.
    pub(crate) taken: Vec<Taken>,
    pub(crate) counts: Counts,
}

impl Album {
    pub(super) fn follow(&mut self, volume: Option<VolumeId>, is_closing: bool) {
        (self.volume, self.is_closing) = (volume, is_closing);
    }

    pub(super) fn add(&mut self, member: Member) {
        self.members.insert(member.id, member);
    }

    pub(crate) fn members_where(&self, matches: impl Fn(&Member) -> bool) -> Vec<Member> {
        self.members.values().filter(|member| matches(member)).cloned().collect()
    }
}
