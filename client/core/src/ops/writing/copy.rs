//! `copy_file_range(2)` on the storage nodes.
//!
//! ```text
//! the source is flushed ──▶ the size is reserved ─────────▶ storage copies ──▶ the size is committed
//!                                                                 └──a request fails, or the source was cut──▶ undone
//! ```
//! * A copy only extends a file without holes whose writes the mount may buffer, and holds that file's queue. So no
//!   other host or call sees its bytes before all are stored, and a truncation to the old length undoes it.
//! * It waits for no other session, because the release of the target's lease waits for it. The source is therefore
//!   checked only against a lease.
//! * Whatever goes wrong, the call is *declined*. Its caller then reads and writes, which reports any lasting error.

use super::write;
use crate::call::{Call, CallId, Reply};
use crate::effect::Expired;
use crate::error::ClientError;
use crate::file::{Change, Copying, File, Files, MountLosses, Need, Op, SentCopy, Space, Then, Truncations, copied};
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::reading::atime;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{FilePurpose, Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::rpc::StorageRequest;
use crate::sink::{Sink, WaitFor};
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::{ChunkIndex, ChunkKey, InodeId, check};
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::copy::COPY_BYTES_MAX;
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Outcome, SetAttributes};

/// The most that one call copies, in requests. All are in flight at once. By eye: the call's two commits then cost
/// little, and the calls and recalls that wait for it wait no longer than for a few flushes.
const REQUESTS_PER_CALL: u64 = 32;

pub(in crate::ops) fn start(cx: &mut Requester<'_>, data: &mut FileData, losses: &MountLosses, id: CallId, call: Call) {
    let Call::Copy { source: source_handle, source_offset, handle, offset, length } = call else { return };
    let (Some((source, _)), Some((target, mode))) = (data.files.handle(source_handle), data.files.handle(handle))
    else {
        return cx.sink.fail(id, ClientError::BadHandle);
    };
    let has_loss = losses.dropped.concerns(source_handle) || losses.dropped.concerns(handle);
    if !cx.metadata.cluster.has_map() || cx.config.read_only || !mode.write || has_loss {
        return decline(cx.sink, id);
    }
    let is_blocked = |inode: &InodeId| data.files.get(*inode).is_some_and(File::is_blocked);
    if let Some(inode) = [source, target].into_iter().find(is_blocked)
        && check!("a copy waits for a blocked file")
    {
        return cx.sink.calls.park(WaitFor::File(inode), id, call);
    }
    let Some(seen) = truncations(cx, &mut data.files, source) else { return decline(cx.sink, id) };
    let file = data.files.get(source).expect("a handle keeps its file");
    // Writes to a contended file count only once they are committed.
    let size = if file.mode().is_through() { file.base().size } else { file.length() };
    let length = length.min(size.saturating_sub(source_offset)).min(REQUESTS_PER_CALL * request_bytes(cx));
    let range = ByteRange::new(offset, offset.saturating_add(length));
    let copying = Copying { id, source, source_offset, seen, target, range, is_charged: false };
    if range.is_empty() || range.end > FILE_BYTES_MAX || !may_extend(&data.files, &copying) {
        return decline(cx.sink, id);
    }
    atime::on_read(cx, data, source_handle);
    match data.files.touch(source).filter(|file| copied::awaits_flush(file, &copying)) {
        Some(file) => file.await_writes(id, true, Then::Copy(copying)),
        None => enqueue(cx.sink, &mut data.files, copying),
    }
}

/// Storage has the source's bytes.
pub(in crate::ops) fn enqueue(sink: &mut Sink, files: &mut Files, copying: Copying) {
    match files.touch(copying.target) {
        Some(file) => {
            file.run.on_other_change();
            file.queue.push(Change::Copy(copying));
        }
        None => decline(sink, copying.id),
    }
}

pub(in crate::ops) fn decline(sink: &mut Sink, id: CallId) {
    sink.complete(id, Ok(Reply::Done));
}

fn request_bytes(cx: &Requester<'_>) -> u64 {
    cx.config.request_bytes.min(COPY_BYTES_MAX.into())
}

/// A file's truncations so far, if a lease shows that the mount knows them all.
fn truncations(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId) -> Option<Truncations> {
    let is_current = cx.leases.may(inode, Rights::CACHE_ALL, cx.now())
        || cache::data_lease(cx, files, inode).is_some()
        || cache::refresh_from_lease(cx, files, inode);
    files.get(inode).filter(|_| is_current).and_then(copied::truncations)
}

/// Whether the source still has the bytes that the call has found, or newer writes in their place.
fn is_source_uncut(cx: &mut Requester<'_>, files: &mut Files, copying: &Copying) -> bool {
    truncations(cx, files, copying.source) == Some(copying.seen)
}

fn may_extend(files: &Files, copying: &Copying) -> bool {
    let is_sound =
        |file: &File| !file.is_gone() && file.base().lost_from().is_none() && file.losses.pending().is_none();
    // The truncation that undoes a copy would also free preallocated blocks.
    let is_extended = |file: &File| copying.range.start >= file.length() && !file.base().allocation().is_mapped();
    files.buffers(copying.target) && files.get(copying.target).is_some_and(|file| is_sound(file) && is_extended(file))
}

