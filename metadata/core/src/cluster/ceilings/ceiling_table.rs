//! The rows of the audited volumes, in memory. `mod.rs` says what they mean.

use crate::error::Applied;
use crate::tables::ceiling::{self as rows, CeilingRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::VolumeId;
use std::collections::{BTreeMap, BTreeSet};

/// The rows.
#[derive(Debug, Default)]
pub(crate) struct Ceilings {
    rows: BTreeMap<VolumeId, CeilingRow>,
    /// Those whose rows say so.
    overfull: BTreeSet<VolumeId>,
}

impl Ceilings {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::CEILING])) {
            let (key, value) = pair?;
            all.insert(VolumeId(number_at(&key, 0)), decode(&key, &value)?);
        }
        Ok(all)
    }

    pub(crate) fn get(&self, volume: VolumeId) -> Option<CeilingRow> {
        self.rows.get(&volume).copied()
    }

    pub(crate) fn overfull(&self) -> impl Iterator<Item = VolumeId> + '_ {
        self.overfull.iter().copied()
    }

    pub(crate) fn put(&mut self, txn: &mut Txn<'_>, volume: VolumeId, row: CeilingRow) {
        txn.put(rows::key(volume), &row);
        self.insert(volume, row);
    }

    fn insert(&mut self, volume: VolumeId, row: CeilingRow) {
        self.overfull.remove(&volume);
        self.overfull.extend(row.is_overfull.then_some(volume));
        self.rows.insert(volume, row);
    }

    pub(crate) fn forget_volume(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        self.overfull.remove(&volume);
        if self.rows.remove(&volume).is_some() {
            txn.remove(rows::key(volume));
        }
    }
}
