//! The changes with which a metadata restore fits a file to its stored chunks. None is refused for a volume's limits.

use super::{Op, block_map, settle_bounds};
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::{loss, mark};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::lost_tail;

impl Op<'_, '_> {
    /// Marks a file as lost from an offset below its size.
    pub(crate) fn lose_tail(&mut self, inode: InodeId, from: u64) -> Applied<()> {
        let mut row = self.file(inode)?;
        row.rdev = lost_tail::encode(from.min(row.lost_from().unwrap_or(from)));
        self.put_inode(inode, &row);
        self.index_lost(inode, true)
    }

    /// Enters a file in the index of lost ones, or removes it.
    pub(crate) fn index_lost(&mut self, inode: InodeId, is_lost: bool) -> Applied<()> {
        let key = loss::lost(self.volume, inode);
        match is_lost {
            _ if !Revision::LostFileIndex.holds_at(self.txn.level()?) => {}
            true => self.txn.put_raw(key, bytes::Bytes::new()),
            false => self.txn.remove(key),
        }
        Ok(())
    }

    /// Forgets a file's size reservations, and leaves what their sessions have stored.
    pub(crate) fn forget_bounds(&mut self, inode: InodeId) -> Applied<()> {
        let mut row = self.file(inode)?;
        let before = row.charges();
        for holder in row.bound_sessions() {
            row.unbind(holder);
            self.txn.remove(mark::bound(holder, self.volume, inode));
        }
        block_map::charge(self, before, &row, true)?;
        self.put_inode(inode, &row);
        Ok(())
    }

    /// Raises a file's size over bytes that were written since the backup.
    pub(crate) fn extend_over_stored(&mut self, inode: InodeId, size: u64, has_gaps: bool) -> Applied<()> {
        let mut row = self.file(inode)?;
        let before = row.charges();
        if (has_gaps || row.allocation().is_mapped()) && Revision::BlockCounts.holds_at(self.txn.level()?) {
            block_map::before_resize(self, inode, &mut row, size, Some(0), false)?;
        }
        row.sparse |= has_gaps;
        row.size = size;
        row.mtime = row.mtime.max(self.stamp);
        row.ctime = row.ctime.max(self.stamp);
        block_map::unmap_if_full(self, inode, &mut row)?;
        settle_bounds(self, inode, &mut row);
        block_map::charge(self, before, &row, true)?;
        self.put_inode(inode, &row);
        Ok(())
    }

    /// Counts the holes that were filled since the backup. Storage has the file's bytes up to `written_end`.
    ///
    /// The last written block counts at once, because the next restore detects a truncation by that block, and its
    /// backup may be taken before the recount has found the others.
    pub(crate) fn count_stored(&mut self, inode: InodeId, written_end: u64) -> Applied<()> {
        let mut row = self.file(inode)?;
        if !row.allocation().is_mapped() || written_end == 0 {
            return Ok(());
        }
        let before = row.charges();
        let last_block = ByteRange::new(written_end - 1, written_end).outer();
        if written_end <= row.untrimmed_end() && block_map::edit(self, inode, &mut row, &[last_block], true)?.bytes > 0
        {
            block_map::unmap_if_full(self, inode, &mut row)?;
            block_map::charge(self, before, &row, true)?;
            self.put_inode(inode, &row);
        }
        block_map::request_recount(self, inode)
    }

    /// Has a file's purge visit the chunks up to `end`, which a truncation since the backup may have emptied.
    pub(crate) fn cover_emptied(&mut self, inode: InodeId, end: u64) -> Applied<()> {
        let mut row = self.file(inode)?;
        if end > row.emptied_end && Revision::LeftoverPurges.holds_at(self.txn.level()?) {
            row.note_emptied(0, end);
            self.put_inode(inode, &row);
        }
        Ok(())
    }

    /// Has what storage holds between a file's size and `end` removed, like the writes of an ended session.
    pub(crate) fn trim_stored(&mut self, inode: InodeId, end: u64) -> Applied<()> {
        let mut row = self.file(inode)?;
        let before = row.charges();
        row.stale_bound = row.stale_bound.max(end);
        settle_bounds(self, inode, &mut row);
        block_map::charge(self, before, &row, true)?;
        self.put_inode(inode, &row);
        Ok(())
    }
}
