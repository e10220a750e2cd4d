//! `close(2)`, and the end of a file's use.
//!
//! Invariant: once `close` has returned, a crash leaves the file as it was at some `close`. It
//! leaves a new file whole or absent. So `close` waits for the writes, unless one commit or one request to storage
//! brings them all. That step then takes its place in [the order of the mount's changes](crate::order).

use crate::call::{Call, CallId, HandleId, Reopened, Reply};
use crate::error::ClientError;
use crate::file::{Backlog, Commit, CrashLeaves, File, Files, MountLosses, Record, Space, Then, patch};
use crate::lease::{Leases, Session};
use crate::ops::leases::lease;
use crate::ops::names::lookup;
use crate::ops::ordering::order::{self, Closing};
use crate::ops::ordering::{stage, sync};
use crate::ops::state::context::{Context, FileData, PendingWrites};
use crate::ops::state::purpose::{FilePurpose, Purpose};
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InodeId, check};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Mutation, SizeCommit};

/// Starts `Call::Release`. After a silence of the session's whole time to live, another host may have taken the file while it
/// was still open. A writer's handle then stays, so that a resume claims it. Otherwise a zombie would get back in by closing
/// its files, and could open them again.
pub(in crate::ops) fn release(
    cx: &mut Context,
    files: &mut Files,
    writes: &mut PendingWrites,
    id: CallId,
    handle: HandleId,
) {
    if let Some((inode, mode)) = files.handle(handle)
        && check!("a late close leaves its file claimed", mode.write && may_be_fenced(cx))
    {
        writes.late_releases.add(Reopened { handle, inode, mode }, &mut cx.sink.journal);
        return cx.sink.complete(id, Ok(Reply::Done));
    }
    cx.sink.complete(id, files.remove_handle(handle, cx.sink.now()).map(|()| Reply::Done));
}

fn may_be_fenced(cx: &Context) -> bool {
    cx.session.is_live() && cx.leases.session_left(cx.now()).is_zero()
}

/// Removes those handles once the session has been renewed, or the mount has resumed.
pub(in crate::ops) fn finish_late_releases(cx: &mut Context, files: &mut Files, writes: &mut PendingWrites) {
    if !cx.session.is_attached() || cx.is_recovering() || may_be_fenced(cx) {
        return;
    }
    while let Some(handle) = writes.late_releases.take(&mut cx.sink.journal) {
        writes.losses.dropped.release(handle, &mut cx.sink.journal);
        // A resume restores no handle of a file that is gone.
        _ = files.remove_handle(handle, cx.sink.now());
    }
}

pub(in crate::ops) fn flush(
    cx: &mut Requester<'_>,
    files: &mut Files,
    writes: &mut PendingWrites,
    id: CallId,
    handle: HandleId,
) {
    let Some((file, mode)) = files.by_handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    let inode = file.inode();
    let has_writers = file.open.has_writers();
    // With the kernel's write-back cache, programs close duplicates and go on writing. Their last `close` still reports.
    if !cx.config.kernel_write_back {
        files.on_close(handle);
    }
    // Beside readers, the size commit also gives their kernels the size.
    if mode.write && (cx.config.flush_on_close || cx.leases.is_beside_readers(inode)) {
        cx.sink.calls.restart(id, Call::Fsync { inode, handle: Some(handle), data_only: false });
    } else if mode.write {
        close_writer(cx, files, writes, id, inode, handle);
    } else if has_writers {
        // A reader must not consume the error that a writer is to get.
        cx.sink.complete(id, Ok(Reply::Done));
    } else {
        answer(cx.sink, files, &mut writes.losses, id, inode, handle);
    }
}

