//! Writes, and their flushes to storage.
//!
//! With the right to buffer, a write is answered from the buffer. Otherwise it is written through: it takes the same
//! path, and the call waits until its bytes are durable and its size is committed.

use super::mount::Mount;
use super::purpose::{FilePurpose, Purpose, StoragePurpose};
use super::{cache, open, request, sync};
use crate::call::{Call, CallId, Durability, OpenMode, Reply};
use crate::effect::Expired;
use crate::error::ClientError;
use crate::file::{Content, File, Need, Policy, Then, WriteAttributes};
use crate::journal::CachedReply;
use crate::sink::WaitFor;
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::{ChunkIndex, InjectedBug, InodeId};
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{NamespaceError, Query};
use holdfast_wire::open::Access;

pub(super) fn is_through(cx: &Mount, inode: InodeId) -> bool {
    !cx.leases.has(inode, Rights::BUFFER_DATA)
}

pub(super) fn start(cx: &mut Mount, id: CallId, call: Call) {
    let Call::Write { handle, .. } = call else { return };
    let Some((inode, mode)) = cx.files.handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    if let Some((offset, length)) = cx.recovery.take_write(&cx.sink, id) {
        return repeat(cx, id, inode, mode, Reply::Written { offset, length });
    }
    let (may_go, is_through) = (cx.buffer.next_waiting().is_none() && fits(cx, &call), is_through(cx, inode));
    let file = cx.files.get_mut(inode).expect("a handle keeps its file");
    if let Some(error) = file.losses.refuse_write() {
        cx.losses.told((inode, &mut file.losses), &mut cx.sink.journal);
        cx.sink.fail(id, error);
    } else if cx.config.read_only {
        cx.sink.fail(id, NamespaceError::ReadOnly);
    } else if file.is_blocked() {
        cx.sink.calls.park(WaitFor::File(inode), id, call);
    } else if reaches_lost_tail(file, mode, &call) {
        cx.sink.fail(id, ClientError::Damaged);
    } else if !may_go {
        cx.buffer.enqueue(&mut cx.files, id, call);
    } else if mode.append && is_through {
        file.queue.push_append(id, call);
        cx.files.touch(inode);
    } else {
        buffer(cx, id, call);
    }
}

/// Whether a write would go where no read can get it back.
fn reaches_lost_tail(file: &File, mode: OpenMode, call: &Call) -> bool {
    let Call::Write { offset, data, .. } = call else { return false };
    file.base().lost_from().is_some_and(|from| mode.append || offset.saturating_add(data.len() as u64) > from)
}

/// The previous worker has buffered this write. It only waits until it is as safe as its caller wants.
fn repeat(cx: &mut Mount, id: CallId, inode: InodeId, mode: OpenMode, reply: Reply) {
    let is_through = is_through(cx, inode);
    // The journal does not say whether an exclusive mount had space for it.
    let waits = is_through || mode.durable != Durability::Buffered || cx.config.client.exclusive;
    match cx.files.touch(inode).filter(|_| waits) {
        Some(file) => file.await_writes(id, !is_through && mode.durable == Durability::Data, Then::Reply(reply)),
        None => cx.sink.complete(id, Ok(reply)),
    }
}

/// Whether there is memory and space for a call beside what is buffered.
pub(super) fn fits(cx: &Mount, call: &Call) -> bool {
    let is_covered = |need: Need| cx.space.covers(need, cx.files.get(need.inode), &cx.leases);
    cx.buffer.bytes() == 0 || (cx.buffer.has_memory_for(call) && Need::of(call, &cx.files).is_none_or(is_covered))
}

/// Returns whether a grant covered the need.
pub(super) fn charge(cx: &mut Mount, need: Need) -> bool {
    cx.space.charge(need, cx.files.get(need.inode), &cx.leases)
}

/// Charges a call that may extend a file without writing. Returns false if it waits, and will start again.
pub(super) fn take_space(cx: &mut Mount, id: CallId, call: Call) -> bool {
    let fits = fits(cx, &call);
    match Need::of(&call, &cx.files) {
        Some(need) if fits => _ = charge(cx, need),
        Some(_) => cx.buffer.enqueue(&mut cx.files, id, call),
        None => {}
    }
    fits
}

