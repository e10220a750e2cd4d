//! Keeps a file's block map in step with its size and with what mounts report. See [`holdfast_wire::blocks`].
//!
//! * A file has a map only while some block below its size is free, or some block above it may be used.
//! * The tail never rises over bytes that a session may have written there, unless they enter the map.
//! * The caller charges the volume and writes the inode, except where a function is a whole operation.

use super::{InodeRow, Op, settle_bounds};
use crate::block_pages::{BlockMap, Edited};
use crate::command::Recounted;
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::blocks::{self as table, RecountRow};
use crate::tables::inode::{self, blocks};
use crate::tables::mark;
use holdfast_types::InodeId;
use holdfast_wire::allocation::Allocation;
use holdfast_wire::blocks::Count;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::{NamespaceError, Outcome};

/// Applies `Mutation::Count`.
pub(super) fn count(op: &mut Op<'_, '_>, inode: InodeId, count: &Count) -> Applied<Outcome> {
    let mut row = op.file(inode)?;
    if row.generation != count.generation {
        return Err(NamespaceError::Stale.into());
    }
    if !count.is_valid() {
        return Err(NamespaceError::Invalid.into());
    }
    let before = row.charges();
    let own = blocks(count.written.min(row.bound_of(op.session)));
    let tail = count.used.last().map_or(0, |last| last.end).max(own);
    map(op, inode, &mut row)?;
    let written = written_end(op, &row, count.written);
    raise_tail(op, inode, &mut row, written, tail)?;
    let added = edit(op, inode, &mut row, &count.used, true)?;
    if edit(op, inode, &mut row, &count.freed, false)?.bytes > 0 {
        on_freed(op, inode)?;
    }
    if let Some(keep) = count.keep {
        row.lower_bound(op.session, keep.max(1));
        settle_bounds(op, inode, &mut row);
    }
    unmap_if_full(op, inode, &mut row)?;
    charge(op, before, &row, count.overdraw)?;
    op.put_inode(inode, &row);
    let attributes = op.attributes(inode, &row);
    Ok(Outcome::Counted { attributes, tail: row.tail(), nearby: added.nearby, added: added.changed })
}

/// Prepares a change of the size. With `written`, what lies between that and the new size is a hole. `is_cut`: the
/// blocks above the new size are freed.
pub(super) fn before_resize(
    op: &mut Op<'_, '_>,
    inode: InodeId,
    row: &mut InodeRow,
    size: u64,
    written: Option<u64>,
    is_cut: bool,
) -> Applied<()> {
    let end = blocks(size);
    let written = written.map_or(end, |written| written_end(op, row, written));
    if written.max(row.tail()) < end {
        map(op, inode, row)?;
    }
    if row.allocation().is_mapped() {
        raise_tail(op, inode, row, written, end)?;
        if is_cut {
            edit(op, inode, row, &[ByteRange::new(end, u64::MAX)], false)?;
            row.set_tail(end);
        }
    }
    Ok(())
}

/// Raises the size over written bytes.
pub(crate) fn grow(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow, size: u64) -> Applied<()> {
    before_resize(op, inode, row, size, None, false)?;
    row.size = size;
    unmap_if_full(op, inode, row)
}

/// Sets the `sparse` flag. From feature level 2, a hole that no mount has reported counts as used.
pub(super) fn set_sparse(op: &Op<'_, '_>, row: &mut InodeRow) -> Applied<()> {
    if !row.sparse && Revision::BlockCounts.holds_at(op.txn.level()?) {
        row.set_allocation(Allocation::Full);
    }
    row.sparse = true;
    Ok(())
}

/// Follows a size commit. `is_counted`: the mount has had its writes counted, which those of release 0.1.0 never do.
pub(super) fn on_size_committed(op: &mut Op<'_, '_>, inode: InodeId, row: &InodeRow, is_counted: bool) -> Applied<()> {
    if (row.allocation().is_mapped() && !is_counted)
        || (row.awaits_recount() && Revision::BlockCounts.holds_at(op.txn.level()?))
    {
        request_recount(op, inode)?;
    }
    Ok(())
}

/// Drops a map that says no more than the size.
pub(super) fn unmap_if_full(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow) -> Applied<()> {
    if row.allocation() == Allocation::Mapped(row.tail()) && row.tail() == blocks(row.size) {
        BlockMap(op.volume, inode).clear(op.txn)?;
        row.set_allocation(Allocation::Full);
    }
    Ok(())
}

