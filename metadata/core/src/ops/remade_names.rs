//! Feature level 5's record of the names that were removed and then made again. It remains for the logs of that level,
//! and for a cluster whose upgrade is not finalized. From level 6, `held_names.rs` takes its place.
//!
//! A resuming mount's lock names are compared with it. Each slot has one removal, and a later one displaces it.

use super::Op;
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::taking::{self, RemovalRow};
use crate::txn::Txn;
use holdfast_types::prng::mix;
use holdfast_types::{FileName, InodeId, LogIndex, VolumeId};
use holdfast_wire::footprint::LockName;
use holdfast_wire::level::Feature;

/// The number by which rows refer to an entry.
pub(crate) fn hash_of_name(parent: InodeId, name: &FileName) -> u64 {
    name.as_bytes().iter().fold(mix(parent.0), |hash, byte| mix(hash ^ u64::from(*byte)))
}

/// Whether a lock name was removed after an index, and has been made again.
pub(crate) fn is_remade(txn: &Txn<'_>, volume: VolumeId, lock: &LockName, since: LogIndex) -> Applied<bool> {
    let name = hash_of_name(lock.parent, &lock.name);
    let row: Option<RemovalRow> = txn.get(&taking::remade(volume, name, lock.inode))?;
    Ok(row.is_some_and(|row| (row.name, row.inode) == (name, lock.inode) && row.at > since))
}

impl Op<'_, '_> {
    pub(super) fn note_removed_name(&mut self, parent: InodeId, name: &FileName, inode: InodeId) -> Applied<()> {
        if self.may_break_locks()? {
            let name = hash_of_name(parent, name);
            self.txn.put(taking::removed(self.volume, name), &RemovalRow { name, inode, at: self.index });
        }
        Ok(())
    }

    pub(super) fn note_made_name(&mut self, parent: InodeId, name: &FileName) -> Applied<()> {
        if !self.may_break_locks()? {
            return Ok(());
        }
        let name = hash_of_name(parent, name);
        let last: Option<RemovalRow> = self.txn.get(&taking::removed(self.volume, name))?;
        if let Some(removal) = last.filter(|removal| removal.name == name) {
            self.txn.put(taking::remade(self.volume, name, removal.inode), &removal);
        }
        Ok(())
    }

    fn may_break_locks(&self) -> Applied<bool> {
        let level = self.txn.level()?;
        Ok(Revision::Takings.holds_at(level) && !level.has(Feature::HeldNames) && self.has_company()?)
    }
}
