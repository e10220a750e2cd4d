//! Recovers the length of files that a session was writing when it ended.
//!
//! With a write lease on the file or the volume, `fsync` returns once the data is durable, and the size is committed later. The write at a
//! file's end is marked, so that its chunk records the end (`ChunkRequest::ends`). If the session ends before the size
//! commit:
//! ```text
//! session fenced ──▶ the service takes over its reservation ──chunks report the end──▶ size set, the rest trimmed
//! ```
//! * Until a file's length is known, no session sees its attributes or changes it. A new session waits a while for that
//!   before it attaches. After that only the file is busy, so the rest of the volume is usable even if a group is down.
//! * A mount commits the size before a modification time that a program sets, and marks no end until the next write. So
//!   a file that grows here was written after its committed time.

use crate::command::Measured;
use crate::error::Applied;
use crate::ops::{Op, block_map, find_inode, settle_bounds};
use crate::revisions::Revision;
use crate::tables::inode::{self, InodeRow};
use crate::tables::taking::{self, RecoveredRow};
use crate::tables::{absence, mark};
use crate::txn::Txn;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, GroupId, GroupRange, InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;
use std::collections::BTreeSet;

/// The recovered lengths that are recorded for one absent session. Each is a file that grew in its last second, and the
/// row is in memory.
const RECOVERED_MAX: usize = 4096;

/// The request for a file's end, and the groups to send it to: those of the reserved chunks above the size.
pub(super) fn question(
    volume: VolumeId,
    inode: InodeId,
    row: &InodeRow,
    session: SessionId,
    groups: u32,
) -> (BTreeSet<GroupId>, ChunkOp) {
    let generation = row.generation;
    let bound = row.bound_of(SessionId::SERVICE);
    let from = row.size / CHUNK_BYTES;
    let asked = groups_of(volume, inode, from, bound.div_ceil(CHUNK_BYTES), groups);
    (asked, ChunkOp::End { volume, inode, generation, from: ChunkIndex(from), session })
}

/// Groups of the chunks `[first, end)` of a file, in a pool that was formed with `groups` groups.
pub(crate) fn groups_of(volume: VolumeId, inode: InodeId, first: u64, end: u64, groups: u32) -> BTreeSet<GroupId> {
    let end = end.min(first.saturating_add(u64::from(GroupRange::of(volume, groups).groups)));
    (first..end).map(|index| GroupId::of(volume, inode, ChunkIndex(index), groups)).collect()
}

/// Turns an ended session's delegation of an empty file into a write lease, so that its length is recovered too. The
/// mount may have answered `close` once the file's first content was stored.
pub(super) fn keep_first_content(op: &mut Op<'_, '_>, inode: InodeId, at: LogIndex) -> Applied<()> {
    if op.delegation(inode)?.is_none() || !Revision::SizedCloses.holds_at(op.txn.level()?) {
        return Ok(());
    }
    let row = find_inode(op.txn, op.volume, inode)?;
    if row.size == 0 && row.links > 0 && row.bound_of(op.session) > 0 && !op.holds_lease(inode)? {
        op.grant_lease(inode.into(), Rights::WRITE, at)?;
    }
    Ok(())
}

/// Passes an ended session's reservation to the service if it held a write lease and the length may have grown.
pub(super) fn hand_over(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow, bound: u64) -> Applied<()> {
    let is_needed = row.links > 0 || op.keepers(inode)?.0.contains(&op.session);
    // No session can have written beyond an unfinished trim.
    if op.rights.has(Rights::DEFER_SIZE) && is_needed && row.trim.is_none() && bound > row.size {
        row.bind(SessionId::SERVICE, bound);
        op.txn.put_raw(mark::bound(SessionId::SERVICE, op.volume, inode), mark::writer(op.session));
    }
    Ok(())
}

/// Applies recovered lengths.
pub(super) fn measured(txn: &mut Txn<'_>, stamp: Timestamp, files: &[Measured]) -> Applied<()> {
    for file in files {
        let volume = file.volume;
        let inode = file.inode;
        let session = SessionId::SERVICE;
        let row: Option<InodeRow> = txn.get(&inode::key(volume, inode))?;
        let Some(mut row) = row.filter(|row| row.generation == file.generation && row.bound_of(session) > 0) else {
            continue;
        };
        let before = row.charges();
        let length = file.length.min(row.bound_of(session));
        let mut op = Op::at(txn, volume, session, stamp);
        if length > row.size {
            block_map::grow(&mut op, inode, &mut row, length)?;
            // The time of the write is unknown, but no later than now.
            if Revision::TrackedOverwrites.holds_at(op.txn.level()?) {
                row.advance_times(stamp);
            } else {
                row.mtime = row.mtime.max(stamp);
                row.ctime = row.ctime.max(stamp);
            }
            note_recovered(op.txn, volume, inode, length)?;
        }
        op.release(inode, &mut row);
        settle_bounds(&mut op, inode, &mut row);
        op.charge(before, row.charges(), 0)?;
        op.put_inode(inode, &row);
    }
    Ok(())
}

/// Records a recovered length for the file's writer, if that may resume. It replays only the appends beyond it.
fn note_recovered(txn: &mut Txn<'_>, volume: VolumeId, inode: InodeId, length: u64) -> Applied<()> {
    let writer = txn.get_raw(&mark::bound(SessionId::SERVICE, volume, inode))?.map(|value| mark::writer_of(&value));
    let Some(writer) = writer else { return Ok(()) };
    if !Revision::Takings.holds_at(txn.level()?) || txn.get_raw(&absence::key(writer))?.is_none() {
        return Ok(());
    }
    let mut row: RecoveredRow = txn.get(&taking::recovered(writer))?.unwrap_or_default();
    if row.lengths.len() < RECOVERED_MAX {
        row.lengths.push((inode, length));
    } else {
        row.is_incomplete = true;
    }
    txn.put(taking::recovered(writer), &row);
    Ok(())
}
