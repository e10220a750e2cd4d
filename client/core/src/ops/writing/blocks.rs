//! Has a file's blocks counted and freed, and preallocates space for `fallocate(2)`.
//!
//! ```text
//! fallocate ──▶ counted against the limit ──▶ preallocated chunk by chunk ──storage refuses──▶ the rest is freed again
//! ```

use super::write;
use crate::call::{Call, CallId, Reply};
use crate::error::ClientError;
use crate::file::{Allocating, Change, File, Files, MountLosses, Need, Op, Space, counting};
use crate::journal::Origin;
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::ordering::sync;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{FilePurpose, Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::rpc::Cluster;
use crate::sink::Sink;
use holdfast_types::limits::FILE_BYTES_MAX;
use holdfast_types::{ChunkIndex, InodeId};
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::namespace::{NamespaceError, Outcome};

/// Whether a call may make or reserve a hole, so that it must wait until the feature level is known.
pub(in crate::ops) fn needs_map(cluster: &Cluster, files: &Files, call: &Call) -> bool {
    let length = |inode| files.get(inode).map_or(0, |file| file.length());
    !cluster.has_map()
        && (matches!(call, Call::Zero { .. } | Call::Allocate { .. } | Call::Copy { .. })
            || Need::of(call, files).is_some_and(|need| need.start > Some(length(need.inode))))
}

// ---- claims ----

/// `is_short`: the limit is near, so the file gives up the reservation that it does not need.
pub(super) fn claim(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId, is_short: bool) {
    if let Some(mutation) = files.get_mut(inode).map(|file| counting::begin_claim(file, is_short)) {
        cx.mutate(mutation, Purpose::File(inode, FilePurpose::Claim));
    }
}

pub(in crate::ops) fn on_claimed(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    losses: &mut MountLosses,
    inode: InodeId,
    result: Result<Outcome, ClientError>,
) {
    let is_contended = !data.files.buffers(inode);
    let is_final = space.reclaim.on_answer(inode);
    let Some(file) = data.files.touch(inode) else { return };
    file.queue.finish();
    let Err(error) = counting::on_counted(file, result) else { return file.fresh.on_answer() };
    let is_over_limit = error == NamespaceError::Quota.into() && !is_contended;
    match error {
        ClientError::Namespace(NamespaceError::NotFound) => cache::on_gone(cx.names, data, inode),
        ClientError::Namespace(NamespaceError::Stale) => file.fresh.invalidate(),
        _ if is_over_limit && !is_final => space.reclaim.on_refused(cx.sink, &mut data.files, inode),
        _ if is_over_limit && file.blocks.break_promise() => space.on_limit_lowered(),
        error => {
            let oldest = counting::drop_unclaimed(file);
            let number = file.losses.first_lost(oldest, &error);
            data.buffer.recount(file);
            space.request_query();
            sync::lose(cx.sink, data, losses, inode, number, error);
        }
    }
}

// ---- freeing ----

/// Frees blocks that storage does not hold. Calls that wait for the file's writes also wait for this.
pub(super) fn free(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId, ranges: Vec<ByteRange>) {
    let Some(file) = files.get_mut(inode) else { return };
    file.queue.begin(Op::Change { left: 1 });
    let mutation = counting::begin_count(file, Vec::new(), ranges, false);
    cx.mutate(mutation, Purpose::File(inode, FilePurpose::Free));
}

/// A failure leaves too much counted, and loses nothing.
pub(in crate::ops) fn on_freed(
    files: &mut Files,
    space: &mut Space,
    inode: InodeId,
    result: Result<Outcome, ClientError>,
) {
    let Some(file) = files.touch(inode) else { return };
    file.queue.finish();
    _ = counting::on_counted(file, result);
    space.request_query();
}

// ---- allocating ----

pub(in crate::ops) fn start(cx: &mut Requester<'_>, data: &mut FileData, space: &mut Space, id: CallId, call: Call) {
    let Call::Allocate { handle, offset, length } = call else { return };
    let Some((inode, _)) = data.files.handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    if cx.config.read_only {
        return cx.sink.fail(id, NamespaceError::ReadOnly);
    }
    if offset.saturating_add(length) > FILE_BYTES_MAX {
        return cx.sink.fail(id, NamespaceError::TooLarge);
    }
    // If the previous worker got as far as the request's next step, another host may have truncated the file since.
    if length == 0 || !cx.metadata.cluster.has_map() || cx.recovery.has_zeroing(cx.sink, id) {
        return cx.sink.complete(id, Ok(Reply::Done));
    }
    if !write::take_space(&cx.leases, data, space, id, call) {
        return;
    }
    let file = data.files.touch(inode).expect("a handle keeps its file");
    file.run.on_other_change();
    if file.mode().is_through() {
        file.fresh.require(file.data.next_number());
    }
    file.queue.push(Change::Allocate(Allocating::new(id, ByteRange::new(offset, offset + length))));
}

/// Whether a call is the rest of an `fallocate` that another host's truncate has overtaken.
pub(super) fn is_overtaken(sink: &Sink, file: &File, id: CallId) -> bool {
    sink.calls.origin(id).is_some_and(|origin| file.blocks.is_allocation_cut(origin.request, file.base()))
}

/// The call is first in its queue.
pub(super) fn begin(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId, allocating: Allocating) {
    let is_limited = cx.is_limited();
    let Some(file) = files.get_mut(inode) else { return };
    if !cx.sink.calls.is_pending(allocating.id()) {
        files.touch(inode);
    } else if file.base().trim_from.is_some() && !file.is_gone() {
        // The trim would remove what is preallocated.
        file.queue.push_front(Change::Allocate(allocating));
        write::await_trim(cx, files, inode);
    } else if file.block_view().has_free_holes() {
        let mutation = counting::begin_count(file, vec![allocating.range().outer()], Vec::new(), is_limited);
        file.queue.begin_allocating(allocating);
        cx.mutate(mutation, Purpose::File(inode, FilePurpose::Allocate));
    } else {
        // The file awaits its recount. Until then it counts with its size, which the caller raises next.
        cx.sink.complete(allocating.id(), Ok(Reply::Done));
        files.touch(inode);
    }
}

pub(in crate::ops) fn on_counted(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    inode: InodeId,
    result: Result<Outcome, ClientError>,
) {
    let Some(file) = data.files.touch(inode) else { return };
    let added = counting::on_counted(file, result);
    if added == Err(NamespaceError::Stale.into())
        && !file.is_gone()
        && let Some(allocating) = file.queue.finish_allocating()
    {
        // Another host has emptied the file. The call goes on after that truncate, with the new generation.
        file.fresh.invalidate();
        return file.queue.push_front(Change::Allocate(*allocating));
    }
    let generation = file.base().generation;
    let cuts = file.base().cuts;
    let end = whole_blocks(file.length());
    if let Some(allocating) = file.queue.allocating() {
        allocating.on_counted(added);
        if let Some(Origin { request, .. }) = cx.sink.calls.origin(allocating.id()) {
            if file.blocks.was_extended_by(request) {
                // If the file is shorter now, another host's truncate has followed, and would have freed the rest.
                allocating.stop_at(end);
            }
            file.blocks.on_allocated(request, generation, cuts);
        }
    }
    preallocate(cx, data, space, inode);
}

pub(in crate::ops) fn on_preallocated(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    inode: InodeId,
    index: ChunkIndex,
    result: Result<(), ClientError>,
) {
    if let Some(allocating) = data.files.touch(inode).and_then(|file| file.queue.allocating()) {
        allocating.on_answer(index, result);
        preallocate(cx, data, space, inode);
    }
}

/// Sends the next requests to storage, or answers the call.
fn preallocate(cx: &mut Requester<'_>, data: &mut FileData, space: &mut Space, inode: InodeId) {
    while let Some(file) = data.files.get_mut(inode)
        && let Some(part) = file.queue.allocating().and_then(|allocating| allocating.next_part(&cx.sink.calls))
    {
        let chunk = cx.session.chunk(file.base(), part.index);
        let op = ChunkOp::Allocate { chunk, offset: part.offset, length: part.length };
        chunks::request(cx, data, inode, part.index, op, Vec::new(), StoragePurpose::Preallocate(inode, part.index));
    }
    let Some(file) = data.files.get_mut(inode) else { return };
    let Some(allocating) = file.queue.finish_allocating() else { return };
    let id = allocating.id();
    let unused = allocating.unused();
    if !unused.is_empty() {
        file.queue.push_front(Change::Free(unused));
    }
    let result = allocating.result();
    if result.is_err() {
        space.on_refused(inode);
        space.request_query();
    }
    cx.sink.complete(id, result.map(|()| Reply::Done));
}
