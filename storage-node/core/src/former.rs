//! The replicas that groups have left on other disks of this node.
//!
//! Invariant: each is outside its view, and only discards its chunks. It keeps its state machine, so that a group which
//! returns to that disk waits for the deletions in flight.

use crate::group::Group;
use holdfast_types::{DiskId, GroupId};
use std::collections::BTreeMap;

/// The former replicas of one slice.
#[derive(Debug, Default)]
pub(crate) struct FormerReplicas(BTreeMap<GroupId, BTreeMap<DiskId, Group>>);

impl FormerReplicas {
    pub(crate) fn insert(&mut self, group: Group) {
        self.0.entry(group.base.group).or_default().insert(group.base.me.disk, group);
    }

    pub(crate) fn take(&mut self, id: GroupId, disk: DiskId) -> Option<Group> {
        self.0.get_mut(&id)?.remove(&disk)
    }

    pub(crate) fn of(&mut self, id: GroupId) -> impl Iterator<Item = &mut Group> {
        self.0.get_mut(&id).into_iter().flat_map(BTreeMap::values_mut)
    }

    pub(crate) fn on(&mut self, disk: DiskId) -> impl Iterator<Item = &mut Group> {
        self.0.values_mut().filter_map(move |disks| disks.get_mut(&disk))
    }
}
