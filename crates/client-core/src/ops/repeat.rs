//! Answers calls from what a previous worker or session has left: cached replies, unknown outcomes, dropped changes.

use super::context::{Context, FileData, Writes};
use super::{lookup, open, remove};
use crate::call::{Call, CallId, Durability, Reply};
use crate::error::ClientError;
use crate::file::{Files, MountLosses, Space};
use crate::sink::{Sink, WaitFor};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Outcome, SetAttributes};

/// Returns whether the call is answered or under way by this.
pub(super) fn answer(cx: &mut Context, data: &mut FileData, writes: &mut Writes, id: CallId, call: &Call) -> bool {
    let mode = if let Call::Write { handle, .. } = call { data.files.handle(*handle) } else { None };
    let mode = mode.map(|(_, mode)| mode).unwrap_or_default();
    if cx.sink.calls.is_in_doubt(id, mode.append) {
        cx.sink.fail(id, ClientError::OutcomeUnknown);
    } else if must_report_drop(&mut cx.sink, &mut writes.losses, call, mode.durable) {
        cx.sink.report_loss(id, ClientError::Dropped);
    } else if let Some(error) = cx.recovery.take_failure(&cx.sink, id) {
        cx.sink.fail(id, error);
    } else if let Some(inode) = awaits_refresh(cx, &data.files, id, call) {
        cx.sink.calls.park(WaitFor::File(inode), id, call.clone());
    } else {
        return answer_again(cx, data, &mut writes.space, id, call).is_some();
    }
    true
}

/// The file of a repeated truncation, if it still has the size from the journal. The reply would show that size.
fn awaits_refresh(cx: &Context, files: &Files, id: CallId, call: &Call) -> Option<InodeId> {
    let Call::SetAttributes { inode, set: SetAttributes { size: Some(_), .. } } = call else { return None };
    let is_unverified = files.get(*inode).is_some_and(|file| file.fresh.is_unverified());
    (is_unverified && cx.recovery.has_answer(&cx.sink, id)).then_some(*inode)
}

fn must_report_drop(sink: &mut Sink, losses: &mut MountLosses, call: &Call, durable: Durability) -> bool {
    let dropped = &mut losses.dropped;
    let journal = &mut sink.journal;
    match *call {
        Call::Read { handle, .. } | Call::Seek { handle, .. } | Call::Flush { handle } => dropped.concerns(handle),
        Call::Write { handle, .. } if durable != Durability::Buffered => dropped.take_handle(handle, journal),
        Call::Write { handle, .. } | Call::Zero { handle, .. } | Call::Allocate { handle, .. } => {
            dropped.is_gone(handle)
        }
        Call::Fsync { inode, handle, .. } => {
            dropped.take_file(inode, journal);
            let fails = handle.is_some_and(|handle| dropped.take_handle(handle, journal));
            if fails {
                losses.take_untold(inode, journal);
            }
            fails
        }
        Call::Release { handle } => {
            dropped.release(handle, journal);
            false
        }
        _ => false,
    }
}

/// Gives a call the answer that the service gave to the previous worker.
fn answer_again(cx: &mut Context, data: &mut FileData, space: &mut Space, id: CallId, call: &Call) -> Option<()> {
    let (at, result) = cx.recovery.take_answer(&cx.sink, id)?;
    let result = result.map_err(ClientError::Namespace);
    match call {
        Call::Create { open: Some(_), .. } | Call::CreateUnnamed { .. } => {
            let inode =
                if let Ok(Outcome::Created { attributes, .. }) = &result { Some(attributes.inode) } else { None };
            open::on_created(cx, &mut data.files, id, call.clone(), open::Answered { at, cache_epoch: 0 }, result);
            if let Some(file) = inode.and_then(|inode| data.files.get_mut(inode)) {
                file.fresh.distrust();
            }
        }
        Call::Unlink { .. } | Call::RemoveDirectory { .. } | Call::Rename { .. } => {
            remove::on_removed(cx, data, space, id, None, at, result)
        }
        Call::SetAcl { .. } | Call::Zero { .. } => cx.sink.complete(id, result.map(|_| Reply::Done)),
        Call::SetAttributes { inode, set } if set.mode.is_some() && result.is_ok() => {
            if let Some(file) = data.files.get_mut(*inode) {
                file.size.on_mode_set();
            }
            lookup::reply(cx, data, space, id, result);
        }
        _ => lookup::reply(cx, data, space, id, result),
    }
    Some(())
}
