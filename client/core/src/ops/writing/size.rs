//! Runs a file's metadata operations: size commits, size reservations, refreshes and the queued changes.

use super::{append, blocks, close, copy, setattr, write, zero};
use crate::error::ClientError;
use crate::file::{Change, Commit, File, Files, MountLosses, Need, Op, Policy, Space, Step, Then};
use crate::journal::CachedReply;
use crate::lease::Leases;
use crate::namespace::{AsyncLog, NameCache};
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::leases::{acquire, beside_readers};
use crate::ops::ordering::sync;
use crate::ops::state::batch::SizeBatch;
use crate::ops::state::context::{FileData, PendingWrites};
use crate::ops::state::purpose::{FilePurpose, Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::pause::Pause;
use crate::rpc::Cluster;
use crate::sink::Sink;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, InjectedBug, InodeId, Sequence, check};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::namespace::{MTIME_UNCHANGED, Mutation, NamespaceError, Outcome, Query, SizeCommit};
use std::collections::BTreeMap;

pub(in crate::ops) fn policy(
    cx: &Requester<'_>,
    data: &FileData,
    space: &Space,
    pause: &Pause,
    inode: InodeId,
) -> Policy {
    Policy {
        now: cx.now(),
        writeback_delay: beside_readers::writeback_delay(cx, inode),
        defers_size: data.files.buffers(inode) && cx.leases.has(inode, Rights::DEFER_SIZE),
        is_delegation: cx.leases.unrecalled_rights(inode) == Rights::DELEGATION,
        may_close: close::may_send(&cx.session, &cx.leases) && !cx.leases.is_beside_readers(inode),
        is_reclaiming: space.reclaim.is_active() || pause.holds_calls(),
        is_refused: space.reclaim.is_refused(inode),
        is_limited: cx.is_limited(),
        retains_much: data.buffer.retains_much(),
        spare_bytes: space.spare_bytes(&cx.leases),
    }
}

/// Starts a file's next operation, if one is due. The service may not know a file with uncommitted asynchronous ones.
pub(in crate::ops) fn advance(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    inode: InodeId,
    policy: &Policy,
) {
    let is_batched = is_batched(&cx.metadata.cluster, &cx.leases, &cx.log, &data.files, &writes.space, inode);
    let is_free = |file: &&mut File| file.queue.current().is_none() && !cx.log.changes(inode);
    let Some(file) = data.files.get_mut(inode).filter(is_free) else { return };
    let stored_end = file.stored_end();
    match policy.next_step(file) {
        // How a write asks depends on the map. The first one touches the file.
        Some(Step::Refresh) if !file.fresh.covers_all() && !cx.metadata.cluster.has_map() => {}
        Some(Step::Refresh) => {
            // Other hosts may hold the file, so the writes that wait for this answer must take it first.
            let takes = !file.fresh.covers_all();
            file.begin_refresh();
            let query = if takes { Query::Take { inode } } else { Query::GetAttributes { inode } };
            cx.query(query, Purpose::File(inode, FilePurpose::Refresh));
        }
        Some(Step::Change(Change::Set { id, set, is_part })) => setattr::run(cx, data, writes, id, inode, set, is_part),
        Some(Step::Change(Change::Zero(zeroing))) => zero::begin(cx, data, inode, zeroing),
        Some(Step::Change(Change::Allocate(allocating))) => blocks::begin(cx, &mut data.files, inode, allocating),
        Some(Step::Change(Change::Copy(copying))) => copy::begin(cx, data, &mut writes.space, copying),
        Some(Step::Change(Change::Free(ranges))) => blocks::free(cx, &mut data.files, inode, ranges),
        Some(Step::Claim) => blocks::claim(cx, &mut data.files, inode, policy.is_reclaiming),
        Some(Step::Commit) if is_batched => writes.sizes.add(inode),
        Some(step @ (Step::Commit | Step::Release)) => {
            let must_release = matches!(step, Step::Release);
            let is_missed = !must_release && !file.syncs().is_empty() && cx.leases.rights(inode) == Rights::DELEGATION;
            let (size, commit) =
                policy.begin_commit(file, must_release, cx.config.bugs.has(InjectedBug::SizeAheadOfBytes));
            let size = with_own_time(size, file);
            // A new worker completes this commit. If it also extended the file again, it could undo a later truncate.
            let grown = file.syncs().iter().filter(|sync| matches!(sync.then, Then::Grown) && sync.end <= size.size);
            for id in grown.filter_map(|sync| sync.caller.call()) {
                cx.sink.cache_reply(id, u64::MAX, |_| CachedReply::Zeroed { size: None });
            }
            if is_missed {
                acquire::missed(cx, inode);
            }
            if close::may_carry(cx, data, &size) {
                close::send_with_size(cx, &mut data.files, size, commit);
            } else {
                cx.mutate(size.into(), Purpose::File(inode, FilePurpose::Commit(commit)));
            }
        }
        Some(Step::Reserve { bound, least }) => {
            writes.space.charge(Need { inode, start: None, end: bound, pool_bytes: 0 }, Some(file), &cx.leases);
            let mutation = file.begin_reserve(bound, least);
            cx.mutate(mutation, Purpose::File(inode, FilePurpose::Reserve));
        }
        Some(Step::CheckRaced) => check_raced(cx, data, inode),
        Some(Step::Append) => append::begin(cx, data, &mut writes.space, inode),
        Some(Step::FailAppends) => append::fail_all(cx.sink, &mut data.files, inode, &ClientError::Stale),
        // The policy has extended the file. Dirty bytes that waited for a claim need none now, and may be flushed.
        None if file.stored_end() > stored_end => _ = data.files.touch(inode),
        None => {}
    }
}

