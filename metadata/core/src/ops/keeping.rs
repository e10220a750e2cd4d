//! Keeps the open files of a mount that was fenced for silence, so that it finds their data when it resumes. Feature
//! level 4.
//!
//! Invariants:
//! * A kept file without a name stays an orphan, although no session has it open.
//! * It is in no other session's way: open policies and leases ignore it.

use super::{Op, settle_bounds};
use crate::error::Applied;
use crate::tables::kept::{self, KeepersRow, KeptRow};
use crate::tables::mark;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::open::Access;
use holdfast_wire::resume::CLAIMED_MAX;

/// The files that are kept for one session. One command releases them all, in some tens of milliseconds.
const KEPT_MAX: usize = 4096;

impl Op<'_, '_> {
    /// Keeps the session's orphans and the files that it only reads. The removal of any other keeps its mount out.
    pub(crate) fn keep_open_files(&mut self, until: Timestamp) -> Applied<()> {
        let Self { volume, session, .. } = *self;
        let mut orphans = Vec::new();
        let mut read = Vec::new();
        for (key, _) in self.txn.prefix(mark::opened_by(session), CLAIMED_MAX)? {
            let (_, inode) = mark::volume_and_inode(&key);
            let opener = mark::opener(volume, inode, session);
            if self.txn.get_raw(&mark::orphan(volume, inode))?.is_some() {
                orphans.push(inode);
            } else if self.txn.get_raw(&opener)?.is_some_and(|value| mark::held(&opener, &value).1 == Access::Read) {
                read.push(inode);
            }
        }
        let inodes: Vec<InodeId> = orphans.into_iter().chain(read).take(KEPT_MAX).collect();
        for inode in &inodes {
            let mut keepers = self.keepers(*inode)?;
            keepers.0.push(session);
            self.txn.put(kept::file(volume, *inode), &keepers);
        }
        if !inodes.is_empty() {
            self.txn.put(kept::session(session), &KeptRow { volume, inodes, until });
        }
        Ok(())
    }

    /// Stops keeping the session's files, and deletes the orphans that nothing else keeps.
    pub(crate) fn release_kept(&mut self) -> Applied<()> {
        let Some(KeptRow { inodes, .. }) = self.txn.get(&kept::session(self.session))? else { return Ok(()) };
        self.txn.remove(kept::session(self.session));
        for inode in inodes {
            let mut keepers = self.keepers(inode)?;
            // The volume may have been deleted or rolled back.
            let Some(position) = keepers.0.iter().position(|keeper| *keeper == self.session) else { continue };
            keepers.0.remove(position);
            if keepers.0.is_empty() {
                self.txn.remove(kept::file(self.volume, inode));
                self.delete_if_unused(inode)?;
            } else {
                self.txn.put(kept::file(self.volume, inode), &keepers);
            }
        }
        Ok(())
    }

    pub(crate) fn keepers(&self, inode: InodeId) -> Applied<KeepersRow> {
        Ok(self.txn.get(&kept::file(self.volume, inode))?.unwrap_or_default())
    }

    /// Ends the session's reservation of a kept orphan. Its mount takes the file for deleted, and would never release
    /// that. A lease stays, because the mount relies on it until it is recalled.
    pub(super) fn abandon(&mut self, inode: InodeId) -> Applied<()> {
        let mut row = self.inode(inode)?;
        let before = row.charges();
        let reach = row.unbind(self.session);
        if reach > 0 {
            self.txn.remove(mark::bound(self.session, self.volume, inode));
            row.stale_bound = row.stale_bound.max(reach);
            settle_bounds(self, inode, &mut row);
            self.charge(before, row.charges(), 0)?;
            self.put_inode(inode, &row);
        }
        Ok(())
    }
}
