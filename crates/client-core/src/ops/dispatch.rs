//! Starts each call in the module for its kind, and drains the ready queue.

use super::context::Context;
use super::mount::Mount;
use super::purpose::Purpose;
use super::{
    atime, blocks, close, guards, lock, lookup, mappings, open, read, remove, repeat, request, setattr, sync, write,
    zero,
};
use crate::call::{Call, CallId, Reply};
use crate::error::ClientError;
use crate::file::Then;
use crate::lease::Phase;
use crate::lock::Locks;
use crate::sink::{Timer, WaitFor};
use holdfast_wire::namespace::Mutation;
use holdfast_wire::snapshot::PAUSE_PATIENCE;

pub(crate) fn accept(mount: &mut Mount, id: CallId, request: u64, call: Call) {
    mount.cx.sink.calls.begin(id, request, &call);
    // Another owner may hold a lock for as long as it likes, and an unmount has a limit of its own.
    let may_take_long = matches!(call, Call::SetLock { wait: true, .. } | Call::Unmount);
    start(mount, id, call);
    drain(mount);
    if let Some(soft) = mount.cx.config.soft.filter(|_| mount.cx.sink.calls.is_pending(id) && !may_take_long) {
        mount.cx.sink.timer_in(soft, Timer::Call(id));
    }
}

/// Fails a call and ends its waits at the service. Its numbered requests go on.
pub(crate) fn give_up(cx: &mut Context, locks: &mut Locks, id: CallId, error: ClientError) {
    for query in locks.cancel(id).into_iter().chain(cx.sink.calls.open_wait(id).map(|wait| wait.request)) {
        cx.metadata.cancel(&mut cx.sink, query);
    }
    cx.sink.fail(id, error);
}

pub(crate) fn on_timeout(cx: &mut Context, locks: &mut Locks, id: CallId) {
    if cx.sink.calls.take_was_paused(id) {
        return cx.sink.timer_in(PAUSE_PATIENCE, Timer::Call(id));
    }
    // A call that waits for another host's close does not wait for the cluster.
    match cx.config.soft.filter(|_| cx.sink.calls.open_wait(id).is_some() && !cx.metadata.is_unreachable()) {
        Some(soft) => cx.sink.timer_in(soft, Timer::Call(id)),
        None => give_up(cx, locks, id, ClientError::TimedOut),
    }
}

/// Starts the ready calls. The calls that one of them wakes go before the next.
pub(crate) fn drain(mount: &mut Mount) {
    for (id, call) in mount.cx.sink.calls.take_ready() {
        restart(mount, id, call);
    }
}

pub(super) fn restart(mount: &mut Mount, id: CallId, call: Call) {
    let Mount { cx, data, sharing, .. } = mount;
    match call {
        // An unlock counts even if its caller has given up.
        Call::SetLock { lock, .. } if lock.kind.is_none() => {
            lock::start(cx, &data.files, &mut sharing.locks, id, call, None)
        }
        call => start(mount, id, call),
    }
    drain(mount);
}

pub(super) fn start(mount: &mut Mount, id: CallId, call: Call) {
    let Mount { cx, data, writes, .. } = mount;
    if !cx.sink.calls.is_pending(id) {
        return;
    }
    // A recovery needs the cluster, and `sync` and `umount` must not wait for that in vain.
    let is_clean = || match &cx.resume {
        Some(attempt) => attempt.held().claim.buffered.is_empty(),
        None => cx.recovery.is_active() && cx.recovery.is_clean(),
    };
    match cx.session.phase() {
        _ if matches!(call, Call::SyncAll) && is_clean() => {}
        Phase::Over { reason, is_unmounted } => {
            return match call {
                // It was to flush what the session has lost.
                Call::Unmount if !is_unmounted && cx.sink.calls.is_replayed(id) => {
                    cx.sink.fail(id, ClientError::SessionOver { reason: reason.clone() })
                }
                Call::Release { .. } | Call::Unmount => cx.sink.complete(id, Ok(Reply::Done)),
                // Nothing could interrupt a call that blocks in `close`.
                _ if cx.config.block_when_over && !matches!(call, Call::Flush { .. } | Call::SetLock { .. }) => {}
                _ => cx.sink.fail(id, ClientError::SessionOver { reason: reason.clone() }),
            };
        }
        _ if !cx.session.is_attached() || cx.is_recovering() => return cx.sink.calls.park(WaitFor::Session, id, call),
        _ if writes.pause.holds_calls() && call.is_change() => return cx.sink.calls.pause(id, call),
        _ if blocks::needs_map(&cx.metadata, &data.files, &call) => return cx.sink.calls.park(WaitFor::Map, id, call),
        _ => {}
    }
    if !repeat::answer(cx, data, writes, id, &call) {
        route(mount, id, call);
    }
}