/// Whether a file's next size commit may join a batch: its writes are over and durable, and a write lease keeps the
/// commit from waiting for another session, which would hold up the whole batch. A reclaim of space waits only for
/// the commits that have begun, so none is batched meanwhile.
fn is_batched(
    cluster: &Cluster,
    leases: &Leases,
    log: &AsyncLog,
    files: &Files,
    space: &Space,
    inode: InodeId,
) -> bool {
    // The release of the volume lease waits for every open file.
    let is_handed_over = |file: &File| leases.is_ending(Scope::Volume) && file.syncs().is_empty();
    let is_finished = |file: &File| {
        (!file.open.has_writers() || is_handed_over(file)) && file.data.is_clean() && file.queue.is_idle()
    };
    files.get(inode).is_some_and(is_finished)
        && !log.changes(inode)
        && !space.reclaim.is_active()
        && leases.covers(inode, Rights::DEFER_SIZE)
        && cluster.has_map()
}

/// Sends the next batch of size commits, if one is due.
pub(in crate::ops) fn send_batch(cx: &mut Requester<'_>, data: &mut FileData, writes: &mut PendingWrites) {
    let is_urgent = cx.awaits_batches(&writes.pause);
    let runs_ahead = cx.config.bugs.has(InjectedBug::SizeAheadOfBytes);
    let mut sizes = Vec::new();
    let mut commits = Vec::new();
    for inode in writes.sizes.take(cx.sink, is_urgent) {
        // The file may have changed while it waited.
        let policy = policy(cx, data, &writes.space, &writes.pause, inode);
        let is_batched = is_batched(&cx.metadata.cluster, &cx.leases, &cx.log, &data.files, &writes.space, inode);
        if let Some(file) = data.files.touch(inode).filter(|_| is_batched)
            && matches!(policy.next_step(file), Some(Step::Commit))
        {
            let (size, commit) = policy.begin_commit(file, false, runs_ahead);
            sizes.push(with_own_time(size, file));
            commits.push((inode, commit));
        }
    }
    if !sizes.is_empty() {
        writes.sizes.set_in_flight(true);
        cx.mutate(Mutation::CommitSizes { sizes }, Purpose::SizeBatch(commits));
    }
}

pub(in crate::ops) fn on_batch_committed(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    sizes: &mut SizeBatch,
    losses: &mut MountLosses,
    commits: &[(InodeId, Commit)],
    result: Result<Outcome, ClientError>,
) {
    sizes.set_in_flight(false);
    let results = match result {
        Ok(Outcome::SizesCommitted(results)) if results.len() == commits.len() => {
            results.into_iter().map(|result| Ok(Outcome::Attributes { attributes: result? })).collect()
        }
        Ok(_) => vec![Err(ClientError::Protocol { detail: "unexpected reply to size commits" }); commits.len()],
        Err(error) => vec![Err(error); commits.len()],
    };
    for ((inode, commit), result) in commits.iter().zip(results) {
        on_committed(cx, data, losses, *inode, commit, result);
    }
}

pub(in crate::ops) fn on_committed(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    commit: &Commit,
    result: Result<Outcome, ClientError>,
) {
    if let Some(error) = data.files.touch(inode).and_then(|file| file.on_committed(commit, result, cx.sink.now())) {
        sync::lose(cx.sink, data, losses, inode, 0, error);
    }
}

