//! File sizes and size reservations.
//!
//! * A session writes at or above `size` only within its size reservation, and never at or above `trim_from`.
//! * Without the volume lease, only one session at a time has a bound above `size`. No other session can extend the
//!   file meanwhile, so an append goes to the size in the reply.
//! * Bytes that an ended session may have written above `size` are removed before another session may write there or
//!   raise the size.

use super::{InodeRow, Op, block_map, settle_bounds};
use crate::error::{Applied, Fail};
use crate::revisions::Revision;
use crate::tables::mark;
use holdfast_types::limits::FILE_BYTES_MAX;
use holdfast_types::{Generation, InodeId, SessionId, Timestamp, check};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{
    Attributes, FileKind, MTIME_UNCHANGED, NamespaceError, Outcome, SIZE_COMMITS_MAX, SizeCommit, without_set_ids,
};

impl Op<'_, '_> {
    pub(super) fn file(&self, inode: InodeId) -> Applied<InodeRow> {
        let row = self.inode(inode)?;
        match row.kind {
            FileKind::File => Ok(row),
            FileKind::Directory => Err(NamespaceError::IsDirectory.into()),
            FileKind::Symlink | FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {
                Err(NamespaceError::Invalid.into())
            }
        }
    }

    pub(super) fn reserve(
        &mut self,
        inode: InodeId,
        generation: Generation,
        bound: u64,
        least: u64,
    ) -> Applied<Outcome> {
        let mut row = self.file(inode)?;
        if check!("a reservation is older than a truncate", row.generation != generation) {
            return Err(NamespaceError::Stale.into());
        }
        if bound > FILE_BYTES_MAX || least > bound {
            return Err(NamespaceError::TooLarge.into());
        }
        if check!("a reservation waits for another", reserve_waits(&row, self.session, self.rights)) {
            return Err(Fail::Wait);
        }
        let before = row.charges();
        let bound = self.affordable(&row, bound, least)?;
        self.bind(inode, &mut row, bound);
        self.charge(before, row.charges(), 0)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Attributes { attributes: self.attributes(inode, &row) })
    }

    /// Commits the sizes in order. A refusal does not undo the others.
    pub(super) fn commit_sizes(&mut self, sizes: &[SizeCommit]) -> Applied<Outcome> {
        if sizes.len() > SIZE_COMMITS_MAX {
            return Err(NamespaceError::Invalid.into());
        }
        let mut results = Vec::with_capacity(sizes.len());
        for size in sizes {
            self.txn.settle();
            results.push(match self.commit_size(size) {
                Ok(attributes) => Ok(attributes),
                Err(Fail::Refused(MetadataError::Namespace(error))) => {
                    self.txn.undo();
                    Err(error)
                }
                Err(other) => return Err(other),
            });
        }
        Ok(Outcome::SizesCommitted(results))
    }

    pub(super) fn commit_size(&mut self, done: &SizeCommit) -> Applied<Attributes> {
        let inode = done.inode;
        let before = self.file(inode)?;
        let mut row = before.clone();
        if row.generation == done.generation {
            if done.size > row.size {
                // A truncation revoked the reservation and may remove the bytes, so they must be written again.
                if check!("a size commit exceeds its reservation", row.bound_of(self.session) < done.size) {
                    return Err(NamespaceError::Stale.into());
                }
                block_map::grow(self, inode, &mut row, done.size)?;
            }
            row.mtime = self.mtime_after(inode, row.mtime, done)?;
            if done.sparse {
                block_map::set_sparse(self, &mut row)?;
            }
            block_map::on_size_committed(self, inode, &row, done.sparse)?;
            if done.release {
                self.release(inode, &mut row);
            }
            settle_bounds(self, inode, &mut row);
        }
        if done.clear_set_ids {
            row.mode = without_set_ids(row.mode);
        }
        if row.mode != before.mode {
            row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        } else if (row.size, row.mtime) != (before.size, before.mtime) {
            // With a write lease or a delegation, ctime is the time of the write, which the writer's host has shown
            // all along. A program that stats twice, such as tar(1), then sees no spurious change. Otherwise ctime is
            // when other hosts can see the write, so it is later than any read of the old bytes.
            let at = if self.is_sole_writer(inode)? { row.mtime.min(self.stamp) } else { self.stamp };
            row.ctime = self.ctime_after(row.ctime, at)?;
        }
        self.charge(before.charges(), row.charges(), 0)?;
        self.put_inode(inode, &row);
        Ok(self.attributes(inode, &row))
    }

    /// Whether no other session can have changed the file since this one wrote.
    fn is_sole_writer(&self, inode: InodeId) -> Applied<bool> {
        Ok(self.rights.has(Rights::BUFFER_DATA) || self.holds_lease(inode)? || self.delegation(inode)?.is_some())
    }

    /// A file's mtime after a size commit. From feature level 3, a write that another host's has overtaken moves the time
    /// forward by the least step. A time in the future is replaced, as by any write.
    fn mtime_after(&self, inode: InodeId, current: Timestamp, done: &SizeCommit) -> Applied<Timestamp> {
        if done.mtime == MTIME_UNCHANGED {
            return Ok(current);
        }
        let is_overtaken = done.mtime < current && current <= self.stamp;
        if is_overtaken && Revision::OrderedWriteTimes.holds_at(self.txn.level()?) && !self.is_sole_writer(inode)? {
            return Ok(Timestamp::from_nanos(current.as_nanos() + 1));
        }
        Ok(done.mtime)
    }

    /// Reserves the file for the session up to `bound`.
    pub(super) fn bind(&mut self, inode: InodeId, row: &mut InodeRow, bound: u64) {
        // An empty reservation is none: `release` and the end of the session rely on that.
        if bound > 0 && row.bind(self.session, bound) {
            self.txn.put_raw(mark::bound(self.session, self.volume, inode), bytes::Bytes::new());
        }
    }

    /// Releases the session's reservation. The session must have no writes in flight above `size`.
    pub(crate) fn release(&mut self, inode: InodeId, row: &mut InodeRow) {
        if row.unbind(self.session) > 0 {
            self.txn.remove(mark::bound(self.session, self.volume, inode));
        }
    }
}

/// Whether a reservation waits: bytes are being removed, or another session may be writing beyond the end.
pub(crate) fn reserve_waits(row: &InodeRow, session: SessionId, rights: Rights) -> bool {
    row.trim.is_some() || !rights.has(Rights::BUFFER_DATA) && in_the_way(row, session).next().is_some()
}

/// The other sessions with a reservation above the size.
pub(crate) fn in_the_way(row: &InodeRow, session: SessionId) -> impl Iterator<Item = SessionId> + '_ {
    row.bounds.iter().filter(move |(holder, bound)| *holder != session && *bound > row.size).map(|(holder, _)| *holder)
}
