//! Starts the branches of a restore, and keeps the breaks that have happened since its backup.
//!
//! Example: the operator gives up a disk, accepts zeros, and then restores older metadata. Every file looks whole, and
//! only the storage nodes' map shows that the volume no longer has what its backups have.

use super::outcome::Outcome;
use crate::tables::cluster::VolumeEntryRow;
use holdfast_types::{LogIndex, SetId, Timestamp, VolumeId};
use holdfast_wire::branches::{Branches, Breaks, Cause, Moment};

/// The breaks up to a restore.
pub(super) struct History {
    backed_up: Breaks,
    newest: Breaks,
    /// Where the restored log of shard 0 begins.
    index: LogIndex,
    /// The last serial number that the backup's shard 0 had given out, and the time of the restore.
    began: Moment,
}

impl History {
    /// `on_nodes` is from the storage nodes' newest map, if that is newer than the backup.
    pub(super) fn new(backed_up: &Breaks, on_nodes: Option<&Breaks>, index: LogIndex, began: Moment) -> Self {
        let mut newest = backed_up.clone();
        if let Some(on_nodes) = on_nodes {
            newest.given_up.extend(&on_nodes.given_up);
            newest.replaced.extend(&on_nodes.replaced);
        }
        Self { backed_up: backed_up.clone(), newest, index, began }
    }

    /// The index at which chunks of a set were last given up, if the backup does not know of it.
    pub(super) fn later_loss(&self, set: SetId) -> Option<LogIndex> {
        self.newest.given_up.get(&set).filter(|index| self.backed_up.given_up.get(&set) != Some(index)).copied()
    }

    fn is_replaced_since(&self, volume: VolumeId) -> bool {
        self.newest.replaced.get(&volume) != self.backed_up.replaced.get(&volume)
    }

    /// A volume's row on its new branch. `saved` is the time of the backup of the volume's own shard: shard 0 may know a
    /// later snapshot. This needs no feature level, because every release stores any label.
    pub(super) fn branch(&self, entry: &VolumeEntryRow, saved: Option<Timestamp>, outcome: &Outcome) -> VolumeEntryRow {
        let mut entry = entry.clone();
        let id = entry.record.id;
        let loss = self.later_loss(SetId::of(entry.record.family()));
        if let Some(index) = loss {
            // The snapshots have been through it too.
            Branches::start(&mut entry.labels, index, Cause::DataLoss, self.began, None);
        }
        let looks_whole = outcome.are_files_compared
            && outcome.unknown.is_empty()
            && !outcome.volumes_with_losses.contains(&id)
            && !outcome.volumes_uncompared.contains(&id);
        let is_intact = looks_whole && loss.is_none() && !self.is_replaced_since(id);
        let intact_until = saved.filter(|_| is_intact).map(|time| Moment { time, ..self.began });
        Branches::start(&mut entry.labels, self.index, Cause::MetadataRestore, self.began, intact_until);
        entry
    }

    /// The breaks of the restored cluster. The next restore will not find the bytes that this one drops.
    pub(super) fn breaks(&self, outcome: &Outcome) -> Breaks {
        let mut breaks = Breaks { restored: Some(self.began.time), ..self.newest.clone() };
        let changed = outcome.volumes_with_losses.union(&outcome.volumes_uncompared);
        breaks.replaced.extend(changed.map(|volume| (*volume, self.index)));
        breaks
    }
}