pub(in crate::ops) fn on_reserved(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    losses: &mut MountLosses,
    inode: InodeId,
    result: Result<(), ClientError>,
) {
    let is_contended = !data.files.buffers(inode);
    let is_final = space.reclaim.on_answer(inode);
    let Some(file) = data.files.touch(inode) else { return };
    file.queue.finish();
    let is_short = file.base().size_bound < file.size.requested().least;
    let error = match result {
        Ok(()) if is_short && is_contended => return file.lose_reservation(),
        Ok(()) => {
            file.hold_reservation();
            let mut extensions = file.syncs().iter().filter(|sync| matches!(sync.then, Then::Grown));
            if extensions.any(|sync| sync.caller.call().is_some_and(|id| blocks::is_overtaken(cx.sink, file, id))) {
                file.data.take_surviving_end();
            }
            if !is_short {
                return file.fresh.on_answer();
            }
            append::SHORT_RESERVATION
        }
        Err(error) => {
            file.data.take_surviving_end();
            // After another host's truncate or removal, an `fallocate` counts as made before it.
            if !matches!(error, ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) {
                let limit = file.limit();
                let refused = file.take_syncs(|sync| {
                    check!("a refused reservation fails a sync", matches!(sync.then, Then::Grown) && sync.end > limit)
                });
                for sync in refused.iter() {
                    cx.sink.fail(sync.caller, error.clone());
                }
            }
            error
        }
    };
    let is_over_limit = error == NamespaceError::Quota.into() && !is_contended;
    match error {
        ClientError::Namespace(NamespaceError::NotFound) => cache::on_gone(cx.names, data, inode),
        ClientError::Namespace(NamespaceError::Stale) => file.fresh.invalidate(),
        _ if is_over_limit && !is_final => space.reclaim.on_refused(cx.sink, &mut data.files, inode),
        _ if is_over_limit && space.take_broken_promise(file) => {
            // The limit was lowered after the writes were acknowledged. No limit refuses an asynchronous operation.
            let end = file.block_view().reservable(file.data.dirty().end());
            let stamp = cx.stamp();
            let changes = vec![AsyncOp { stamp, inode: InodeId(0), mutation: file.begin_reserve(end, end) }];
            cx.mutate(Mutation::AsyncOps { first: 0, changes }, Purpose::File(inode, FilePurpose::Overdraw));
        }
        error if file.data.dirty().end() > file.limit() => {
            space.on_refused(inode);
            write::drop_dirty(cx.sink, data, losses, inode, File::flush_limit, error);
        }
        _ => {}
    }
}

/// An ordinary reservation follows, whose answer is final.
pub(in crate::ops) fn on_overdrawn(files: &mut Files, space: &mut Space, inode: InodeId) {
    if let Some(file) = files.touch(inode) {
        file.queue.finish();
        space.reclaim.retry(inode);
    }
}

pub(in crate::ops) fn on_refreshed(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    result: Result<(), ClientError>,
) {
    let Some(file) = data.files.touch(inode) else { return };
    file.queue.finish();
    match result {
        Ok(()) => file.on_refreshed(cx.leases.cover(inode).keeps_others_out()),
        Err(ClientError::Namespace(_)) => cache::on_gone(cx.names, data, inode),
        Err(error) => {
            if file.mode().is_recovering() {
                file.distrust();
            }
            sync::lose(cx.sink, data, losses, inode, 0, error);
        }
    }
}

pub(in crate::ops) fn on_trimmed(
    sink: &mut Sink,
    names: &mut NameCache,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    result: Result<(), ClientError>,
) {
    let Some(file) = data.files.touch(inode) else { return };
    file.queue.set_awaits_trim(false);
    match result {
        Ok(()) => {}
        Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) => {
            cache::on_gone(names, data, inode)
        }
        Err(error) => write::drop_dirty(sink, data, losses, inode, File::trim_from, error),
    }
}

/// Asks storage on which side of another host's truncate the raced writes were made, once the trim is done. Those of an
/// older generation are deleted instead, because the leader's purge may have come before them.
fn check_raced(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId) {
    let Some(file) = data.files.get_mut(inode) else { return };
    if file.base().trim_from.is_some() {
        return write::await_trim(cx, &mut data.files, inode);
    }
    let chunk = |start: u64| cx.session.chunk(file.base(), ChunkIndex(start / CHUNK_BYTES));
    let flushes = file.data.raced().iter();
    let raced: BTreeMap<_, _> =
        flushes.filter_map(|flush| Some((flush.sequence?, (chunk(flush.start), flush.generation)))).collect();
    file.queue.begin(Op::Check { left: raced.len() });
    for (sequence, (chunk, generation)) in raced {
        let (op, purpose) = if generation < chunk.generation {
            let op = ChunkOp::Delete { volume: chunk.volume, inode, generation, from: ChunkIndex(0) };
            (op, StoragePurpose::Purge(inode, sequence))
        } else {
            (ChunkOp::Made { chunk, sequence }, StoragePurpose::Check(inode, sequence))
        };
        chunks::request(cx, data, inode, chunk.index, op, Vec::new(), purpose);
    }
}

pub(in crate::ops) fn on_checked(
    sink: &mut Sink,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    sequence: Sequence,
    survived: Result<bool, ClientError>,
) {
    let oldest = data.files.touch(inode).and_then(|file| file.on_checked(sequence, survived == Ok(true)));
    if let Some(number) = oldest
        && let Err(error) = survived
    {
        sync::lose(sink, data, losses, inode, number, error);
    }
}

/// Leaves the time out of a commit that follows no write. The cached time would undo another host's change.
fn with_own_time(size: SizeCommit, file: &File) -> SizeCommit {
    if file.size.attributes().mtime.is_none() { SizeCommit { mtime: MTIME_UNCHANGED, ..size } } else { size }
}
