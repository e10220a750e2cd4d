//! Content that a mount stores before it commits the create or truncation that it belongs to. See
//! [`holdfast_wire::async_ops`].
//!
//! Invariants:
//! * A staged generation is at most the volume's floor, and was above its file's, so no file gets it in another way.
//! * A session writes to a staged generation only while it has a row for it. The row goes with the operation that adopts
//!   the content, or with the session, and the content is then purged.

use super::set_attributes::Resize;
use super::{InodeRow, Op};
use crate::error::Applied;
use crate::tables::{inode, mark, purge, volume};
use bytes::Bytes;
use holdfast_types::{Generation, InodeId};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, STAGED_BYTES_MAX};
use holdfast_wire::namespace::{NamespaceError, Outcome, SetAttributes, Staged};

impl Op<'_, '_> {
    /// Applies `Mutation::Stage`.
    pub(super) fn stage(&mut self, inodes: &[InodeId]) -> Applied<Outcome> {
        if inodes.len() > ASYNC_BATCH_MAX {
            return Err(NamespaceError::Invalid.into());
        }
        let mut volume_row = self.volume_row()?;
        // A file that is created without content starts at generation 1.
        let mut highest = volume_row.generation_floor.max(Generation(1));
        for inode in inodes {
            let row: Option<InodeRow> = self.txn.get(&inode::key(self.volume, *inode))?;
            highest = row.map_or(highest, |row| highest.max(row.generation));
        }
        let generation = highest.next();
        volume_row.generation_floor = generation;
        self.txn.put(volume::key(self.volume), &volume_row);
        let (family, _) = self.txn.place_of(self.volume)?;
        for inode in inodes {
            self.txn.put_raw(
                mark::staged(self.session, purge::Content { family, inode: *inode, generation }),
                Bytes::new(),
            );
        }
        Ok(Outcome::Staged { generation })
    }

    /// Applies `Mutation::Rewrite`.
    pub(super) fn rewrite(&mut self, inode: InodeId, set: &SetAttributes, content: &Staged) -> Applied<Outcome> {
        if self.given.is_none() || set.size != Some(0) || content.generation <= self.file(inode)?.generation {
            return Err(NamespaceError::Invalid.into());
        }
        self.set_attributes(inode, set, Resize::default())?;
        let mut row = self.file(inode)?;
        let before = row.charges();
        self.release(inode, &mut row);
        self.adopt_staged(inode, &mut row, content)?;
        self.charge(before, row.charges(), 0)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Attributes { attributes: self.attributes(inode, &row) })
    }

    /// Gives an empty file the content that this session has staged for it. The caller charges the volume.
    pub(super) fn adopt_staged(&mut self, inode: InodeId, row: &mut InodeRow, content: &Staged) -> Applied<()> {
        let (family, _) = self.txn.place_of(self.volume)?;
        let key = mark::staged(self.session, purge::Content { family, inode, generation: content.generation });
        if content.size > STAGED_BYTES_MAX || self.txn.get_raw(&key)?.is_none() {
            return Err(NamespaceError::Invalid.into());
        }
        self.txn.remove(key);
        row.generation = content.generation;
        row.size = content.size;
        if let Some(mtime) = content.mtime {
            row.mtime = mtime;
            row.ctime = row.ctime.max(mtime);
        }
        Ok(())
    }

    /// Removes a row of an ended session's staged content, and queues the content for purging.
    pub(crate) fn discard_staged(&mut self, key: &[u8]) -> Applied<()> {
        let (_, layer) = self.txn.place_of(self.volume)?;
        self.txn.remove(key.to_vec());
        self.txn.put(purge::purge_in(mark::staged_content(key), layer), &purge::PurgeRow { end: STAGED_BYTES_MAX });
        Ok(())
    }
}
