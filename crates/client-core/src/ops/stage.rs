//! Stores the content of small files before their creates or truncations commit. A crash then leaves a new file whole
//! or absent, and a rewritten one old or new.
//!
//! ```text
//! close ──▶ Stage: the leader names a generation ──▶ the content is written ──▶ the batch commits it
//! ```
//! One round is in flight at a time, for all files that were closed when it began. A round waits for no lease and no
//! other session, so the release of a lease may wait for it.

use super::context::{Context, FileData, Writes};
use super::purpose::{Purpose, StoragePurpose, Tagged};
use super::request;
use crate::error::ClientError;
use crate::file::{Buffer, File, Files, Space};
use crate::namespace::{Staging, Wait};
use crate::pause::Pause;
use crate::rpc::{MetadataRpc, StorageRequest};
use crate::sink::{Sink, Timer};
use holdfast_types::{ChunkIndex, ChunkKey, Generation, InodeId, LogIndex};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, AsyncOp, STAGED_BYTES_MAX};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{Mutation, Outcome};

pub(super) fn is_enabled(metadata: &MetadataRpc<Tagged>) -> bool {
    metadata.cluster.has(Feature::StagedContent)
}

/// Whether a file's truncation to zero may be an asynchronous operation, which waits for the new content.
pub(super) fn may_defer_truncation(cx: &Context, files: &Files, inode: InodeId) -> bool {
    // A sync in the log covers the writes that the truncation drops, but would not wait for the truncation.
    let is_free = !cx.log.changes(inode) && !cx.log.has_syncs();
    is_enabled(&cx.metadata) && is_free && files.get(inode).is_some_and(File::may_defer_truncation)
}

/// A file is being closed. Returns whether its create or truncation will commit all that was written to it.
pub(super) fn on_close(cx: &mut Context, files: &mut Files, writes: &mut Writes, inode: InodeId) -> bool {
    let Some(file) = files.get_mut(inode) else { return false };
    if writes.staging.covers(inode, file.data.last_number()) {
        return true;
    }
    let size = file.length();
    let is_one_write = size <= cx.config.request_bytes.min(STAGED_BYTES_MAX) && file.data.dirty().bytes() == size;
    // No limit refuses an asynchronous operation, and no caller would hear that the pool has refused the content.
    let has_space = writes.space.is_granted(file, size);
    if !(is_one_write && has_space && writes.staging.accepts(inode, size, cx.config.flush_bytes_in_flight)) {
        return false;
    }
    let mut content = file.closed_content();
    if cx.config.kernel_write_back {
        // The kernel's time need not lie between the operation and now, which the leader assumes for the ctime.
        content.mtime = None;
    }
    writes.staging.on_closed(inode, content, &mut cx.sink.journal);
    true
}

/// Ends the wait for open files if this file cannot go on before its asynchronous operations are committed.
pub(super) fn hurry_for(cx: &mut Context, data: &FileData, space: &Space, inode: InodeId) {
    let is_held_up = |file: &File| {
        !file.syncs().is_empty()
            || !file.queue.is_idle()
            || file.data.dirty().end() > cx.config.request_bytes
            || space.has_closers(inode)
            || data.buffer.is_under_pressure()
    };
    if cx.log.changes(inode) && data.files.get(inode).is_some_and(is_held_up) {
        cx.log.hurry();
    }
}

/// Whether another host, a snapshot or the mount itself waits for all asynchronous operations.
fn is_log_awaited(cx: &Context, buffer: &Buffer, pause: &Pause) -> bool {
    cx.is_draining()
        || cx.is_recovering()
        || pause.holds_calls()
        || buffer.next_waiting().is_some()
        || cx.log.len() >= cx.config.async_ops_max / 2
        || cx.leases.table.draining().any(|inode| cx.log.changes(inode))
}

fn wait_of(cx: &Context, data: &FileData, writes: &Writes, inode: InodeId) -> Wait {
    let may_write = || {
        let is_written = data.files.get(inode).is_some_and(|file| file.open.has_writers());
        is_written
            && !cx.log.is_hurried(writes.staging.number_of(inode))
            && !is_log_awaited(cx, &data.buffer, &writes.pause)
    };
    writes.staging.wait_of(inode, cx.now(), may_write)
}

