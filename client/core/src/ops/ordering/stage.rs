//! Stores the content of small files before their creates or truncations commit. A crash then leaves a new file whole
//! or absent, and a rewritten one old or new.
//!
//! ```text
//! close ──▶ Stage: the leader names a generation ──▶ the content is written ──▶ the batch commits it
//! ```
//! One round is in flight at a time, for all files that were closed when it began. A round waits for no lease and no
//! other session, so the release of a lease may wait for it.

use crate::call::{Call, CallId};
use crate::config::Config;
use crate::error::ClientError;
use crate::file::{Buffer, ClosedContent, File, Files, Space};
use crate::lease::{Leases, Session};
use crate::namespace::{AsyncLog, NameCache, Staging, Wait};
use crate::ops::chunks;
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::{Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::order::Position;
use crate::pause::Pause;
use crate::rpc::{Cluster, StorageRequest, StorageRpc};
use crate::sink::{Sink, Timer, WaitFor};
use holdfast_types::{ChunkIndex, ChunkKey, Generation, InodeId, LogIndex, check};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, AsyncOp, STAGED_BYTES_MAX};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Mutation, Outcome};

/// Whether a file's truncation to zero may be an asynchronous operation, which waits for the new content.
pub(in crate::ops) fn may_defer_truncation(cluster: &Cluster, log: &AsyncLog, files: &Files, inode: InodeId) -> bool {
    // A sync in the log covers the writes that the truncation drops, but would not wait for the truncation.
    let is_free = !log.changes(inode) && !log.has_syncs();
    cluster.has_map() && is_free && files.get(inode).is_some_and(File::may_defer_truncation)
}

/// A file is being closed. Returns whether its create or truncation will commit all that was written to it.
pub(in crate::ops) fn on_close(cx: &mut Requester<'_>, file: &mut File, space: &Space, staging: &mut Staging) -> bool {
    let inode = file.inode();
    if staging.covers(inode, file.data.last_number()) {
        return join_span(cx, staging, inode, None);
    }
    let size = file.length();
    let is_one_write = size <= cx.config.request_bytes.min(STAGED_BYTES_MAX) && file.data.dirty().bytes() == size;
    // No limit refuses an asynchronous operation, and all later ones would wait for content that the pool refuses.
    let has_space = space.is_granted(file, size) && staging.accepts(inode, size, cx.config.flush_bytes_in_flight);
    // Only a size commit clears the set-id bits.
    let may_stage = is_one_write && has_space && !file.size.attributes().clear_set_ids;
    // The operation that sets the time would be applied after the content, and replace the time of the later write.
    let follows_set_time = file.size.attributes().mtime.is_some() && staging.has_set_mtime(inode);
    let may_stage = may_stage && !check!("a write after a set time is not staged", follows_set_time);
    // The leader raises the ctime to the content's mtime, and the kernel also passes on times that a program has chosen.
    let is_ahead = cx.config.kernel_write_back && file.size.attributes().mtime > Some(cx.stamp());
    if !may_stage || is_ahead || !join_span(cx, staging, inode, Some(cx.waiters.last_write(inode).last_operation())) {
        return false;
    }
    staging.on_closed(inode, ClosedContent::of(file), &mut cx.sink.journal);
    true
}

/// Returns whether a file's operation can commit together with all changes that precede its content.
fn join_span(cx: &Requester<'_>, staging: &mut Staging, inode: InodeId, written_behind: Option<u64>) -> bool {
    let Some(span) = staging.next_span(inode, written_behind) else { return true };
    // Other files' writes wait for the first of these operations, so no later one can wait for those writes.
    let awaits_writes = cx.closes.newest() > Some(Position::of_operation(span.first))
        || cx.barriers.has_closed_latch(span.first, span.last);
    !check!("no content is staged across other files' writes", awaits_writes) && staging.extend_span(inode, span)
}

/// Ends the wait for open files if this file cannot go on before its asynchronous operations are committed.
pub(in crate::ops) fn hurry_for(config: &Config, log: &mut AsyncLog, data: &FileData, space: &Space, inode: InodeId) {
    let is_held_up = |file: &File| {
        !file.syncs().is_empty()
            || !file.queue.is_idle()
            || file.data.dirty().end() > config.request_bytes
            || space.has_closers(inode)
            || data.buffer.is_under_pressure()
    };
    if log.changes(inode) && data.files.get(inode).is_some_and(is_held_up) {
        log.hurry();
    }
}

/// Whether another host, a snapshot or the mount itself waits for all asynchronous operations.
pub(super) fn is_log_awaited(cx: &Requester<'_>, buffer: &Buffer, pause: &Pause) -> bool {
    cx.session.is_draining(&cx.leases)
        || cx.is_recovering()
        || pause.holds_calls()
        || buffer.next_waiting().is_some()
        || cx.log.len() >= cx.config.async_ops_max / 2
        || cx.leases.draining().any(|inode| cx.log.changes(inode))
}

fn wait_of(cx: &Requester<'_>, data: &FileData, staging: &Staging, pause: &Pause, inode: InodeId) -> Wait {
    let may_write = |first: u64| {
        let is_written = data.files.get(inode).is_some_and(|file| file.open.has_writers());
        // Its next write would need a span beyond one batch.
        let is_far_behind = cx.log.newest().saturating_sub(first) >= ASYNC_BATCH_MAX as u64;
        is_written && !is_far_behind && !cx.log.is_hurried(first) && !is_log_awaited(cx, &data.buffer, pause)
    };
    staging.wait_of(inode, cx.now(), may_write)
}

