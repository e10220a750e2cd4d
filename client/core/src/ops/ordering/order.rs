//! Keeps calls, flushes and closes in [the order of the mount's changes](crate::order).
//!
//! Invariant: nothing here waits for anything but changes that were buffered under leases. Like the drain of a lease, it
//! therefore waits for no other session, and two mounts cannot wait for each other.

use super::{barriers, stage};
use crate::call::{Call, CallId, Caller, HandleId};
use crate::file::{File, Files, Then};
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::requester::Requester;
use crate::order::{Position, Waiter};
use crate::pause::Pause;
use crate::sink::WaitFor;
use holdfast_types::{InodeId, check};

// ---- calls ----

/// What a call changes of one file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    /// Its bytes, in the buffer.
    Buffer,
    /// Its bytes, on the storage nodes.
    Storage,
    Size,
    Attributes,
}

fn target_of(files: &Files, call: &Call) -> Option<(InodeId, Target)> {
    let file_of = |handle| files.handle(handle).map(|(inode, _)| inode);
    match *call {
        Call::Write { handle, .. } => {
            let inode = file_of(handle)?;
            Some((inode, if files.buffers(inode) { Target::Buffer } else { Target::Storage }))
        }
        Call::Zero { handle, .. } | Call::Allocate { handle, .. } | Call::Copy { handle, .. } => {
            Some((file_of(handle)?, Target::Storage))
        }
        Call::SetAttributes { inode, ref set } if set.size.is_some() => Some((inode, Target::Size)),
        Call::SetAttributes { inode, .. }
        | Call::SetAcl { inode, .. }
        | Call::SetXattr { inode, .. }
        | Call::RemoveXattr { inode, .. } => Some((inode, Target::Attributes)),
        _ => None,
    }
}

/// Returns a call that may begin. Otherwise it waits for changes that it would overtake, and then starts again.
pub(in crate::ops) fn admit(cx: &mut Requester<'_>, files: &mut Files, id: CallId, call: Call) -> Option<Call> {
    // A zeroing that the previous worker has sent is in storage already, and only this step still knows its outcome.
    let Some((inode, target)) = target_of(files, &call).filter(|_| !cx.recovery.has_zeroing(cx.sink, id)) else {
        return Some(call);
    };
    let end = cx.position();
    let changes_bytes = matches!(target, Target::Buffer | Target::Storage);
    let may_join = |own: &Position| changes_bytes && !cx.closes.is_sealed(*own, cx.log.newest());
    if check!(
        "a change of bytes waits for its file's mode",
        changes_bytes && files.get(inode).is_some_and(|file| !file.mode().is_steady())
    ) {
        cx.sink.calls.park(WaitFor::File(inode), id, call);
    } else if let Some(own) = cx.closes.position_of(inode).filter(|own| !may_join(own))
        && check!("a file's next change waits for its closed content")
    {
        park(cx, own.next(), id, call);
    } else if target == Target::Storage
        && check!("a change in storage waits for earlier changes", !cx.has_reached(end))
        && cx.sink.calls.begin_ordering(id)
    {
        park(cx, end, id, call);
    } else if target == Target::Attributes
        && check!("a change of attributes waits for its file's writes", hides_writes(cx, files.get(inode)))
        && cx.sink.calls.begin_ordering(id)
    {
        files.touch(inode).expect("just seen").await_writes(id, true, Then::Restart(Box::new(call)));
    } else {
        if target == Target::Attributes
            && let Some(file) = files.get_mut(inode).filter(|file| !file.data.is_clean())
        {
            // This overtakes the writes to an empty file, so they no longer take effect in one step with it.
            file.open.expose();
        }
        return Some(call);
    }
    None
}

/// Whether a crash could leave a file's old content with attributes that are meant for the new one. `rsync` would skip
/// such a file for good. An empty file has no such content, and its `close` waits for both.
fn hides_writes(cx: &Requester<'_>, file: Option<&File>) -> bool {
    file.is_some_and(|file| file.surviving_size() > 0 && is_at_risk(cx, file))
}

fn park(cx: &mut Requester<'_>, position: Position, id: CallId, call: Call) {
    cx.await_position(position, Waiter::Call(id));
    cx.sink.calls.park(WaitFor::Order(id), id, call);
}

// ---- writes ----

/// A write has entered the buffer.
pub(in crate::ops) fn on_write(cx: &mut Requester<'_>, inode: InodeId) {
    let position = cx.position();
    if !cx.has_reached(position) && cx.closes.position_of(inode).is_none() {
        cx.closes.on_write(position);
        cx.waiters.on_write(inode, position);
    }
}

/// Returns whether a flush that is due must wait. If so, the file is touched when it may go on. A flush that
/// `is_pressing` also ends the waits of new files for their `close`, which a stream would otherwise do all the time.
pub(in crate::ops) fn holds_flush(cx: &mut Requester<'_>, file: &File, is_pressing: bool) -> bool {
    let inode = file.inode();
    let oldest = file.data.dirty().oldest().map_or(0, |(number, ..)| number);
    let position = cx.closes.position_of(inode).unwrap_or(cx.waiters.of_flush(inode, oldest)).min(cx.limit_of(inode));
    if check!("a flush waits for earlier changes", !cx.has_reached(position)) {
        cx.closes.hurry(position);
        cx.waiters.push(position, Waiter::Flush(inode));
    } else if !check!("a flush waits for its file's own operations", cx.log.changes(inode)) {
        return false;
    }
    if is_pressing {
        cx.hurry_log();
    }
    true
}

