//! Writes, and their flushes to storage.
//!
//! With the right to buffer, a write is answered from the buffer. Otherwise it is written through: it takes the same
//! path, and the call waits until its bytes are durable and its size is committed.

use super::{declare, full_pool, write_backs};
use crate::call::{Call, CallId, Durability, OpenMode, Reply};
use crate::effect::Expired;
use crate::error::ClientError;
use crate::file::{File, Files, MountLosses, Need, Policy, Space, Then, WriteAttributes, patch};
use crate::journal::CachedReply;
use crate::lease::Leases;
use crate::ops::chunks;
use crate::ops::leases::{beside_readers, file_turns};
use crate::ops::names::open;
use crate::ops::ordering::{order, sync};
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{FilePurpose, Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::pause::Pause;
use crate::sink::{Sink, WaitFor};
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::{ChunkIndex, InjectedBug, InodeId, check};
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::group::CopyRun;
use holdfast_wire::lease::{FileUse, Rights};
use holdfast_wire::namespace::{NamespaceError, Query};
use holdfast_wire::open::Access;

pub(in crate::ops) fn start(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    losses: &mut MountLosses,
    id: CallId,
    call: Call,
) {
    let Call::Write { handle, .. } = call else { return };
    let Some((inode, mode)) = data.files.handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    let passes = || data.files.get(inode).is_some_and(|file| data.buffer.lets_pass(file, &call));
    let may_go = (data.buffer.next_waiting().is_none() && fits(&cx.leases, data, space, &call))
        || (passes() && has_space(&cx.leases, &data.files, space, &call));
    let file = data.files.get_mut(inode).expect("a handle keeps its file");
    if let Some(error) = file.losses.refuse_write()
        && check!("a write fails after a lost one")
    {
        losses.told(inode, &mut file.losses, &mut cx.sink.journal);
        cx.sink.fail(id, error);
    } else if cx.config.read_only {
        cx.sink.fail(id, NamespaceError::ReadOnly);
    } else if check!("a write waits for a blocked file", file.is_blocked()) {
        cx.sink.calls.park(WaitFor::File(inode), id, call);
    } else if check!("a write reaches a lost tail", reaches_lost_tail(file, mode, &call)) {
        cx.sink.fail(id, ClientError::Damaged);
    } else if check!("a write waits for memory or space", !may_go) {
        data.buffer.enqueue(&mut data.files, id, call);
    } else if mode.append && file.mode().is_through() {
        file.queue.push_append(id, call);
        data.files.touch(inode);
    } else {
        buffer(cx, data, space, id, call);
    }
}

/// Whether a write would go where no read can get it back.
fn reaches_lost_tail(file: &File, mode: OpenMode, call: &Call) -> bool {
    let Call::Write { offset, data, .. } = call else { return false };
    file.base().lost_from().is_some_and(|from| mode.append || offset.saturating_add(data.len() as u64) > from)
}

/// Whether a call need not wait for the buffer: there is memory and space for it, or it is about to fail.
pub(in crate::ops) fn fits(leases: &Leases, data: &FileData, space: &Space, call: &Call) -> bool {
    data.buffer.bytes() == 0
        || full_pool::refuses(data, call)
        || (data.buffer.has_memory_for(call) && has_space(leases, &data.files, space, call))
}

fn has_space(leases: &Leases, files: &Files, space: &Space, call: &Call) -> bool {
    Need::of(call, files).is_none_or(|need| space.covers(need, files.get(need.inode), leases))
}

/// Returns whether a grant covered the need.
pub(super) fn charge(leases: &Leases, files: &Files, space: &mut Space, need: Need) -> bool {
    space.charge(need, files.get(need.inode), leases)
}

/// Charges a call that may extend a file without writing. Returns false if it waits, and will start again.
pub(super) fn take_space(leases: &Leases, data: &mut FileData, space: &mut Space, id: CallId, call: Call) -> bool {
    let fits = fits(leases, data, space, &call);
    match Need::of(&call, &data.files) {
        Some(need) if fits => _ = charge(leases, &data.files, space, need),
        Some(_) => data.buffer.enqueue(&mut data.files, id, call),
        None => {}
    }
    fits
}

/// When the caller of a write gets its reply.
#[derive(Clone, Copy)]
enum Acknowledge {
    /// At once: the mount may buffer this file's data, and has space for it.
    Buffered,
    /// Once the service has counted the bytes against the limit of a shared volume.
    Granted,
    /// Once the bytes are durable, with a size that covers them.
    Stored,
    /// Once the times are as safe too. Without a lease, other hosts then see the write.
    Committed,
}

impl Acknowledge {
    fn of(durable: Durability, must_commit: bool, has_space: bool, needs_grant: bool) -> Self {
        match durable {
            _ if must_commit => Self::Committed,
            Durability::Full => Self::Committed,
            Durability::Data => Self::Stored,
            // The cluster may refuse the bytes, and this call must then fail.
            Durability::Buffered if !has_space => Self::Stored,
            Durability::Buffered if needs_grant => Self::Granted,
            Durability::Buffered => Self::Buffered,
        }
    }
}

/// Puts a write into the buffer. The end of the step flushes it if that is due ([`flush_due`]).
pub(super) fn buffer(cx: &mut Requester<'_>, data: &mut FileData, space: &mut Space, id: CallId, call: Call) {
    let need = Need::of(&call, &data.files);
    let is_store_after_close = data.files.is_store_after_close(&call);
    let stamp = cx.stamp();
    let now = cx.now();
    let Call::Write { handle, offset, data: bytes, clear_set_ids, from_cache, .. } = call else { return };
    let Some((file, mode)) = data.files.by_handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    let inode = file.inode();
    let offset = if mode.append { file.length() } else { offset };
    let length = bytes.len() as u32;
    let end = offset.saturating_add(length.into());
    let reply = Reply::Written { offset, length };
    if length == 0 {
        return cx.sink.complete(id, Ok(reply));
    }
    if end > FILE_BYTES_MAX {
        return cx.sink.fail(id, NamespaceError::TooLarge);
    }
    if check!("a write to a deleted file fails", file.is_gone()) {
        return cx.sink.fail(id, ClientError::Stale);
    }

    cx.keep_lease(inode);
    let is_through = file.mode().is_through();
    let needs_grant =
        need.is_some_and(|need| space.needs_grant(need, data.files.get(inode), &cx.leases, cx.is_limited()));
    let has_space = need.is_none_or(|need| charge(&cx.leases, &data.files, space, need));
    let file = data.files.touch(inode).expect("a handle keeps its file");
    let is_first_under_lease = !is_through && file.size.attributes().mtime.is_none();
    // A write at the end may be an `RWF_APPEND`, which the next worker would repeat at the new end.
    let may_be_append = mode.append || (offset == file.length() && !cx.config.client.exclusive);

    if needs_grant && !is_through && file.data.dirty().end() <= file.limit() && !file.block_view().has_unclaimed() {
        file.losses.on_granted(file.data.last_number());
    }
    if cx.sink.journal.is_on() {
        file.data.enable_journal();
    }
    let by = WriteAttributes { mtime: (!cx.config.kernel_write_back).then_some(stamp), clear_set_ids, sparse: false };
    if mode.append {
        let is_first = !file.run.is_appending() && !file.has_unsafe_data() && !file.has_grown();
        file.run.on_append(offset, end, file.base().size, is_first);
    } else {
        file.run.on_other_change();
    }
    let number = file.write(offset, bytes.clone(), by, now);
    if from_cache && !is_through {
        write_backs::on_write(cx, file, number);
    }
    if is_store_after_close {
        file.losses.acknowledge(number);
    }
    data.buffer.recount(file);
    if !is_through {
        order::on_write(cx, inode);
    }
    if cx.leases.only_appends(inode) || file.turn.usage() == Some(FileUse::Append) {
        file.append_ends.add(offset, end, file.base().size);
    }
    if is_through && !mode.append && !cx.config.bugs.has(InjectedBug::WriteWithoutRefresh) {
        // Another host may have truncated the file. An append has just learned the size from its reservation.
        file.fresh.require(number);
    }
    // No program waits for a write-back, so no other host can depend on its reply.
    let commits_in_turn = !from_cache && file.turn.commits(mode.append, cx.config.writes_before_turn);
    let acknowledge = Acknowledge::of(mode.durable, is_through || commits_in_turn, has_space, needs_grant);
    if !matches!(acknowledge, Acknowledge::Buffered) || may_be_append {
        // A repetition would go elsewhere, or undo a change that was made while this call waited.
        cx.sink.cache_reply(id, u64::MAX, |_| CachedReply::Wrote { offset, length });
    }

    match acknowledge {
        Acknowledge::Buffered => {
            cx.sink.ensure(cx.leases.cover(inode).keeps_others_out(), "only a lease lets a write return early");
            space.promise(file, end, &cx.leases, cx.is_limited(), cx.metadata.cluster.level());
            file.losses.acknowledge(number);
            cx.barriers.on_write(inode);
            cx.sink.complete(id, Ok(reply));
        }
        Acknowledge::Granted => file.await_grant(id, Then::Reply(reply)),
        Acknowledge::Stored => file.await_writes(id, true, Then::Reply(reply)),
        Acknowledge::Committed => file.await_writes(id, false, Then::Reply(reply)),
    }

    if !is_through {
        file.streak.on_buffered();
    } else if !from_cache && matches!(mode.durable, Durability::Buffered) {
        beside_readers::on_write_through(cx, file);
    }
    let asks_for_lease = is_through && file.open.is_recorded_writer() && file.poll.take_due(now);
    if commits_in_turn && matches!(mode.durable, Durability::Buffered) {
        file_turns::on_write_waits(cx, &mut data.files, inode, mode.append);
    }
    declare::on_write(cx, data, inode, offset);
    data.files.on_written(inode, offset, bytes, (is_through || commits_in_turn).then_some(number));
    if is_first_under_lease && cx.leases.needs_read_leases() {
        // Only the first write outdates the times in the kernel cache.
        cx.sink.expire(Expired::Inodes(vec![inode]));
    }
    if asks_for_lease {
        // The other hosts may have closed the file.
        open::send_open(cx, &mut data.files, inode, Access::Write, Purpose::Reopen(inode));
    }
    data.buffer.signal_pressure(&mut data.files);
}

/// Answers the writes whose space the service has granted. They stay in the buffer.
pub(in crate::ops) fn answer_granted(cx: &mut Requester<'_>, file: &mut File) {
    // Without the right to buffer, they wait until they are stored.
    if file.mode().is_through() {
        return;
    }
    for sync in file.take_granted_syncs() {
        if let Then::Reply(reply) = sync.then {
            cx.barriers.on_write(file.inode());
            cx.sink.complete(sync.caller, Ok(reply));
        }
    }
}

// ---- flushing ----

pub(in crate::ops) fn flush_due(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &Space,
    pause: &Pause,
    inode: InodeId,
    policy: &Policy,
) {
    while let Some(file) = data.files.get_mut(inode).filter(|_| !pause.is_paused()) {
        let is_urgent = data.buffer.is_under_pressure() || space.hurries(file);
        // An append must leave before another host's truncate is known, or it would go to its old offset afterwards.
        let may_wait = !file.mode().is_through() || file.data.dirty().end() <= file.base().size;
        let (range, awaited) =
            policy.next_flush(file, cx.config.request_bytes, write_backs::flush_floor(file), is_urgent);
        let range = range.filter(|_| !order::holds_flush(cx, file, is_urgent || policy.is_pressing(file)));
        let range = range.filter(|_| !write_backs::holds_flush(cx, file));
        if awaited.claim || space.has_closers(inode) {
            file.blocks.request_claim();
        }
        let may_patch = file.data.is_kept_together() && cx.metadata.cluster.has_map();
        if let Some((start, end)) = range.filter(|_| may_patch)
            && end - start < file.data.dirty().bytes()
            && let Some(ranges) = patch::ranges(file)
        {
            return flush_patch(cx, data, inode, &ranges);
        }
        let begun = range.filter(|(start, end)| data.buffer.begin_flush(file, end - start, may_wait, cx.now()));
        if awaited.trim {
            await_trim(cx, &mut data.files, inode);
        }
        let Some((start, end)) = begun else { return };
        flush(cx, data, inode, start, end, policy);
    }
}

fn flush(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId, start: u64, end: u64, policy: &Policy) {
    let file = data.files.get_mut(inode).expect("just seen");
    let is_in_turn = cx.closes.position_of(inode).is_none_or(|own| cx.has_reached(own));
    cx.sink.ensure(is_in_turn, "closed files are stored in order");
    let marks_end = policy.marks_end(file, ByteRange::new(start, end));
    let mut flush = file.take_flush(start, end, cx.leases.cache_epoch(), marks_end);
    if cx.config.bugs.has(InjectedBug::BytesForgottenEarly) {
        file.data.unjournal(start, end);
    }
    let chunk = cx.session.chunk(file.base(), ChunkIndex(start / CHUNK_BYTES));
    let op = ChunkOp::Write { chunk, offset: (start % CHUNK_BYTES) as u32, sums: Vec::new() };
    let purpose = StoragePurpose::Flush { inode, start, is_last: flush.is_last };
    flush.sequence = chunks::request(cx, data, inode, chunk.index, op, flush.pieces.clone(), purpose);
    let file = data.files.get_mut(inode).expect("just seen");
    flush.sent = cx.sink.now();
    file.data.begin_flush(flush);
    data.buffer.recount(file);
}

/// Sends all dirty ranges in one request, once each of them may go.
fn flush_patch(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId, ranges: &[ByteRange]) {
    let file = data.files.get_mut(inode).expect("just seen");
    if ranges.iter().any(|range| file.block_view().holds_back(*range)) {
        return file.blocks.request_claim();
    }
    if !file.fresh.covers_all() {
        return;
    }
    let mut flushes = Vec::new();
    for range in ranges {
        // Only the first range waits for the limit on flushes.
        if !data.buffer.begin_flush(file, range.bytes(), flushes.is_empty(), cx.now()) {
            return;
        }
        flushes.push(file.take_flush(range.start, range.end, cx.leases.cache_epoch(), false));
    }
    let start = ranges[0].start;
    let chunk = cx.session.chunk(file.base(), ChunkIndex(start / CHUNK_BYTES));
    let run = |range: &ByteRange| CopyRun {
        offset: (range.start % CHUNK_BYTES) as u32,
        length: range.bytes() as u32,
        sums: Vec::new(),
    };
    let op = ChunkOp::Patch { chunk, runs: ranges.iter().map(run).collect() };
    let payload = flushes.iter().flat_map(|flush| flush.pieces.iter().cloned()).collect();
    let purpose = StoragePurpose::Flush { inode, start, is_last: false };
    let sequence = chunks::request(cx, data, inode, chunk.index, op, payload, purpose);
    let file = data.files.get_mut(inode).expect("just seen");
    file.data.begin_patch(flushes, sequence, cx.now());
    data.buffer.recount(file);
}

/// Ends the flushes of an answered request. The first of them begins at `start`.
pub(in crate::ops) fn on_answer(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    start: u64,
    op: &ChunkOp,
    result: Result<(), ClientError>,
) {
    let ChunkOp::Patch { chunk, runs } = op else { return on_flushed(cx, data, losses, inode, start, result) };
    for run in runs {
        on_flushed(cx, data, losses, inode, chunk.index.0 * CHUNK_BYTES + u64::from(run.offset), result.clone());
    }
}

fn on_flushed(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    start: u64,
    result: Result<(), ClientError>,
) {
    let may_cache = cx.leases.has(inode, Rights::CACHE_DATA);
    let Some(file) = data.files.touch(inode) else { return };
    let Some(mut flush) = file.data.end_flush(start) else { return };
    cx.sink.ensure(flush.sequence.is_some() == file.mode().is_through(), "a flush is answered in its own mode");
    let end = flush.end;
    let number = flush.number;
    let is_cacheable = may_cache && flush.cache_epoch == cx.leases.cache_epoch();
    if result.is_ok() {
        data.buffer.measure_flush(end - start, flush.sent, cx.sink.now());
    }
    data.buffer.end_flush(end - start);
    flush.is_last |= cx.config.bugs.has(InjectedBug::SizeNotCommitted);
    match &result {
        Ok(()) => data.files.on_flushed(inode, flush, is_cacheable),
        Err(_) => data.files.on_flush_failed(inode, &flush),
    }
    let file = data.files.get_mut(inode).expect("just seen");
    file.data.unjournal(start, end);
    data.buffer.recount(file);
    // The removal of a file gives up the bytes that wait for space, so that its own space can be freed.
    let is_given_up =
        result == Err(ClientError::NoSpace) && file.is_unreadable() && file.losses.is_acknowledged(number);
    if let Some(error) = result.err().filter(|_| !is_given_up) {
        sync::lose(cx.sink, data, losses, inode, number, error);
    }
}

/// Waits until storage has removed the bytes of a truncate, before anything is written there.
pub(super) fn await_trim(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId) {
    if files.get_mut(inode).is_some_and(|file| file.queue.set_awaits_trim(true)) {
        cx.query(Query::AwaitTrim { inode }, Purpose::File(inode, FilePurpose::AwaitTrim));
    }
}

/// Dirty bytes from the offset that `from` returns can never be stored.
pub(super) fn drop_dirty(
    sink: &mut Sink,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    from: fn(&File) -> u64,
    error: ClientError,
) {
    let Some(file) = data.files.get_mut(inode) else { return };
    let number = file.losses.first_lost(file.data.durable_below(), &error);
    file.drop_dirty(ByteRange::new(from(file), u64::MAX));
    data.buffer.recount(file);
    sync::lose(sink, data, losses, inode, number, error);
}
