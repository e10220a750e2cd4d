//! Counts the files that a metadata restore has lost, until the upgrade is finalized.
//!
//! Release 0.4.0 must still open the tables then, so they cannot have the [index](crate::tables::loss::LOST) of lost
//! files. Each server reads the inodes of its restored volumes once instead, and remembers the lost ones. That is enough,
//! because only a restore marks a file, and no server runs meanwhile. A clone or a rollback can bring marks back, so a
//! volume is read again when its branch changes.

use crate::api::ticks;
use crate::error::Applied;
use crate::health::LOST_COUNTED_MAX;
use crate::replica::Replica;
use crate::tables::inode::{self, InodeRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{Key, number_at};
use crate::txn::{Txn, decode};
use crate::volumes::Volumes;
use holdfast_store::Batch;
use holdfast_types::{InodeId, SnapshotNumber, VolumeId};
use holdfast_wire::family::branch;
use holdfast_wire::level::Feature;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time between two looks for new volumes, and for lost files that were removed or replaced.
const REVIEW_TICKS: u64 = ticks(Duration::from_secs(1));
/// The inodes that one tick reads. Requests wait meanwhile.
const INODES_PER_TICK: usize = 512;

/// The lost files of the restored volumes in this server's shard.
#[derive(Debug, Default)]
pub(crate) struct LostCensus {
    walks: BTreeMap<VolumeId, Walk>,
    /// The tick of the next review.
    due: u64,
}

/// The reading of one volume. It pauses while it knows as many files as status counts.
#[derive(Debug)]
struct Walk {
    layer: SnapshotNumber,
    /// The last inode that was read, unless all were.
    after: Option<InodeId>,
    lost: Vec<InodeId>,
}

impl LostCensus {
    /// The volumes with lost files, and how many are known.
    pub(crate) fn counts(&self) -> BTreeMap<VolumeId, u64> {
        let with_lost = self.walks.iter().filter(|(_, walk)| !walk.lost.is_empty());
        with_lost.map(|(id, walk)| (*id, walk.lost.len().min(LOST_COUNTED_MAX) as u64)).collect()
    }

    /// Takes the next step for the `listed` volumes. After a failed read, the next review starts over.
    pub(crate) fn tick(&mut self, own: &Replica<Volumes>, listed: impl Iterator<Item = VolumeId>, tick: u64) {
        if own.machine.level().has(Feature::LostFileIndex) {
            return self.walks.clear();
        }
        let nothing = Batch::new();
        let txn = Txn::new(&**own.table(), own.hot(), &nothing);
        if tick >= self.due {
            self.due = tick + REVIEW_TICKS;
            let mut known = std::mem::take(&mut self.walks);
            let reviewed = |id| Some((id, Walk::review(&txn, id, known.remove(&id)).ok()??));
            self.walks = listed.filter(|id| id.shard() == own.shard).filter_map(reviewed).collect();
        }
        let has_more = |walk: &Walk| walk.after.is_some() && walk.lost.len() < LOST_COUNTED_MAX;
        if let Some((&id, walk)) = self.walks.iter_mut().find(|(_, walk)| has_more(walk))
            && walk.advance(&txn, id).is_err()
        {
            self.walks.remove(&id);
        }
    }
}

impl Walk {
    /// The walk of a restored volume, without the files that are no longer lost.
    fn review(txn: &Txn<'_>, id: VolumeId, known: Option<Self>) -> Applied<Option<Self>> {
        if !txn.get::<VolumeRow>(&volume::key(id))?.is_some_and(|row| row.was_restored()) {
            return Ok(None);
        }
        let (_, layer) = txn.place_of(id)?;
        let Some(mut walk) = known.filter(|walk| branch(walk.layer) == branch(layer)) else {
            return Ok(Some(Self { layer, after: Some(InodeId(0)), lost: Vec::new() }));
        };
        for inode in std::mem::take(&mut walk.lost) {
            if txn.get::<InodeRow>(&inode::key(id, inode))?.is_some_and(|row| row.lost_from().is_some()) {
                walk.lost.push(inode);
            }
        }
        Ok(Some(walk))
    }

    fn advance(&mut self, txn: &Txn<'_>, id: VolumeId) -> Applied<()> {
        let Some(after) = self.after else { return Ok(()) };
        let rows =
            txn.prefix_after(Key::of(inode::INODE).number(id.0).done(), inode::key(id, after), INODES_PER_TICK)?;
        for (key, value) in &rows {
            if decode::<InodeRow>(key, value)?.lost_from().is_some() {
                self.lost.push(InodeId(number_at(key, 1)));
            }
        }
        self.after = rows.last().filter(|_| rows.len() == INODES_PER_TICK).map(|(key, _)| InodeId(number_at(key, 1)));
        Ok(())
    }
}
