//! `fsync`, the sync of the mount, and the reports of lost writes.

use crate::call::{Call, CallId, Caller, HandleId, Reply};
use crate::error::ClientError;
use crate::file::{Files, MountLosses, Then};
use crate::journal::LostFile;
use crate::namespace::NameCache;
use crate::ops::state::context::FileData;
use crate::ops::state::requester::Requester;
use crate::sink::Sink;
use holdfast_types::{InjectedBug, InodeId};

pub(in crate::ops) fn start(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    losses: &mut MountLosses,
    id: CallId,
    call: Call,
) {
    if cx.log.is_empty() || cx.config.bugs.has(InjectedBug::AsyncChangesNotAwaited) {
        sync_data(cx.sink, data, losses, id, &call);
    } else {
        cx.hold_sync(id, call);
    }
}

/// Continues once the earlier asynchronous operations are committed.
pub(in crate::ops) fn sync_data(
    sink: &mut Sink,
    data: &mut FileData,
    losses: &mut MountLosses,
    id: CallId,
    call: &Call,
) {
    let &Call::Fsync { inode, handle, data_only } = call else { return sync_all(sink, data, losses, id) };
    let error = take_loss(sink, &mut data.files, losses, inode, handle, true)
        .or_else(|| losses.take_untold(inode, &mut sink.journal));
    data.files.flush_ahead_of_sync(inode);
    match (error, data.files.touch(inode)) {
        (Some(error), _) => sink.report_loss(id, error),
        (None, Some(file)) => file.await_sync(id, file.data.last_number(), data_only, handle, Then::Reply(Reply::Done)),
        (None, None) => sink.complete(id, Ok(Reply::Done)),
    }
}

fn sync_all(sink: &mut Sink, data: &mut FileData, losses: &mut MountLosses, id: CallId) {
    data.files.touch_where(|file| file.is_unsynced());
    let unsynced = data.files.iter_mut().filter(|file| file.is_unsynced());
    let count = unsynced.map(|file| file.await_writes(id, false, Then::SyncAll)).count();
    let error = losses.take_for_sync(&mut sink.journal);
    data.buffer.begin_sync(sink, id, count, error);
}

/// The error that a `close` or `fsync` must report. `is_heeded`: the unmount need not report it again.
pub(in crate::ops) fn take_loss(
    sink: &mut Sink,
    files: &mut Files,
    losses: &mut MountLosses,
    inode: InodeId,
    handle: Option<HandleId>,
    is_heeded: bool,
) -> Option<ClientError> {
    let error = files.get_mut(inode)?.losses.take(handle)?;
    let file = files.touch(inode)?;
    if is_heeded {
        losses.told(inode, &mut file.losses, &mut sink.journal);
    }
    Some(error)
}

/// A file's writes from `number` on cannot be stored.
pub(in crate::ops) fn lose(
    sink: &mut Sink,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    number: u64,
    error: ClientError,
) {
    let Some(failed) = data.files.lose(inode, number, &error, losses, sink) else { return };
    for sync in failed {
        match (sync.then, sync.caller) {
            (Then::SnapshotFlush, _) => data.buffer.snapshot_flush.on_synced(),
            // The next look at the file begins another sync, if writes are left.
            (Then::Barrier | Then::Closed, _) | (_, Caller::Mount) => _ = data.files.touch(inode),
            (Then::SyncAll, Caller::Call(id)) => data.buffer.on_file_synced(sink, id, Some(error.clone())),
            // The read may show bytes that will never be stored, but the error is not its own.
            (Then::Reply(Reply::Data(_)), caller) => {
                if let Some(call) = sink.calls.get(caller).cloned() {
                    sink.calls.restart(caller, call);
                }
            }
            // A truncation or a `chmod` must work on a full volume. The writers hear of the loss at their next sync.
            (Then::Restart(call), caller) => sink.calls.restart(caller, *call),
            (Then::Reply(_) | Then::Grown | Then::Rename(_) | Then::Link(_) | Then::Copy(_), Caller::Call(id)) => {
                sink.report_loss(id, error.clone())
            }
        }
    }
}

/// What is lost if the session ends now. `all_written`: include every file that is open for writing, because the
/// kernel's write-back cache may have data of it and knows no paths.
pub(crate) fn lost_files(names: &NameCache, files: &mut Files, all_written: bool) -> Vec<LostFile> {
    let mut lost = files.lost(all_written);
    if !lost.is_empty() {
        let path = names.paths();
        for file in lost.iter_mut() {
            file.path = path(file.inode);
        }
    }
    lost
}
