//! Reads, and the size that a read or a search needs first.
//!
//! Without a lease, the size and the bytes come from two places. The mount reads the bytes for a known size, and then
//! asks the service whether the file was truncated meanwhile. If so the read starts again, because it may have found
//! bytes that another host has written above the cut and not committed.

use super::{atime, reread, seek};
use crate::call::{Call, CallId, Data, Reply};
use crate::error::ClientError;
use crate::file::{Files, Read, ReadCall, SeekCall, Then, UnsentFetch, View};
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, WaitFor};
use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, Epoch, GroupId, InodeId, check};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;

/// Returns the inode of a read or a search with the call, unless that has failed or must wait.
fn admit(sink: &mut Sink, files: &mut Files, id: CallId, call: Call) -> Option<(InodeId, Call)> {
    let (Call::Read { handle, .. } | Call::Seek { handle, .. }) = call else { return None };
    match files.by_handle(handle) {
        None => sink.fail(id, ClientError::BadHandle),
        // Storage has purged its chunks, and would answer with holes.
        Some((file, _)) if check!("a read of a deleted file fails", file.is_gone()) => {
            sink.fail(id, ClientError::Stale)
        }
        Some((file, _)) if check!("a read waits for a blocked file", file.is_blocked()) => {
            sink.calls.park(WaitFor::File(file.inode()), id, call)
        }
        Some((file, _)) => return Some((file.inode(), call)),
    }
    None
}

/// Starts a read or a search.
pub(in crate::ops) fn start(cx: &mut Requester<'_>, data: &mut FileData, id: CallId, call: Call) {
    let Some((inode, call)) = admit(cx.sink, &mut data.files, id, call) else { return };
    let now = cx.now();
    let caches_all = cx.leases.may(inode, Rights::CACHE_ALL, now);
    if let Call::Read { handle, offset, length, .. } = call {
        let lease = cache::data_lease(cx, &mut data.files, inode);
        if caches_all || lease.is_some() {
            return begin(cx, data, id, ReadCall { handle, offset, length }, lease, false);
        }
        let file = data.files.get_mut(inode).expect("a handle keeps its file");
        let lacks_lease = cx.leases.may(inode, Rights::CACHE_NAMES, now)
            && cx.names.data_lease(inode).is_none()
            && file.mode().is_through();
        if lacks_lease && !file.open.has_writers() && file.poll.take_due(now) {
            // The other hosts may have stopped writing.
            return cx.attributes(inode, Purpose::Size(id, Box::new(call)));
        }
        // The old size will do within the file, unless a trim is pending. An unrecorded open does not keep other hosts
        // from getting a write lease once the read lease has expired.
        let will_do = offset < file.base().size && file.base().trim_from.is_none() && !file.is_unrecorded();
        if will_do && file.mode().is_through() {
            return begin(cx, data, id, ReadCall { handle, offset, length }, None, true);
        }
    }
    if caches_all || cache::refresh_from_lease(cx, &mut data.files, inode) {
        on_size(cx, data, id, call);
    } else {
        cx.attributes(inode, Purpose::Size(id, Box::new(call)));
    }
}

/// Continues a read or a search whose file has just been refreshed.
pub(in crate::ops) fn on_size(cx: &mut Requester<'_>, data: &mut FileData, id: CallId, call: Call) {
    match cx.sink.calls.is_pending(id).then(|| admit(cx.sink, &mut data.files, id, call)).flatten() {
        Some((inode, Call::Read { handle, offset, length, .. })) => {
            let lease = cache::data_lease(cx, &mut data.files, inode);
            begin(cx, data, id, ReadCall { handle, offset, length }, lease, false);
        }
        // Storage would report the lost bytes as a hole, which a copy skips.
        Some((inode, _)) if data.files.get(inode).is_some_and(|file| file.base().lost_from().is_some()) => {
            cx.sink.fail(id, ClientError::Damaged);
        }
        Some((_, Call::Seek { handle, offset, seek })) => seek::begin(cx, data, id, SeekCall { handle, offset, seek }),
        _ => {}
    }
}

