//! The rows of the moves, in memory.

use crate::error::Applied;
use crate::tables::moves::{self as rows, MoveRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::VolumeId;
use std::collections::BTreeMap;

/// The rows, by volume.
#[derive(Debug, Default)]
pub(crate) struct Moves(BTreeMap<VolumeId, MoveRow>);

impl Moves {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::MOVE])) {
            let (key, value) = pair?;
            all.0.insert(VolumeId(number_at(&key, 0)), decode(&key, &value)?);
        }
        Ok(all)
    }

    pub(crate) fn get(&self, volume: VolumeId) -> Option<MoveRow> {
        self.0.get(&volume).copied()
    }

    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = (VolumeId, MoveRow)> + '_ {
        self.0.iter().map(|(volume, row)| (*volume, *row))
    }

    /// The move of which `id` is the volume or the copy, with its volume.
    pub(crate) fn involving(&self, id: VolumeId) -> Option<(VolumeId, MoveRow)> {
        self.all().find(|(volume, row)| *volume == id || row.copy == id)
    }

    pub(crate) fn put(&mut self, txn: &mut Txn<'_>, volume: VolumeId, row: MoveRow) {
        txn.put(rows::key(volume), &row);
        self.0.insert(volume, row);
    }

    pub(crate) fn remove(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        if self.0.remove(&volume).is_some() {
            txn.remove(rows::key(volume));
        }
    }
}