pub(super) fn link(cx: &mut Context, id: CallId, call: Call) {
    if let Some(Call::Link { inode, parent, name }) = cx.changes.lock_names(&mut cx.sink.calls, id, call) {
        request::mutate(cx, Mutation::Link { inode, parent, name }, Purpose::Reply(id));
    }
}

fn route(mount: &mut Mount, id: CallId, call: Call) {
    let Mount { cx, data, writes, sharing, walk, .. } = mount;
    match call {
        Call::Mount => cx.sink.complete(id, Ok(cx.session.mounted())),
        Call::Unmount => {
            cx.session.unmount();
            cx.leases.deactivate();
            data.files.touch_where(|_| true);
        }
        Call::Lookup { .. }
        | Call::GetAttributes { .. }
        | Call::ReadLink { .. }
        | Call::ReadDirectory { .. }
        | Call::GetXattr { .. }
        | Call::ListXattrs { .. }
        | Call::StatVolume => lookup::start(cx, data, &mut writes.space, walk, id, call),
        Call::Create { .. } | Call::CreateUnnamed { .. } => open::create(cx, data, writes, id, call),
        Call::Link { inode, .. }
            if data.files.get(inode).is_some_and(|file| file.is_unsafe_orphan() || file.is_being_filled()) =>
        {
            // No `close` has waited for the content.
            let file = data.files.touch(inode).expect("just seen");
            file.await_writes(id, true, Then::Link(Box::new(call)));
        }
        Call::Link { .. } => link(cx, id, call),
        Call::Unlink { .. } | Call::RemoveDirectory { .. } => remove::remove(cx, data, writes, walk, id, call),
        Call::Rename { .. } => remove::rename(cx, data, writes, walk, id, call),
        Call::SetAttributes { inode, set } => setattr::start(cx, data, writes, id, inode, set),
        Call::SetAcl { .. } => setattr::set_acl(cx, &mut data.files, id, call),
        Call::SetXattr { inode, name, value, mode } => {
            request::mutate(cx, Mutation::SetXattr { inode, name, value, mode }, Purpose::Reply(id));
        }
        Call::RemoveXattr { inode, name } => {
            request::mutate(cx, Mutation::RemoveXattr { inode, name }, Purpose::Reply(id))
        }
        Call::Open { inode, mode } => open::open(cx, &mut data.files, id, inode, mode),
        Call::Execute { handle } => guards::execute(cx, &mut data.files, &mut sharing.guards, id, handle),
        Call::MappedStore { inode, offset, length } => {
            mappings::on_stored(cx, &mut data.files, sharing, inode, offset, length);
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::MappingsWrittenBack { inode } => {
            mappings::on_written_back(&mut data.files, &mut sharing.mappings, inode);
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::Flush { handle } => close::flush(cx, &mut data.files, writes, id, handle),
        Call::Release { handle } => {
            cx.sink.complete(id, data.files.remove_handle(handle, cx.sink.now()).map(|()| Reply::Done))
        }
        Call::Read { .. } | Call::Seek { .. } => read::start(cx, data, id, call),
        Call::MarkRead { handle } => {
            atime::on_read(cx, data, handle);
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::Write { .. } => write::start(cx, data, writes, id, call),
        Call::SetWriteTime { inode, mtime } => {
            if let Some(file) = data.files.touch(inode) {
                file.set_write_time(mtime, cx.sink.now());
            }
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::Zero { .. } => zero::start(cx, data, &mut writes.space, id, call),
        Call::Allocate { .. } => blocks::start(cx, data, &mut writes.space, id, call),
        Call::Fsync { inode, .. } => {
            mappings::on_sync(&mut data.files, &mut sharing.mappings, inode);
            sync::start(cx, data, &mut writes.losses, id, call);
        }
        Call::SyncAll => sync::start(cx, data, &mut writes.losses, id, call),
        Call::SetLock { inode, lock, .. } if mappings::delay_lock(cx, &mut data.files, sharing, inode, &lock) => {
            cx.sink.calls.park(WaitFor::Guard(inode), id, call);
        }
        Call::SetLock { .. } | Call::TestLock { .. } => {
            lock::start(cx, &data.files, &mut sharing.locks, id, call, None)
        }
    }
}