fn begin(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    id: CallId,
    request: ReadCall,
    lease: Option<u64>,
    is_size_old: bool,
) {
    let ReadCall { handle, offset, length } = request;
    let cache_epoch = cx.leases.cache_epoch();
    let (file, _) = data.files.by_handle(handle).expect("admitted");
    let inode = file.inode();
    let is_contended = file.mode().is_through();
    let is_cached = lease.is_some() || cx.leases.may(inode, Rights::CACHE_ALL, cx.sink.now());
    let view = View { cache_epoch, lease, is_cached, is_contended, is_size_old };
    let end = offset.saturating_add(u64::from(length)).min(view.size(file));
    if offset >= end {
        return cx.sink.complete(id, Ok(Reply::Data(Data::default())));
    }
    if check!("a read reaches a lost tail", file.base().lost_from().is_some_and(|from| end > from)) {
        return cx.sink.fail(id, ClientError::Damaged);
    }
    let done = data.files.begin_read(id, request, end, view);
    atime::on_read(cx, data, handle);
    if let Some(read) = done {
        cx.sink.hits.reads += u64::from(lease.is_some());
        finish(cx.sink, &mut data.files, read);
    }
    for UnsentFetch { number, start, end } in data.files.take_unsent_fetches() {
        let base = data.files.get(inode).expect("a handle keeps its file").base();
        let chunk = cx.session.chunk(base, ChunkIndex(start / CHUNK_BYTES));
        let op = ChunkOp::Read { chunk, offset: (start % CHUNK_BYTES) as u32, length: (end - start) as u32 };
        chunks::request(cx, data, inode, chunk.index, op, Vec::new(), StoragePurpose::Fetch(number));
    }
}

fn finish(sink: &mut Sink, files: &mut Files, read: Read) {
    let id = read.id;
    let shows_write = read.shows_write;
    match (files.touch(read.inode), shows_write) {
        (Some(file), _) if file.is_gone() => sink.fail(id, ClientError::Stale),
        (Some(file), Some(number)) => file.await_sync(id, number, false, None, Then::Reply(read.reply())),
        _ => sink.complete(id, Ok(read.reply())),
    }
}

/// `group` and `epoch` name the view in which the answer was given.
pub(in crate::ops) fn on_fetched(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    number: u64,
    group: GroupId,
    epoch: Epoch,
    result: Result<Bytes, ClientError>,
) {
    if matches!(result, Err(ClientError::Damaged)) {
        data.files.on_fetch_damaged(&mut cx.sink.calls, number);
    }
    let Some((fetch, reads)) = data.files.end_fetch(number, result.as_ref().ok().cloned(), cx.now()) else { return };
    let inode = fetch.inode;
    let lease = fetch.view.lease;
    if let Err(error) = result {
        data.files.touch(inode);
        for read in reads.into_iter().filter_map(|read| data.files.take_read(read)) {
            if fetch.prefetch.is_some() {
                cx.sink.calls.restart(read.id, read.call());
            } else {
                cx.sink.fail(read.id, error.clone());
            }
        }
        return;
    }
    if let Some(seen) = fetch.confirms {
        data.files.confirmations.on_round(seen, group, epoch);
    }
    for read in reads {
        on_filled(cx, data, read);
    }
    if data.files.get(inode).is_none() && cache::is_prefetch_current(cx, &fetch) {
        return data.files.cache_fetched(fetch);
    }
    let is_leased = cx.leases.has(inode, Rights::CACHE_ALL)
        || (lease.is_some() && cache::data_lease(cx, &mut data.files, inode) == lease);
    if fetch.view.is_cached
        && fetch.view.cache_epoch == cx.leases.cache_epoch()
        && !check!("no bytes are cached after their lease", !is_leased)
        && data.files.get(inode).is_some()
    {
        data.files.cache_fetched(fetch);
    }
}

fn on_filled(cx: &mut Requester<'_>, data: &mut FileData, number: u64) {
    let Some(read) = data.files.reads().get(number) else { return };
    let inode = read.inode;
    let lease = read.lease;
    if check!("a read without a lease asks for truncates", read.needs_check()) {
        return match cache::refresh_from_lease(cx, &mut data.files, inode) {
            true => on_checked(cx, data, number, Ok(())),
            false => cx.attributes(inode, Purpose::ReadCheck(number)),
        };
    }
    // After a recall, some bytes may be from before another host's write and some from after it.
    let holds = lease.is_none() || cache::data_lease(cx, &mut data.files, inode) == lease;
    let Some(read) = data.files.take_read(number) else { return };
    data.files.touch(inode);
    if !check!("a read starts again after a recall", !holds) {
        finish(cx.sink, &mut data.files, read)
    } else {
        cx.sink.calls.restart(read.id, read.call())
    }
}

pub(in crate::ops) fn on_checked(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    number: u64,
    result: Result<(), ClientError>,
) {
    let Some(read) = data.files.take_read(number) else { return };
    let is_confirmed = data.files.touch(read.inode).is_some_and(|file| read.is_confirmed_by(file.base()));
    match result {
        Ok(()) if !check!("a read starts again after a truncate", !is_confirmed) => {
            finish(cx.sink, &mut data.files, read)
        }
        Ok(()) => {
            if let Some(call) = reread::admit(cx, read.id, read.inode, read.call()) {
                on_size(cx, data, read.id, call);
            }
        }
        Err(error) => cx.sink.fail(read.id, error),
    }
}
