//! `fsync`, the sync of the mount, and the reports of lost writes.

use super::mount::Mount;
use crate::call::{Call, CallId, HandleId, Reply};
use crate::effect::Notice;
use crate::error::ClientError;
use crate::file::Then;
use crate::journal::LostFile;
use holdfast_types::{InjectedBug, InodeId};

pub(super) fn start(cx: &mut Mount, id: CallId, call: Call) {
    if cx.log.is_empty() || cx.config.bugs.has(InjectedBug::AsyncChangesNotAwaited) {
        sync_data(cx, id, &call);
    } else {
        cx.log.hold_sync(id, call);
    }
}

/// Continues once the earlier asynchronous operations are committed.
pub(super) fn sync_data(cx: &mut Mount, id: CallId, call: &Call) {
    let &Call::Fsync { inode, handle, data_only } = call else { return sync_all(cx, id) };
    let error = take_loss(cx, inode, handle, true).or_else(|| cx.losses.take_untold(inode, &mut cx.sink.journal));
    cx.files.flush_ahead_of_sync(inode);
    match (error, cx.files.touch(inode)) {
        (Some(error), _) => cx.sink.report_loss(id, error),
        (None, Some(file)) => file.await_sync(id, file.data.last_number(), data_only, handle, Then::Reply(Reply::Done)),
        (None, None) => cx.sink.complete(id, Ok(Reply::Done)),
    }
}

fn sync_all(cx: &mut Mount, id: CallId) {
    cx.files.touch_where(|file| file.is_unsynced());
    let unsynced = cx.files.iter_mut().filter(|file| file.is_unsynced());
    let count = unsynced.map(|file| file.await_writes(id, false, Then::SyncAll)).count();
    let error = cx.losses.take_for_sync(&mut cx.sink.journal);
    cx.buffer.begin_sync(&mut cx.sink, id, count, error);
}

/// The error that a `close` or `fsync` must report. `is_heeded`: the unmount need not report it again.
pub(super) fn take_loss(
    cx: &mut Mount,
    inode: InodeId,
    handle: Option<HandleId>,
    is_heeded: bool,
) -> Option<ClientError> {
    let error = cx.files.get_mut(inode)?.losses.take(handle)?;
    let file = cx.files.touch(inode)?;
    if is_heeded {
        cx.losses.told((inode, &mut file.losses), &mut cx.sink.journal);
    }
    Some(error)
}

/// A file's writes from `number` on cannot be stored.
pub(super) fn lose(cx: &mut Mount, inode: InodeId, number: u64, error: ClientError) {
    let Some(failed) = cx.files.lose((inode, number), &error, &mut cx.losses, &mut cx.sink) else { return };
    for sync in failed {
        match sync.then {
            Then::SyncAll => cx.buffer.on_file_synced(&mut cx.sink, sync.id, Some(error.clone())),
            Then::SnapshotFlush => cx.flush.on_synced(),
            Then::Reply(_) | Then::Grown | Then::Rename(_) | Then::Link(_) | Then::Restart(_) => {
                cx.sink.report_loss(sync.id, error.clone())
            }
        }
    }
    cx.sink.notify(Notice::WriteLost { inode, error });
}

/// What is lost if the session ends now. `all_written`: include every file that is open for writing, because the
/// kernel's write-back cache may have data of it and knows no paths.
pub(crate) fn lost_files(cx: &mut Mount, all_written: bool) -> Vec<LostFile> {
    let mut lost = cx.files.lost(all_written);
    if !lost.is_empty() {
        let path = cx.names.paths();
        lost.iter_mut().for_each(|file| file.path = path(file.inode));
    }
    lost
}