/// Queues a file for a recount from storage.
pub(crate) fn request_recount(op: &mut Op<'_, '_>, inode: InodeId) -> Applied<()> {
    let key = table::recount(op.volume, inode);
    let queued: RecountRow = op.txn.get(&key)?.unwrap_or_default();
    op.txn.put(key, &RecountRow { requests: queued.requests + 1, ..queued });
    Ok(())
}

/// Applies what storage has reported of a file. Only a file from feature level 1 loses blocks by this, because storage
/// does not report those that were preallocated or are about to be written.
pub(crate) fn recounted(op: &mut Op<'_, '_>, found: &Recounted) -> Applied<()> {
    let inode = found.inode;
    let key = table::recount(found.volume, found.inode);
    let Some(queued) = op.txn.get::<RecountRow>(&key)? else { return Ok(()) };
    let row: Option<InodeRow> = op.txn.get(&inode::key(found.volume, inode))?;
    let Some(mut row) = row.filter(InodeRow::may_be_recounted) else {
        op.txn.remove(key);
        return Ok(());
    };
    if (row.generation, row.cuts, queued.frees) != (found.generation, found.cuts, found.queued.frees) {
        return Ok(());
    }
    let before = row.charges();
    let end = blocks(found.size.min(row.size));
    let mut used: Vec<ByteRange> = found.used.iter().map(|range| range.within(ByteRange::new(0, end))).collect();
    if row.awaits_recount() {
        row.set_allocation(Allocation::Mapped(0));
        row.set_tail(0);
        used.push(ByteRange::new(end, blocks(row.size)));
    }
    edit(op, inode, &mut row, &used, true)?;
    unmap_if_full(op, inode, &mut row)?;
    charge(op, before, &row, true)?;
    op.put_inode(inode, &row);
    if queued == found.queued {
        op.txn.remove(key);
    }
    Ok(())
}

pub(super) fn charge(op: &mut Op<'_, '_>, before: inode::Charges, row: &InodeRow, overdraws: bool) -> Applied<()> {
    let given = if overdraws { Some(InodeId(0)) } else { op.given };
    let Op { volume, session, rights, is_alone, is_spared, index, stamp, bugs, .. } = *op;
    Op { txn: &mut *op.txn, volume, session, rights, is_alone, is_spared, index, stamp, given, bugs }.charge(
        before,
        row.charges(),
        0,
    )
}

/// Gives a file a map, unless it has one.
fn map(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow) -> Applied<()> {
    if !row.allocation().is_mapped() {
        row.sparse = true;
        row.set_allocation(Allocation::Mapped(0));
        row.set_tail(0);
        let all = ByteRange::new(0, blocks(row.size));
        edit(op, inode, row, &[all], true)?;
    }
    Ok(())
}

/// Marks ranges of a file with a map as used or free.
pub(super) fn edit(
    op: &mut Op<'_, '_>,
    inode: InodeId,
    row: &mut InodeRow,
    ranges: &[ByteRange],
    is_used: bool,
) -> Applied<Edited> {
    let edited = BlockMap(op.volume, inode).edit(op.txn, ranges, is_used)?;
    let bytes = row.charges().bytes;
    let bytes = if is_used { bytes + edited.bytes } else { bytes.saturating_sub(edited.bytes) };
    row.set_allocation(Allocation::Mapped(bytes));
    Ok(edited)
}

/// How far the tail may have been written, if this session has written it up to `written`.
fn written_end(op: &Op<'_, '_>, row: &InodeRow, written: u64) -> u64 {
    let end = |&(holder, bound): &(_, u64)| if holder == op.session { bound.min(written) } else { bound };
    blocks(row.bounds.iter().map(end).max().unwrap_or(0))
}

/// Moves the tail up to `to`. What it passes below `written` enters the map.
fn raise_tail(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow, written: u64, to: u64) -> Applied<()> {
    let tail = row.tail();
    edit(op, inode, row, &[ByteRange::new(tail, written.min(to))], true)?;
    row.set_tail(tail.max(to));
    Ok(())
}

/// Another host may be writing to freed blocks in the belief that they count.
fn on_freed(op: &mut Op<'_, '_>, inode: InodeId) -> Applied<()> {
    let key = table::recount(op.volume, inode);
    if let Some(queued) = op.txn.get::<RecountRow>(&key)? {
        op.txn.put(key, &RecountRow { frees: queued.frees + 1, ..queued });
    }
    let openers = op.txn.rows_of_inode(mark::openers(op.volume, inode), usize::MAX)?;
    if openers.iter().any(|(key, value)| !value.is_empty() && mark::opener_in(key) != op.session) {
        request_recount(op, inode)?;
    }
    Ok(())
}
