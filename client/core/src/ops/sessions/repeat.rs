//! Answers calls from what a previous worker or session has left: cached replies, unknown outcomes, dropped changes.

use super::overwrites;
use crate::call::{Call, CallId, Durability, Reply};
use crate::error::ClientError;
use crate::file::{Files, MountLosses, Space, Then};
use crate::ops::names::{lookup, open, remove};
use crate::ops::state::context::{Context, FileData};
use crate::recovery::{PlacedAppend, Recovery};
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InodeId, check};
use holdfast_wire::namespace::{Outcome, SetAttributes};

/// Returns whether the call is answered or under way by this.
pub(in crate::ops) fn answer(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    losses: &mut MountLosses,
    id: CallId,
    call: &Call,
) -> bool {
    let mode = if let Call::Write { handle, .. } = call { data.files.handle(*handle) } else { None };
    let mode = mode.map(|(_, mode)| mode).unwrap_or_default();
    if check!("a call in doubt is not repeated", cx.sink.calls.is_in_doubt(id, mode.append)) {
        if await_replay(&mut cx.recovery, &mut data.files, id).is_some() {
            return true;
        }
        cx.sink.fail(id, ClientError::OutcomeUnknown);
    } else if check!("a dropped change is reported", must_report_drop(&mut cx.sink, losses, call, mode.durable)) {
        cx.sink.report_loss(id, ClientError::Dropped);
    } else if let Some(error) = cx.recovery.take_failure(&cx.sink, id) {
        cx.sink.fail(id, error);
    } else if let Some(inode) = awaits_refresh(&cx.sink, &cx.recovery, &data.files, id, call)
        && check!("a repeated call waits for fresh attributes")
    {
        cx.sink.calls.park(WaitFor::File(inode), id, call.clone());
    } else {
        return overwrites::inquire(&mut cx.requester(), data, id, mode.append)
            || answer_again(cx, data, space, id, call).is_some()
            || write_again(cx, &mut data.files, id, call).is_some();
    }
    true
}

/// Lets an append wait for the replay that writes its bytes. One that comes too late to see them fail stays in doubt.
fn await_replay(recovery: &mut Recovery, files: &mut Files, id: CallId) -> Option<()> {
    let PlacedAppend { inode, offset, length, .. } = recovery.take_append(id)?;
    let file = files.touch(inode).filter(|file| file.has_unsafe_data() && file.losses.pending().is_none())?;
    file.await_writes(id, false, Then::Reply(Reply::Written { offset, length }));
    Some(())
}

/// The file of a repeated truncation, if it still has the size from the journal. The reply would show that size.
fn awaits_refresh(sink: &Sink, recovery: &Recovery, files: &Files, id: CallId, call: &Call) -> Option<InodeId> {
    let Call::SetAttributes { inode, set: SetAttributes { size: Some(_), .. } } = call else { return None };
    let is_unverified = files.get(*inode).is_some_and(|file| file.mode().is_recovering());
    (is_unverified && recovery.has_answer(sink, id)).then_some(*inode)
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
            let answered = open::Answered { at, cache_epoch: 0 };
            open::on_created(&mut cx.requester(), &mut data.files, id, call.clone(), answered, result);
            if let Some(file) = inode.and_then(|inode| data.files.get_mut(inode)) {
                file.distrust();
            }
        }
        Call::Unlink { .. } | Call::RemoveDirectory { .. } | Call::Rename { .. } => {
            remove::on_removed(&mut cx.requester(), data, space, id, None, at, result)
        }
        Call::SetAcl { .. } | Call::Zero { .. } | Call::Copy { .. } => {
            cx.sink.complete(id, result.map(|_| Reply::Done))
        }
        Call::SetAttributes { inode, set } if set.mode.is_some() && result.is_ok() => {
            if let Some(file) = data.files.get_mut(*inode) {
                file.size.on_mode_set();
            }
            lookup::reply(&mut cx.requester(), data, space, id, result);
        }
        _ => lookup::reply(&mut cx.requester(), data, space, id, result),
    }
    Some(())
}

/// Continues a write that the previous worker has buffered. It only waits until it is as safe as its caller wants.
fn write_again(cx: &mut Context, files: &mut Files, id: CallId, call: &Call) -> Option<()> {
    let Call::Write { handle, .. } = call else { return None };
    let (inode, mode) = files.handle(*handle)?;
    let (offset, length) = cx.recovery.take_write(&cx.sink, id)?;
    let reply = Reply::Written { offset, length };
    let is_through = !files.buffers(inode);
    // The journal does not say whether the mount had space for it.
    let may_lack_space = cx.config.client.exclusive || cx.requester().is_limited();
    let waits = is_through || mode.durable != Durability::Buffered || may_lack_space;
    match files.touch(inode).filter(|_| waits) {
        Some(file) => file.await_writes(id, !is_through && mode.durable == Durability::Data, Then::Reply(reply)),
        None => cx.sink.complete(id, Ok(reply)),
    }
    Some(())
}
