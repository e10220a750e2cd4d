//! Reads, and the size that a read or a search needs first.
//!
//! Without a lease, the size and the bytes come from two places. The mount reads the bytes for a known size, and then
//! asks the service whether the file was truncated meanwhile. If so the read starts again, because it may have found
//! bytes that another host has written above the cut and not committed.

use super::mount::Mount;
use super::purpose::{Purpose, StoragePurpose};
use super::{atime, cache, request, seek};
use crate::call::{Call, CallId, Data, HandleId, Reply};
use crate::error::ClientError;
use crate::file::{Read, Then, View};
use crate::sink::WaitFor;
use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, Epoch, GroupId, InodeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;

/// Returns the inode of a read or a search with the call, unless that has failed or must wait.
fn admit(cx: &mut Mount, id: CallId, call: Call) -> Option<(InodeId, Call)> {
    let (Call::Read { handle, .. } | Call::Seek { handle, .. }) = call else { return None };
    match cx.files.by_handle(handle) {
        None => cx.sink.fail(id, ClientError::BadHandle),
        // Storage has purged its chunks, and would answer with holes.
        Some((file, ..)) if file.is_gone() => cx.sink.fail(id, ClientError::Stale),
        Some((file, ..)) if file.is_blocked() => cx.sink.calls.park(WaitFor::File(file.inode()), id, call),
        Some((file, ..)) => return Some((file.inode(), call)),
    }
    None
}

/// Starts a read or a search.
pub(super) fn start(cx: &mut Mount, id: CallId, call: Call) {
    let Some((inode, call)) = admit(cx, id, call) else { return };
    let now = cx.now();
    let caches_all = cx.leases.may(inode, Rights::CACHE_ALL, now);
    if let Call::Read { handle, offset, length } = call {
        let lease = cache::data_lease(cx, inode);
        if caches_all || lease.is_some() {
            return begin(cx, id, (handle, offset, length), lease, false);
        }
        let file = cx.files.get_mut(inode).expect("a handle keeps its file");
        let lacks_lease = cx.leases.may(inode, Rights::CACHE_NAMES, now)
            && cx.names.data_lease(inode).is_none()
            && cx.leases.is_contended(inode);
        if lacks_lease && !file.open.has_writers() && file.poll.take_turn(now) {
            // The other hosts may have stopped writing.
            return request::attributes(cx, inode, Purpose::Size(id, Box::new(call)));
        }
        // The old size will do within the file, unless a trim is pending. An unrecorded open does not keep other hosts
        // from getting a write lease once the read lease has expired.
        let will_do = offset < file.base().size && file.base().trim_from.is_none() && !file.is_unrecorded();
        if will_do && cx.leases.is_contended(inode) {
            return begin(cx, id, (handle, offset, length), None, true);
        }
    }
    if caches_all || cache::refresh_from_lease(cx, inode) {
        on_size(cx, id, call);
    } else {
        request::attributes(cx, inode, Purpose::Size(id, Box::new(call)));
    }
}

/// Continues a read or a search whose file has just been refreshed.
pub(super) fn on_size(cx: &mut Mount, id: CallId, call: Call) {
    match cx.sink.calls.is_pending(id).then(|| admit(cx, id, call)).flatten() {
        Some((inode, Call::Read { handle, offset, length })) => {
            let lease = cache::data_lease(cx, inode);
            begin(cx, id, (handle, offset, length), lease, false);
        }
        // Storage would report the lost bytes as a hole, which a copy skips.
        Some((inode, _)) if cx.files.get(inode).is_some_and(|file| file.base().lost_from().is_some()) => {
            cx.sink.fail(id, ClientError::Damaged);
        }
        Some((_, Call::Seek { handle, offset, seek })) => seek::begin(cx, id, (handle, offset, seek)),
        _ => {}
    }
}