fn close_writer(
    cx: &mut Requester<'_>,
    files: &mut Files,
    writes: &mut PendingWrites,
    id: CallId,
    inode: InodeId,
    handle: HandleId,
) {
    let file = files.get_mut(inode).expect("a handle keeps its file");
    let is_promised = !file.is_gone() && file.base().links > 0;
    let left = CrashLeaves::of(file, cx.config.request_bytes);
    let must_wait = if !is_promised
        || (left != CrashLeaves::OldOrNew && stage::on_close(cx, file, &writes.space, &mut writes.staging))
    {
        false
    } else {
        let is_atomic = left != CrashLeaves::Anything || (cx.metadata.cluster.has_map() && patch::on_close(file));
        match order::on_close(cx, file, id, handle, is_atomic) {
            Closing::Parked => return,
            Closing::Queued => false,
            Closing::InOrder => !is_atomic || order::is_at_risk(cx, file),
        }
    };
    file.open.on_close(file.data.last_number());
    if must_wait {
        if let Some(error) = sync::take_loss(cx.sink, files, &mut writes.losses, inode, Some(handle), true) {
            return cx.sink.report_loss(id, error);
        }
        let file = files.touch(inode).expect("a handle keeps its file");
        if may_defer_first_size(cx, file) {
            file.open.on_first_close(id);
        }
        return file.await_sync(id, file.data.last_number(), true, Some(handle), Then::Reply(Reply::Done));
    }
    writes.space.add_closer(id, handle, files.get(inode).expect("a handle keeps its file"));
    finish_closers(cx, files, writes, inode);
    // No barrier has to wait for staged content.
    if writes.space.has_closers(inode) || cx.barriers.has_file(inode) {
        files.touch(inode);
    }
}

/// Whether `close` may return once a delegated file's first content is stored.
fn may_defer_first_size(cx: &Requester<'_>, file: &File) -> bool {
    file.stored_end() == 0 && cx.leases.rights(file.inode()) == Rights::DELEGATION && cx.metadata.cluster.has_map()
}

/// Answers the closes whose writes the cluster can no longer refuse.
pub(in crate::ops) fn finish_closers(
    cx: &mut Requester<'_>,
    files: &mut Files,
    writes: &mut PendingWrites,
    inode: InodeId,
) {
    // Writes to a contended file are acknowledged only when they are stored.
    while let Some((id, handle)) =
        writes.space.pop_closer(cx.sink, inode, files.get(inode).filter(|file| !file.mode().is_through()))
    {
        answer(cx.sink, files, &mut writes.losses, id, inode, handle);
    }
}

fn answer(sink: &mut Sink, files: &mut Files, losses: &mut MountLosses, id: CallId, inode: InodeId, handle: HandleId) {
    // Programs ignore the result of closing a file that they have only read.
    let is_heeded = files.handle(handle).is_some_and(|(_, mode)| mode.write);
    match sync::take_loss(sink, files, losses, inode, Some(handle), is_heeded) {
        Some(error) => sink.report_loss(id, error),
        None => sink.complete(id, Ok(Reply::Done)),
    }
}

/// A close must not overtake the release that ends the tracking of opens, which may list the file as open.
pub(super) fn may_send(session: &Session, leases: &Leases) -> bool {
    session.is_live() && !leases.is_returning(Rights::TRACK_OPENS)
}

/// Tells the service when a file's last writer or last handle is gone, and then forgets the file.
pub(in crate::ops) fn retire(cx: &mut Context, data: &mut FileData, inode: InodeId) {
    let Some(file) =
        data.files.get(inode).filter(|file| file.backlog() >= Backlog::Reservation && !data.files.is_opening(inode))
    else {
        return;
    };
    let record = file.open.record();
    let may_send = may_send(&cx.session, &cx.leases) && !file.mode().is_leaving();
    if file.open.is_open() {
        let was_written = record == Record::Yes && file.open.is_recorded_writer() && !file.open.has_writers();
        if was_written && !file.size.is_reserved() && may_send && !cx.leases.is_beside_readers(inode) {
            // Another host may be waiting to write.
            send(cx, &mut data.files, inode, true);
        }
        return;
    }
    if is_in_use(&cx.requester(), data, file) {
        return;
    }
    if record == Record::No && !file.size.is_reserved() {
        if let Some(file) = data.files.get_mut(inode) {
            data.buffer.recount_retained(file);
        }
        data.files.remove(inode);
        data.buffer.forget(inode);
    } else if record != Record::No && may_send {
        cx.names.set_reservation(inode, 0);
        send(cx, &mut data.files, inode, false);
    }
}

