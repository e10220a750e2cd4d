//! Keeps removed files for a mount that is out of reach, so that it finds their data when it returns. Feature level 4.
//!
//! If the mount was fenced for silence, its open files are kept for it. The service does not know which files it has
//! opened under read leases, so a *grace period* keeps all of the volume's files, but only for a short time.
//!
//! Invariants:
//! * A kept file without a name stays an orphan, although no session has it open.
//! * It is in no other session's way: open policies and leases ignore it.

use super::{Op, settle_bounds};
use crate::error::Applied;
use crate::tables::kept::{self, GraceRow, KeepersRow, KeptRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{mark, number_at};
use crate::txn::decode;
use holdfast_store::View;
use holdfast_types::{InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::Access;
use holdfast_wire::resume::CLAIMED_MAX;

/// The files that are kept for one session. One command releases them all, in some tens of milliseconds.
const KEPT_MAX: usize = 4096;

/// Whether anything keeps an orphan that no session has open.
pub(crate) fn is_kept(view: &dyn View, volume: VolumeId, inode: InodeId) -> Applied<bool> {
    let key = kept::grace(volume);
    let grace = view.get(&key)?.map(|value| decode::<GraceRow>(&key, &value)).transpose()?;
    Ok(grace.is_some_and(|grace| grace.covers(inode)) || view.get(&kept::file(volume, inode))?.is_some())
}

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

    /// Begins a grace period, which replaces any earlier one and takes over its orphans.
    pub(crate) fn begin_grace(&mut self, sessions: &[SessionId], since: LogIndex) -> Applied<()> {
        // The volume may have been deleted since the proposal.
        let Some(VolumeRow { inode_next, .. }) = self.txn.get(&volume::key(self.volume))? else { return Ok(()) };
        if self.txn.get_raw(&volume::dropped(self.volume))?.is_none() {
            let sessions = sessions.to_vec();
            let grace = GraceRow { sessions, since, began: self.stamp, released: InodeId(0), inode_next };
            self.txn.put(kept::grace(self.volume), &grace);
        }
        Ok(())
    }

    /// Releases up to `limit` orphans from the grace period, and deletes those that nothing else keeps.
    pub(crate) fn end_grace(&mut self, limit: usize) -> Applied<()> {
        let key = kept::grace(self.volume);
        let Some(grace) = self.txn.get::<GraceRow>(&key)? else { return Ok(()) };
        let all = mark::orphans(self.volume);
        let rows = self.txn.prefix_after(all, mark::orphan(self.volume, grace.released), limit)?;
        let numbers = rows.iter().map(|(key, _)| InodeId(number_at(key, 1)));
        let orphans: Vec<InodeId> = numbers.filter(|inode| grace.covers(*inode)).collect();
        match orphans.last() {
            Some(last) if orphans.len() == limit => self.txn.put(key, &GraceRow { released: *last, ..grace }),
            Some(_) | None => self.txn.remove(key),
        }
        orphans.into_iter().try_for_each(|inode| self.delete_if_unused(inode))
    }

    /// Whether a grace period keeps an inode. A mount opens only regular files without a message.
    pub(super) fn is_in_grace(&self, inode: InodeId, kind: FileKind) -> Applied<bool> {
        let grace: Option<GraceRow> = self.txn.get(&kept::grace(self.volume))?;
        Ok(kind == FileKind::File && grace.is_some_and(|grace| grace.covers(inode)))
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