/// How many of the queued operations may be sent now. A timer causes another look if time alone frees the next one.
pub(in crate::ops) fn sendable(cx: &mut Requester<'_>, data: &FileData, staging: &Staging, pause: &Pause) -> usize {
    let is_ready = |change: &&AsyncOp| {
        change.empties().is_none_or(|inode| wait_of(cx, data, staging, pause, inode) == Wait::Nothing)
    };
    let behind_close = cx.closes.oldest().last_operation().saturating_add(1);
    let unlatched = cx.log.queued_before(cx.barriers.closed_latch().unwrap_or(u64::MAX).min(behind_close));
    let count = cx.log.next_changes().take(unlatched).take_while(is_ready).count();
    let blocker = cx.log.next_changes().nth(count).and_then(AsyncOp::empties);
    if let Some(Wait::Close(until)) = blocker.map(|inode| wait_of(cx, data, staging, pause, inode)) {
        cx.sink.timer_at(until, Timer::Batch);
    }
    match cx.log.queued_at(count).and_then(|number| staging.span_around(number)) {
        Some(span) if check!("a batch ends between spans") => cx.log.queued_before(span.first),
        _ => count,
    }
}

/// Whether the next operation waits for its file's `close`. No later one can be committed before that.
pub(in crate::ops) fn awaits_close(cx: &Requester<'_>, data: &FileData, staging: &Staging, pause: &Pause) -> bool {
    let next = cx.log.next_changes().next().and_then(AsyncOp::empties);
    next.is_some_and(|inode| matches!(wait_of(cx, data, staging, pause, inode), Wait::Close(_)))
}

/// Begins a round, unless one is in flight or too few files wait for one. Returns whether it did.
pub(in crate::ops) fn begin_round(
    cx: &mut Requester<'_>,
    data: &FileData,
    staging: &mut Staging,
    pause: &Pause,
) -> bool {
    // Behind an open file, such as git's index during a checkout, a small round costs a commit and gains no time.
    let least = if awaits_close(cx, data, staging, pause) { ASYNC_BATCH_MAX } else { 1 };
    if staging.is_in_round() || staging.closed() < least {
        return false;
    }
    let due = staging.inodes().filter(|inode| wait_of(cx, data, staging, pause, *inode) == Wait::Round);
    let inodes: Vec<InodeId> = due.take(ASYNC_BATCH_MAX).collect();
    if inodes.is_empty() {
        return false;
    }
    staging.begin_round(&inodes);
    cx.mutate(Mutation::Stage { inodes }, Purpose::Stage);
    true
}

/// The leader has answered `Stage`.
pub(in crate::ops) fn on_announced(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    staging: &mut Staging,
    inodes: &[InodeId],
    result: &Result<Outcome, ClientError>,
) {
    let due = staging.on_announced(cx.sink.now());
    cx.sink.timer_at(due, Timer::Batch);
    for inode in inodes.iter().copied() {
        match result {
            Ok(Outcome::Staged { generation }) => {
                write(cx.sink, &cx.session, &mut data.storage, staging, inode, *generation)
            }
            Ok(_) | Err(_) => staging.on_refused(inode),
        }
    }
    chunks::send_due(cx, data);
}

fn write(
    sink: &mut Sink,
    session: &Session,
    storage: &mut StorageRpc<StoragePurpose>,
    staging: &mut Staging,
    inode: InodeId,
    generation: Generation,
) {
    let Some(pieces) = staging.begin_write(inode, generation) else { return };
    let volume = session.volume();
    let index = ChunkIndex(0);
    let chunk = ChunkKey { volume: volume.family(), inode, generation, index, born: volume.snapshot };
    let op = ChunkOp::Write { chunk, offset: 0, sums: Vec::new() };
    let purpose = StoragePurpose::Stage(inode, generation);
    // No other session knows the generation, so the write is not contended, whatever has become of the lease.
    let write = StorageRequest::new(session.group(inode, index), op, pieces, false, purpose);
    storage.start(&mut sink.journal, write);
}

/// Returns a call that may begin. A change of content that a rename requires waits for its commit. The file might
/// otherwise become too large to be staged, and a replay would commit the rename with an empty file.
pub(in crate::ops) fn admit(
    cx: &mut Context,
    files: &Files,
    staging: &Staging,
    id: CallId,
    call: Call,
) -> Option<Call> {
    let changed = match call {
        Call::Write { handle, .. }
        | Call::Zero { handle, .. }
        | Call::Allocate { handle, .. }
        | Call::Copy { handle, .. } => files.handle(handle),
        _ => None,
    };
    let Some((inode, _)) = changed.filter(|(inode, _)| staging.is_required(*inode)) else { return Some(call) };
    cx.log.hurry();
    cx.sink.calls.park(WaitFor::File(inode), id, call);
    None
}

/// An asynchronous operation was committed at `at`.
pub(in crate::ops) fn on_committed(
    leases: &Leases,
    names: &mut NameCache,
    data: &mut FileData,
    staging: &mut Staging,
    change: &AsyncOp,
    at: LogIndex,
) {
    let Some(inode) = change.empties() else { return };
    let adopted = staging.on_committed(inode);
    let is_cacheable = leases.has(inode, Rights::BUFFER_DATA);
    let is_truncation = !matches!(change.mutation, Mutation::Create { .. });
    match &adopted {
        Some((staged, _)) => names.adopt_staged(inode, staged),
        // Only the leader knows the new generation.
        None if is_truncation => names.forget_attributes(inode, at),
        None => return,
    }
    let Some(file) = data.files.touch(inode).filter(|file| !file.is_gone()) else { return };
    if is_truncation {
        file.on_truncation_committed(at, adopted.is_some());
    }
    if let Some((staged, content)) = adopted {
        data.files.on_adopted(inode, &staged, &content, is_cacheable);
        data.buffer.recount(data.files.get_mut(inode).expect("just seen"));
    }
}