/// The call is first in its queue. This runs again after each request to the metadata service.
pub(super) fn begin(cx: &mut Requester<'_>, data: &mut FileData, space: &mut Space, copying: Copying) {
    let Copying { id, target, range, .. } = copying;
    let need = Need { inode: target, start: Some(range.start), end: range.end, pool_bytes: range.bytes() };
    // Near a limit, the space may be promised to buffered writes.
    let has_space =
        copying.is_charged || data.buffer.bytes() == 0 || space.covers(need, data.files.get(target), &cx.leases);
    let may_go = cx.sink.calls.is_pending(id)
        && has_space
        && may_extend(&data.files, &copying)
        && is_source_uncut(cx, &mut data.files, &copying);
    if check!("a copy on the nodes is given up", !may_go) {
        return give_up(cx.sink, &mut data.files, &copying);
    }
    let file = data.files.get_mut(target).expect("it may be extended");
    if file.base().trim_from.is_some() {
        // The trim would remove what is copied.
        file.queue.push_front(Change::Copy(copying));
        return write::await_trim(cx, &mut data.files, target);
    }
    if !copying.is_charged {
        // The charge counts the blocks that are not wanted yet.
        space.charge(need, Some(file), &cx.leases);
    }
    if copied::want_blocks(file, range) {
        return give_up(cx.sink, &mut data.files, &copying);
    }
    let copying = Copying { is_charged: true, ..copying };
    if range.end <= file.limit() {
        return send(cx, data, copying);
    }
    let mutation = file.begin_reserve(range.end, range.end);
    file.queue.push_front(Change::Copy(copying));
    cx.mutate(mutation, Purpose::File(target, FilePurpose::PrepareCopy));
}

/// Declines a call that was first in its queue and has sent nothing to storage.
fn give_up(sink: &mut Sink, files: &mut Files, copying: &Copying) {
    if let Some(file) = files.touch(copying.target) {
        copied::forget_blocks(file, copying.range);
    }
    decline(sink, copying.id);
}

/// The service has answered the reservation.
pub(in crate::ops) fn on_prepared(
    sink: &mut Sink,
    files: &mut Files,
    space: &mut Space,
    inode: InodeId,
    result: Result<Outcome, ClientError>,
) {
    let Some(file) = files.touch(inode) else { return };
    if matches!(file.queue.finish(), Some(Op::Reserve)) && result.is_ok() {
        file.hold_reservation();
        if file.limit() >= file.size.requested().least {
            return file.fresh.on_answer();
        }
    }
    space.on_refused(inode);
    let Some(Change::Copy(copying)) = file.queue.pop() else { unreachable!("a copy stays first in its queue") };
    give_up(sink, files, &copying);
}

fn send(cx: &mut Requester<'_>, data: &mut FileData, copying: Copying) {
    let Copying { source, target, range, .. } = copying;
    let stamp = (!cx.config.kernel_write_back).then_some(cx.stamp());
    let pieces = copying.pieces(request_bytes(cx));
    cx.keep_lease(target);
    let file = data.files.touch(target).expect("it is first in its queue");
    let base = file.base().clone();
    let sent = SentCopy { copying, old_length: file.length(), has_failed: false };
    file.queue.begin_copy(sent, pieces.len());
    copied::on_sent(file, range, stamp, cx.now());
    // The range lies beyond the end, so it reads as zeros so far. Nothing of it may stay cached.
    data.files.on_zeroed(target, range, None);
    if cx.leases.needs_read_leases() {
        cx.sink.expire(Expired::Inodes(vec![target]));
    }
    for piece in pieces {
        let from = copying.source_of(piece.start);
        let chunk = cx.session.chunk(&base, ChunkIndex(piece.start / CHUNK_BYTES));
        let index = ChunkIndex(from / CHUNK_BYTES);
        let op = ChunkOp::Copy {
            chunk,
            offset: (piece.start % CHUNK_BYTES) as u32,
            source: ChunkKey { inode: source, generation: copying.seen.generation, index, ..chunk },
            source_offset: (from % CHUNK_BYTES) as u32,
            length: piece.bytes() as u32,
        };
        request(cx, data, chunk, op);
    }
}

fn request(cx: &mut Requester<'_>, data: &mut FileData, chunk: ChunkKey, op: ChunkOp) {
    // The lease is not released before the answer, so the change is not contended even if a recall has begun.
    let group = cx.session.group(chunk.inode, chunk.index);
    let request = StorageRequest::new(group, op, Vec::new(), false, StoragePurpose::Copy(chunk.inode));
    data.storage.start(&mut cx.sink.journal, request);
    chunks::send_due(cx, data);
}

/// Storage has answered a request of the copy into `inode`.
pub(in crate::ops) fn on_answer(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    inode: InodeId,
    op: &ChunkOp,
    is_ok: bool,
) {
    let Some(file) = data.files.touch(inode) else { return };
    if let ChunkOp::Copy { chunk, offset, length, .. } = *op {
        let start = chunk.index.0 * CHUNK_BYTES + u64::from(offset);
        copied::on_answered(file, ByteRange::new(start, start + u64::from(length)), cx.now());
        if !is_ok {
            // An earlier attempt may still wait for its source. The primary refuses it after a later change of the
            // range.
            file.queue.fail_copy();
            return request(cx, data, chunk, ChunkOp::Zero { chunk, offset, length });
        }
    }
    let Some(SentCopy { copying, old_length, has_failed }) = file.queue.finish_copy_part() else { return };
    let Copying { id, range, .. } = copying;
    // Storage answers with zeros for what a truncation has removed from the source.
    let stands = !has_failed && cx.sink.calls.is_pending(id) && is_source_uncut(cx, &mut data.files, &copying);
    let file = data.files.get_mut(inode).expect("just seen");
    if stands && !file.is_gone() {
        copied::on_complete(file, range);
        let reply = Reply::Written { offset: range.start, length: range.bytes() as u32 };
        file.await_writes(id, false, Then::Reply(reply));
    } else {
        let set = SetAttributes { size: Some(old_length), ..SetAttributes::default() };
        file.queue.push_front(Change::Set { id, set, is_part: true });
    }
}