fn begin(cx: &mut Mount, id: CallId, request: (HandleId, u64, u32), lease: Option<u64>, is_size_old: bool) {
    let ((handle, offset, length), cache_epoch) = (request, cx.leases.cache_epoch());
    let (file, _, stream) = cx.files.by_handle(handle).expect("admitted");
    let (inode, is_contended) = (file.inode(), cx.leases.is_contended(file.inode()));
    let is_cached = lease.is_some() || cx.leases.may(inode, Rights::CACHE_ALL, cx.sink.now());
    let view = View { cache_epoch, lease, is_cached, is_contended, is_size_old };
    let end = offset.saturating_add(u64::from(length)).min(view.size(file));
    if offset >= end {
        return cx.sink.complete(id, Ok(Reply::Data(Data::default())));
    }
    if file.base().lost_from().is_some_and(|from| end > from) {
        return cx.sink.fail(id, ClientError::Damaged);
    }
    let done = cx.reads.begin((id, request), end, (file, view), &mut cx.pages);
    if is_cached {
        cx.reads.read_ahead((file, view), stream, &cx.pages, (offset, end));
    }
    atime::on_read(cx, handle);
    if let Some(read) = done {
        cx.leases.hits.reads += u64::from(lease.is_some());
        finish(cx, read);
    }
    for (fetch, start, end) in cx.reads.take_unsent() {
        let base = cx.files.get(inode).expect("a handle keeps its file").base();
        let chunk = cx.session.chunk(base, ChunkIndex(start / CHUNK_BYTES));
        let op = ChunkOp::Read { chunk, offset: (start % CHUNK_BYTES) as u32, length: (end - start) as u32 };
        request::chunk(cx, (inode, chunk.index), op, Vec::new(), StoragePurpose::Fetch(fetch));
    }
}

fn finish(cx: &mut Mount, read: Read) {
    let (id, shows_write) = (read.id, read.shows_write);
    match (cx.files.touch(read.inode), shows_write) {
        (Some(file), _) if file.is_gone() => cx.sink.fail(id, ClientError::Stale),
        (Some(file), Some(number)) => file.await_sync(id, number, false, None, Then::Reply(read.reply())),
        _ => cx.sink.complete(id, Ok(read.reply())),
    }
}

/// `view`: in which the answer was given.
pub(super) fn on_fetched(cx: &mut Mount, number: u64, view: (GroupId, Epoch), result: Result<Bytes, ClientError>) {
    if matches!(result, Err(ClientError::Damaged)) {
        cx.reads.on_damaged(number).into_iter().for_each(|read| cx.sink.calls.restart(read.id, read.call()));
    }
    let Some((fetch, reads)) = cx.reads.on_fetched(number, result.as_ref().ok().cloned()) else { return };
    let (inode, lease) = (fetch.inode, fetch.view.lease);
    if let Err(error) = result {
        cx.files.touch(inode);
        return reads
            .into_iter()
            .filter_map(|read| cx.reads.take(read))
            .for_each(|read| cx.sink.fail(read.id, error.clone()));
    }
    if let Some((file, basis)) = cx.files.get_mut(inode).zip(fetch.confirms) {
        file.confirmed.add(basis, view.0, view.1);
    }
    reads.into_iter().for_each(|read| on_filled(cx, read));
    let is_current = cx.files.get(inode).is_some_and(|file| file.base().generation == fetch.generation);
    let is_leased =
        cx.leases.has(inode, Rights::CACHE_ALL) || (lease.is_some() && cache::data_lease(cx, inode) == lease);
    if fetch.view.is_cached && fetch.view.cache_epoch == cx.leases.cache_epoch() && is_leased && is_current {
        fetch.cache(&mut cx.pages);
    }
}

fn on_filled(cx: &mut Mount, number: u64) {
    let Some(read) = cx.reads.get(number) else { return };
    let (inode, lease) = (read.inode, read.lease);
    if read.needs_check() {
        return match cache::refresh_from_lease(cx, inode) {
            true => on_checked(cx, number, Ok(())),
            false => request::attributes(cx, inode, Purpose::ReadCheck(number)),
        };
    }
    // After a recall, some bytes may be from before another host's write and some from after it.
    let holds = lease.is_none() || cache::data_lease(cx, inode) == lease;
    let Some(read) = cx.reads.take(number) else { return };
    cx.files.touch(inode);
    if holds { finish(cx, read) } else { cx.sink.calls.restart(read.id, read.call()) }
}

pub(super) fn on_checked(cx: &mut Mount, number: u64, result: Result<(), ClientError>) {
    let Some(read) = cx.reads.take(number) else { return };
    let is_confirmed = cx.files.touch(read.inode).is_some_and(|file| read.is_confirmed_by(file.base()));
    match result {
        Ok(()) if is_confirmed => finish(cx, read),
        Ok(()) => on_size(cx, read.id, read.call()),
        Err(error) => cx.sink.fail(read.id, error),
    }
}