/// How many of the queued operations may be sent now. A timer causes another look if time alone frees the next one.
pub(super) fn sendable(cx: &mut Context, data: &FileData, writes: &Writes) -> usize {
    let is_ready =
        |change: &&AsyncOp| change.empties().is_none_or(|inode| wait_of(cx, data, writes, inode) == Wait::Nothing);
    let count = cx.log.next_changes().take_while(is_ready).count();
    let blocker = cx.log.next_changes().nth(count).and_then(AsyncOp::empties);
    if let Some(Wait::Close(until)) = blocker.map(|inode| wait_of(cx, data, writes, inode)) {
        cx.sink.timer_at(until, Timer::Batch);
    }
    count
}

/// Whether the next operation waits for its file's `close`. No later one can be committed before that.
pub(super) fn awaits_close(cx: &Context, data: &FileData, writes: &Writes) -> bool {
    let next = cx.log.next_changes().next().and_then(AsyncOp::empties);
    next.is_some_and(|inode| matches!(wait_of(cx, data, writes, inode), Wait::Close(_)))
}

/// Begins a round, unless one is in flight or too few files wait for one. Returns whether it did.
pub(super) fn begin_round(cx: &mut Context, data: &FileData, writes: &mut Writes) -> bool {
    // Behind an open file, such as git's index during a checkout, a small round costs a commit and gains no time.
    let least = if awaits_close(cx, data, writes) { ASYNC_BATCH_MAX } else { 1 };
    if writes.staging.is_in_round() || writes.staging.closed() < least {
        return false;
    }
    let due = writes.staging.inodes().filter(|inode| wait_of(cx, data, writes, *inode) == Wait::Round);
    let inodes: Vec<InodeId> = due.take(ASYNC_BATCH_MAX).collect();
    if inodes.is_empty() {
        return false;
    }
    writes.staging.begin_round(&inodes);
    request::mutate(cx, Mutation::Stage { inodes }, Purpose::Stage);
    true
}

/// The leader has answered `Stage`.
pub(super) fn on_announced(
    cx: &mut Context,
    data: &mut FileData,
    staging: &mut Staging,
    inodes: &[InodeId],
    result: &Result<Outcome, ClientError>,
) {
    let due = staging.on_announced(cx.sink.now());
    cx.sink.timer_at(due, Timer::Batch);
    for inode in inodes.iter().copied() {
        match result {
            Ok(Outcome::Staged { generation }) => write(cx, data, staging, inode, *generation),
            Ok(_) | Err(_) => staging.forget(inode, &mut cx.sink.journal),
        }
    }
    request::send_chunks(cx, data);
}

fn write(cx: &mut Context, data: &mut FileData, staging: &mut Staging, inode: InodeId, generation: Generation) {
    let Some(pieces) = staging.begin_write(inode, generation) else { return };
    let volume = cx.session.volume();
    let index = ChunkIndex(0);
    let chunk = ChunkKey { volume: volume.family(), inode, generation, index, born: volume.snapshot };
    let op = ChunkOp::Write { chunk, offset: 0, sums: Vec::new() };
    let purpose = StoragePurpose::Stage(inode, generation);
    // No other session knows the generation, so the write is not contended, whatever has become of the lease.
    let write = StorageRequest::new(cx.session.group(inode, index), op, pieces, false, purpose);
    data.storage.start(&mut cx.sink.journal, write);
}

/// After a refusal, the file flushes its bytes once the operation is committed, and reports it if that fails too.
pub(super) fn on_written(
    sink: &mut Sink,
    staging: &mut Staging,
    inode: InodeId,
    generation: Generation,
    is_stored: bool,
) {
    staging.on_written(inode, generation, is_stored, &mut sink.journal);
}

/// An asynchronous operation was committed at `at`.
pub(super) fn on_committed(
    cx: &mut Context,
    data: &mut FileData,
    staging: &mut Staging,
    change: &AsyncOp,
    at: LogIndex,
) {
    let Some(inode) = change.empties() else { return };
    let adopted = staging.on_committed(inode);
    let is_cacheable = cx.leases.has(inode, Rights::BUFFER_DATA);
    let is_truncation = !matches!(change.mutation, Mutation::Create { .. });
    match &adopted {
        Some((staged, _)) => cx.names.adopt_staged(inode, staged),
        // Only the leader knows the new generation.
        None if is_truncation => cx.names.forget_attributes(inode, at),
        None => return,
    }
    let Some(file) = data.files.touch(inode).filter(|file| !file.is_gone()) else { return };
    if is_truncation {
        file.on_truncation_committed(at, adopted.is_some());
    }
    if let Some((staged, content)) = adopted {
        file.on_adopted(&staged, &content, is_cacheable.then_some(&mut data.pages));
        data.buffer.recount(file);
    }
}