/// Puts a write into the buffer.
pub(super) fn buffer(cx: &mut Mount, id: CallId, call: Call) {
    let (need, stamp, now) = (Need::of(&call, &cx.files), cx.stamp(), cx.now());
    let Call::Write { handle, offset, data, clear_set_ids } = call else { return };
    let Some((file, mode, _)) = cx.files.by_handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    let (inode, offset, length) = (file.inode(), if mode.append { file.length() } else { offset }, data.len() as u32);
    let (reply, end) = (Reply::Written { offset, length }, offset.saturating_add(length.into()));
    match length {
        0 => return cx.sink.complete(id, Ok(reply)),
        _ if end > FILE_BYTES_MAX => return cx.sink.fail(id, NamespaceError::TooLarge),
        _ if file.is_gone() => return cx.sink.fail(id, ClientError::Stale),
        _ => cx.leases.table.used(inode, now),
    }
    let is_through = is_through(cx, inode);
    let may_buffer = !is_through && mode.durable == Durability::Buffered;
    let is_answered = need.is_none_or(|need| charge(cx, need)) && may_buffer;
    let (is_limited, may_overdraw) = (cx.is_limited(), cx.metadata.cluster.has(Feature::Overdrafts));
    let file = cx.files.touch(inode).expect("a handle keeps its file");
    if cx.sink.journal.is_on() {
        file.data.enable_journal();
    }
    let is_first = !is_through && file.size.attributes().mtime.is_none();
    let by = WriteAttributes { mtime: (!cx.config.kernel_write_back).then_some(stamp), clear_set_ids, sparse: false };
    // It may be an `RWF_APPEND`, which the next worker would repeat at the new end.
    let starts_at_end = offset == file.length() && !cx.config.client.exclusive;
    let number = file.write(offset, data.clone(), by, is_through, now);
    cx.buffer.recount(file);
    if is_through && !mode.append {
        file.fresh.require(number);
    }
    if !may_buffer || mode.append || starts_at_end {
        // A repetition would go elsewhere, or other hosts could see it twice.
        cx.sink.cache_reply(id, u64::MAX, |_| CachedReply::Wrote { offset, length });
    }
    if is_answered {
        cx.space.promise(file, end, &cx.leases, is_limited, may_overdraw);
        file.losses.acknowledge(number);
        cx.sink.complete(id, Ok(reply));
    } else {
        file.await_writes(id, !is_through && mode.durable != Durability::Full, Then::Reply(reply));
    }
    let polls = cx.leases.is_contended(inode) && file.open.is_recorded_writer() && file.poll.take_turn(now);
    cache::on_changed(cx, inode, (offset, end), &Content::Bytes(offset, data), is_through.then_some(number));
    if is_first && cx.leases.needs_read_leases() {
        // Only the first write outdates the times in the kernel cache.
        cx.sink.expire(Expired::Inodes(vec![inode]));
    }
    if polls {
        // The other hosts may have closed the file.
        open::send_open(cx, inode, Access::Write, Purpose::Reopen(inode));
    }
    cx.buffer.signal_pressure(&mut cx.files);
}

// ---- flushing ----

pub(super) fn flush_due(cx: &mut Mount, inode: InodeId, policy: &Policy) {
    while let Some(file) = cx.files.get_mut(inode).filter(|_| !cx.pause.is_paused()) {
        let is_urgent = cx.buffer.is_under_pressure() || cx.space.hurries(file);
        // An append must leave before another host's truncate is known, or it would go to its old offset afterwards.
        let may_wait = !cx.leases.is_contended(inode) || file.data.dirty().end() <= file.base().size;
        let (range, awaited) = policy.next_flush(file, cx.config.request_bytes, is_urgent);
        if awaited.claim || cx.space.has_closers(inode) {
            file.blocks.request_claim();
        }
        if awaited.trim {
            await_trim(cx, inode);
        }
        match range {
            Some((start, end)) if cx.buffer.begin_flush(inode, end - start, may_wait) => {
                flush(cx, inode, start, end, policy);
            }
            _ => return,
        }
    }
}

fn flush(cx: &mut Mount, inode: InodeId, start: u64, end: u64, policy: &Policy) {
    let file = cx.files.get_mut(inode).expect("just seen");
    let mut flush = file.take_flush(start, end, cx.leases.cache_epoch(), policy.rights.has(Rights::DEFER_SIZE));
    if cx.config.bugs.has(InjectedBug::BytesForgottenEarly) {
        file.data.unjournal(start, end);
    }
    let chunk = cx.session.chunk(file.base(), ChunkIndex(start / CHUNK_BYTES));
    let op = ChunkOp::Write { chunk, offset: (start % CHUNK_BYTES) as u32, sums: Vec::new() };
    let purpose = StoragePurpose::Flush { inode, start, is_last: flush.is_last };
    flush.sequence = request::chunk(cx, (inode, chunk.index), op, flush.pieces.clone(), purpose);
    let file = cx.files.get_mut(inode).expect("just seen");
    file.data.begin_flush(flush);
    cx.buffer.recount(file);
}

pub(super) fn on_flushed(cx: &mut Mount, inode: InodeId, start: u64, result: Result<(), ClientError>) {
    let buffers = !is_through(cx, inode);
    let Some(file) = cx.files.touch(inode) else { return };
    let Some(mut flush) = file.data.end_flush(start) else { return };
    let (end, number, is_cacheable) =
        (flush.end, flush.number, buffers && flush.cache_epoch == cx.leases.cache_epoch());
    cx.buffer.end_flush(end - start);
    flush.is_last |= cx.config.bugs.has(InjectedBug::SizeNotCommitted);
    match result {
        Ok(()) => file.on_flushed(flush, is_cacheable, &mut cx.pages),
        Err(_) => cx.pages.remove(inode, start, end),
    }
    file.data.unjournal(start, end);
    cx.buffer.recount(file);
    result.err().into_iter().for_each(|error| sync::lose(cx, inode, number, error));
}

/// Waits until storage has removed the bytes of a truncate, before anything is written there.
pub(super) fn await_trim(cx: &mut Mount, inode: InodeId) {
    if cx.files.get_mut(inode).is_some_and(|file| file.queue.set_awaits_trim(true)) {
        request::query(cx, Query::AwaitTrim { inode }, Purpose::File(inode, FilePurpose::AwaitTrim));
    }
}

/// Dirty bytes from the offset that `from` returns can never be stored.
pub(super) fn drop_dirty(cx: &mut Mount, inode: InodeId, from: fn(&File) -> u64, error: ClientError) {
    let Some(file) = cx.files.get_mut(inode) else { return };
    let number = file.data.durable_below();
    file.drop_dirty(ByteRange::new(from(file), u64::MAX));
    cx.buffer.recount(file);
    sync::lose(cx, inode, number, error);
}
