//! The rows of all volumes, indexed by name and by state, so that work for one volume visits no other.

use crate::tables::cluster::VolumeEntryRow;
use crate::visits::Visits;
use holdfast_types::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::{Bound, Index, RangeFrom};

/// The volumes that are in use or being removed.
#[derive(Debug, Default)]
pub(crate) struct VolumeTable {
    rows: BTreeMap<VolumeId, VolumeEntryRow>,
    /// Of the volumes in use.
    names: BTreeMap<String, VolumeId>,
    deleting: BTreeSet<VolumeId>,
    /// The volumes in use whose limits or policy were changed.
    limited: BTreeSet<VolumeId>,
    limits_digest: u64,
    visits: Visits,
}

impl VolumeTable {
    /// Adds a volume, or replaces its row.
    pub(crate) fn put(&mut self, row: VolumeEntryRow) {
        let id = row.record.id;
        self.remove(&id);
        if row.deleting {
            self.deleting.insert(id);
        } else {
            self.names.insert(row.record.name.clone(), id);
            if row.record.limits_version > 0 {
                self.limited.insert(id);
                self.limits_digest ^= digest(&row);
            }
        }
        self.rows.insert(id, row);
    }

    pub(crate) fn remove(&mut self, id: &VolumeId) {
        let Some(row) = self.rows.remove(id) else { return };
        if self.names.get(&row.record.name) == Some(id) {
            self.names.remove(&row.record.name);
        }
        self.deleting.remove(id);
        if self.limited.remove(id) {
            self.limits_digest ^= digest(&row);
        }
    }

    pub(crate) fn get(&self, id: &VolumeId) -> Option<&VolumeEntryRow> {
        self.rows.get(id)
    }

    pub(crate) fn contains_key(&self, id: &VolumeId) -> bool {
        self.rows.contains_key(id)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The volume in use that has this name.
    pub(crate) fn named(&self, name: &str) -> Option<&VolumeEntryRow> {
        self.names.get(name).map(|id| &self.rows[id])
    }

    /// The volumes in use whose names follow `after`, in the order of their names.
    pub(super) fn named_after(&self, after: &str) -> impl Iterator<Item = &VolumeEntryRow> {
        let names = self.names.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        self.visits.of(names).map(|(_, id)| &self.rows[id])
    }

    /// The volumes whose data is being removed.
    pub(crate) fn deleting(&self) -> impl Iterator<Item = &VolumeEntryRow> {
        self.visits.of(self.deleting.iter()).map(|id| &self.rows[id])
    }

    /// The volumes in use whose limits or policy were changed.
    pub(crate) fn limited(&self) -> impl Iterator<Item = &VolumeEntryRow> {
        self.visits.of(self.limited.iter()).map(|id| &self.rows[id])
    }

    /// A volume that is among [`Self::limited`].
    pub(crate) fn get_limited(&self, id: &VolumeId) -> Option<&VolumeEntryRow> {
        self.limited.contains(id).then(|| &self.rows[id])
    }

    /// A hash of the ids and limit versions of [`Self::limited`]. Unlike a count of changes, it is still comparable after
    /// a snapshot has replaced the table.
    pub(crate) fn limits_digest(&self) -> u64 {
        self.limits_digest
    }

    /// The volumes from an id on, ascending.
    pub(crate) fn range(&self, ids: RangeFrom<VolumeId>) -> impl Iterator<Item = (&VolumeId, &VolumeEntryRow)> {
        self.visits.of(self.rows.range(ids))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &VolumeEntryRow> {
        self.visits.of(self.rows.values())
    }

    /// The rows that scans have visited so far.
    pub(crate) fn visited(&self) -> u64 {
        self.visits.count()
    }
}

fn digest(row: &VolumeEntryRow) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((row.record.id.0, row.record.limits_version))
}

impl Index<&VolumeId> for VolumeTable {
    type Output = VolumeEntryRow;

    fn index(&self, id: &VolumeId) -> &VolumeEntryRow {
        &self.rows[id]
    }
}