// ---- closes ----

/// Whether other hosts would miss buffered writes of a file if the session ended now.
pub(in crate::ops) fn is_at_risk(cx: &Requester<'_>, file: &File) -> bool {
    !file.mode().is_through() && barriers::is_unsafe(&cx.leases, file)
}

/// What became of a `close`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::ops) enum Closing {
    /// It waits for earlier changes, and then starts again.
    Parked,
    /// The file's content has its place behind them.
    Queued,
    /// They have taken effect. The call must still wait for the content, unless that is safe.
    InOrder,
}

/// Puts a `close` in order. `is_atomic`: one step will bring all of the file's unsafe writes.
pub(in crate::ops) fn on_close(
    cx: &mut Requester<'_>,
    file: &File,
    id: CallId,
    handle: HandleId,
    is_atomic: bool,
) -> Closing {
    let inode = file.inode();
    let has_place = cx.closes.position_of(inode).is_some();
    // An earlier removal that waits for the file cannot also precede it, and neither can a change in its queue.
    let may_queue = has_place || (cx.barriers.latch_of(inode).is_none() && !file.queue.has_change());
    let awaited = if is_atomic && may_queue && is_at_risk(cx, file) {
        let overflow = cx.closes.overflow(cx.config.writeback_delay).filter(|_| !has_place);
        if overflow.is_none() {
            if check!("later changes wait for a closed file") {
                cx.closes.push([inode], cx.log.newest(), cx.sink.now());
            }
            return Closing::Queued;
        }
        overflow
    } else {
        // Storage may have some of the writes already. What precedes them must not be lost once `close` has returned.
        let earlier = if cx.log.changes(inode) { cx.position() } else { cx.waiters.last_write(inode) };
        let waits = file.data.last_number() > file.open.closed_to() && !cx.has_reached(earlier);
        (check!("a close waits for the changes before its writes", waits) && cx.sink.calls.begin_ordering(id))
            .then_some(earlier)
    };
    let Some(position) = awaited else { return Closing::InOrder };
    park(cx, position, id, Call::Flush { handle });
    Closing::Parked
}

/// Starts the sync of a closed file whose turn has come, or notes that it is safe.
pub(in crate::ops) fn follow_file(cx: &mut Requester<'_>, file: &mut File) {
    let inode = file.inode();
    if cx.closes.position_of(inode).is_none() || file.syncs().iter().any(|sync| matches!(sync.then, Then::Closed)) {
        return;
    }
    if !barriers::is_unsafe(&cx.leases, file) {
        cx.closes.forget(inode, cx.sink.now());
    } else if cx.closes.is_due(inode) {
        file.await_writes(Caller::Mount, true, Then::Closed);
    }
}

/// A file is no longer in use.
pub(in crate::ops) fn forget(cx: &mut Context, inode: InodeId) {
    cx.barriers.forget(inode);
    cx.closes.forget(inode, cx.sink.now());
    cx.waiters.forget(inode);
}

// ---- progress ----

/// Lets go on what has waited long enough.
pub(in crate::ops) fn release(cx: &mut Requester<'_>, data: &mut FileData) {
    while let Some(waiter) = cx.waiters.pop(cx.oldest_change()) {
        match waiter {
            Waiter::Flush(inode) => {
                if let Some(file) = data.files.touch(inode) {
                    cx.waiters.on_reached(inode, file.data.last_number());
                }
            }
            Waiter::Request(number) => cx.start(number),
            Waiter::Call(id) => cx.sink.calls.wake(&WaitFor::Order(id)),
        }
    }
}

/// Also touches the closed files whose turn has come.
pub(in crate::ops) fn settle(cx: &mut Requester<'_>, data: &mut FileData, pause: &Pause) {
    release(cx, data);
    if cx.closes.is_empty() {
        return;
    }
    let awaited = if stage::is_log_awaited(cx, &data.buffer, pause) { cx.log.newest() } else { cx.log.hurried_to() };
    cx.closes.hurry(Position::of_operation(awaited));
    for inode in cx.closes.take_due(cx.log.newest(), cx.sink) {
        data.files.touch(inode);
    }
}

/// A recovery has restored the files. It cannot tell which were closed, or in what order, so all later changes wait
/// for all of them.
pub(in crate::ops) fn on_restored(cx: &mut Context, files: &Files) {
    let buffered = || files.iter().filter(|file| file.has_unsafe_data() && !file.mode().is_through());
    let inodes: Vec<InodeId> = buffered().map(File::inode).collect();
    cx.closes.push(inodes.iter().copied(), cx.log.newest(), cx.sink.now());
    cx.closes.hurry(cx.closes.end(cx.log.newest()));
    barriers::on_restored(cx, &inodes);
}