/// Whether something other than a handle keeps a file.
fn is_in_use(cx: &Requester<'_>, data: &FileData, file: &File) -> bool {
    let inode = file.inode();
    let is_awaited = !file.syncs().is_empty() || !cx.sink.calls.parked(&WaitFor::File(inode)).is_empty();
    // A read or a search keeps its file even if its handle is closed.
    is_awaited
        || cx.log.changes(inode)
        // Only the file's record tells a new worker of the turn.
        || cx.leases.is_turn(inode)
        || data.seeks.any_of(inode)
        || !data.files.reads().numbers_of(|of| of == inode).is_empty()
}

/// Whether a size commit that has begun is all that keeps a new, delegated file from being closed.
pub(super) fn may_carry(cx: &Requester<'_>, data: &FileData, size: &SizeCommit) -> bool {
    let inode = size.inode;
    let Some(file) = data.files.get(inode).filter(|file| file.open.first_close().is_some()) else { return false };
    let is_complete = size.release && size.size == file.length() && file.queue.next_change().is_none();
    let is_unused = !file.open.is_open() && !data.files.is_opening(inode) && !is_in_use(cx, data, file);
    let is_delegated = cx.leases.rights(inode) == Rights::DELEGATION && !file.mode().is_leaving();
    let is_recorded = file.open.record() == Record::Yes && !file.open.is_closing() && file.base().links > 0;
    is_complete && is_unused && is_delegated && is_recorded && may_send(&cx.session, &cx.leases)
}

/// Sends a size commit together with the close. The delegation stays in the table until the answer, because `stat` and
/// a replay must still count the writes. Opens wait for the close, so nothing else uses it.
pub(super) fn send_with_size(cx: &mut Requester<'_>, files: &mut Files, size: SizeCommit, commit: Commit) {
    let inode = size.inode;
    let Some(file) = files.get_mut(inode) else { return };
    file.open.begin_close(false);
    submit(cx, files, inode, Mutation::CommitAndClose(size), FilePurpose::CommitAndClose(commit));
}

pub(in crate::ops) fn on_closed_with_size(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    inode: InodeId,
    is_closed: bool,
) {
    let Some(file) = data.files.get_mut(inode) else { return };
    if !is_closed {
        // An ordinary close follows.
        file.open.note(Record::Yes, true);
    } else if !cx.leases.closed(inode) && cx.leases.covers(inode, Rights::OPEN) {
        // Another host may have had the file between the close and the grant of the lease that the mount has now.
        file.on_granted(cx.leases.cover(inode), true, None);
    }
    file.follow(cx.leases.cover(inode));
    lease::drop_data(&mut cx.sink, &mut data.files, vec![inode]);
    on_closed(cx, data, space, inode);
}

fn send(cx: &mut Context, files: &mut Files, inode: InodeId, keep_reading: bool) {
    let Some(file) = files.get_mut(inode) else { return };
    let releases = file.size.is_reserved();
    let mutation = file.begin_close(keep_reading);
    if cx.leases.closed(inode) {
        file.follow(cx.leases.cover(inode));
        lease::drop_data(&mut cx.sink, files, vec![inode]);
    }
    submit(&mut cx.requester(), files, inode, mutation, FilePurpose::Close { releases });
}

fn submit(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId, mutation: Mutation, purpose: FilePurpose) {
    if cx.metadata.opens().any(|tag| tag.purpose.is_create()) {
        files.on_close_during_create(inode);
    }
    cx.mutate(mutation, Purpose::File(inode, purpose));
}

pub(in crate::ops) fn on_closed(cx: &mut Context, data: &mut FileData, space: &mut Space, inode: InodeId) {
    if let Some((id, outcome)) = cx.changes.take_deferred_reply(inode) {
        lookup::reply(&mut cx.requester(), data, space, id, Ok(outcome));
    }
    if let Some(file) = data.files.touch(inode) {
        file.open.end_close();
    }
    if !data.files.is_open(inode) && cx.names.attributes(inode).is_some_and(|attributes| attributes.links == 0) {
        cx.names.remove(inode);
    }
}
