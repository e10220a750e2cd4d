//! What the operator knows of the family: its members, and what each must contain.

use super::excuses::Excuses;
use super::image::Image;
use crate::life::catalogue::Issued;
use holdfast_types::{InodeId, ShardId, VolumeId};
use holdfast_wire::health::Finding;
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

/// Bytes of a file that cannot be read, for a reason that the run has brought about.
pub(super) struct Lost {
    pub(super) inode: InodeId,
    pub(super) bytes: Range<u64>,
}

impl Lost {
    pub(super) fn whole(inode: InodeId) -> Self {
        Self { inode, bytes: 0..u64::MAX }
    }
}

/// What some members contain. The first of them that is read settles it for all.
#[derive(Clone, Default)]
pub(crate) struct Content {
    image: Rc<OnceCell<Image>>,
    /// The files that are certain even before that, because no interrupted change has touched them.
    certain: Rc<RefCell<Image>>,
}

impl Content {
    /// Unsettled contents that include the files of an image.
    pub(crate) fn with_files_of(image: &Image) -> Self {
        let files = image.files().map(|(inode, node)| (inode, node.clone()));
        Self { certain: Rc::new(Image(files.collect()).into()), ..Self::default() }
    }

    /// The same certain files, in contents that settle on their own.
    pub(super) fn unsettled(&self) -> Self {
        Self::with_files_of(&self.certain.borrow())
    }

    /// A file may change from now on.
    pub(crate) fn doubt(&self, inode: InodeId) {
        self.certain.borrow_mut().0.remove(&inode);
    }

    pub(crate) fn get(&self) -> Option<&Image> {
        self.image.get()
    }

    /// Has no effect on settled contents.
    pub(super) fn settle(&self, image: Image) {
        _ = self.image.set(image);
    }

    /// Compares what a mount has read, except for the `lost` bytes. It settles nothing if there are any.
    pub(super) fn check(&self, found: &mut Image, lost: &[Lost]) -> Result<(), String> {
        let certain = self.certain.borrow();
        let expected = self.get().unwrap_or(&certain);
        for (Lost { inode, bytes }, node) in lost.iter().filter_map(|lost| Some((lost, expected.0.get(&lost.inode)?))) {
            found.node(*inode).fill_in(node, bytes);
        }
        if self.get().is_some() {
            return found.check(expected);
        }
        let part = found.files().filter(|(inode, _)| certain.0.contains_key(inode));
        Image(part.map(|(inode, node)| (inode, node.clone())).collect()).check(&certain)?;
        if lost.is_empty() {
            self.settle(found.clone());
        }
        Ok(())
    }
}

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
    pub(crate) browsed: u64,
    pub(crate) browsers_ended: u64,
}

#[derive(Default)]
pub(crate) struct Album {
    /// The clients' volume, once one has mounted it.
    pub(crate) volume: Option<VolumeId>,
    /// The shard of that volume, and the slots of all metadata servers.
    pub(crate) main_shard: ShardId,
    pub(crate) slots: u64,
    /// The clients have no calls left.
    pub(crate) is_closing: bool,
    pub(crate) members: BTreeMap<VolumeId, Member>,
    /// Also those that were deleted since.
    pub(crate) taken: Vec<Taken>,
    /// The families that a life's operator has created.
    pub(crate) families: Vec<VolumeId>,
    /// The files that the operator has changed, by volume. A metadata backup clears it.
    pub(crate) changed: BTreeSet<(VolumeId, InodeId)>,
    /// Between a metadata backup and its restore: the volumes and snapshots that have moved, by their old ids.
    pub(crate) retired: Option<BTreeSet<VolumeId>>,
    pub(crate) counts: Counts,
    pub(crate) issued: Issued,
    pub(crate) excuses: Excuses,
    /// The life's last checks have passed, so the operator stops watching the status.
    pub(crate) is_over: bool,
    /// Disks and volumes name pools.
    pub(crate) has_pools: bool,
    /// The last status, and what a task has last had to wait for. They explain a failure.
    pub(crate) findings: Vec<Finding>,
    pub(crate) awaited: String,
}

impl Album {
    pub(super) fn follow(&mut self, volume: Option<VolumeId>, is_closing: bool) {
        (self.volume, self.is_closing) = (volume, is_closing);
    }

    pub(crate) fn add(&mut self, member: Member) {
        self.members.insert(member.id, member);
    }

    pub(crate) fn members_where(&self, matches: impl Fn(&Member) -> bool) -> Vec<Member> {
        self.members.values().filter(|member| matches(member)).cloned().collect()
    }
}
