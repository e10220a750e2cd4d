//! The errors and losses that a life has brought about, and which the operator's mount may therefore meet.

use holdfast_client_core::ClientError;
use holdfast_types::{InodeId, SetId, VolumeId};
use holdfast_wire::namespace::NamespaceError;
use holdfast_wire::volume::VolumeRecord;
use std::collections::BTreeSet;

#[derive(Default)]
pub(crate) struct Excuses {
    /// The volumes that have had a limit.
    pub(crate) limited: BTreeSet<VolumeId>,
    pub(crate) was_pool_full: bool,
    /// The files that changed between a metadata backup and its restore, and that `fsck` reports as lost, by volume.
    pub(crate) lost_in_restore: BTreeSet<(VolumeId, InodeId)>,
    /// The volumes in which `fsck` reports lost files after a restore.
    pub(crate) reported_in_restore: BTreeSet<VolumeId>,
    /// The families that existed when a person gave up groups below feature level 4, or for an outdated copy.
    pub(crate) unmarked: BTreeSet<VolumeId>,
    /// What the operator has mounted last.
    pub(super) mounted: Option<VolumeRecord>,
}

impl Excuses {
    /// Whether a call on the mount may fail in this way.
    pub(super) fn covers(&self, error: &ClientError) -> bool {
        let Some(volume) = &self.mounted else { return false };
        match error {
            ClientError::Namespace(NamespaceError::Quota) => self.limited.contains(&volume.id),
            other => other.is_out_of_space() && self.was_pool_full,
        }
    }

    /// A snapshot or a clone lacks what a restore has lost of its source.
    pub(super) fn inherit(&mut self, source: VolumeId, new: VolumeId) {
        let lost = self.lost_in_restore.iter().filter(|(volume, _)| *volume == source);
        let inherited: Vec<_> = lost.map(|(_, inode)| (new, *inode)).collect();
        self.lost_in_restore.extend(inherited);
        if self.reported_in_restore.contains(&source) {
            self.reported_in_restore.insert(new);
        }
    }

    /// Whether a restore has lost files of the mount.
    pub(super) fn has_lost_files(&self) -> bool {
        self.has_unmarked_losses()
            || self.mounted.as_ref().is_some_and(|volume| self.reported_in_restore.contains(&volume.id))
    }

    /// Whether a restore may have lost this file of the mount. It also marks the files whose only replica was given up.
    pub(super) fn is_lost(&self, inode: InodeId) -> bool {
        self.has_unmarked_losses()
            || self.mounted.as_ref().is_some_and(|volume| self.lost_in_restore.contains(&(volume.id, inode)))
    }

    /// Whether the mount may read lost data without an error. A life destroys the last copy only of a volume with one replica.
    pub(super) fn has_unmarked_losses(&self) -> bool {
        let family = self.mounted.as_ref().map(VolumeRecord::family);
        family.is_some_and(|family| self.unmarked.contains(&family) && SetId::of(family).replicas() == Some(1))
    }
}
