//! Attributes and truncation.

use super::{InodeRow, Op, block_map, in_the_way};
use crate::error::{Applied, Fail};
use crate::revisions::Revision;
use crate::tables::inode::{self, blocks};
use crate::tables::{mark, purge};
use holdfast_types::limits::FILE_BYTES_MAX;
use holdfast_types::{InodeId, Timestamp, check};
use holdfast_wire::allocation::Allocation;
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{
    ACCESS_TIMES_MAX, AccessTime, FileKind, NamespaceError, Outcome, SetAttributes, SetTime, without_set_ids,
};

/// What `Mutation::Resize` adds to a truncation. Without it, all that the file gains counts as used.
#[derive(Clone, Copy, Default)]
pub(super) struct Resize {
    pub(super) written: Option<u64>,
    pub(super) is_cut: bool,
}

impl Op<'_, '_> {
    pub(super) fn set_attributes(&mut self, inode: InodeId, set: &SetAttributes, resize: Resize) -> Applied<Outcome> {
        let mut row = self.inode(inode)?;
        let before = row.charges();
        if let Some(size) = set.size {
            self.may_truncate(inode)?;
            self.truncate(inode, &mut row, size, resize)?;
            row.mtime = self.stamp;
        }
        if set.clear_set_ids && row.kind != FileKind::Directory {
            row.mode = without_set_ids(row.mode);
        }
        if let Some(mode) = set.mode_from(row.mode) {
            row.mode = mode;
            self.follow_mode(inode, mode)?;
        }
        row.uid = set.uid.unwrap_or(row.uid);
        row.gid = set.gid.unwrap_or(row.gid);
        if let Some(time) = set.atime {
            row.atime = self.time(time);
        }
        if let Some(time) = set.mtime {
            row.mtime = self.time(time);
        }
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        self.charge(before, row.charges(), 0)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Attributes { attributes: self.attributes(inode, &row) })
    }

    pub(super) fn set_access_times(&mut self, times: &[AccessTime]) -> Applied<Outcome> {
        if times.len() > ACCESS_TIMES_MAX {
            return Err(NamespaceError::Invalid.into());
        }
        for time in times {
            let row: Option<InodeRow> = self.txn.get(&inode::key(self.volume, time.inode))?;
            // Skip an inode that is gone or has changed since the read, because the change may have set atime.
            if let Some(mut row) = row.filter(|row| row.ctime == time.ctime && row.atime < time.atime) {
                row.atime = time.atime;
                self.put_inode(time.inode, &row);
            }
        }
        Ok(Outcome::Done)
    }

    fn time(&self, time: SetTime) -> Timestamp {
        match time {
            SetTime::Now => self.stamp,
            SetTime::At(time) => time,
        }
    }

    /// Sets the size. Anything that may have been written at or above it is removed by a new generation or a trim.
    fn truncate(&mut self, inode: InodeId, row: &mut InodeRow, size: u64, resize: Resize) -> Applied<()> {
        match row.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(NamespaceError::IsDirectory.into()),
            FileKind::Symlink | FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {
                return Err(NamespaceError::Invalid.into());
            }
        }
        if size > FILE_BYTES_MAX {
            return Err(NamespaceError::TooLarge.into());
        }
        // Another session may be appending at the old size, and would overwrite what is appended at the new one.
        if check!(
            "a resize waits for a reservation",
            !self.rights.has(Rights::BUFFER_DATA)
                && in_the_way(row, self.session).next().is_some()
                && Revision::ExactResizes.holds_at(self.txn.level()?)
        ) {
            return Err(Fail::Wait);
        }
        let end = row.end();
        let extent = row.extent();
        let is_cut = resize.is_cut || size <= row.size;
        let frees_preallocated = is_cut && row.tail() > blocks(size.max(row.size));
        let may_outgrow_cut = size > row.size && row.may_end_at_cut() && self.txn.level()?.has(Feature::CutMarks);
        if size > 0 {
            block_map::before_resize(self, inode, row, size, resize.written, is_cut)?;
        }
        if size == 0 && extent > 0 {
            self.purge(inode, row)?;
            row.generation = row.generation.max(self.volume_row()?.generation_floor).next();
            row.trim = None;
            row.stale_bound = 0;
            row.emptied_end = 0;
            // The truncating session will go on writing, so its reservation carries over to the new generation. That
            // of a file with holes may reach much further than it was charged for.
            let own = if row.sparse && Revision::BlockCounts.holds_at(self.txn.level()?) {
                0
            } else {
                row.bound_of(self.session)
            };
            for holder in row.bound_sessions() {
                row.unbind(holder);
                self.txn.remove(mark::bound(holder, self.volume, inode));
            }
            if own > 0 {
                self.bind(inode, row, own);
            }
        } else if frees_preallocated
            || size < end && !(size >= row.size && row.bounds.is_empty() && row.late.is_empty())
        {
            // Without reservations, everything above `size` is empty or already being trimmed. When the file grows, a
            // live session's writes below the new size stay, but an ended session's leftovers are trimmed from the old
            // size. The truncating session has no writes in flight.
            let live = row.bounds.iter().any(|(_, bound)| *bound > row.size);
            let from = if row.stale_bound > row.size && !live { row.size.min(size) } else { size };
            self.release(inode, row);
            self.start_trim(inode, row, from, extent);
        } else if may_outgrow_cut {
            // The rest of the block is now a hole of the file, and a metadata restore must not take it for lost. This
            // trim removes nothing but the chunk's cut mark. It reaches further than one under way, so it replaces that.
            self.start_trim(inode, row, row.size, extent + 1);
        }
        row.cuts +=
            u64::from(size < row.size || (frees_preallocated && Revision::ExactResizes.holds_at(self.txn.level()?)));
        if size == 0 {
            row.sparse = false;
            row.set_allocation(Allocation::Plain);
        } else if blocks(size) > blocks(row.size)
            || (size > row.size && Revision::ExactResizes.holds_at(self.txn.level()?))
        {
            // Also within a block, so that a metadata restore can tell unwritten bytes from truncated ones.
            block_map::set_sparse(self, row)?;
        }
        if row.lost_from().is_some_and(|from| size <= from) {
            row.rdev = 0;
            self.index_lost(inode, false)?;
        }
        row.size = size;
        block_map::unmap_if_full(self, inode, row)
    }

    /// Queues `[from, to)` for removal. No session may write there until the trim is done.
    pub(super) fn start_trim(&mut self, inode: InodeId, row: &mut InodeRow, from: u64, to: u64) {
        let from = row.trim.map_or(from, |(earlier, _)| earlier.min(from));
        row.trim = Some((from, to));
        row.stale_bound = 0;
        row.take_bounds_back();
        self.txn.put(purge::trim(self.volume, inode), &purge::TrimRow { generation: row.generation, from, to });
    }
}
